//! Probes the features of the running kernel. Loads no module.

use std::fs;
use std::path::Path;

use blkrepl_api::facts::{Kernel, Module};
use blkrepl_host::sandbox;

pub(super) fn look() -> Kernel {
    Kernel {
        release: release(),
        boot_id: fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default().trim().into(),
        io_uring_refused: blkrepl_reactor::probe().err().map(|error| error.to_string()),
        nbd: module("nbd"),
        tls: if blkrepl_tls::kernel::is_loaded() { Module::Loaded } else { module("tls") },
    }
}

fn release() -> String {
    rustix::system::uname().release().to_string_lossy().into_owned()
}

/// Whether a kernel module is loaded, installed or missing.
pub fn module(name: &str) -> Module {
    if Path::new("/sys/module").join(name).exists() {
        return Module::Loaded;
    }
    match fs::read_to_string(format!("/lib/modules/{}/modules.dep", release())) {
        Ok(list) if lists(&list, name) => Module::Installed,
        Err(_) if sandbox::is_on() => Module::Unknown,
        _ => Module::Missing,
    }
}

/// Whether `list`, the text of modules.dep, has a line for the module `name`. Each line is a module's file, a colon,
/// and the files that it depends on.
fn lists(list: &str, name: &str) -> bool {
    let mut files = list.lines().filter_map(|line| line.split(':').next()?.rsplit('/').next());
    files.any(|file| file.split_once(".ko").is_some_and(|(stem, _)| stem == name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_module_is_found_by_its_own_line_however_it_is_packed() {
        let list = "kernel/drivers/block/nbd.ko.xz:\nkernel/drivers/block/rnbd.ko:\nkernel/chtls.ko: kernel/tls.ko\n";
        assert_eq!(["nbd", "rnbd", "tls"].map(|name| lists(list, name)), [true, true, false]);
    }
}
