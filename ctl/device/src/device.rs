//! The block devices that are mapped to volumes, as read from sysfs.
//!
//! Each device has a [`DeviceIdentity`] that outlives every process. The kernel keeps that of an nbd device, and a file
//! in /run that of a ublk device. This module only reads, and never changes a device.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::{fmt, fs, io};

use anyhow::{Context, Result, anyhow};
use blkrepl_api::RefusalKind;
use blkrepl_cluster::Via;
use blkrepl_host::config::check_name;
use blkrepl_host::users::{self, Tree};
use blkrepl_nbd::split_export;

use crate::entry::Entry;

const PREFIX: &str = "blkrepl";
/// Marker in the low 32 bits of a client session id. It says that the next 32 bits hold a tenure.
const BEARS_TENURE: u32 = u32::from_be_bytes(*b"tenu");
/// Bytes in a sector, as sysfs counts.
const SECTOR: u64 = 512;

/// Identifies a device's volume and client session.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeviceIdentity {
    /// The volume's name, or `VOLUME@NAME` for a snapshot.
    pub volume: String,
    /// The lineage of its content, or the snapshot's id: the device never reconnects to another lineage.
    pub lineage: u128,
    /// The client session of its connections.
    pub session: u128,
}

impl DeviceIdentity {
    /// The tenure in which the device was mapped. A tenure is the period in which one client host is attached to the
    /// volume; a new tenure begins when another host attaches, or when sharing begins. This machine's cached data is
    /// valid only within the device's tenure. `None` if an earlier release mapped the device, or runs on a node of the
    /// cluster.
    ///
    /// The tenure is embedded in the session id, because keepers of earlier releases must still recognise the device,
    /// and they accept neither an extra field nor a longer one.
    pub(crate) fn tenure(&self) -> Option<u64> {
        let [marker, tenure] = [self.session, self.session >> 32].map(|bits| (bits & 0xffff_ffff) as u32);
        (marker == BEARS_TENURE).then_some(tenure.into())
    }
}

/// Checks the name of a volume, or of a snapshot as `VOLUME@NAME`.
pub(crate) fn check_export(name: &str) -> Result<()> {
    let (volume, snapshot) = split_export(name);
    check_name(volume)?;
    Ok(snapshot.map_or(Ok(()), check_name)?)
}

/// True if `name` is that of a snapshot.
pub(crate) fn is_snapshot(name: &str) -> bool {
    split_export(name).1.is_some()
}

/// Builds a session id from `random`, with `tenure` embedded if there is one and it fits in 32 bits.
pub(crate) fn session_in(tenure: Option<u64>, random: u128) -> u128 {
    match tenure.and_then(|tenure| u32::try_from(tenure).ok()) {
        Some(tenure) => (random >> 64 << 64) | u128::from(tenure) << 32 | u128::from(BEARS_TENURE),
        None => random,
    }
}

impl fmt::Display for DeviceIdentity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{PREFIX}:{}:{:032x}:{:032x}", self.volume, self.lineage, self.session)
    }
}

impl FromStr for DeviceIdentity {
    type Err = ();

    fn from_str(text: &str) -> Result<Self, ()> {
        let parts: Vec<&str> = text.split(':').collect();
        let [PREFIX, volume, lineage, session] = parts[..] else { return Err(()) };
        check_export(volume).map_err(drop)?;
        let hex = |text: &str| match text.len() {
            32 => u128::from_str_radix(text, 16).map_err(drop),
            _ => Err(()),
        };
        Ok(Self { volume: volume.to_owned(), lineage: hex(lineage)?, session: hex(session)? })
    }
}

/// A device that is mapped to a volume.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Mapped {
    /// Which device it is.
    pub id: DeviceId,
    /// Its volume and client session.
    pub identity: DeviceIdentity,
    /// The device's size in bytes.
    pub size: u64,
    /// The logical block size in bytes.
    pub block_size: u32,
}

impl Mapped {
    /// Its device node.
    pub fn node(&self) -> PathBuf {
        self.id.node()
    }

    /// Describes what uses the device; `None` if no user is visible.
    pub(crate) fn user(&self) -> Option<String> {
        let sysfs = self.id.sysfs();
        let entry = Entry::of(self.id.index);
        users::user_of(&sysfs).or_else(|| (sysfs == entry.dir).then(|| entry.built_on())?)
    }

    /// The device, its partitions, and what is built on them.
    pub fn tree(&self) -> Tree {
        Tree::with_holders(&self.id.sysfs())
    }
}

/// Which device of this machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct DeviceId {
    /// Its driver.
    pub via: Via,
    /// N in /dev/nbdN or /dev/ublkbN.
    pub index: u32,
}

impl DeviceId {
    pub(crate) fn nbd(index: u32) -> Self {
        Self { via: Via::Nbd, index }
    }

    pub(crate) fn ublk(index: u32) -> Self {
        Self { via: Via::Ublk, index }
    }

    /// From the kernel's name, such as nbd0.
    fn named(name: &str) -> Option<Self> {
        let index = name.trim_start_matches(char::is_alphabetic).parse().ok()?;
        [Self::nbd(index), Self::ublk(index)].into_iter().find(|id| id.to_string() == name)
    }

    pub(crate) fn node(self) -> PathBuf {
        format!("/dev/{self}").into()
    }

    /// Its directory in sysfs, or what is left of that.
    pub(crate) fn sysfs(self) -> PathBuf {
        let dir = PathBuf::from(format!("/sys/block/{self}"));
        if self.via.is_nbd() || dir.exists() { dir } else { Entry::of(self.index).dir }
    }

    /// A number in that directory.
    pub(crate) fn number(self, file: &str) -> Option<u64> {
        fs::read_to_string(self.sysfs().join(file)).ok()?.trim().parse().ok()
    }
}

impl fmt::Display for DeviceId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}", if self.via.is_nbd() { "nbd" } else { "ublkb" }, self.index)
    }
}

/// The device with a path such as `/dev/nbd0`.
///
/// # Errors
/// A sentence that says what is allowed.
pub(crate) fn parse_node(text: &str) -> Result<DeviceId> {
    let id = text.strip_prefix("/dev/").and_then(DeviceId::named);
    id.ok_or_else(|| {
        anyhow!("'{text}' is not an NBD device such as /dev/nbd0, nor a ublk device such as /dev/ublkb0")
    })
}

/// The identity of a device; `None` if blkrepl has not mapped it.
///
/// # Errors
/// sysfs cannot be read: it is unknown then whether the device is mapped.
pub(crate) fn identity(id: DeviceId) -> io::Result<Option<DeviceIdentity>> {
    match if id.via.is_nbd() {
        fs::read_to_string(id.sysfs().join("backend"))
    } else {
        Entry::of(id.index).identity()
    } {
        Ok(text) => Ok(text.trim().parse().ok()),
        // The device is not configured, or was removed during the read.
        Err(e) if e.kind() == io::ErrorKind::NotFound || e.raw_os_error() == Some(libc::ENODEV) => Ok(None),
        Err(error) => Err(error),
    }
}

/// Reads a device's identity and sizes from sysfs; `None` if the device is not mapped to a volume.
///
/// # Errors
/// As [`identity`].
pub(crate) fn mapped(id: DeviceId) -> io::Result<Option<Mapped>> {
    let Some(identity) = identity(id)? else { return Ok(None) };
    let block_size = id.number("queue/logical_block_size").and_then(|size| u32::try_from(size).ok());
    let size = id.number("size").map(|sectors| sectors * SECTOR);
    Ok(size.zip(block_size).map(|(size, block_size)| Mapped { id, identity, size, block_size }))
}

/// All devices that are mapped to volumes, sorted by index.
///
/// # Errors
/// sysfs cannot be read.
pub fn all() -> Result<Vec<Mapped>> {
    let disks = fs::read_dir("/sys/block").map_err(|error| anyhow!("cannot list /sys/block: {error}"))?;
    let entries = disks.chain(fs::read_dir(blkrepl_host::ublk::DIR).into_iter().flatten());
    let ids =
        BTreeSet::from_iter(entries.filter_map(|entry| DeviceId::named(entry.ok()?.file_name().to_str()?)));
    let devices = ids.into_iter().filter_map(|id| mapped(id).transpose());
    devices.collect::<io::Result<_>>().context("cannot read the devices in /sys/block")
}

/// Finds a mapped device. `which` is the volume's name or the device's path.
///
/// # Errors
/// The volume or device is not mapped. The message lists the mapped volumes.
pub(crate) fn find(which: &str) -> Result<Mapped> {
    let all = all()?;
    let is_meant = |m: &&Mapped| m.identity.volume == which || m.node() == Path::new(which);
    if let Some(found) = all.iter().find(is_meant) {
        return Ok(found.clone());
    }
    let known: Vec<&str> = all.iter().map(|m| m.identity.volume.as_str()).collect();
    let known =
        if known.is_empty() { "nothing is".to_owned() } else { format!("mapped: {}", known.join(", ")) };
    Err(RefusalKind::NotFound.with(format!("{which} is not mapped on this machine; {known}")).into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_identity_is_read_as_it_was_written() {
        let identity = DeviceIdentity { volume: "db-1.a_b".into(), lineage: u128::MAX - 1, session: 7 };
        for identity in [DeviceIdentity { volume: "db@mon.1".into(), ..identity.clone() }, identity] {
            assert_eq!(identity.to_string().parse(), Ok(identity));
        }
        for wrong in ["db@", "@mon", "db@a@b", "db@../a", "db,wal@mon"] {
            assert!(check_export(wrong).is_err(), "{wrong}");
        }
        for strange in ["", "blkrepl", "blkrepl:a:b:c", "other:v:1:2", "blkrepl::1:2", "blkrepl:v:1:2:3"] {
            assert_eq!(strange.parse::<DeviceIdentity>(), Err(()), "{strange}");
        }
    }

    #[test]
    fn a_session_bears_its_tenure_and_one_of_an_earlier_version_none() {
        let random = 0x0123_4567_89ab_cdef_1122_3344_5566_7788;
        let identity = |session| DeviceIdentity { volume: "db".into(), lineage: 3, session };
        for tenure in [0, 1, u64::from(u32::MAX)] {
            let session = session_in(Some(tenure), random);
            assert_eq!(identity(session).tenure(), Some(tenure));
            assert_eq!(session >> 64, random >> 64, "it stays one that nobody else has");
            // Earlier releases parse exactly this form: four parts, the last two of 32 digits each.
            assert_eq!(
                identity(session).to_string().split(':').map(str::len).collect::<Vec<_>>(),
                [7, 2, 32, 32]
            );
        }
        for none in [None, Some(1 << 32)] {
            assert_eq!(identity(session_in(none, random)).tenure(), None);
        }
    }

    #[test]
    fn a_device_node_is_named_as_the_kernel_names_it() {
        assert_eq!(parse_node("/dev/nbd0").unwrap(), DeviceId::nbd(0));
        assert_eq!(parse_node("/dev/ublkb15").unwrap(), DeviceId::ublk(15));
        for strange in
            ["nbd0", "/dev/nbd", "/dev/nbd01", "/dev/nbd+1", "/dev/nbd1p1", "/dev/sda", "/dev/nbd99999999999"]
        {
            assert!(parse_node(strange).unwrap_err().to_string().contains("/dev/nbd0"), "{strange}");
        }
    }
}
