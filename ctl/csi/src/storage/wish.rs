//! What a user asks of a volume: its parameters, its size, and how it is used.

use std::collections::BTreeMap;

use blkrepl_api::Durability;
use blkrepl_api::checksums::parse_switch;
use blkrepl_api::settings::parse_restore_after;
use blkrepl_core::types::{REPLICAS_MAX, VOLUME_SIZE_MAX};
use blkrepl_host::config::check_name;
use serde::{Deserialize, Serialize};

use crate::fault::{Fault, Result, require};

const BLOCK_BYTES: u64 = 4096;

/// What a volume holds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Content {
    Block,
    #[default]
    Ext4,
    Xfs,
}

impl Content {
    pub(crate) fn of_file_system(word: &str) -> Result<Self> {
        match word.to_lowercase().as_str() {
            "" | "ext4" => Ok(Self::Ext4),
            "xfs" => Ok(Self::Xfs),
            _ => Err(Fault::invalid(format!("the file system '{word}' is not supported; write ext4 or xfs"))),
        }
    }

    /// mkfs.xfs refuses a smaller device, and mkfs.ext4 would make no journal.
    pub(crate) fn bytes_min(self) -> u64 {
        match self {
            Self::Block => BLOCK_BYTES,
            Self::Ext4 => 16 << 20,
            Self::Xfs => 300 << 20,
        }
    }
}

/// How many machines use a volume at a time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Sharing {
    One,
    Readers,
    /// Two, while a virtual machine migrates.
    Pair,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Usage {
    pub content: Content,
    pub sharing: Sharing,
    pub options: Vec<String>,
}

impl Usage {
    pub(crate) fn new(content: Content, sharing: Sharing, options: Vec<String>) -> Result<Self> {
        require!(
            sharing != Sharing::Pair || content == Content::Block,
            InvalidArgument,
            "two machines cannot write to one file system; ask for ReadWriteOnce, and share the files through an NFS \
             server. ReadWriteMany is only for the raw disk of a virtual machine"
        );
        Ok(Self { content, sharing, options })
    }
}

/// The bytes that a volume needs, and that it may have at most; 0 for no limit.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Size(pub u64, pub u64);

impl Size {
    pub(crate) fn allows(self, bytes: u64) -> bool {
        bytes >= self.0 && (self.1 == 0 || bytes <= self.1)
    }

    /// The smallest size that fits, and is no less than `least`. Without a need, that is 1 GiB.
    pub(crate) fn choose(self, least: u64) -> Result<u64> {
        require!(
            self.0 <= VOLUME_SIZE_MAX,
            OutOfRange,
            "a volume has at most {VOLUME_SIZE_MAX} bytes; ask for less"
        );
        let wanted = match self {
            Self(0, 0) => 1 << 30,
            Self(0, limit) => (limit - limit % BLOCK_BYTES).min(1 << 30),
            Self(needed, _) => needed,
        };
        let bytes = wanted.max(least).next_multiple_of(BLOCK_BYTES);
        require!(
            self.allows(bytes),
            OutOfRange,
            "the volume needs {bytes} bytes; raise its limit of {}",
            self.1
        );
        Ok(bytes)
    }
}

/// The parameters of a StorageClass.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Parameters {
    pub copies: Option<u8>,
    pub min_copies: Option<u8>,
    pub pool: Option<String>,
    pub checksums: Option<bool>,
    pub durability: Durability,
    pub restore_after_s: Option<u64>,
    pub file_system: Option<Content>,
    pub via: blkrepl_cluster::Via,
}

impl Parameters {
    pub(crate) fn parse(given: &BTreeMap<String, String>) -> Result<Self> {
        let mut all = Self::default();
        for (key, value) in given {
            all.set(key, value.trim()).map_err(|why| Fault::invalid(format!("parameter {key}: {why}")))?;
        }
        Ok(all)
    }

    fn set(&mut self, key: &str, value: &str) -> Result<()> {
        match (key.to_lowercase().as_str(), value.to_lowercase().as_str()) {
            ("copies", _) => self.copies = Some(parse_copies(value)?),
            ("mincopies", _) => self.min_copies = Some(parse_copies(value)?),
            ("pool", _) => {
                self.pool = Some(check_name(value).map(|()| value.into()).map_err(Fault::invalid)?)
            }
            ("checksums", word) => self.checksums = Some(parse_switch(word)?),
            ("durability", "flush") => self.durability = Durability::Flush,
            ("durability", "always") => self.durability = Durability::Always,
            ("durability", _) => return Err(Fault::invalid("write flush or always")),
            ("via", _) => self.via = value.parse().map_err(Fault::invalid)?,
            ("restoreafter", _) => self.restore_after_s = Some(parse_restore_after(value)?),
            ("fstype" | "csi.storage.k8s.io/fstype", _) => {
                self.file_system = Some(Content::of_file_system(value)?)
            }
            // The stock sidecar adds the names of claim and PersistentVolume.
            _ => require!(
                key.starts_with("csi.storage.k8s.io/pv"),
                InvalidArgument,
                "there is no such parameter; there are copies, minCopies, pool, checksums, durability, \
                 restoreAfter, via and fsType"
            ),
        }
        Ok(())
    }
}

fn parse_copies(text: &str) -> Result<u8> {
    let copies = text.parse().ok().filter(|copies: &u8| (1..=REPLICAS_MAX).contains(&usize::from(*copies)));
    copies.ok_or_else(|| Fault::invalid(format!("write a number from 1 to {REPLICAS_MAX}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wrong_parameter_is_refused_by_its_name() {
        let parse = |key: &str, value: &str| Parameters::parse(&[(key.into(), value.into())].into());
        for key in [
            "copies",
            "minCopies",
            "pool",
            "checksums",
            "durability",
            "restoreAfter",
            "via",
            "fsType",
            "numberOfReplicas",
        ] {
            assert!(parse(key, "-1").unwrap_err().1.starts_with(&format!("parameter {key}: ")));
        }
        assert_eq!(parse("checksums", " False").unwrap().checksums, Some(false));
        assert_eq!(parse("csi.storage.k8s.io/fstype", "XFS").unwrap().file_system, Some(Content::Xfs));
    }

    #[test]
    fn a_size_is_rounded_up_to_a_block_within_its_limit() {
        let sizes = [Size(5000, 0), Size(5000, 5000), Size(0, 9000), Size(0, 0), Size(u64::MAX, 0)];
        assert_eq!(
            sizes.map(|size| size.choose(1).ok()),
            [Some(8192), None, Some(8192), Some(1 << 30), None]
        );
    }
}
