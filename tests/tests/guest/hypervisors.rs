//! Activation with the packages, systemd, udev, LVM and the nbd of two kernels. A shell loop stands in for QEMU.

use anyhow::{Context, Result};
use blkrepl_tests::netns;
use blkrepl_tests::report::skipped;
use blkrepl_tests::vm::{Kind, unavailable};

use crate::first::site::{MACHINES, Site};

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

fn set_up(site: &Site) -> Result<()> {
    site.run_on_all(&MACHINES, "dpkg -i blkrepl.deb")?;
    site.run_on_all(&HOSTS, &format!("dpkg -i blkrepl-proxmox.deb\n{PROGRAMS}"))?;
    site.run("db1", "blkrepl init --listen 10.0.0.1 --name db1 --start")?;
    for (name, number, kind) in [("db2", 2, ""), ("wit", 3, "--vote-only")] {
        let added: serde_json::Value =
            site.run("db1", &format!("blkrepl node add {name} {kind} --json"))?.parse()?;
        site.run(name, &format!("blkrepl join {} --listen 10.0.0.{number} --start", added["token"]))?;
    }
    site.lengthen_lease()
}

fn scenes(site: &mut Site) -> Result<()> {
    site.run("db1", GROUP_OF_A_GUEST)?;
    site.run("db2", IS_HIDDEN)?;
    site.run(
        "db2",
        "blkrepl volume deactivate lvm; systemctl show -P Before blkrepl-active@vm | grep pve-guests",
    )?;

    site.step("two kernels have one volume");
    site.run("db1", "start one")?;
    site.until("db1", "holds one")?;
    site.run("db2", "start two 2>&1 | grep 'in use on db1'")?;
    site.run("db2", "blkrepl volume activate vm --from db1; holds one; blkrepl volume deactivate vm")?;

    site.step("the guest outlives node and watcher");
    site.run(
        "db1",
        "systemctl kill --signal KILL blkrepl blkrepl-active@vm; sleep 2; holds one; pgrep -x guest",
    )?;
    site.run("db1", "systemctl kill --signal TERM blkrepl-active@vm")?;
    site.until("db1", "systemctl show -P NRestarts blkrepl-active@vm | grep -x 2")?;
    site.wait_in_sync("vm")?;

    site.step("a host is cut off");
    site.run("db1", "ip link set eth0 down")?;
    site.run("db2", "start two; touch /run/button")?;
    site.until("db2", "holds farewell")?;
    site.run("db1", "pgrep -x guest; ip link set eth0 up")?;
    site.until("db1", "! pgrep -x guest && [ ! -e /dev/blkrepl/vm ]")?;
    site.wait_in_sync("vm")?;
    site.run("db2", "holds farewell; start three")?;

    site.step("a host shuts down, and boots");
    site.until("db2", "holds three")?;
    site.shut_down("db2")?;
    site.start("db2")?;
    site.run("db2", "blkrepl volume activate vm; holds farewell; blkrepl volume deactivate vm")?;
    let is_clean = "! ls /sys/block/nbd*/pid && ! systemctl list-units | grep blkrepl-active@";
    HOSTS.iter().try_for_each(|host| site.until(host, is_clean))
}

#[test]
fn long_real_devices_are_hidden_shared_fenced_and_shut_down() -> Result<()> {
    if let Some(reason) = unavailable(Kind::Uml).or_else(netns::unavailable) {
        skipped("vm_hypervisors", &reason);
        return Ok(());
    }
    let mut site = Site::boot()?;
    set_up(&site).and_then(|()| scenes(&mut site)).with_context(|| site.journals())
}
