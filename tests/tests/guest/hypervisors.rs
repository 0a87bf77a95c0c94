//! Activation with the packages, systemd, udev, LVM and the nbd of two kernels. A shell loop stands in for QEMU.

use anyhow::{Context, Result};
use blkrepl_tests::netns;
use blkrepl_tests::report::skipped;
use blkrepl_tests::vm::{Kind, unavailable};

use crate::first::lab::{Lab, MACHINES};

const HOSTS: [&str; 2] = ["db1", "db2"];
/// `guest WORD` writes that word until `virsh` asks it to stop. Seconds later it writes `farewell`.
const PROGRAMS: &str = r#"
cd /usr/local/bin
cat >guest <<'END'
#!/bin/bash
exec 3</dev/blkrepl/vm
put() { dd of=/dev/blkrepl/vm conv=sync,nocreat,fsync oflag=direct status=none <<<$1; }
until rm /run/button 2>/dev/null; do put $1; sleep 0.5; done
sleep 5
put farewell
END
cat >start <<'END'
echo "<domain><devices><disk><source dev='/dev/blkrepl/vm'/></disk></devices></domain>" |
    /etc/libvirt/hooks/qemu.d/blkrepl g prepare begin - && systemd-run -p DefaultDependencies=no guest $1
END
echo 'dd if=/dev/blkrepl/vm count=1 iflag=direct status=none | grep -aqx $1' >holds
printf '#!/bin/sh\ntouch /run/button\n' >virsh
chmod +x guest start holds virsh"#;
const GROUP_OF_A_GUEST: &str = r#"
blkrepl volume create vm --size 16MiB
blkrepl volume create lvm --size 32MiB
truncate -s 32M /root/image
loop=$(losetup --find --show /root/image)
vgcreate inner $loop
lvcreate --activate n --zero n --size 4M inner
losetup --detach $loop
dd if=/root/image of="$(blkrepl volume activate lvm)" bs=1M conv=fsync"#;
const IS_HIDDEN: &str = r#"
device=$(blkrepl volume activate lvm)
udevadm trigger --settle $device
[ "$(blockdev --getss $device) $(blkid -p -s TYPE -o value $device)" = '512 LVM2_member' ]
[[ $(udevadm info $device) != *ID_FS_* && $(vgs; dmsetup ls) != *inner* && $(vgs) == *vg0* ]]
[[ $(vgs --config 'devices/global_filter=["a|.*|"]') == *inner* ]]"#;

fn set_up(lab: &Lab) -> Result<()> {
    lab.run_on_all(&MACHINES, "dpkg -i blkrepl.deb")?;
    lab.run_on_all(&HOSTS, &format!("dpkg -i blkrepl-proxmox.deb\n{PROGRAMS}"))?;
    lab.run("db1", "blkrepl init --listen 10.0.0.1 --name db1 --start")?;
    for (name, number, kind) in [("db2", 2, ""), ("wit", 3, "--vote-only")] {
        let added: serde_json::Value =
            lab.run("db1", &format!("blkrepl node add {name} {kind} --json"))?.parse()?;
        lab.run(name, &format!("blkrepl join {} --listen 10.0.0.{number} --start", added["token"]))?;
    }
    lab.lengthen_lease()
}

fn scenes(lab: &mut Lab) -> Result<()> {
    lab.run("db1", GROUP_OF_A_GUEST)?;
    lab.run("db2", IS_HIDDEN)?;
    lab.run(
        "db2",
        "blkrepl volume deactivate lvm; systemctl show -P Before blkrepl-active@vm | grep pve-guests",
    )?;

    lab.step("two kernels have one volume");
    lab.run("db1", "start one")?;
    lab.until("db1", "holds one")?;
    lab.run("db2", "start two 2>&1 | grep 'in use on db1'")?;
    lab.run("db2", "blkrepl volume activate vm --from db1; holds one; blkrepl volume deactivate vm")?;

    lab.step("the guest outlives node and watcher");
    lab.run(
        "db1",
        "systemctl kill --signal KILL blkrepl blkrepl-active@vm; sleep 2; holds one; pgrep -x guest",
    )?;
    lab.run("db1", "systemctl kill --signal TERM blkrepl-active@vm")?;
    lab.until("db1", "systemctl show -P NRestarts blkrepl-active@vm | grep -x 2")?;
    lab.wait_in_sync("vm")?;

    lab.step("a host is cut off");
    lab.run("db1", "ip link set eth0 down")?;
    lab.run("db2", "start two; touch /run/button")?;
    lab.until("db2", "holds farewell")?;
    lab.run("db1", "pgrep -x guest; ip link set eth0 up")?;
    lab.until("db1", "! pgrep -x guest && [ ! -e /dev/blkrepl/vm ]")?;
    lab.wait_in_sync("vm")?;
    lab.run("db2", "holds farewell; start three")?;

    lab.step("a host shuts down, and boots");
    lab.until("db2", "holds three")?;
    lab.shut_down("db2")?;
    lab.start("db2")?;
    lab.run("db2", "blkrepl volume activate vm; holds farewell; blkrepl volume deactivate vm")?;
    let is_clean = "! ls /sys/block/nbd*/pid && ! systemctl list-units | grep blkrepl-active@";
    HOSTS.iter().try_for_each(|host| lab.until(host, is_clean))
}

#[test]
fn long_real_devices_are_hidden_shared_fenced_and_shut_down() -> Result<()> {
    if let Some(reason) = unavailable(Kind::Uml).or_else(netns::unavailable) {
        skipped("vm_hypervisors", &reason);
        return Ok(());
    }
    let mut lab = Lab::boot()?;
    set_up(&lab).and_then(|()| scenes(&mut lab)).with_context(|| lab.journals())
}
