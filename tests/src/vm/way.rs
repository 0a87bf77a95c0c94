//! With which driver, and on which kernel, a machine maps its volumes. Its commands find the driver in `$VIA`.

use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use anyhow::Result;

use super::{Kind, VmOptions};
use crate::binary::{target_dir, workspace};
use crate::proc::run;

const DOWNLOAD_LIMIT: Duration = Duration::from_secs(1800);

/// A driver and a kernel.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Way {
    /// nbd, in Linux as a program, or with `VM_KIND=qemu` in the stock kernel.
    Nbd,
    /// ublk of Linux 6.12.
    Ublk,
    /// ublk of Debian's newest kernel, which recovers devices differently, and resizes them.
    NewestUblk,
}

impl Way {
    /// How such a machine comes to be.
    #[must_use]
    pub fn kind(self) -> Kind {
        if self == Self::Nbd && std::env::var("VM_KIND").as_deref() != Ok("qemu") {
            Kind::Uml
        } else {
            Kind::Qemu
        }
    }

    /// The name of a test on this way.
    #[must_use]
    pub fn name(self, test: &str) -> String {
        if self == Self::Nbd { test.into() } else { format!("{test}_{self:?}").to_lowercase() }
    }

    /// The machine. Downloads its kernel the first time.
    ///
    /// # Errors
    /// What `tests/vm/kernel` says.
    pub fn options(self) -> Result<VmOptions> {
        let version = match self {
            Self::Nbd => return Ok(VmOptions::new(self.kind())),
            Self::Ublk => "6.12",
            Self::NewestUblk => "newest",
        };
        let mut unpack = Command::new(workspace().join("tests/vm/kernel"));
        let said = run(unpack.arg(version).env("CARGO_TARGET_DIR", target_dir()?), DOWNLOAD_LIMIT)?.ok()?;
        let dir = PathBuf::from(said.stdout.trim());
        let kernel = Some((dir.join("vmlinux"), dir.join("initrd")));
        // With fixed addresses, qemu translates a program only once.
        let words = ["vm.via=ublk", "norandmaps", "tsc=reliable"].map(Into::into).into();
        // On a slow host, three idle nodes take more than half of an emulated processor.
        Ok(VmOptions { kernel, words, cpus: 2, ..VmOptions::new(Kind::Qemu) })
    }
}
