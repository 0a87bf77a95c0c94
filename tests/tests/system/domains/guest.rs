//! The guest of guest.s: its disk, and what it reports.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use blkrepl_nbd::NbdUri;
use blkrepl_tests::client::Link;
use blkrepl_tests::cluster::{COMMAND_LIMIT, Cluster};
use blkrepl_tests::proc;
use blkrepl_tests::services::SERVICE_LIMIT;
use blkrepl_tests::wait::wait_for;

pub(crate) const DISK_BYTES: u64 = 32 << 20;

/// A write that the guest has seen acknowledged.
#[derive(Clone, Copy, Debug)]
struct Record {
    count: u16,
    boot: u16,
}

/// A guest that is killed may leave half a line.
fn reported(dir: &Path) -> Result<Vec<Record>> {
    let record = |line: &str| {
        let number = |at| u16::from_str_radix(line.get(at..at + 4)?, 16).ok();
        Some(Record { count: number(0)?, boot: number(5)? })
    };
    Ok(fs::read_to_string(dir.join("serial"))?.lines().filter_map(record).collect())
}

/// The volume at each node, for a client whose certificate lets it write. The first call adds that client.
fn targets(cluster: &Cluster) -> Result<Vec<String>> {
    let dir = cluster.dir().join("outsider");
    if !dir.exists() {
        let add =
            ["client", "add", "outsider", "--volume", cluster.volume(), "--dir", &dir.to_string_lossy()];
        cluster.cli("n1", &add)?.ok()?;
    }
    cluster.tcp_targets()?.iter().map(|uri| Ok(uri.parse::<NbdUri>()?.with_tls(&dir).to_string())).collect()
}

/// Connects to the volume from a host that is no node.
fn open_disk(cluster: &Cluster) -> Result<Link> {
    wait_for("the volume", SERVICE_LIMIT, || {
        let targets = targets(cluster)?;
        targets.iter().find_map(|uri| Link::connect(uri, COMMAND_LIMIT).ok()).context("no node serves it")
    })
}

pub(crate) fn check_others_cannot_write(cluster: &Cluster) -> Result<()> {
    for uri in targets(cluster)? {
        let write = |mut disk: Link| disk.write(DISK_BYTES - 4096, &[1; 4096]).is_ok();
        ensure!(!Link::connect(&uri, COMMAND_LIMIT).is_ok_and(write), "another host could write to {uri}");
    }
    Ok(())
}

/// Makes the file `guest` in `dir`, and returns its content.
pub(crate) fn assemble(dir: &Path) -> Result<Vec<u8>> {
    fs::write(dir.join("guest.s"), include_str!("guest.s"))?;
    let build = "cd \"$0\" && as --32 -o guest.o guest.s && objcopy -O binary -j .text guest.o guest";
    proc::run_ok("sh", &["-c", build, &dir.to_string_lossy()], COMMAND_LIMIT)?;
    Ok(fs::read(dir.join("guest"))?)
}

pub(crate) fn install(cluster: &Cluster) -> Result<()> {
    open_disk(cluster)?.write(0, &assemble(cluster.dir())?)
}

/// Waits for a write that begins after this call. Returns how often the guest has booted.
pub(crate) fn wait_write(dir: &Path) -> Result<u16> {
    let before = reported(dir)?.len();
    wait_for("a write of the guest", SERVICE_LIMIT, || {
        Ok(reported(dir)?.get(before + 1).context("none")?.boot)
    })
}

/// The guest has shut down, its reports are those of one machine, and the volume has them all.
pub(crate) fn verify(cluster: &Cluster) -> Result<()> {
    let mut disk = open_disk(cluster)?;
    verify_with(cluster.dir(), |at| disk.read(at, 4096))
}

pub(crate) fn verify_with(dir: &Path, mut block_at: impl FnMut(u64) -> Result<Vec<u8>>) -> Result<()> {
    ensure!(fs::read(dir.join("serial"))?.ends_with(b"."), "the guest was switched off");
    let records = reported(dir)?;
    for (a, b) in records.iter().zip(&records[1..]) {
        let follows =
            if a.boot == b.boot { b.count == a.count + 1 } else { b.boot > a.boot && b.count > a.count };
        ensure!(follows, "{b:?} came after {a:?}");
    }
    for record in records {
        let found = &block_at(u64::from(record.count) * 4096)?[..4];
        ensure!(
            found == [record.count, record.boot].map(u16::to_le_bytes).concat(),
            "{record:?} is {found:?}"
        );
    }
    Ok(())
}
