//! What released programs left on their disks, as kept in `tests/stored`: the directories of three data nodes.
//! `system::stored` makes an archive, `quick::stored` opens each.
//!
//! n3 was stopped, and lacks writes to `degraded`. Then n1 and n2 were killed, just after a write to `crashed`.
//!
//! From the third release on, the archive also has a [`POOL`], [`BACKUPS`] and [`STREAMS`], and a second archive has
//! the standby of a mirror. A mirror needs TLS, so these two archives have keys, which no other cluster has ever had.
//!
//! From the fourth release on, a third archive has the directory of a node as the Helm chart leaves it: [`CHART_DIR`].

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use flate2::Compression;
use flate2::read::GzDecoder;
use flate2::write::GzEncoder;
use rustix::fs::{AtFlags, StatxFlags};

use crate::binary::workspace;
use crate::cluster::{Cluster, ClusterOptions, FAILOVER_LIMIT};
use crate::released::Release;
use crate::verify::connect_any;

/// Bytes of each volume when it was made.
pub const SIZE: u64 = 4 << 20;
/// Bytes of the volume `grown`: so many that its metadata had to grow, too.
pub const GROWN: u64 = 256 << 20;
/// The file of an archive with what the released program answered before the crash.
pub const ANSWERS: &str = "answers.json";
/// The directory of a pool. The cluster state has its path, so this is one that leads into each node's own directory.
pub const POOL: &str = "/proc/self/cwd/pool";
/// The directory of an archive with a full backup and an increment of the volume `pooled`.
pub const BACKUPS: &str = "backups";
/// The files of an archive with a full stream and an increment of that volume.
pub const STREAMS: [&str; 2] = ["monday.stream", "tuesday.stream"];
/// The states that the volume `pooled` has had. The snapshots of the first two have their names.
pub const DAYS: [&str; 3] = ["monday", "tuesday", "wednesday"];

/// Where the pods of the Helm chart have the directory of their node.
pub const CHART_DIR: &str = "/var/lib/blkrepl";
/// The address in the `node.toml` of that directory.
pub const CHART_ADDRESS: &str = "127.43.0.1";

/// The cluster that an archive is made of, and unpacked into.
#[must_use]
pub fn options() -> ClusterOptions {
    ClusterOptions { witness: false, create_volume: false, ..ClusterOptions::plain(SIZE, 3) }
}

/// The same for the standby of the mirror.
#[must_use]
pub fn standby_options() -> ClusterOptions {
    ClusterOptions { data_nodes: 1, ..options() }
}

/// Where a volume of that size was written, and what: its first block, one in the middle, and its last.
#[must_use]
pub fn content(volume: &str, size: u64) -> [(u64, Vec<u8>); 3] {
    [0, size / 2, size - 4096]
        .map(|at| (at, format!("{volume} at {at};").bytes().cycle().take(4096).collect()))
}

/// Checks that a volume or a snapshot has the [`content`] of that name.
///
/// # Errors
/// The first block that it lacks.
pub fn check_export(cluster: &Cluster, export: &str, name: &str) -> Result<()> {
    let mut link = connect_any(&cluster.targets_of(export)?, FAILOVER_LIMIT)?;
    for (at, block) in content(name, link.size()) {
        ensure!(link.read(at, 4096)? == block, "{export} has lost the block at {at}");
    }
    Ok(())
}

fn archive(release: Release, part: &str) -> PathBuf {
    workspace().join(format!("tests/stored/{}{part}.tar.gz", release.commit))
}

fn archive_of(cluster: &Cluster, release: Release) -> Result<PathBuf> {
    Ok(archive(release, if cluster.nodes()?.len() == 1 { "-standby" } else { "" }))
}

fn files(dir: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path())
}

fn is_one_of(path: &Path, extensions: &[&str]) -> bool {
    path.extension().is_some_and(|end| extensions.iter().any(|wanted| end == *wanted))
}

/// Keeps what the nodes of a cluster that does not run have stored, and what lies beside their directories.
///
/// # Errors
/// Where a file cannot be read or written.
pub fn pack(cluster: &Cluster, release: Release) -> Result<()> {
    // Logs and configs name directories of this machine, and no archive holds a socket.
    for file in files(cluster.dir()).flat_map(|path| files(&path).chain([path])) {
        if is_one_of(&file, &["log", "toml", "sock"]) {
            fs::remove_file(file)?;
        }
    }
    write_archive(cluster.dir(), &archive_of(cluster, release)?)
}

/// Keeps the directory of a node that does not run, with its `node.toml`, as if it were [`CHART_DIR`].
///
/// # Errors
/// Where a file cannot be read or written.
pub fn pack_chart(dir: &Path, release: Release) -> Result<()> {
    files(dir).filter(|file| is_one_of(file, &["sock"])).try_for_each(fs::remove_file)?;
    let config = dir.join("node.toml");
    fs::write(&config, fs::read_to_string(&config)?.replace(&*dir.to_string_lossy(), CHART_DIR))?;
    write_archive(dir, &archive(release, "-chart"))
}

/// Puts that directory at `dir`, for a machine with another address.
///
/// # Errors
/// Where a file cannot be read or written.
pub fn unpack_chart(dir: &Path, address: &str, release: Release) -> Result<()> {
    read_archive(&archive(release, "-chart"), dir)?;
    let config = dir.join("node.toml");
    let text = fs::read_to_string(&config)?.replace(CHART_DIR, &dir.to_string_lossy());
    fs::write(config, text.replace(CHART_ADDRESS, address))?;
    bind_all(dir)
}

fn write_archive(dir: &Path, archive: &Path) -> Result<()> {
    let mut tar = tar::Builder::new(GzEncoder::new(File::create(archive)?, Compression::best()));
    tar.mode(tar::HeaderMode::Deterministic);
    tar.append_dir_all("", dir)?;
    tar.into_inner()?.finish()?;
    Ok(())
}

/// Puts that into the directories of a cluster that has never run, as if its machines had just been turned on again.
///
/// # Errors
/// Where a file cannot be read or written.
pub fn unpack(cluster: &Cluster, release: Release) -> Result<()> {
    read_archive(&archive_of(cluster, release)?, cluster.dir())?;
    files(cluster.dir()).try_for_each(|dir| bind_all(&dir))
}

fn read_archive(archive: &Path, dir: &Path) -> Result<()> {
    let packed = File::open(archive).with_context(|| archive.display().to_string())?;
    let mut tar = tar::Archive::new(GzDecoder::new(packed));
    // Keys must not be readable for other users.
    tar.set_mask(0o077);
    Ok(tar.unpack(dir)?)
}

fn bind_all(node_dir: &Path) -> Result<()> {
    for meta in files(node_dir).filter(|path| is_one_of(path, &["meta"])) {
        bind(&meta, &data_file(node_dir, &meta.file_stem().unwrap_or_default().to_string_lossy()))?;
    }
    Ok(())
}

/// The data file of a replica, in the directory of its node or in the pool there. `stem` is the volume's first name.
#[must_use]
pub fn data_file(node_dir: &Path, stem: &str) -> PathBuf {
    let is_its = |path: &PathBuf| {
        path.to_string_lossy().contains(&format!("/blkrepl-{stem}-")) && is_one_of(path, &["data"])
    };
    files(&node_dir.join("pool")).find(is_its).unwrap_or_else(|| node_dir.join(format!("{stem}.data")))
}

/// Metadata names its data file by inode and time of birth, which no archive can keep, and the machine's boot. This
/// writes the two fields anew. It follows docs/internals/metadata-format.md, not the program under test.
fn bind(meta: &Path, data: &Path) -> Result<()> {
    let found =
        rustix::fs::statx(rustix::fs::CWD, data, AtFlags::empty(), StatxFlags::INO | StatxFlags::BTIME)?;
    let mut hash = blake3::Hasher::new();
    hash.update(&found.stx_ino.to_le_bytes());
    if found.stx_mask & StatxFlags::BTIME.bits() != 0 {
        hash.update(&found.stx_btime.tv_sec.to_le_bytes()).update(&found.stx_btime.tv_nsec.to_le_bytes());
    }
    let meta = File::options().read(true).write(true).open(meta)?;
    for at in [0, 4096] {
        let mut copy = [0; 4096];
        meta.read_exact_at(&mut copy, at)?;
        copy[80..96].fill(1);
        // A file without a tag.
        copy[96] = 2;
        copy[97..128].copy_from_slice(&hash.finalize().as_bytes()[..31]);
        let sum = crc32fast::hash(&[&copy[..12], &copy[16..]].concat());
        copy[12..16].copy_from_slice(&sum.to_le_bytes());
        meta.write_all_at(&copy, at)?;
    }
    Ok(())
}
