//! A list of names in a sentence.

/// Up to this number of volumes, nothing is summed up: every view, the history and the notifications name each volume.
pub const FEW_VOLUMES_MAX: usize = 64;
/// The most names that a list shows. Further names are only counted.
const NAMES_MAX: usize = 3;

/// `a, b, c and 2 more`.
#[must_use]
pub fn listed(names: &[impl AsRef<str>]) -> String {
    let (told, more) = names.split_at(names.len().min(NAMES_MAX));
    let told = told.iter().map(AsRef::as_ref).collect::<Vec<_>>().join(", ");
    if more.is_empty() { told } else { format!("{told} and {} more", more.len()) }
}
