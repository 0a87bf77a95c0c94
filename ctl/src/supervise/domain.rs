//! A libvirt domain of qemu as part of a service. Each function does nothing for a service without one.
//!
//! The guest's process is libvirt's child, not ours. It is watched and killed by its pid file, so that a libvirt that
//! restarts or hangs neither ends a guest nor keeps one alive.

use std::fs;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use blkrepl_engine::control::service::ServiceSpec;
use blkrepl_engine::control::state::TIMEOUT_MAX;
use blkrepl_engine::types::LogIndex;
use rustix::process::Signal;

use super::job::{Job, Limit, TOOLS, ask};
use crate::process::node_dir::signal;

const CONNECT: &str = "--connect=qemu:///system";
const PAUSED_BY_MIGRATION: &str = "paused (migrating)";
/// Longest time for resuming a guest after a migration, in milliseconds.
const RESUME_MS: u64 = 30_000;
/// A guest misses the request to shut down while it boots, and Windows takes the first one to wake its screen.
const ASK_AGAIN: Duration = Duration::from_secs(5);

/// The process of a domain that runs.
fn process(domain: &str) -> Option<u32> {
    let pid = fs::read_to_string(format!("/run/libvirt/qemu/{domain}.pid")).ok()?.trim().parse().ok()?;
    // The file may be older than the process with this id.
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

/// Its state with the reason, such as `paused (I/O error)`.
fn state(domain: &str) -> Result<String> {
    Ok(ask("virsh", &[CONNECT, "domstate", "--reason", domain])?.trim().into())
}

pub(super) fn check_free(spec: &ServiceSpec) -> Result<()> {
    let Some(domain) = &spec.domain else { return Ok(()) };
    ensure!(
        domain.parse::<u32>().is_err(),
        "virsh may take {domain} for the id of another domain; give it a name with a letter"
    );
    // By a UUID libvirt would find it, and the fence would not.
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

pub(super) fn start(job: &Job, limit: Limit) -> Result<()> {
    let Some(domain) = &job.spec().domain else { return Ok(()) };
    if process(domain).is_some() {
        // It came by migration. Unless the source has resumed it, its memory may be partial or older than the disk.
        if job.retry(limit, || state(domain))?.starts_with("running") {
            return Ok(());
        }
        clear(job.spec());
    }
    // libvirt finishes a start whose caller was killed: paused, that guest does nothing. Memory that was saved at a
    // shut-down does not fit a disk that another node has used since.
    job.tool(limit, &["virsh", CONNECT, "start", "--paused", "--force-boot", domain])?;
    process(domain).with_context(|| format!("the process of domain {domain} cannot be found"))?;
    job.tool(limit, &["virsh", CONNECT, "resume", domain])
}

/// Its process is there. This asks nobody.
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

/// Migrates the domain to the run `to` on `node`, as long as the cluster wants that.
///
/// If the target's last answer is lost, libvirt resumes the guest here, whatever it does there. So the guest arrives
/// paused, and is resumed only when its process here has ended [R28].
pub(super) fn migrate(job: &Job, to: LogIndex, node: &str) -> Result<()> {
    let (domain, uri) =
        job.spec().domain.as_ref().zip(job.spec().migrate.as_ref()).context("it has no domain")?;
    let uri = uri.replace("{node}", node);
    let words =
        ["virsh", CONNECT, "migrate", "--live", "--auto-converge", "--suspend", "--desturi", &uri, domain];
    let mut virsh = job.spawn(TOOLS, &words)?;
    job.wait(Limit::unless_stopped(TIMEOUT_MAX.as_secs() * 1000), || {
        let is_wanted = job.order(|order| order.migrate_to.as_ref().is_some_and(|(run, _)| *run == to));
        ensure!(is_wanted, "{node} waits for it no longer");
        virsh.succeeded()
    })
    .inspect_err(|_| take_back(job, domain))?;
    kill(job.spec())?;
    if let Err(error) = job.tool(Limit::firm(RESUME_MS), &["virsh", "--connect", &uri, "resume", domain]) {
        tracing::warn!(service = job.name(), "domain {domain} may have to boot on {node}: {error:#}");
    }
    Ok(())
}

/// Ends a migration. libvirt leaves a guest paused if all of it was sent and virsh is gone.
fn take_back(job: &Job, domain: &str) {
    let _over = (job.cgroup.child(TOOLS).kill(), ask("virsh", &[CONNECT, "domjobabort", domain]));
    let limit = Limit::firm(RESUME_MS);
    let _left_to_the_check = job.retry(limit, || {
        if process(domain).is_some() && state(domain)? == PAUSED_BY_MIGRATION {
            job.tool(limit, &["virsh", CONNECT, "resume", domain])?;
        }
        Ok(())
    });
}

/// Shuts the guest down. One that cannot hear that, or takes too long, is switched off; says so of the latter.
pub(super) fn stop(job: &Job, limit: Limit) -> Result<Option<String>> {
    let Some(domain) = &job.spec().domain else { return Ok(None) };
    let mut forced = None;
    if process(domain).is_some() && state(domain).is_ok_and(|state| state.starts_with("running")) {
        let mut asked: Option<Instant> = None;
        let ended = job.wait(limit, || {
            if asked.is_none_or(|at| at.elapsed() >= ASK_AGAIN) {
                asked = Some(Instant::now());
                // It may have ended meanwhile.
                let _asked_again = job.tool(limit, &["virsh", CONNECT, "shutdown", domain]);
            }
            Ok(process(domain).is_none().then_some(()))
        });
        if let Err(error) = ended {
            let text = forced.insert(format!("domain {domain} did not shut down, and was switched off"));
            tracing::warn!(service = job.name(), "{text}: {error:#}");
        }
    }
    job.unless_aborted(|| Ok(()))?;
    // Also without a process: libvirt may still work on a start that this stop has interrupted.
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

/// Has libvirt forget the guest, and end one whose start it was still working on.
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
