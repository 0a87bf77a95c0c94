//! The released program, whose data, clusters and users the program under test takes over.
//!
//! It is in `../shared/released` beside the repository, or where `BLKREPL_RELEASED` says.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::Result;

use crate::binary::workspace;
use crate::cluster::{Cluster, ClusterOptions, scratch_dir};
use crate::proc::{self, which};
use crate::report::skipped;
use crate::scenario::{fail, scenario};

/// Bytes of the volume that [`with_released`] makes.
pub const SIZE: u64 = 64 << 20;
/// The nodes that [`with_released`] starts: two with data, and a witness.
pub const NODES: [&str; 3] = ["n1", "n2", "n3"];

/// Runs `body` with a cluster of three nodes that all run the released program, with a volume in sync; and with that
/// program. Says so if there is none.
///
/// # Panics
/// If anything fails, after saving evidence whose place the text names.
pub fn with_released(name: &str, body: impl FnOnce(&mut Cluster, &Path) -> Result<()>) {
    let options = ClusterOptions { lease_ms: Some(900), ..ClusterOptions::by_hand(SIZE, 2) };
    with_released_program(name, |program| {
        let start = |cluster: &mut Cluster| {
            NODES.iter().for_each(|node| cluster.install(node, Some(program)));
            cluster.start_all()?;
            body(cluster, program)
        };
        scenario(name, || Cluster::prepare(options), start);
        Ok(())
    });
}

/// Runs `body` with the released program. Says so if there is none.
///
/// # Panics
/// If anything fails, after saving evidence whose place the text names.
pub fn with_released_program(name: &str, body: impl FnOnce(&Path) -> Result<()>) {
    if let Err(reason) = unpack_and_run(name, body) {
        fail(name, None, &format!("{reason:#}"));
    }
}

fn unpack_and_run(name: &str, body: impl FnOnce(&Path) -> Result<()>) -> Result<()> {
    let scratch = scratch_dir()?;
    match unpacked(scratch.path())? {
        Ok(program) => body(&program)?,
        Err(reason) => skipped(name, &reason),
    }
    Ok(())
}

/// The file of the released program.
///
/// # Errors
/// Why there is none that can run here.
pub fn packed() -> Result<PathBuf, String> {
    let dir = std::env::var_os("BLKREPL_RELEASED")
        .map_or_else(|| workspace().join("../shared/released"), PathBuf::from);
    let is_ours = |path: &PathBuf| {
        let name = path.file_name().and_then(|name| name.to_str());
        name.is_some_and(|name| name.starts_with("blkrepl-") && name.ends_with(".x86_64.xz"))
    };
    let packed = fs::read_dir(&dir).into_iter().flatten().flatten().map(|entry| entry.path()).find(is_ours);
    let Some(packed) = packed else {
        return Err(format!("there is no released program in {}", dir.display()));
    };
    if !cfg!(target_arch = "x86_64") || which("xz").is_none() {
        return Err("the released program is for x86-64 and packed with xz".to_owned());
    }
    Ok(packed)
}

/// The released program, unpacked; or why there is none.
fn unpacked(scratch: &Path) -> Result<Result<PathBuf, String>> {
    let packed = match packed() {
        Ok(packed) => packed,
        Err(reason) => return Ok(Err(reason)),
    };
    let program = scratch.join("blkrepl-released");
    let unpack = "xz -dc \"$1\" >\"$2\" && chmod +x \"$2\"";
    let mut shell = Command::new("sh");
    shell.args(["-c", unpack, "sh"]).arg(&packed).arg(&program);
    proc::run(&mut shell, Duration::from_secs(60))?.ok()?;
    Ok(Ok(program))
}
