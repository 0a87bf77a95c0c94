//! The two volumes that a cluster has beside the one that its test is about.
//!
//! They are made first, one sorts before `vol0` and one after it, and each has another size. So a command that takes
//! the first volume for the only one goes wrong. They are written once, and have to hold that content at the end.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result, ensure};

use crate::bits::Random;
use crate::client::Link;

/// Names and sizes.
pub const NEIGHBOURS: [(&str, u64); 2] = [("archive", 3 << 20), ("wal", (2 << 20) + 4096)];
/// Bytes that are written, at the beginning.
const FILLED: u32 = 16 << 10;

/// Their names.
pub fn names<'a>() -> impl Iterator<Item = &'a str> {
    NEIGHBOURS.into_iter().map(|(name, _)| name)
}

fn content(size: u64) -> Vec<u8> {
    Random::new(size).bytes(FILLED as usize)
}

/// Gives each its content.
///
/// # Errors
/// Where one is not served.
pub fn fill(connect: impl Fn(&str) -> Result<Link>) -> Result<()> {
    NEIGHBOURS.into_iter().try_for_each(|(name, size)| {
        let mut link = connect(name)?;
        link.write(0, &content(size))?;
        link.flush()
    })
}

/// Checks that clients get the content.
///
/// # Errors
/// Which volume has lost it.
pub fn check_served(connect: impl Fn(&str) -> Result<Link>) -> Result<()> {
    NEIGHBOURS.into_iter().try_for_each(|(name, size)| {
        let mut link = connect(name).with_context(|| format!("the neighbour {name}"))?;
        ensure!(link.size() == size && link.read(0, FILLED)? == content(size), "{name} has another content");
        Ok(())
    })
}

/// Checks the replicas that there are in a node's directory.
///
/// # Errors
/// Which replica has lost the content.
pub fn check_stored(dir: &Path) -> Result<()> {
    for (name, size) in NEIGHBOURS {
        let file = dir.join(format!("{name}.data"));
        if let Ok(stored) = fs::read(&file) {
            ensure!(stored.starts_with(&content(size)), "{} has another content", file.display());
        }
    }
    Ok(())
}
