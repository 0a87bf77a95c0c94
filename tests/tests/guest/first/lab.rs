//! The three machines of the page, on one network.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use blkrepl_tests::binary::blkrepl;
use blkrepl_tests::cluster::scratch_dir;
use blkrepl_tests::mapped::dist;
use blkrepl_tests::netns::NetNs;
use blkrepl_tests::proc::run_ok;
use blkrepl_tests::report::{human, step};
use blkrepl_tests::vm::{DiskKind, Kind, Vm, VmOptions};
use serde_json::Value;

use super::NAME;

pub(crate) const MACHINES: [&str; 3] = ["db1", "db2", "wit"];
const GROUP: &str = "239.192.77.1";
pub(crate) const LIMIT: Duration = Duration::from_secs(180);
/// Longer than the default: the machines share processors, and one may stand still for seconds.
pub(crate) const LEASE: Duration = Duration::from_secs(6);
/// Linux as a program has a watchdog of its own in the place of softdog, and lets none stop. Until a test loads softdog
/// otherwise, it only logs where it would reset the machine.
pub(crate) const SOFTDOG: [&str; 3] =
    ["initcall_blacklist=harddog_miscdev_init", "softdog.nowayout=0", "softdog.soft_noboot=1"];

/// Goes with the longer lease: at the default pace, slow machines keep electing leaders and renew no lease. The page
/// writes a node's config and starts the node in one command, so the unit adds these keys.
const TIMING: &str = r#"
cat >/etc/timing <<'END'
grep -q timing /etc/blkrepl/node.toml ||
    printf '%s\n' '[timing]' renew_ms=700 heartbeat_ms=400 election_min_ms=1200 election_max_ms=2000 \
        >>/etc/blkrepl/node.toml
END
mkdir /etc/systemd/system/blkrepl.service.d
printf '[Service]\nExecStartPre=/bin/sh /etc/timing\n' >/etc/systemd/system/blkrepl.service.d/timing.conf
"#;
/// The disk of each data machine, for its volume group.
const DISK: u64 = 1 << 30;

pub(crate) struct Lab {
    machines: BTreeMap<&'static str, Vm>,
    begun: Instant,
}

/// Turns a machine on, and gives it its address.
fn start(name: &str, vm: &mut Vm) -> Result<()> {
    let number = 1 + MACHINES.iter().position(|known| *known == name).context("a machine of the page")?;
    vm.boot()?;
    // systemd keeps the machine that is waited for from starting what needs the network before it is there.
    let up = format!(
        "ip addr add 10.0.0.{number}/24 dev eth0; ip link set eth0 address 02:00:00:00:00:0{number} up"
    );
    vm.run(&up, LIMIT)?.ok()?;
    vm.wait_started(LIMIT).map(drop)
}

impl Lab {
    pub(crate) fn boot() -> Result<Self> {
        // The machines' wire is a multicast group. In a namespace of its own, no real network hears of it.
        NetNs::new()?.enter()?;
        run_ok("ip", &["route", "add", GROUP, "dev", "lo", "src", "127.0.0.1"], LIMIT)?;
        let mut lab = Self { machines: BTreeMap::new(), begun: Instant::now() };
        let scratch = scratch_dir()?;
        let package = dist::package(blkrepl()?, scratch.path())?;
        for name in MACHINES {
            let mut words = vec![format!("eth0=mcast,,{GROUP},20000,0")];
            words.extend(SOFTDOG.map(String::from));
            let options = VmOptions { words, memory_mib: 512, ..VmOptions::new(Kind::Uml).systemd() };
            let vm = Vm::new(if name == "wit" { options } else { options.disk(DISK, DiskKind::File) })?;
            std::fs::copy(&package, vm.share().join("blkrepl.deb"))?;
            std::fs::copy(
                package.with_file_name("blkrepl-proxmox.deb"),
                vm.share().join("blkrepl-proxmox.deb"),
            )?;
            lab.machines.insert(name, vm);
        }
        std::thread::scope(|scope| {
            let boots: Vec<_> =
                lab.machines.iter_mut().map(|(name, vm)| scope.spawn(|| start(name, vm))).collect();
            boots.into_iter().try_for_each(|boot| boot.join().expect("a boot does not panic"))
        })?;
        // Debian's package does this, but not in the machines' image.
        lab.run_on_all(&["db1", "db2"], "pg_createcluster 15 main -- --no-sync")?;
        lab.run_on_all(&["db1", "db2"], &format!("vgcreate vg0 {}", lab.vm("db1").device(0)))?;
        lab.run_on_all(&MACHINES, TIMING)?;
        Ok(lab)
    }

    pub(crate) fn step(&self, text: &str) {
        step(NAME, &format!("{text}, after {}", human(self.begun.elapsed())));
    }

    pub(crate) fn vm(&self, name: &str) -> &Vm {
        &self.machines[name]
    }

    fn vm_mut(&mut self, name: &str) -> Result<&mut Vm> {
        self.machines.get_mut(name).with_context(|| format!("no machine {name}"))
    }

    pub(crate) fn start(&mut self, name: &str) -> Result<()> {
        start(name, self.vm_mut(name)?)
    }

    pub(crate) fn cut_power(&mut self, name: &str) -> Result<()> {
        self.vm_mut(name)?.cut_power()
    }

    pub(crate) fn shut_down(&mut self, name: &str) -> Result<()> {
        self.vm_mut(name)?.shut_down()
    }

    pub(crate) fn run(&self, name: &str, script: &str) -> Result<String> {
        self.run_on_all(&[name], script)
    }

    /// Runs a script on several machines at once. What they printed.
    pub(crate) fn run_on_all(&self, names: &[&str], script: &str) -> Result<String> {
        let script = format!("set -e\n{}", dist::in_machine(script));
        let jobs: Vec<_> = names.iter().map(|name| (name, self.vm(name).start(&script, LIMIT))).collect();
        let finished = jobs.into_iter().map(|(name, job)| {
            Ok(self.vm(name).finish(&job?)?.ok().with_context(|| format!("on {name}: {script}"))?.stdout)
        });
        finished.collect()
    }

    /// Repeats a command until it succeeds.
    pub(crate) fn until(&self, name: &str, command: &str) -> Result<()> {
        let script =
            format!("until {{ {command}; }} >/dev/null 2>&1; do [ $SECONDS -lt 120 ]; sleep 0.5; done");
        self.run(name, &script).map(drop)
    }

    pub(crate) fn wait_nodes_up(&self) -> Result<()> {
        ["db1", "db2"]
            .iter()
            .try_for_each(|name| self.until(name, "[ $(blkrepl node list | grep -cw up) = 3 ]"))
    }

    /// Waits until all replicas are in sync, as the witness sees it.
    pub(crate) fn wait_in_sync(&self, volume: &str) -> Result<()> {
        self.until("wit", &format!("[ $(blkrepl volume show {volume} | grep -c in-sync) = 2 ]"))
    }

    pub(crate) fn lengthen_lease(&self) -> Result<()> {
        self.wait_nodes_up()?;
        let ask = format!(
            r#"import socket
admin = socket.socket(socket.AF_UNIX)
admin.connect("/run/blkrepl/admin.sock")
admin.sendall(b"""{{"op":"set_lease","ms":{}}}\n""")
assert b"error" not in admin.recv(4096)"#,
            LEASE.as_millis()
        );
        self.until("db1", &format!("python3 -c '{ask}'"))
    }

    /// A service as the witness sees it. No fault of this test is the service's own.
    pub(crate) fn service(&self, name: &str) -> Result<Value> {
        let shown: Value =
            serde_json::from_str(&self.run("wit", &format!("blkrepl service show {name} --json"))?)?;
        ensure!(shown["failures"].as_array().is_some_and(Vec::is_empty), "a failure was counted: {shown}");
        Ok(shown)
    }

    /// What explains a failure.
    pub(crate) fn journals(&self) -> String {
        let script = "set +e; journalctl -b --no-pager | grep -v 'kernel:.*I/O' | tail -n 70; blkrepl status; \
                      blkrepl service list; blkrepl mapped; ps -eLo pid,stat,wchan:24,comm | grep ' D'; true";
        let journal = |name| self.run(name, script).unwrap_or_else(|_| self.vm(name).consoles());
        MACHINES.map(|name| format!("--- {name}\n{}", journal(name))).join("\n")
    }
}
