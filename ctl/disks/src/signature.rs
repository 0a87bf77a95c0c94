//! Finds the signatures on a disk: each signature that libblkid knows (file systems, volume managers, RAID, DRBD,
//! encryption, swap, partition tables), as `wipefs` of util-linux lists them. It only reads.
//!
//! This module parses no disk content itself. Without `wipefs`, a disk with only zeroes at both ends counts as having
//! no signature, and the content of any other disk is unknown.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::Duration;
use std::{fmt, io};

use blkrepl_core::zeroes::is_zero;
use blkrepl_host::child;
use blkrepl_host::system_text::parse_json;
use serde::Deserialize;

use crate::error::FilesError;

/// Timeout for `wipefs`, which reads a few megabytes at most.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(8);
/// The most signatures that a message names. There are seldom more than three.
const TOLD_MAX: usize = 4;
/// All signatures lie within this many bytes of the start or the end of a disk. LUKS and VMFS have the largest offsets.
const ENDS: u64 = 8 << 20;

/// One signature.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct Signature {
    /// The signature's type, as libblkid names it: `ext4`, `LVM2_member`, `gpt`.
    #[serde(rename = "type")]
    kind: String,
    usage: Option<String>,
    label: Option<String>,
    uuid: Option<String>,
}

/// All signatures of one disk; none if it is blank.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
pub struct Signatures {
    #[serde(default)]
    signatures: Vec<Signature>,
}

impl Signatures {
    /// Nothing was found.
    pub fn is_empty(&self) -> bool {
        self.signatures.is_empty()
    }

    /// The kinds and UUIDs on one line. They identify the content, and do not change while it is used.
    pub fn marks(&self) -> String {
        let each = self.signatures.iter().map(|s| format!("{} {}", s.kind, s.uuid.as_deref().unwrap_or("-")));
        let each: BTreeSet<String> = each.map(|mark| mark.escape_debug().to_string()).collect();
        each.into_iter().collect::<Vec<_>>().join(", ")
    }
}

impl fmt::Display for Signature {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // What a disk holds may be anything: control characters are escaped.
        write!(f, "{}", self.kind.escape_debug())?;
        let named = |what: &str, value: &Option<String>| {
            value.as_ref().filter(|v| !v.is_empty()).map(|v| format!("{what}{}", v.escape_debug()))
        };
        let more = [named("", &self.usage), named("label ", &self.label), named("UUID ", &self.uuid)]
            .into_iter()
            .flatten();
        let more: Vec<String> = more.collect();
        if more.is_empty() { Ok(()) } else { write!(f, " ({})", more.join(", ")) }
    }
}

impl fmt::Display for Signatures {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut told: Vec<String> = Vec::new();
        for signature in self.signatures.iter().map(ToString::to_string) {
            // List each signature once: a GPT, for example, has a backup copy at the end of the disk.
            if !told.contains(&signature) {
                told.push(signature);
            }
        }
        let more = told.len().saturating_sub(TOLD_MAX);
        told.truncate(TOLD_MAX);
        f.write_str(&told.join(" and "))?;
        if more > 0 { write!(f, " and {more} more") } else { Ok(()) }
    }
}

/// The signatures of a disk or file. This call blocks.
///
/// # Errors
/// The content cannot be determined. The message says why, and what helps.
pub fn signatures(path: &Path) -> Result<Signatures, FilesError> {
    signatures_by("wipefs", path)
}

fn signatures_by(program: &str, path: &Path) -> Result<Signatures, FilesError> {
    let unknown = |why: &dyn fmt::Display| {
        FilesError::Unfit(format!("what {} holds cannot be told: {why}", path.display()))
    };
    match search(path, program) {
        Ok(found) => Ok(found),
        Err(error) if error.kind() == io::ErrorKind::NotFound => match has_blank_ends(path) {
            Ok(true) => Ok(Signatures::default()),
            Ok(false) => Err(unknown(&"there is no `wipefs` here; install util-linux")),
            Err(error) => Err(unknown(&error)),
        },
        Err(error) => Err(unknown(&error)),
    }
}

fn search(path: &Path, program: &str) -> io::Result<Signatures> {
    let args = ["--json", "--output", "TYPE,USAGE,LABEL,UUID", "--"].map(AsRef::<OsStr>::as_ref);
    let said = child::ask(program, &[&args[..], &[path.as_os_str()]].concat(), SEARCH_TIMEOUT)?;
    if !said.status.success() {
        return Err(io::Error::other(format!("wipefs failed ({}): {}", said.status, said.err.trim())));
    }
    if said.out.trim().is_empty() { Ok(Signatures::default()) } else { Ok(parse_json(&said.out)?) }
}

/// True if both ends of the disk, where signatures may lie, hold only zeroes.
fn has_blank_ends(path: &Path) -> io::Result<bool> {
    let mut file = File::open(path)?;
    let len = io::Seek::seek(&mut file, io::SeekFrom::End(0))?;
    let mut piece = vec![0; 1 << 20];
    for from in [0, len.saturating_sub(ENDS)] {
        for at in (from..len.min(from + ENDS)).step_by(piece.len()) {
            let count = file.read_at(&mut piece, at)?;
            if !is_zero(&piece[..count]) {
                return Ok(false);
            }
        }
    }
    Ok(true)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn each_signature_is_told_once_and_in_plain_characters() {
        let list = r#"{"signatures": [
            {"type": "gpt", "usage": "partition-table", "label": null, "uuid": null},
            {"type": "ext4", "usage": "filesystem", "label": "a\u001b[2Jb", "uuid": "1-2"},
            {"type": "gpt", "usage": "partition-table", "label": null, "uuid": null},
            {"type": "PMBR", "usage": null, "label": "", "uuid": null}]}"#;
        let found: Signatures = serde_json::from_str(list).unwrap();
        let told = r"gpt (partition-table) and ext4 (filesystem, label a\u{1b}[2Jb, UUID 1-2) and PMBR";
        assert_eq!(found.to_string(), told);
        assert_eq!(found.marks(), "PMBR -, ext4 1-2, gpt -", "whatever its label is");
        let many = Signatures {
            signatures: (0..9)
                .map(|n| Signature { kind: format!("k{n}"), ..found.signatures[3].clone() })
                .collect(),
        };
        assert_eq!(many.to_string(), "k0 and k1 and k2 and k3 and 5 more");
    }

    #[test]
    fn without_the_tool_only_blank_ends_pass_for_blank() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let with = |written: Option<u64>| {
            file.as_file().set_len(0).unwrap();
            file.as_file().set_len(40 * MIB + 512).unwrap();
            written.inspect(|at| file.as_file().write_all_at(&[1], *at).unwrap());
            signatures_by("blkrepl-no-such-tool", file.path())
        };
        assert_eq!(with(None).unwrap(), Signatures::default());
        assert_eq!(with(Some(ENDS)).unwrap(), Signatures::default());
        assert_eq!(with(Some(32 * MIB + 511)).unwrap(), Signatures::default());
        for at in [0, ENDS - 1, 32 * MIB + 512, 40 * MIB + 511] {
            let reason = with(Some(at)).unwrap_err();
            assert!(reason.to_string().contains("install util-linux"), "{at}: {reason}");
        }
    }

    #[test]
    fn a_tool_that_fails_tells_nothing_of_the_disk() {
        let reason = signatures(Path::new("/no/such/disk")).unwrap_err();
        assert!(reason.to_string().contains("/no/such/disk holds cannot be told"), "{reason}");
    }
}
