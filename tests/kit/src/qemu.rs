//! The qemus whose clients are here: the machine's own, and the one that `tests/qemu` unpacks. From 8.2 on they speak
//! extended headers, and do other things, too; so a test runs the clients of both kinds.

use std::path::{Path, PathBuf};
use std::process::Command;

use crate::report;

/// The first version with extended headers.
const EXTENDED_SINCE: (u32, u32) = (8, 2);

/// One version.
#[derive(Clone, Debug)]
pub struct Qemu {
    /// Where its programs are; `None` for those of the machine.
    dir: Option<PathBuf>,
    /// Its version.
    pub version: (u32, u32),
}

impl Qemu {
    /// The machine's own, whatever its version.
    #[must_use]
    pub fn own() -> Self {
        Self { dir: None, version: (0, 0) }
    }

    /// One of its programs.
    #[must_use]
    pub fn command(&self, program: &str) -> Command {
        Command::new(self.dir.as_ref().map_or_else(|| program.into(), |dir| dir.join(program)))
    }

    /// The version in `dir`, or the machine's. `None` if that has no clients.
    fn find(dir: Option<PathBuf>) -> Option<Self> {
        let mut found = Self { dir, ..Self::own() };
        let said = found.command("qemu-io").arg("--version").output().ok()?;
        found.version = version(&String::from_utf8_lossy(&said.stdout))?;
        Some(found)
    }
}

/// The first two numbers of what `qemu-io --version` says.
fn version(said: &str) -> Option<(u32, u32)> {
    let mut numbers = said.split_once("version ")?.1.split(|c: char| !c.is_ascii_digit());
    Some((numbers.next()?.parse().ok()?, numbers.next()?.parse().ok()?))
}

/// The qemus for the test `name`. Says so if one kind is not here, or none.
#[must_use]
pub fn both(name: &str, target: &Path) -> Vec<Qemu> {
    let dirs = [None, Some(target.join("qemu/bin"))];
    let mut found: Vec<Qemu> = dirs.into_iter().filter_map(Qemu::find).collect();
    found.dedup_by_key(|qemu| qemu.version >= EXTENDED_SINCE);
    match &found[..] {
        [] => report::skipped(name, "qemu-io is not installed"),
        [only] => {
            let here = only.version;
            let (major, minor) = EXTENDED_SINCE;
            let other = if here >= EXTENDED_SINCE { "older than" } else { "from" };
            let reason = format!("no qemu {other} {major}.{minor} is here, only {}.{}", here.0, here.1);
            report::skipped_part(name, &reason);
        }
        _ => {}
    }
    found
}

#[cfg(test)]
mod tests {
    use super::version;

    #[test]
    fn versions_are_read() {
        assert_eq!(version("qemu-io version 10.0.2 (Debian 1:10.0.2+ds-2)\nCopyright"), Some((10, 0)));
        assert_eq!(version("qemu-io version 7.2.22 (Debian 1:7.2)"), Some((7, 2)));
        assert_eq!(version("something else"), None);
    }
}
