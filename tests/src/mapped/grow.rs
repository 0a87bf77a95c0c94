//! A mounted file system on a mapped volume that grows: the device follows by itself, `resize2fs` does the rest.

use std::fs::File;
use std::io::{Seek, SeekFrom};
use std::path::Path;

use anyhow::{Result, ensure};

use super::device::check_kernel_log;
use super::{Mapped, MappedFs};
use crate::cluster::{FAILOVER_LIMIT, SYNC_LIMIT};
use crate::files;
use crate::mount::FileSystem;
use crate::proc::run_ok;
use crate::report::{human, measured};
use crate::wait::wait_for;

const SIZE: u64 = 64 << 20;
const GROWN: u64 = 256 << 20;
/// More than the file system held before.
const CONTENT: u64 = 128 << 20;

/// Grows a volume under an ext4 that is mounted and written to, and fills the new space.
///
/// # Errors
/// What did not hold.
pub fn run() -> Result<()> {
    let mut cluster = super::rounds::start_cluster(SIZE)?;
    let mapped = Mapped::start(&cluster.dir().join("n1/node.toml"), cluster.dir())?;
    MappedFs::format(FileSystem::Ext4, mapped.device())?;
    let at = Path::new("/mnt/grown");
    let fs = MappedFs::mount(FileSystem::Ext4, mapped.device(), at)?;
    let old = at.join("old");
    let new = at.join("new");
    let source = cluster.dir().join("source");
    files::make_random(&old, SIZE / 2, 1)?;
    let primary = cluster.wait_primary(FAILOVER_LIMIT)?;
    let started = std::time::Instant::now();
    cluster.cli(&primary, &["volume", "resize", "vol0", "--size", &GROWN.to_string()])?.ok()?;
    wait_for("the size of the device", FAILOVER_LIMIT, || {
        let len = File::open(mapped.device())?.seek(SeekFrom::End(0))?;
        ensure!(len == GROWN, "it has {len} bytes: {}", mapped.said());
        Ok(())
    })?;
    measured("vm_map grow", &format!("command and device took {}", human(started.elapsed())));
    run_ok("resize2fs", &[mapped.device()], SYNC_LIMIT)?;
    files::make_random(&new, CONTENT, 2)?;
    // The burst of writes has not cost the volume its secondary.
    cluster.volume_status()?.all_in_sync()?;
    // Another connection has the size, too.
    cluster.kill(&primary)?;
    File::open(&new)?.sync_all()?;
    cluster.restart(&primary)?;
    for (path, len, seed) in [(&old, SIZE / 2, 1), (&new, CONTENT, 2)] {
        files::make_random(&source, len, seed)?;
        files::compare(path, &source, len)?;
    }
    fs.check()?;
    mapped.unmap()?;
    check_kernel_log()?;
    cluster.wait_in_sync(SYNC_LIMIT)?;
    let nodes = cluster.data_nodes()?;
    files::compare(nodes[0].data()?, nodes[1].data()?, GROWN)
}
