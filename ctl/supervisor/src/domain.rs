//! A service's virtual machine: a libvirt domain run by qemu. A service need not have one.
//!
//! The guest's process is a child of libvirt, not of the supervisor. The supervisor watches and kills the guest through
//! its pid file, so that a libvirt that restarts or hangs neither ends a guest nor keeps one alive.

use std::fs;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use blkrepl_cluster::service::ServiceSpec;
use blkrepl_cluster::state::TIMEOUT_MAX;
use blkrepl_core::types::LogIndex;
use blkrepl_host::node_dir::signal;
use rustix::process::Signal;

use crate::job::{Job, TOOLS, Timeout, ask};

const CONNECT: &str = "--connect=qemu:///system";
const PAUSED_BY_MIGRATION: &str = "paused (migrating)";
/// Longest time for resuming a guest after a migration, in milliseconds.
const RESUME_TIMEOUT_MS: u64 = 30_000;
/// Interval for repeating the shutdown request. A guest misses the request while it boots, and Windows uses the first
/// request only to wake its screen.
const SHUTDOWN_REQUEST_INTERVAL: Duration = Duration::from_secs(5);
/// How often a thaw that has failed is repeated.
const THAW_RETRIES_MAX: u32 = 3;
/// The pause before each of these attempts.
const THAW_INTERVAL: Duration = Duration::from_secs(1);

/// The pid of the domain's qemu process; `None` if the domain is not running.
fn process(domain: &str) -> Option<u32> {
    let pid = fs::read_to_string(format!("/run/libvirt/qemu/{domain}.pid")).ok()?.trim().parse().ok()?;
    // The pid file may be stale, and its pid reused by another process.
    let line = fs::read(format!("/proc/{pid}/cmdline")).ok()?;
    names(&line, domain).then_some(pid)
}

/// True if a command line of qemu names the domain. Further options may follow after a comma; a comma in a name is
/// doubled.
fn names(line: &[u8], domain: &str) -> bool {
    let named = format!("guest={}", domain.replace(',', ",,"));
    let mut rests = line.split(|byte| *byte == 0).filter_map(|word| word.strip_prefix(named.as_bytes()));
    rests.any(|rest| rest.is_empty() || (rest.starts_with(b",") && !rest.starts_with(b",,")))
}

/// The domain's state with its reason, such as `paused (I/O error)`.
fn state(domain: &str) -> Result<String> {
    Ok(ask("virsh", &[CONNECT, "domstate", "--reason", domain])?.trim().into())
}

pub(super) fn check_free(spec: &ServiceSpec) -> Result<()> {
    let Some(domain) = &spec.domain else { return Ok(()) };
    ensure!(
        domain.parse::<u32>().is_err(),
        "virsh may take {domain} for the id of another domain; give it a name with a letter"
    );
    // Require the domain's name: libvirt would also accept a UUID, but the fence would not find the guest by it.
    let names = ask("virsh", &[CONNECT, "list", "--all", "--name"])?;
    ensure!(
        names.lines().any(|name| name == domain),
        "no domain is named {domain} here; define it on every node"
    );
    ensure!(
        process(domain).is_none(),
        "domain {domain} runs already; shut it down, and disable its autostart"
    );
    Ok(())
}

pub(super) fn start(job: &Job, timeout: Timeout) -> Result<()> {
    let Some(domain) = &job.spec().domain else { return Ok(()) };
    if process(domain).is_some() {
        // The guest arrived by migration. Keep it only if the source node has resumed it here. Otherwise destroy it and
        // boot afresh, because its memory may be partial or older than the disk.
        if job.retry(timeout, || state(domain))?.starts_with("running") {
            return Ok(());
        }
        clear(job.spec());
    }
    // Start the guest paused: libvirt finishes a start even if its caller was killed, and a paused guest does no harm.
    // Force a boot: memory saved at a shutdown does not match a disk that another node has used since.
    job.tool(timeout, &["virsh", CONNECT, "start", "--paused", "--force-boot", domain])?;
    process(domain).with_context(|| format!("the process of domain {domain} cannot be found"))?;
    job.tool(timeout, &["virsh", CONNECT, "resume", domain])
}

/// Checks that the domain's process exists, without asking libvirt.
pub(super) fn runs(spec: &ServiceSpec) -> Result<()> {
    let Some(domain) = &spec.domain else { return Ok(()) };
    process(domain).map(drop).with_context(|| format!("domain {domain} has ended"))
}

pub(super) fn check(spec: &ServiceSpec) -> Result<()> {
    let Some(domain) = &spec.domain else { return Ok(()) };
    runs(spec)?;
    let state = state(domain).unwrap_or_default();
    ensure!(
        !["crashed", "I/O error", "watchdog", PAUSED_BY_MIGRATION].iter().any(|bad| state.contains(bad)),
        "domain {domain} is {state}"
    );
    Ok(())
}

/// Has the guest's agent freeze all file systems of the guest.
pub(super) fn freeze(domain: &str) -> Result<()> {
    let frozen = ask("virsh", &[CONNECT, "domfsfreeze", domain]).map(drop);
    if frozen.is_err() {
        // An agent that has answered too late may have frozen the guest all the same.
        let _never_frozen = thaw(domain);
    }
    frozen.with_context(|| format!("cannot freeze domain {domain}; does qemu-guest-agent run in it?"))
}

/// Ends a [`freeze`]. Fails unless the first attempt succeeds: the freeze may then have ended by itself.
pub(super) fn thaw(domain: &str) -> Result<()> {
    let attempt = || ask("virsh", &[CONNECT, "domfsthaw", domain]).map(drop);
    let first = attempt();
    // libvirt may be busy with the guest, or may be restarting.
    let mut is_thawed = first.is_ok();
    for _ in 0..THAW_RETRIES_MAX {
        if !is_thawed && process(domain).is_some() {
            std::thread::sleep(THAW_INTERVAL);
            is_thawed = attempt().is_ok();
        }
    }
    first.with_context(|| match is_thawed {
        true => format!("domain {domain} was thawed only at a later attempt"),
        false => format!("domain {domain} may still be frozen; try `virsh domfsthaw {domain}`"),
    })
}

/// Migrates the domain to the run `to` on `node`, as long as the cluster wants that.
///
/// If the target's last answer is lost, libvirt resumes the guest here, even if it also runs on the target. So the
/// guest arrives paused, and is resumed only when its process here has ended [R28].
pub(super) fn migrate(job: &Job, to: LogIndex, node: &str) -> Result<()> {
    let (domain, uri) =
        job.spec().domain.as_ref().zip(job.spec().migrate.as_ref()).context("it has no domain")?;
    let uri = uri.replace("{node}", node);
    let words =
        ["virsh", CONNECT, "migrate", "--live", "--auto-converge", "--suspend", "--desturi", &uri, domain];
    let mut virsh = job.spawn(TOOLS, &words)?;
    job.wait(Timeout::unless_stopped(TIMEOUT_MAX.as_secs() * 1000), || {
        let is_wanted = job.order(|order| order.migrate_to.as_ref().is_some_and(|(run, _)| *run == to));
        ensure!(is_wanted, "{node} no longer waits for the migration");
        virsh.succeeded()
    })
    .inspect_err(|_| take_back(job, domain))?;
    kill(job.spec())?;
    if let Err(error) =
        job.tool(Timeout::firm(RESUME_TIMEOUT_MS), &["virsh", "--connect", &uri, "resume", domain])
    {
        tracing::warn!(service = job.name(), "domain {domain} may have to boot on {node}: {error:#}");
    }
    Ok(())
}

/// Aborts a migration, and resumes the guest if necessary: libvirt leaves a guest paused if it was sent completely and
/// virsh is gone.
fn take_back(job: &Job, domain: &str) {
    let _over = (job.cgroup.child(TOOLS).kill(), ask("virsh", &[CONNECT, "domjobabort", domain]));
    let timeout = Timeout::firm(RESUME_TIMEOUT_MS);
    let _left_to_the_check = job.retry(timeout, || {
        if process(domain).is_some() && state(domain)? == PAUSED_BY_MIGRATION {
            job.tool(timeout, &["virsh", CONNECT, "resume", domain])?;
        }
        Ok(())
    });
}

/// Shuts the guest down. A guest that is not in the state `running`, or takes too long, is switched off. Returns a
/// message if it took too long.
pub(super) fn stop(job: &Job, timeout: Timeout) -> Result<Option<String>> {
    let Some(domain) = &job.spec().domain else { return Ok(None) };
    let mut forced = None;
    if process(domain).is_some() && state(domain).is_ok_and(|state| state.starts_with("running")) {
        let mut asked: Option<Instant> = None;
        let ended = job.wait(timeout, || {
            if asked.is_none_or(|at| at.elapsed() >= SHUTDOWN_REQUEST_INTERVAL) {
                asked = Some(Instant::now());
                // Ignore a failure: the guest may have shut down meanwhile.
                let _asked_again = job.tool(timeout, &["virsh", CONNECT, "shutdown", domain]);
            }
            Ok(process(domain).is_none().then_some(()))
        });
        if let Err(error) = ended {
            let text = forced.insert(format!("domain {domain} did not shut down, and was switched off"));
            tracing::warn!(service = job.name(), "{text}: {error:#}");
        }
    }
    job.unless_aborted(|| Ok(()))?;
    // Destroy the domain even if it has no qemu process: libvirt may still work on a start that this stop has
    // interrupted.
    kill(job.spec())?;
    clear(job.spec());
    Ok(forced)
}

pub(super) fn kill(spec: &ServiceSpec) -> Result<()> {
    let Some(domain) = &spec.domain else { return Ok(()) };
    let killed = process(domain).is_none_or(|pid| signal(pid, Signal::KILL));
    ensure!(killed || process(domain).is_none(), "the process of domain {domain} cannot be killed");
    Ok(())
}

/// Runs `virsh destroy`, so that libvirt drops its state of the guest, and cancels a start that is still under way.
pub(super) fn clear(spec: &ServiceSpec) {
    let _not_running = spec.domain.as_ref().map(|domain| ask("virsh", &[CONNECT, "destroy", domain]));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_guest_is_known_by_its_whole_name_with_or_without_further_options() {
        let is = |name: &str, domain| names(format!("qemu\0-name\0{name}\0-S\0").as_bytes(), domain);
        assert!(is("guest=vm,debug-threads=on", "vm") && is("guest=vm", "vm") && is("guest=a,,b", "a,b"));
        assert!(!is("guest=vm2", "vm") && !is("guest=vm,,b,debug-threads=on", "vm"));
    }
}
