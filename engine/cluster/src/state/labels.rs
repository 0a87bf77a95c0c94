//! The labels of a volume: keys and values by which operators select volumes. No decision reads them.

use std::collections::BTreeMap;

use blkrepl_core::types::VolumeId;
use serde::{Deserialize, Serialize};

use crate::refused::Refused;

/// Most labels of one volume.
pub const LABELS_MAX: usize = 32;
/// Most bytes in all keys and values of one volume together.
pub const LABEL_BYTES_MAX: usize = 1024;

/// The values of a volume's labels, by their keys.
pub type Labels = BTreeMap<String, String>;

/// A change of one volume's labels. Repeating it changes nothing.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LabelOp {
    /// The volume.
    pub volume: VolumeId,
    /// The new value of each key that changes; `None` removes the label.
    pub change: BTreeMap<String, Option<String>>,
}

/// Checks the key of a label. The keys that Kubernetes and Docker recommend are valid.
///
/// # Errors
/// What a key looks like.
pub fn check_key(key: &str) -> Result<(), Refused> {
    let is_word = |c: char| c.is_ascii_alphanumeric();
    if key.starts_with(is_word)
        && key.ends_with(is_word)
        && key.chars().all(|c| is_word(c) || "-_./".contains(c))
    {
        return Ok(());
    }
    Err(Refused::Invalid(format!(
        "'{}' is no key of a label; a key has letters and digits, and between them '-', '_', '.' or '/'",
        key.escape_debug()
    )))
}

/// Checks all labels of one volume.
///
/// # Errors
/// Names the label that is wrong, or the limit that is exceeded.
pub fn check(labels: &Labels) -> Result<(), Refused> {
    let bytes: usize = labels.iter().map(|(key, value)| key.len() + value.len()).sum();
    if labels.len() > LABELS_MAX || bytes > LABEL_BYTES_MAX {
        return Err(Refused::Invalid(format!(
            "a volume may have {LABELS_MAX} labels with {LABEL_BYTES_MAX} bytes in all, and this one would have {} \
             with {bytes} bytes; remove or shorten some",
            labels.len()
        )));
    }
    for (key, value) in labels {
        check_key(key)?;
        if value.contains(char::is_control) {
            return Err(Refused::Invalid(format!(
                "the value of the label {key} has a control character; leave it out"
            )));
        }
    }
    Ok(())
}

impl LabelOp {
    /// The labels after this change.
    ///
    /// # Errors
    /// As [`check`].
    pub fn applied_to(&self, labels: &Labels) -> Result<Labels, Refused> {
        let mut labels = labels.clone();
        for (key, value) in &self.change {
            match value {
                Some(value) => labels.insert(key.clone(), value.clone()),
                None => labels.remove(key),
            };
        }
        check(&labels).map(|()| labels)
    }
}
