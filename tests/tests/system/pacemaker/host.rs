//! A host with its own network, mounts, name and processes. `boot.sh` furnishes it.

use std::fs::{self, File};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use blkrepl_tests::binary::{blkrepl, workspace};
use blkrepl_tests::netns::NetNs;
use blkrepl_tests::proc::{run, run_ok};
use blkrepl_tests::wait::{wait_for, wait_until};

pub(crate) const LIMIT: Duration = Duration::from_secs(240);
/// Between two tries: Pacemaker's tools take much processor time.
const PAUSE: Duration = Duration::from_millis(300);
const NAMESPACES: [&str; 7] =
    ["--mount", "--uts", "--ipc", "--pid", "--fork", "--kill-child", "--mount-proc"];
const ENVIRONMENT: [(&str, &str); 4] = [
    ("PATH", "/usr/sbin:/usr/bin:/sbin:/bin"),
    ("HOME", "/run"),
    ("LANG", "C.UTF-8"),
    // Pacemaker passes it on to the agent, so that the page's lines stay as they are.
    ("OCF_RESKEY_map", "false"),
];

/// Why there can be no such hosts here.
pub(crate) fn unavailable() -> Option<String> {
    let overlay = "mount -n -t tmpfs run /run && mkdir /run/u /run/w && cp -a /dev/null /run && : >/run/null && \
                   mount -n -t overlay -o lowerdir=/etc,upperdir=/run/u,workdir=/run/w overlay /etc";
    let args = [&NAMESPACES[..], &["sh", "-c", overlay]].concat();
    run_ok("unshare", &args, LIMIT).err().map(|reason| format!("no overlay in a mount namespace: {reason:#}"))
}

/// Dropping it kills all its processes at once. So does the death of the test.
pub(crate) struct Host {
    name: &'static str,
    unshare: Child,
}

impl Host {
    pub(crate) fn boot(name: &'static str, network: &NetNs, dir: &Path) -> Result<Self> {
        let path = dir.join(format!("{name}.boot.log"));
        let log = File::create(&path)?;
        let mut command = Command::new("unshare");
        command.args(NAMESPACES).args(["bash", "tests/tests/system/pacemaker/boot.sh", name]);
        command.arg(dir).arg(blkrepl()?).current_dir(workspace()).env_clear().envs(ENVIRONMENT);
        command.stdin(Stdio::piped()).stdout(log.try_clone()?).stderr(log);
        let mut host = Self { name, unshare: network.within(|| Ok(command.spawn()?))? };
        let said = || fs::read_to_string(&path).unwrap_or_default();
        let booted = || said().ends_with("booted\n");
        wait_until("a boot", LIMIT, || booted() || !matches!(host.unshare.try_wait(), Ok(None)))?;
        ensure!(booted(), "{name} did not boot: {}", said());
        Ok(host)
    }

    /// Runs lines of bash in the source tree, each of which has to succeed; what they printed.
    pub(crate) fn run(&self, script: &str) -> Result<String> {
        let pid = self.unshare.id();
        let mut command = Command::new("nsenter");
        command.args([format!("--target={pid}"), format!("--pid=/proc/{pid}/ns/pid_for_children")]);
        command.args(["--net", "--mount", "--uts", "--ipc", "--wd", "bash", "-ec", script]);
        let done = run(command.env_clear().envs(ENVIRONMENT), LIMIT)?.ok();
        Ok(done.with_context(|| format!("on {}", self.name))?.stdout.trim().to_owned())
    }

    /// Whether a file exists, and is not empty.
    pub(crate) fn has(&self, path: &str) -> bool {
        fs::metadata(format!("/proc/{}/root{path}", self.unshare.id())).is_ok_and(|file| file.len() > 0)
    }

    /// Starts a program that stays.
    pub(crate) fn daemon(&self, program: &str, args: &str) -> Result<()> {
        self.run(&format!("setsid {program} {args} &>>/var/log/{program}.out &")).map(drop)
    }

    /// Repeats a script until it prints `wanted`.
    pub(crate) fn until(&self, script: &str, wanted: &str) -> Result<()> {
        wait_for(&format!("{wanted:?} from `{script}` on {}", self.name), LIMIT, || {
            let said = self.run(script);
            if said.as_ref().is_ok_and(|said| said == wanted) {
                return Ok(());
            }
            std::thread::sleep(PAUSE);
            bail!("{:?}", said?)
        })
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        // `wait` closes the standard input. `unshare` ends after the last process of the namespace.
        let _ = self.unshare.wait();
    }
}
