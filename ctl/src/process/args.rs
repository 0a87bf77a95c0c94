//! Values that several commands take.

use std::path::{Path, PathBuf};

use blkrepl_engine::types::Durability;
use clap::builder::{PathBufValueParser, PossibleValue, PossibleValuesParser, TypedValueParser};

use super::size::parse_size;

/// Paths in which `~` is the home directory of who types: shells leave it alone in `--dir=~/blk`.
pub fn path() -> impl TypedValueParser<Value = PathBuf> {
    PathBufValueParser::new().map(|given| {
        let home = std::env::var_os("HOME").filter(|home| !home.is_empty());
        match (home, given.strip_prefix("~").map(Path::to_path_buf)) {
            (Some(home), Ok(rest)) => PathBuf::from(home).join(rest),
            _ => given,
        }
    })
}

/// When a write counts as committed.
pub fn durability() -> impl TypedValueParser<Value = Durability> {
    PossibleValuesParser::new([
        PossibleValue::new("flush").help("Completed on every device of the ack set; flushes make it stable"),
        PossibleValue::new("always").help("Every write is stable before it is acknowledged"),
    ])
    .try_map(|word| serde_json::from_value::<Durability>(word.into()))
}

/// Reads a size in bytes, of `max` at most.
///
/// # Errors
/// A sentence that says what is allowed.
pub fn parse_size_up_to(text: &str, max: u32, what: &str) -> Result<u32, String> {
    let size = parse_size(text)?;
    u32::try_from(size)
        .ok()
        .filter(|size| *size <= max)
        .ok_or_else(|| format!("{size} bytes are more than {what} may have; at most {max}"))
}
