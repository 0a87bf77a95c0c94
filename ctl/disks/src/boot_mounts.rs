//! What a machine mounts at boot. A mount of a replica's disk would write behind the volume's back, and a mount of a
//! volume has to wait for the network.

use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use blkrepl_host::system_text::{self, unescape};

use crate::drbd::disk;
use crate::paths::{is_block_device, is_same};

/// For each fstab tag that names a disk, the directory with the matching links.
const LINKS: [(&str, &str); 5] = [
    ("UUID=", "/dev/disk/by-uuid"),
    ("LABEL=", "/dev/disk/by-label"),
    ("PARTUUID=", "/dev/disk/by-partuuid"),
    ("PARTLABEL=", "/dev/disk/by-partlabel"),
    ("ID=", "/dev/disk/by-id"),
];

/// Returns a refusal if `/etc/fstab` uses the file or disk `data` at boot, or cannot be read. `data` must not become a
/// replica of `volume` then.
pub fn of(data: &Path, volume: &str) -> Option<String> {
    let table = match system_text::read("/etc/fstab") {
        Ok(table) => table,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return None,
        Err(error) => {
            return Some(format!("/etc/fstab may use {}, and cannot be read: {error}", data.display()));
        }
    };
    let beginning = is_block_device(data).then(|| disk::read(data, 0).ok()).flatten().unwrap_or_default();
    let links = links_to(&beginning);
    let would_be = |named: &Path| links.iter().any(|link| link == named) && !named.exists();
    let (named, at) = use_in(&table, |named| is_same(named, data) || would_be(named))?;
    Some(format!(
        "/etc/fstab uses {} ({named}) for {at} when the machine starts, past the volume; remove that line, or name \
         /dev/blkrepl/{volume} in it",
        data.display()
    ))
}

/// Fails if `/etc/fstab` has a file system for the absolute path `dir`, and that is not mounted.
///
/// # Errors
/// Names the mount point.
pub fn check_mounted(dir: &Path) -> io::Result<()> {
    let dir = real_path(dir);
    let table = system_text::read("/etc/fstab").unwrap_or_default();
    let mounted = Vec::from_iter(blkrepl_host::mounts::own().into_iter().map(|mount| mount.at));
    unmounted_in(&table, &dir, &mounted).map_or(Ok(()), |at| {
        Err(io::Error::other(format!(
            "/etc/fstab has a file system for {}, which is not mounted; mount it",
            at.display()
        )))
    })
}

/// A path without symbolic links, as far as it exists.
#[must_use]
pub fn real_path(path: &Path) -> PathBuf {
    let real = |above: &Path| Some(above.canonicalize().ok()?.join(path.strip_prefix(above).ok()?));
    path.ancestors().find_map(real).unwrap_or_else(|| path.into())
}

fn unmounted_in(table: &str, dir: &Path, mounted: &[PathBuf]) -> Option<PathBuf> {
    let lines = table.lines().filter(|line| !line.trim_start().starts_with('#'));
    let mut points =
        lines.filter_map(|line| Some(PathBuf::from(unescape(line.split_ascii_whitespace().nth(1)?))));
    points.find(|at| dir.starts_with(at) && at.parent().is_some() && !mounted.contains(at))
}

/// The first fstab line that uses the disk automatically: the line's name for the disk, and the mount point.
fn use_in(table: &str, is_it: impl Fn(&Path) -> bool) -> Option<(&str, &str)> {
    let lines = table.lines().map(str::trim_start).filter(|line| !line.starts_with('#'));
    lines.map(|line| line.split_ascii_whitespace().collect::<Vec<_>>()).find_map(|fields| {
        let [named, at, ..] = fields[..] else { return None };
        let has =
            |wanted: &str| fields.get(3).is_some_and(|all| all.split(',').any(|option| option == wanted));
        let waits = has("noauto") && !has("x-systemd.automount");
        (!waits && is_it(&path_of(named))).then_some((named, at))
    })
}

/// The files that mount a volume at boot without the option `_netdev`, each with the device: `/etc/fstab` and the mount
/// units of the administrator. A file that cannot be read is passed over.
pub fn without_netdev() -> Vec<(PathBuf, String)> {
    let units =
        std::fs::read_dir("/etc/systemd/system").into_iter().flatten().flatten().map(|entry| entry.path());
    let units = units.filter(|unit| unit.extension().is_some_and(|kind| kind == "mount"));
    let of_file = |file: PathBuf| {
        let devices = early_mounts(&system_text::read(&file).unwrap_or_default());
        devices.into_iter().map(move |device| (file.clone(), device))
    };
    ["/etc/fstab".into()].into_iter().chain(units).flat_map(of_file).collect()
}

/// The volumes that an fstab or a mount unit mounts at boot without `_netdev`.
fn early_mounts(text: &str) -> Vec<String> {
    let lines = || text.lines().map(str::trim);
    let key = |wanted| lines().filter_map(|line| line.split_once('=')).rfind(|(key, _)| key.trim() == wanted);
    let value = |wanted| key(wanted).map_or("", |(_, value)| value.trim());
    let in_fstab = lines().filter_map(|line| {
        let mut fields = line.split_ascii_whitespace();
        Some((fields.next()?, fields.nth(2).unwrap_or_default()))
    });
    let waits = |options: &str| options.split(',').any(|option| ["_netdev", "noauto"].contains(&option));
    let all = in_fstab.chain([(value("What"), value("Options"))]);
    let early = all.filter(|(device, options)| device.starts_with("/dev/blkrepl/") && !waits(options));
    early.map(|(device, _)| device.into()).collect()
}

/// The by-uuid and by-label links that udev would create for a disk that begins with an ext2, ext3, ext4 or XFS file
/// system. The links do not exist while DRBD owns the disk.
fn links_to(beginning: &[u8]) -> Vec<PathBuf> {
    let (id, label, label_len) = if beginning.starts_with(b"XFSB") {
        (32, 108, 12)
    } else if beginning.get(1080..1082) == Some(&[0x53, 0xef]) {
        (1128, 1144, 16)
    } else {
        return Vec::new();
    };
    let (Some(id), Some(label)) = (beginning.get(id..id + 16), beginning.get(label..label + label_len))
    else {
        return Vec::new();
    };
    let hex = |bytes: &[u8]| bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
    let id = [&id[..4], &id[4..6], &id[6..8], &id[8..10], &id[10..]].map(hex).join("-");
    let label = label.split(|byte| *byte == 0).next().unwrap_or_default();
    let mut links = vec![Path::new(LINKS[0].1).join(id)];
    if !label.is_empty() {
        links.push(Path::new(LINKS[1].1).join(link_name(label)));
    }
    links
}

fn path_of(named: &str) -> PathBuf {
    let link = LINKS.iter().find_map(|(tag, dir)| {
        let value = named.strip_prefix(tag)?;
        Some(Path::new(dir).join(link_name(unescape(value.trim_matches(['"', '\''])).as_bytes())))
    });
    link.unwrap_or_else(|| unescape(named).into())
}

/// A label as udev names its link: a blank, for example, becomes `\x20`.
fn link_name(label: &[u8]) -> String {
    let hex = |byte: u32| format!("\\x{byte:02x}");
    let stays = |c: char| !c.is_ascii() || c.is_ascii_alphanumeric() || "#+-.:=@_".contains(c);
    let mut name = String::new();
    for chunk in label.utf8_chunks() {
        name.extend(chunk.valid().chars().map(|c| if stays(c) { c.into() } else { hex(c.into()) }));
        name.extend(chunk.invalid().iter().map(|byte| hex((*byte).into())));
    }
    name
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_below_an_empty_mount_point_is_noticed() {
        let table = "a / ext4\n#b /srv nfs\nnas:/c /mnt/my\\040share/ nfs noauto\nd /mnt/d ext4";
        let found = |dir: &str| unmounted_in(table, Path::new(dir), &["/mnt/d".into()]);
        assert_eq!(found("/mnt/my share/db"), Some("/mnt/my share".into()));
        assert_eq!(["/srv/db", "/mnt/d/db", "/mnt/my shares"].map(found), [None, None, None]);
    }

    #[test]
    fn a_file_system_tells_the_links_that_it_gives_its_disk() {
        let links = |magic: &[u8], magic_at: usize, id: usize, label: usize| {
            let mut beginning = vec![0; 4096];
            beginning[magic_at..magic_at + magic.len()].copy_from_slice(magic);
            (0..16).for_each(|byte| beginning[id + usize::from(byte)] = byte);
            beginning[label..label + 4].copy_from_slice(b"data");
            links_to(&beginning)
        };
        let id = "/dev/disk/by-uuid/00010203-0405-0607-0809-0a0b0c0d0e0f";
        let expected = [PathBuf::from(id), "/dev/disk/by-label/data".into()];
        assert_eq!(links(&[0x53, 0xef], 1080, 1024 + 104, 1024 + 120), expected);
        assert_eq!(links(b"XFSB", 0, 32, 108), expected);
        assert!(links(b"LUKS", 0, 32, 108).is_empty() && links_to(b"XFSB").is_empty());
    }

    #[test]
    fn a_mount_of_a_volume_needs_netdev() {
        let table = "/dev/blkrepl/a /a ext4 nofail 0 2\n/dev/blkrepl/b /b ext4 nofail,_netdev\n/dev/sda1 / ext4 rw\n\
                     #/dev/blkrepl/c /c ext4 rw\n/dev/blkrepl/d /d xfs noauto\n /dev/blkrepl/e /e xfs\n";
        assert_eq!(early_mounts(table), ["/dev/blkrepl/a", "/dev/blkrepl/e"]);
        let unit = "[Mount]\nWhat = /dev/blkrepl/a\nWhere=/a\n#Options=_netdev\n";
        assert_eq!(early_mounts(unit), ["/dev/blkrepl/a"]);
        assert!(early_mounts(&format!("{unit}Options=noatime,_netdev\n")).is_empty());
    }

    #[test]
    fn a_disk_is_found_by_every_name_that_it_may_have() {
        let table = "# UUID=1-2 /old ext4 defaults 0 2\n\n  UUID=\"1-2\" /srv ext4 rw,nofail 0 2\nshort line\n\
                     LABEL=swap none swap sw\n/dev/vg0/db /db xfs noauto,rw 0 0\n/dev/vg0/web /web xfs rw 0 0\n";
        let found = |path: &str| use_in(table, |named| named == Path::new(path));
        assert_eq!(found("/dev/disk/by-uuid/1-2"), Some(("UUID=\"1-2\"", "/srv")));
        assert_eq!(found("/dev/disk/by-label/swap"), Some(("LABEL=swap", "none")));
        assert_eq!(found("/dev/vg0/web"), Some(("/dev/vg0/web", "/web")));
        assert_eq!(found("/dev/vg0/db"), None, "somebody has to ask for it");
        assert_eq!(found("/old"), None);
    }

    #[test]
    fn short_lines_other_encodings_and_escapes_hide_no_disk() {
        let table = system_text::escape(
            b"# f\xfcr die Datenbank\r\n/dev/a /a ext4\r\n/srv/my\\040disk /b ext4 loop\n\
              LABEL='my\\040d\xe4ta' /c xfs rw\nID=wwn-1 /d xfs rw\n/dev/e /e xfs noauto,x-systemd.automount\n",
        );
        let disks = [
            "/dev/a",
            "/srv/my disk",
            r"/dev/disk/by-label/my\x20d\xe4ta",
            "/dev/disk/by-id/wwn-1",
            "/dev/e",
        ];
        let at = disks.map(|disk| use_in(&table, |named| named == Path::new(disk)).map(|(_, at)| at));
        assert_eq!(at, ["/a", "/b", "/c", "/d", "/e"].map(Some));
    }
}
