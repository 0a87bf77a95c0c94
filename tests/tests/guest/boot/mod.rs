//! What docs/how-to/map.md says of boots and shut-downs, on a machine with systemd and udev: the units and the rule as
//! they are in `ctl/dist`, a line of fstab; the keeper killed, restarted and stopped by systemd; a power-off while
//! programs still write, for each way of mounting; a boot without a primary; the units' sandbox. Skipped where machines
//! cannot be booted.

mod fifty;
mod pools;

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use blkrepl_tests::binary::workspace;
use blkrepl_tests::mapped::dist;
use blkrepl_tests::report::{human, measured, skipped};
use blkrepl_tests::scenario::fail;
use blkrepl_tests::vm::{DiskKind, Init, Vm, Way, text_of, unavailable};

const NAME: &str = "vm_boot";
const LIMIT: Duration = Duration::from_secs(180);
const DISK: u64 = 1 << 30;
/// Has the commands of a script ask this machine's node.
const ASK_N1: &str = "export BLKREPL_ADMIN=/disk/nodes/n1/admin.sock";

/// A cluster of three nodes in /etc: this machine's, and two others that have copies of its unit (and
/// would stop on their own machines, later than what is mounted on this one).
///
/// All three nodes share one slow processor with systemd. With the default timing they would lose their leases during
/// each boot, reload and shut-down.
const CLUSTER: &str = r#"set -e
install -m 755 /host/bin/blkrepl /usr/bin/blkrepl
blkrepl dev --dir /disk/nodes --size 256MiB --leases 15s --renew 2s --heartbeat 500ms --election 2500ms \
    >/tmp/dev.log 2>&1 &
until grep -q "serves vol0" /tmp/dev.log; do sleep 0.2; done
kill $!
wait $! || true
mkdir -p /etc/blkrepl
echo BLKREPL_MAP=--via=$VIA >/etc/blkrepl/map
ln -s /disk/nodes/n1/node.toml /etc/blkrepl/node.toml
sed -i "s|^kind = \"data\"$|&\ndir = \"/disk/nodes/n1\"|;t" /disk/nodes/n1/node.toml
sed -i "0,/^dir = /!{/^dir = /d}" /disk/nodes/n1/node.toml
for node in n2 n3; do
    sed "s|/etc/blkrepl/node.toml|/disk/nodes/$node/node.toml|
        s|^After=.*|&\nRequiresMountsFor=/disk\nBefore=blkrepl.service|" \
        /etc/systemd/system/blkrepl.service >/etc/systemd/system/blkrepl-$node.service
done
mkdir /etc/systemd/system/blkrepl.service.d
printf '[Unit]\nRequiresMountsFor=/disk\n' >/etc/systemd/system/blkrepl.service.d/disk.conf"#;

/// The indented lines in a section of a document.
fn code(page: &str, title: &str) -> Result<Vec<String>> {
    let text = std::fs::read_to_string(workspace().join(page)).with_context(|| format!("read {page}"))?;
    let section = text.split("\n## ").find(|section| section.starts_with(title));
    let section = section.with_context(|| format!("{page} has no section {title}"))?;
    Ok(section.lines().filter_map(|line| line.strip_prefix("    ")).map(str::to_owned).collect())
}

/// The commands of docs/how-to/install.md that install by hand what is started at boot, and the line of fstab in
/// docs/how-to/map.md.
fn documented() -> Result<(String, String)> {
    let mut commands = code("docs/how-to/install.md", "Without the package")?;
    // There is no systemd yet to be told.
    commands.retain(|line| line.starts_with("install "));
    ensure!(commands.len() == 4, "what docs/how-to/install.md installs: {commands:?}");
    let fstab =
        code("docs/how-to/map.md", "At boot")?.into_iter().find(|line| line.starts_with("/dev/blkrepl/"));
    Ok((commands.join("\n"), fstab.context("docs/how-to/map.md has no line for fstab")?))
}

fn install(vm: &Vm) -> Result<()> {
    let disk = vm.device(0);
    vm.ok(&format!("mkfs.ext4 -q {disk} && mkdir /disk /srv/db && mount {disk} /disk"))?;
    vm.ok(&format!("echo '{disk} /disk ext4 defaults 0 2' >>/etc/fstab"))?;
    let (commands, fstab) = documented()?;
    vm.ok(&format!("set -e\n{}", dist::in_machine(&commands)))?;
    vm.ok(CLUSTER)?;
    let enable = "cd /etc/systemd/system && mkdir -p multi-user.target.wants && for unit in blkrepl blkrepl-n2 \
                  blkrepl-n3; do ln -s ../$unit.service multi-user.target.wants/; done && \
                  ln -s ../blkrepl-map@.service multi-user.target.wants/blkrepl-map@vol0.service";
    vm.ok(enable)?;
    vm.ok(&format!("echo '{}' >>/etc/fstab", fstab.replace(" /srv ", " /srv/db ")))?;
    Ok(())
}

/// The first boot finds an empty device: it is there under its name, and gets a file system.
fn first_boot(vm: &mut Vm) -> Result<()> {
    vm.boot()?;
    vm.wait_started(LIMIT)?;
    vm.until("test -e /dev/blkrepl/vol0")?;
    vm.ok("set -e; mkfs.ext4 -q /dev/blkrepl/vol0; mount /srv/db; date >/srv/db/file; sync")?;
    vm.ok("systemctl is-active blkrepl-map@vol0.service")?;
    vm.shut_down()
}

fn later_boot(vm: &mut Vm) -> Result<()> {
    let booted = vm.boot()?;
    vm.wait_started(LIMIT)?;
    vm.until("mountpoint -q /srv/db")?;
    measured(NAME, &format!("commands after {}, the volume of fstab is mounted", human(booted)));
    vm.ok("test -s /srv/db/file && findmnt -n -o SOURCE /srv/db | grep -q /dev/$VIA")?;
    vm.ok("test -e /dev/disk/by-uuid/$(blkid -p -s UUID -o value /dev/blkrepl/vol0)")?;
    // A node under systemd gives the journal its fields.
    let fields = "journalctl -b -o cat -t blkrepl -u blkrepl.service PRIORITY=6 BLKREPL_VOLUME=vol0";
    vm.until(&format!("{fields} | grep 'volume=\"vol0\" kind='"))?;
    // Whatever becomes of the keeper, the device stays while it is in use.
    let pid = "systemctl show -P MainPID blkrepl-map@vol0.service";
    for how in ["kill -9 $($PID)", "systemctl restart blkrepl-map@vol0.service"] {
        let how = how.replace("$PID", pid);
        vm.ok(&format!("set -e; before=$({pid}); {how}; touch /srv/db/file; sync /srv/db/file"))?;
        vm.until("systemctl is-active -q blkrepl-map@vol0.service")?;
        vm.ok("set -e; mountpoint -q /srv/db; date >>/srv/db/file; sync /srv/db/file")?;
    }
    vm.ok("systemctl stop blkrepl-map@vol0.service; mountpoint -q /srv/db && date >>/srv/db/file && sync")?;
    vm.ok("set -e; blkrepl mapped | grep 'no keeper'; systemctl start blkrepl-map@vol0.service")?;
    // Once it is unused, a stop ends the device, and its name goes.
    vm.ok("set -e; umount /srv/db; : >>/dev/blkrepl/vol0; systemctl stop blkrepl-map@vol0.service
        blkrepl mapped | grep 'No volume'")?;
    vm.until("test ! -e /dev/blkrepl/vol0")?;
    let log = vm.ok("dmesg")?;
    ensure!(!log.contains("I/O error"), "the kernel was told of an error: {log}");
    Ok(())
}

/// A snapshot of a mounted file system is mapped by the unit, has a name, follows its primary, and is mounted as the
/// manual says.
fn map_snapshot(vm: &Vm) -> Result<()> {
    let run = |script: &str| vm.ok(&format!("set -e; {ASK_N1}\n{script}"));
    run("systemctl start blkrepl-map@vol0")?;
    vm.until("test -e /dev/blkrepl/vol0")?;
    run("mountpoint -q /srv/db || mount /srv/db
        echo old >/srv/db/day
        umount /srv/db
        mount /srv/db
        blkrepl volume set vol0 --snapshot-space 16MiB
        blkrepl snapshot create vol0@mon
        echo new >/srv/db/day; sync
        blkrepl map vol0@sun 2>&1 | grep \"no snapshot or bookmark named 'sun'\"
        systemctl start blkrepl-map@vol0@mon")?;
    vm.until("test -e /dev/blkrepl/vol0@mon")?;
    // The move needs the secondary. In this slow machine, its resync after the boot may still be running.
    run("blkrepl volume set vol0 --peer-timeout 5s --resync-latency 1s")?;
    vm.until(&format!("{ASK_N1}; blkrepl volume show vol0 --json | jq -e '.in_sync | length == 2'"))?;
    run(r#"[ "$(blockdev --getro /dev/blkrepl/vol0@mon)" = 1 ]
        udevadm settle
        [ "$(udevadm info /dev/blkrepl/vol0@mon | grep '^L:')" = 'L: -100' ]
        blkrepl mapped | grep '^vol0@mon '
        mount -o ro,noload /dev/blkrepl/vol0@mon /mnt
        primary=$(blkrepl volume show vol0 --json | jq -r .primary)
        blkrepl move vol0 --to "$([ "$primary" = n1 ] && echo n2 || echo n1)"
        [ "$(dd if=/mnt/day iflag=direct bs=4096 status=none)" = old ]
        umount /mnt
        systemctl stop blkrepl-map@vol0@mon"#)?;
    vm.until("test ! -e /dev/blkrepl/vol0@mon")
}

/// A boot on which no node serves the volume must not block logins: an administrator has to log in and help.
fn boot_without_primary(vm: &mut Vm) -> Result<()> {
    vm.ok("cd /etc/systemd/system/multi-user.target.wants && rm blkrepl-n2.service blkrepl-n3.service")?;
    vm.shut_down()?;
    vm.boot()?;
    vm.until("systemctl is-active -q remote-fs.target systemd-user-sessions.service")?;
    vm.ok("set -e; test ! -e /run/nologin; test ! -e /dev/blkrepl/vol0")?;
    vm.until("[ $(systemctl show -P ActiveState blkrepl-map@vol0.service) = activating ]")?;
    vm.ok("systemctl start blkrepl-n2 blkrepl-n3")?;
    vm.until("mountpoint -q /srv/db")?;
    vm.ok("test -s /srv/db/file").map(drop)
}

/// Five volumes, each mounted in another way that the documents show, and on each a program that writes when it is
/// asked to end, and takes two seconds for that. Nothing is flushed. The last one has its keeper and its program
/// outside of all that systemd ends before it goes over to its last steps. With ublk, systemd ends that keeper first.
const WAYS: &str = r#"set -e
cat >/usr/local/bin/late-writer <<'END'
#!/bin/bash
exec 3>"$1/file"
trap 'sleep 2; echo last >&3; exit' TERM
echo first >&3
while :; do sleep 0.1; done
END
chmod 755 /usr/local/bin/late-writer
for way in hand fstab unit own bare; do
    mkdir /srv/$way
    blkrepl volume create $way --size 32MiB
done
echo "$FSTAB" >>/etc/fstab
cat >/etc/systemd/system/srv-unit.mount <<'END'
[Unit]
After=blkrepl-map@unit.service
[Mount]
What=/dev/blkrepl/unit
Where=/srv/unit
Options=_netdev
END
cat >/etc/systemd/system/own.service <<'END'
[Unit]
After=blkrepl-map@own.service
[Service]
ExecStartPre=/bin/mount /dev/blkrepl/own /srv/own
ExecStart=/usr/local/bin/late-writer /srv/own
ExecStopPost=/bin/umount /srv/own
END
systemctl daemon-reload
systemctl start blkrepl-map@{hand,fstab,unit,own}.service
map=(blkrepl map bare --via $VIA --only-relay --config /etc/blkrepl/node.toml)
if [ $VIA = ublk ]; then systemd-run -q "${map[@]}"; else setsid "${map[@]}" </dev/null >/root/bare.log 2>&1 & fi
until [ -e /dev/blkrepl/bare ]; do sleep 0.1; done
for way in hand fstab unit own bare; do mkfs.ext4 -q /dev/blkrepl/$way; done
mount /dev/blkrepl/hand /srv/hand
mount /dev/blkrepl/bare /srv/bare
systemctl start srv-fstab.mount srv-unit.mount own.service
for way in hand fstab unit; do systemd-run -q --unit=on-$way late-writer /srv/$way; done
setsid late-writer /srv/bare </dev/null >/dev/null 2>&1 &
for way in hand fstab unit own bare; do until [ -s /srv/$way/file ]; do sleep 0.1; done; done"#;

/// Fails the first question of each blkrepl process, as `systemctl` does when systemd is too busy.
const BUSY_SYSTEMD: &str = r#"cat >/usr/local/bin/systemctl <<'END'
#!/bin/bash
[[ $(</proc/$PPID/comm) == blkrepl && ! -e /run/asked.$1.$PPID ]] || exec /usr/bin/systemctl "$@"
echo 'Connection timed out' | tee /run/asked.$1.$PPID >&2
exit 1
END
chmod 755 /usr/local/bin/systemctl"#;

/// Mounts them again and says what is missing.
const LOOK: &str = r#"systemctl start blkrepl-map@{hand,fstab,unit,own,bare}.service
systemctl start srv-fstab.mount srv-unit.mount
bad=0
for way in hand fstab unit own bare; do
    mountpoint -q /srv/$way || mount /dev/blkrepl/$way /srv/$way
    said=$(tr '\n' ' ' </srv/$way/file)
    [ "$said" = "first last " ] || { echo "$way: '$said'" >&2; bad=1; }
done
dmesg | grep "$VIA.*recovery" >&2 && bad=1
exit $bad"#;

fn power_off(vm: &mut Vm) -> Result<()> {
    vm.boot()?;
    vm.wait_started(LIMIT)?;
    vm.until("test -e /dev/blkrepl/vol0")?;
    let fstab = documented()?.1.replace("vol0", "fstab").replace(" /srv ", " /srv/fstab ");
    vm.ok(&format!("FSTAB='{fstab}'\n{ASK_N1}\n{WAYS}\n{BUSY_SYSTEMD}"))?;
    vm.start("journalctl -b -f -n 300 -o short-precise -t blkrepl -t systemd >/dev/vm-log 2>&1", LIMIT)?;
    let begun = Instant::now();
    vm.shut_down()?;
    // systemd breaks an ordering cycle by dropping a stop job of its choice, so a cycle does harm only now and then.
    let journal = text_of(vm.log());
    ensure!(journal.contains("Stopping blkrepl-unmap@"), "the journal does not show the shut-down");
    let cycle = journal.lines().find(|line| line.contains("ordering cycle"));
    ensure!(cycle.is_none(), "{cycle:?}");
    measured(NAME, &format!("off in {} with programs that need two seconds", human(begun.elapsed())));
    vm.boot()?;
    // Not everything starts: the line of fstab waits for a volume that is not mapped yet.
    vm.until("systemctl is-active -q blkrepl.service")?;
    vm.ok(LOOK).map(drop)
}

/// A machine on which everything is installed as documented, off.
fn with_machine(way: Way, name: &str, body: impl FnOnce(&mut Vm) -> Result<()>) {
    let name = &way.name(name);
    if let Some(reason) = unavailable(way.kind()) {
        return skipped(name, &reason);
    }
    let mut consoles = String::new();
    let result = (|| {
        let mut vm = Vm::new(way.options()?.disk(DISK, DiskKind::File))?;
        dist::put(&vm)?;
        vm.boot()?;
        let result = (|| {
            install(&vm).context("install")?;
            vm.shut_down()?;
            vm.set_init(Init::Systemd)?;
            body(&mut vm)
        })();
        if result.is_err() {
            let journal = vm.run("journalctl --no-pager | tail -n 150; blkrepl mapped", LIMIT);
            consoles = format!("{}\n{}", vm.consoles(), journal.map_or_else(|e| e.to_string(), |j| j.stdout));
        }
        result
    })();
    if let Err(reason) = result {
        fail(name, None, &format!("{reason:#}\n{consoles}"));
    }
}

on_ways!(a_volume_of_fstab_is_there_after_a_boot_whatever_becomes_of_its_keeper, [nbd, ublk], |way| {
    with_machine(way, NAME, |vm| {
        first_boot(vm).context("first boot")?;
        later_boot(vm).context("later boot")?;
        map_snapshot(vm).context("a snapshot")?;
        boot_without_primary(vm).context("boot without a primary")
    });
});

#[test]
fn the_units_are_confined_and_what_needs_root_still_works() {
    with_machine(Way::Nbd, "vm_boot_sandbox", |vm| {
        vm.boot()?;
        vm.wait_started(LIMIT)?;
        vm.until("systemctl is-active -q blkrepl-map@vol0.service")?;
        let said = vm.run(&format!("{ASK_N1}\n{}", include_str!("sandbox.sh")), 2 * LIMIT)?.ok()?.stdout;
        said.lines().filter(|line| line.contains("exposure")).for_each(|line| measured(NAME, line));
        Ok(())
    });
}

on_ways!(what_is_written_until_a_power_off_is_there_afterwards_however_it_was_mounted, [nbd, ublk], |way| {
    with_machine(way, "vm_boot_power_off", power_off);
});
