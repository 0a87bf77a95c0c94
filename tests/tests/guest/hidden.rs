//! The disk of a replica bears the client's file system. Nothing on its machine finds it by that, whether the node runs
//! or not: the rule of `ctl/dist`, on a machine with udev. What is written past blkrepl all the same shows at the next
//! start. And the node's unit is never given up, however often it fails. Skipped where machines cannot be booted.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use blkrepl_tests::mapped::dist;
use blkrepl_tests::report::skipped;
use blkrepl_tests::scenario::fail;
use blkrepl_tests::vm::{DiskKind, Init, Kind, Vm, VmOptions, unavailable};

const NAME: &str = "vm_hidden";
const LIMIT: Duration = Duration::from_secs(120);
const DISK: u64 = 64 << 20;
const LINK: &str = "/dev/disk/by-uuid/11111111-2222-3333-4444-555555555555";

/// The node's unit, started before its config exists: it fails sooner than an administrator could write the config.
const UNIT: &str = "set -e
install -m 755 /host/bin/blkrepl /usr/bin/blkrepl
install -m 644 /host/blkrepl.service /etc/systemd/system/
mkdir /etc/systemd/system/blkrepl.service.d
printf '[Service]\\nRestartSec=100ms\\n' >/etc/systemd/system/blkrepl.service.d/quick.conf
systemctl daemon-reload
systemctl start blkrepl";

/// A node that is a cluster of its own, with a volume on a disk that holds a file system. Its config comes last: the
/// unit still tries.
const NODE: &str = r#"set -e
mkdir -p /etc/blkrepl /var/lib/blkrepl
cat >/etc/blkrepl/new.toml <<END
[node]
id = 1
name = "n1"
kind = "data"
dir = "/var/lib/blkrepl"
[listen]
control = "127.0.0.1:7100"
peer = "127.0.0.1:7200"
[[cluster]]
id = 1
name = "n1"
kind = "data"
control = "127.0.0.1:7100"
peer = "127.0.0.1:7200"
[volume.db]
data = "$DISK"
END
mkfs.ext4 -q -L client -U 11111111-2222-3333-4444-555555555555 $DISK
blkrepl init --config /etc/blkrepl/new.toml
mv /etc/blkrepl/new.toml /etc/blkrepl/node.toml"#;

/// A second volume, on a device of the device mapper. The machine lacks LVM, so a rule of that number clears the flag
/// as LVM's does on Debian.
const LOGICAL_VOLUME: &str = r#"set -e
echo 'ENV{DM_UUID}=="LVM-*", ENV{DM_NOSCAN}=""' >/etc/udev/rules.d/56-lvm.rules
udevadm control --reload
truncate -s 32M /var/tmp/lv
mkfs.ext4 -q -L guest /var/tmp/lv
dmsetup create lv --uuid LVM-test --table "0 65536 linear $(losetup --find --show /var/tmp/lv) 0"
udevadm settle
udevadm info /dev/mapper/lv | grep -q by-label/guest
printf '[volume.lv]\ndata = "/dev/mapper/lv"\n' >>/etc/blkrepl/node.toml
systemctl start blkrepl"#;

fn ok(vm: &Vm, command: &str) -> Result<String> {
    vm.ok(&command.replace("$DISK", &vm.device(0)))
}

/// Waits until the node answers and serves what it has.
fn wait_node(vm: &Vm) -> Result<()> {
    vm.until(r"blkrepl --admin /var/lib/blkrepl/admin.sock status | grep -q 'No volumes\|serving'")
}

fn look_again(vm: &Vm) -> Result<()> {
    ok(vm, "udevadm control --reload && udevadm trigger --settle $DISK").map(drop)
}

fn hidden(vm: &Vm) -> Result<()> {
    ok(vm, UNIT)?;
    vm.until("[ $(systemctl show -P NRestarts blkrepl) -gt 5 ]").context("the unit is given up")?;
    ok(vm, NODE)?;
    look_again(vm)?;
    ok(vm, &format!("test -e {LINK}")).context("without the rule everybody finds it")?;
    wait_node(vm)?;
    let created =
        ok(vm, "blkrepl --admin /var/lib/blkrepl/admin.sock volume create db --size 64MiB --replicas n1")?;
    ensure!(created.contains("ext4") && created.contains("client"), "{created}");
    ok(vm, "! mount $DISK /mnt").context("the node holds its disk")?;
    ok(vm, "systemctl stop blkrepl")?;
    ok(vm, "install -m 644 /host/*-blkrepl-replicas.rules /etc/udev/rules.d/")?;
    look_again(vm)?;
    ok(vm, &format!("test ! -e {LINK}")).context("it is found by its UUID")?;
    let known = ok(vm, "udevadm info $DISK")?;
    ensure!(known.contains("BLKREPL_VOLUME=db") && !known.contains("ID_FS_"), "{known}");
    // Without links libblkid looks at all disks by itself, unless it is told not to.
    ok(vm, "set -e; echo EVALUATE=udev >/etc/blkid.conf; ! mount LABEL=client /mnt")?;
    // Nothing prevents mounting the disk by its path.
    ok(vm, "set -e; mount $DISK /mnt; date >/mnt/file; umount /mnt")?;
    ok(vm, "systemctl start blkrepl")?;
    wait_node(vm)?;
    let events = ok(vm, "blkrepl --admin /var/lib/blkrepl/admin.sock events --local")?;
    ensure!(events.contains("was written to while the node was down"), "{events}");
    ok(vm, "systemctl stop blkrepl")?;
    ok(vm, LOGICAL_VOLUME)?;
    wait_node(vm)?;
    ok(vm, "blkrepl --admin /var/lib/blkrepl/admin.sock volume create lv --size 32MiB --replicas n1")?;
    ok(vm, "set -e; systemctl stop blkrepl; udevadm trigger --settle /dev/mapper/lv")?;
    let known = ok(vm, "udevadm info /dev/mapper/lv")?;
    ensure!(known.contains("BLKREPL_VOLUME=lv") && !known.contains("by-label"), "{known}");
    Ok(())
}

#[test]
fn nobody_finds_a_replica_by_the_file_system_on_it() {
    if let Some(reason) = unavailable(Kind::Uml) {
        return skipped(NAME, &reason);
    }
    let mut consoles = String::new();
    let result = (|| {
        let mut vm = Vm::new(VmOptions::new(Kind::Uml).disk(DISK, DiskKind::File))?;
        dist::put(&vm)?;
        vm.set_init(Init::Systemd)?;
        vm.boot()?;
        let result = vm.wait_started(LIMIT).and_then(|_| hidden(&vm));
        if result.is_err() {
            let log = vm.run("journalctl -b --no-pager | tail -n 60", LIMIT);
            consoles = format!("{}\n{}", vm.consoles(), log.map_or_else(|e| e.to_string(), |j| j.stdout));
        }
        result
    })();
    if let Err(reason) = result {
        fail(NAME, None, &format!("{reason:#}\n{consoles}"));
    }
}
