//! Parsers for command-line values that several commands take.

use std::path::{Path, PathBuf};

use blkrepl_core::types::Durability;
use clap::builder::{PathBufValueParser, PossibleValue, PossibleValuesParser, TypedValueParser};

use crate::remote_place::check_local;

/// Parses a path. Refuses text that looks like a remote place, unless a local file has that name.
pub fn path() -> impl TypedValueParser<Value = PathBuf> {
    any_path().try_map(|path| match check_local(&path) {
        Err(remote) if !remote.exists() => Err(remote),
        _ => Ok(path),
    })
}

/// Parses the path of something that a user may want on another machine. Refuses text that looks like a remote place.
pub fn local_path() -> impl TypedValueParser<Value = PathBuf> {
    any_path().try_map(|path| check_local(&path).map(|()| path))
}

/// Parses a path, and expands a leading `~` to the user's home directory: shells do not expand it in `--dir=~/blk`.
pub fn any_path() -> impl TypedValueParser<Value = PathBuf> {
    PathBufValueParser::new().map(|given| {
        let home = std::env::var_os("HOME").filter(|home| !home.is_empty());
        match (home, given.strip_prefix("~").map(Path::to_path_buf)) {
            (Some(home), Ok(rest)) => PathBuf::from(home).join(rest),
            _ => given,
        }
    })
}

/// Parses a volume's durability: `flush` or `always`.
pub fn durability() -> impl TypedValueParser<Value = Durability> {
    PossibleValuesParser::new([
        PossibleValue::new("flush")
            .help("A write is acknowledged once every in-sync replica has it; a flush makes it stable"),
        PossibleValue::new("always").help("Every write is stable before it is acknowledged"),
    ])
    .try_map(|word| serde_json::from_value::<Durability>(word.to_lowercase().into()))
}
