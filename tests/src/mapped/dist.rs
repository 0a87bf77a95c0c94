//! What is installed from `ctl/dist`, in a machine that has no sources: the files stand in its share, and
//! commands of the documents find them there.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result};

use crate::binary::{blkrepl, workspace};
use crate::proc::run;
use crate::vm::Vm;

/// Puts the binary and the files where the machine finds them.
///
/// # Errors
/// Where one cannot be copied.
pub fn put(vm: &Vm) -> Result<()> {
    vm.put_program(blkrepl()?)?;
    for entry in fs::read_dir(workspace().join("ctl/dist"))? {
        let (from, to) = entry.map(|entry| (entry.path(), vm.share().join(entry.file_name())))?;
        if from.is_file() {
            fs::copy(&from, &to).with_context(|| format!("copy {}", from.display()))?;
        }
    }
    Ok(())
}

/// Makes the Debian package of a program in `out`, where `blkrepl.deb` then names it; its path.
///
/// # Errors
/// What `ctl/dist/package` says.
pub fn package(program: &Path, out: &Path) -> Result<PathBuf> {
    let mut script = Command::new(workspace().join("ctl/dist/package"));
    // With xz, packing and unpacking would take most of a test's time.
    script.env("DPKG_DEB_COMPRESSOR_TYPE", "gzip").env("DPKG_DEB_COMPRESSOR_LEVEL", "1");
    script.arg("--program").arg(program).arg("--out").arg(out);
    Ok(run(&mut script, Duration::from_secs(600))?.ok()?.stdout.trim_end().into())
}

/// Commands of a document, which are given in the directory of the sources, as they are run in a machine.
#[must_use]
pub fn in_machine(commands: &str) -> String {
    let built = commands.replace("target/dist/", "/host/bin/").replace("dpkg -i ", "dpkg -i /host/");
    built.replace("ctl/dist/", "/host/")
}
