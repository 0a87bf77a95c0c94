//! Tells `tests/sweep.sh` what to remove if this test is interrupted or killed.

use std::fs::{self, File};
use std::io::Write;
use std::path::Path;

/// A test that runs as another user, or in a guest, cannot reach the list.
fn enter(line: &str) {
    let list = std::env::var_os("BLKREPL_SWEEP_LIST");
    if let Some(mut list) = list.and_then(|list| File::options().create(true).append(true).open(list).ok()) {
        let _only_leaves_litter = list.write_all(format!("{line}\n").as_bytes());
    }
}

pub(crate) fn enter_directory(dir: &Path) {
    enter(&format!("directory {}", dir.display()));
}

/// Enters a loop device such as `/dev/loop3`, with the number that the kernel gives each use of that device.
pub(crate) fn enter_loop(device: &str) {
    let name = device.trim_start_matches("/dev/");
    if let Ok(sequence) = fs::read_to_string(format!("/sys/block/{name}/diskseq")) {
        enter(&format!("loop {name} {}", sequence.trim()));
    }
}
