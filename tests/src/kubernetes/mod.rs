//! A real Kubernetes on this machine: a control plane, and machines m1, m2, ... with a kubelet and containerd each, all
//! in namespaces. The scripts are in `tests/kubernetes`. Pods have no network but their machine's.

mod api;
pub mod database;

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use rustix::process::Signal;
use tempfile::TempDir;

pub use self::api::{claim, pod, stateful_set};
use crate::binary::{blkrepl, in_workspace, target_dir, workspace};
use crate::cluster::scratch_dir;
use crate::netns::{self, Bridge};
use crate::proc::{self, Finished, Proc, run, run_ok};
use crate::stand_in::Devices;
use crate::wait::wait_for;

/// The longest time of a command, or of a wait.
pub const LIMIT: Duration = Duration::from_secs(180);
const API: &str = "10.83.0.254";
/// What a kubelet would rewrite for the whole kernel.
const SYSCTLS: [&str; 6] = [
    "vm/overcommit_memory",
    "vm/panic_on_oom",
    "kernel/panic",
    "kernel/panic_on_oops",
    "kernel/keys/root_maxkeys",
    "kernel/keys/root_maxbytes",
];

/// Why there can be none here.
pub fn unavailable() -> Option<String> {
    let programs =
        ["kubelet", "etcd", "helm", "containerd", "runc", "loopback", "mmdebstrap", "jq", "openssl"];
    proc::missing(&programs)
        .or_else(netns::unavailable)
        .or_else(crate::mount::unavailable)
        .or_else(crate::postgres::unavailable)
}

/// A file in `tests/kubernetes`.
pub fn script(name: &str) -> PathBuf {
    workspace().join("tests/kubernetes").join(name)
}

/// Writes the archive with all images. `driver` is the program blkrepl-csi.
pub fn make_images(driver: &Path, to: &Path) -> Result<()> {
    run(in_workspace(script("images"))?.args([blkrepl()?, driver, to]), LIMIT * 5)?.ok().map(drop)
}

fn sysctls() -> [Option<String>; 6] {
    SYSCTLS.map(|name| fs::read_to_string(format!("/proc/sys/{name}")).ok())
}

/// The number of a machine.
pub fn number(machine: &str) -> u8 {
    machine[1..].parse().expect("a name such as m1")
}

/// The cluster. The thread that has started it is in the control plane's network.
pub struct Kubernetes {
    /// The network.
    pub bridge: Bridge,
    /// The devices of the machines that run.
    pub devices: BTreeMap<String, Devices>,
    /// The parent of the first process of each machine, and of the control plane.
    running: BTreeMap<String, Proc>,
    sysctls: [Option<String>; 6],
    /// Locked. All namespaces end when this process does.
    _alive: File,
    dir: TempDir,
}

impl Kubernetes {
    /// Starts so many machines, and waits until they take pods.
    pub fn start(driver: &Path, machines: u8) -> Result<Self> {
        let dir = scratch_dir()?;
        let images = tempfile::tempdir_in(target_dir()?)?;
        // mmdebstrap may need the real network.
        make_images(driver, &images.path().join("all"))?;
        let alive = File::create(dir.path().join("alive"))?;
        alive.lock()?;
        let bridge = Bridge::new(machines)?;
        let mut it = Self {
            bridge,
            devices: Default::default(),
            running: Default::default(),
            sysctls: sysctls(),
            _alive: alive,
            dir,
        };
        it.sh("cd $DIR; mkdir logs state; mount -t tmpfs state state")?;
        std::os::unix::fs::symlink(images.path().join("all"), it.dir().join("state/images.tar"))?;
        it.start_control_plane()?;
        (1..=machines).try_for_each(|number| it.boot(&format!("m{number}")))?;
        it.until("the machines", || {
            let all = it.list("nodes")?;
            Ok(all.len() == usize::from(machines)
                && all.iter().all(|machine| machine["spec"]["taints"].is_null()))
        })?;
        it.until("the first account", || Ok(it.get("serviceaccounts/default").is_ok()))?;
        Ok(it)
    }

    /// Holds `logs`, `state`, and each machine's /var/lib/blkrepl-csi under its name.
    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    fn first_process(&self, label: &str, name: &str, args: &[&str]) -> Result<Proc> {
        let mut command = Command::new("unshare");
        command
            .args(["--pid", "--uts", "--ipc", "--mount-proc", "--kill-child"])
            .arg(script(name))
            .arg(self.dir());
        Proc::spawn(
            label,
            command.args(args).env("HOME", self.dir()),
            &self.dir().join(format!("logs/{label}.log")),
        )
    }

    /// Starts etcd and the others, which [`Self::kill`] knows as `control`.
    pub fn start_control_plane(&mut self) -> Result<()> {
        self.running.insert("control".into(), self.first_process("control", "control-plane", &[API])?);
        wait_for("the API server", LIMIT, || self.get("/api/v1/namespaces/default")).map(drop)
    }

    /// Turns a machine on, and plugs its cable in.
    pub fn boot(&mut self, machine: &str) -> Result<()> {
        let run = self.dir().join("state").join(machine).join("run");
        let at = number(machine);
        self.sh(&format!("rm -rf {}; ip link set v{at} up", run.display()))?;
        let (devices, first) = self.bridge.host(at).within(|| {
            let devices = Devices::start(&run, &self.dir().join(machine).join("host"))?;
            Ok((devices, self.first_process(machine, "machine", &[machine, &Bridge::addr(at).to_string()])?))
        })?;
        self.devices.insert(machine.into(), devices);
        self.running.insert(machine.into(), first);
        Ok(())
    }

    /// The first process of a machine.
    pub fn pid(&self, machine: &str) -> Result<u32> {
        let parent = self.running.get(machine).with_context(|| format!("{machine} is off"))?.pid();
        Ok(fs::read_to_string(format!("/proc/{parent}/task/{parent}/children"))?.trim().parse()?)
    }

    /// Cuts a machine's cable and power.
    pub fn kill(&mut self, machine: &str) -> Result<()> {
        if self.devices.contains_key(machine) {
            self.bridge.cut(number(machine))?;
        }
        let killed = self
            .pid(machine)
            .and_then(|pid| proc::signal_pid(pid, &self.dir().to_string_lossy(), Signal::KILL));
        self.devices.remove(machine);
        self.running.remove(machine).context("it is off")?.wait(LIMIT).and(killed)
    }

    /// Runs a bash script in the source tree, with kubectl, helm and `blkrepl` for this cluster. Helm gets the values
    /// that these machines need.
    pub fn try_sh(&self, text: &str) -> Result<Finished> {
        let mut bash = Command::new("bash");
        bash.args(["-euo", "pipefail", "-c", text]).current_dir(workspace());
        run(bash.env("DIR", self.dir()).env("API", API).env("BASH_ENV", script("shell.sh")), LIMIT * 2)
    }

    /// The same for a script that has to succeed. Returns what it has printed.
    pub fn sh(&self, text: &str) -> Result<String> {
        Ok(self.try_sh(text)?.ok()?.stdout.trim().into())
    }

    /// Runs a command on a machine.
    pub fn on(&self, machine: &str, text: &str) -> Result<String> {
        Ok(run_ok(
            "nsenter",
            &["-m", "-n", "-p", "-t", &self.pid(machine)?.to_string(), "bash", "-ec", text],
            LIMIT,
        )?
        .stdout
        .trim()
        .into())
    }

    /// Installs or upgrades the chart.
    pub fn install(&self, options: &str) -> Result<()> {
        self.sh(&format!(
            "helm upgrade --install blkrepl ctl/dist/chart -n blkrepl --create-namespace {options}"
        ))
        .map(drop)
    }

    /// Waits for a condition.
    pub fn until(&self, what: &str, mut holds: impl FnMut() -> Result<bool>) -> Result<()> {
        wait_for(what, LIMIT, || {
            let result = holds().and_then(|holds| holds.then_some(()).context("not yet"));
            result.inspect_err(|_| std::thread::sleep(Duration::from_millis(200)))
        })
    }

    /// Fails if a kubelet has changed the real machine.
    pub fn check_sysctls(&self) -> Result<()> {
        ensure!(sysctls() == self.sysctls, "{SYSCTLS:?} were {:?}, and are {:?}", self.sysctls, sysctls());
        Ok(())
    }
}

impl Drop for Kubernetes {
    fn drop(&mut self) {
        for name in Vec::from_iter(self.running.keys().cloned()) {
            let _ends_with_this_process = self.kill(&name);
        }
        let _swept_later =
            self.sh("umount --lazy $DIR/state; xargs -I@ find @ -type d -delete <$DIR/cgroups");
    }
}
