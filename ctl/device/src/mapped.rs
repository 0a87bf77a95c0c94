//! `blkrepl mapped`: lists the mapped volumes, from what the kernel and their keepers report.

use std::cell::LazyCell;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use blkrepl_api::devices::DeviceTrouble;
use blkrepl_api::size::bytes;
use blkrepl_api::table;
use blkrepl_host::mounts;
use serde::Serialize;

use crate::device::{self, Mapped};
use crate::nbd::kernel_tls;
use crate::record::{self, RUN_DIR};

/// The mounts of the machine, which are read at most once for all devices.
pub(crate) type Mounts = LazyCell<Vec<mounts::Mount>>;

/// One mapped volume, as `blkrepl mapped` reports it.
#[derive(Clone, Debug, Serialize)]
pub struct MappedView {
    /// The device.
    pub device: PathBuf,
    /// The volume.
    pub volume: String,
    /// The device's size in bytes.
    pub size: u64,
    /// Logical and physical block size, bytes.
    pub block_size: u32,
    /// The process id of its keeper. Without a keeper, the device works only until its connection dies.
    pub keeper: Option<u32>,
    /// A description of what uses the device, such as a mount or a process.
    pub user: Option<String>,
    /// Whether the device was unmapped while in use. It then still exists, but every request fails.
    pub ended: bool,
    /// The keeper's record.
    #[serde(flatten)]
    pub record: record::KeeperRecord,
}

/// Lists the volumes that are mapped on this machine.
///
/// # Errors
/// sysfs cannot be read.
pub fn mapped() -> Result<Vec<MappedView>> {
    let dir = Path::new(RUN_DIR);
    let mounts = Mounts::new(mounts::everywhere);
    let view = |mapped: Mapped| MappedView {
        record: record_of(&mapped, &mounts),
        device: mapped.node(),
        size: mapped.size,
        block_size: mapped.block_size,
        keeper: record::keeper(dir, &mapped.identity.volume),
        user: mapped.user(),
        ended: record::has_ended(dir, &mapped.identity),
        volume: mapped.identity.volume,
    };
    Ok(device::all()?.into_iter().map(view).collect())
}

/// The keeper's record, with a warning that depends on what is mounted.
pub(crate) fn record_of(mapped: &Mapped, mounts: &Mounts) -> record::KeeperRecord {
    let mut record = record::read(Path::new(RUN_DIR), &mapped.identity.volume).unwrap_or_default();
    if record.warning.is_none() && record.encrypted && !record.relayed && kernel_tls::harms_xfs() {
        let tree = mapped.tree();
        let has_xfs = mounts.iter().any(|mount| mount.kind == "xfs" && tree.shows(mount));
        record.warning = has_xfs.then(|| kernel_tls::XFS_WARNING.to_owned());
    }
    record
}

/// `blkrepl mapped` as a table, and the devices of which too much is `lost` for a row.
pub fn table(all: &[MappedView], lost: &[DeviceTrouble]) -> String {
    if all.is_empty() && lost.is_empty() {
        return "No volume is mapped on this machine. Map one with: blkrepl map VOLUME\n".to_owned();
    }
    let row = |m: &MappedView| {
        let state = match (&m.record.primary, m.keeper) {
            _ if m.ended => "unmapped while in use".to_owned(),
            (_, None) => "no keeper: run blkrepl map again".to_owned(),
            (Some(primary), _) if m.record.route == Some(record::Route::Direct) => {
                format!("connected to {primary}, which serves it directly")
            }
            (Some(primary), _) if m.record.relayed => {
                format!("connected to {primary} over TLS, by the keeper")
            }
            (Some(primary), _) if m.record.encrypted => format!("connected to {primary} over TLS"),
            (Some(primary), _) => format!("connected to {primary}"),
            (None, _) => "waiting for its primary".to_owned(),
        };
        let keeper = m.keeper.map_or_else(|| "-".to_owned(), |pid| pid.to_string());
        let used = m.user.as_deref().unwrap_or("-").to_owned();
        let device = m.device.display().to_string();
        vec![m.volume.clone(), device, bytes(m.size), keeper, m.record.reconnects.to_string(), state, used]
    };
    let rows: Vec<Vec<String>> = all.iter().map(row).collect();
    let mut text =
        table::table(&["VOLUME", "DEVICE", "SIZE", "KEEPER", "RECONNECTS", "STATE", "USED"], &rows);
    for (volume, why) in all.iter().filter_map(|m| Some((&m.volume, m.record.waiting.as_ref()?))) {
        text += &format!("{volume} waits: {why}\n");
    }
    for (volume, warning) in all.iter().filter_map(|m| Some((&m.volume, m.record.warning.as_ref()?))) {
        text += &format!("{volume}: {warning}\n");
    }
    text.extend(lost.iter().map(|it| format!("{}: {}\n", it.text, it.advice)));
    text
}

/// The name of the volume that is mapped to a device such as `nbd0`, for the udev rule.
///
/// # Errors
/// The device is not mapped to a volume.
pub fn volume_of(name: &str) -> Result<String> {
    let id = device::parse_node(&format!("/dev/{name}"))?;
    let identity = device::identity(id).with_context(|| format!("cannot read the state of {name}"))?;
    let identity = identity.with_context(|| format!("{name} shows no volume"))?;
    Ok(identity.volume)
}
