//! Finds the file from which libvirt restores a domain's memory. The hook gets no name, but libvirt has it open.

use std::fs::{self, File};
use std::io::Read;
use std::path::Path;
use std::time::SystemTime;

use blkrepl_host::mounts::{descriptors, name_of, processes};

/// Where `virsh managedsave` puts a domain's memory.
const MANAGED: &str = "/var/lib/libvirt/qemu/save";
/// The start of such a file. The domain's XML follows, with the UUID near its top.
const MAGIC: &[u8] = b"LibvirtQemudSave";
const HEAD_LEN: usize = 4096;

/// When the memory was saved; of several files, the oldest counts.
pub(super) fn time(domain: &str, uuid: &str) -> Option<SystemTime> {
    // With --bypass-cache, libvirt_iohelper has the file.
    let of_libvirt = processes().filter(|(_, process)| name_of(process).contains("virt"));
    let open =
        of_libvirt.flat_map(|(_, process)| Vec::from_iter(descriptors(&process).map(|(file, _)| file)));
    open.chain([format!("{MANAGED}/{domain}.save").into()]).filter_map(|file| time_of(&file, uuid)).min()
}

fn time_of(file: &Path, uuid: &str) -> Option<SystemTime> {
    let about = fs::metadata(file).ok().filter(|it| it.is_file() && it.len() > HEAD_LEN as u64)?;
    let mut head = [0; HEAD_LEN];
    File::open(file).and_then(|mut file| file.read_exact(&mut head)).ok()?;
    if head.starts_with(MAGIC) && String::from_utf8_lossy(&head).contains(uuid) {
        about.modified().ok()
    } else {
        None
    }
}
