//! The commands of docs/how-to/mirror.md, in their order, with a service that has to follow the source.
//!
//! The kernel here need not have NBD, so the volumes get no file systems, and the service mounts nothing.
//! The service gets a second volume, which the commands have to cover without naming it.

use std::fs;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use blkrepl_tests::binary::{blkrepl, workspace};
use blkrepl_tests::cluster::FAILOVER_LIMIT;
use blkrepl_tests::fleet::{Fleet, with_fleet};
use blkrepl_tests::proc::Proc;
use blkrepl_tests::report::skipped;
use blkrepl_tests::services::{self, SERVICE_LIMIT};
use blkrepl_tests::sites::Site;
use blkrepl_tests::wait::wait_for;
use rustix::process::Signal;

use super::{MIB, Model};

const NAME: &str = "mirror_manual";
const SITES: [Site; 2] = [Site(&["db1"]), Site(&["far4"])];
const DATA: &str = " --from-dir /var/lib/postgresql/15";
const SERVICE: &str =
    "volumes = [{ name = 'db' }, { name = 'wal' }]\nmap = false\nstart = 'daemon:exec sleep 900'\n";

/// Each command of the page, with the site that the text before it names.
fn commands(page: &str) -> Result<Vec<(Site, &str)>> {
    let mut site = None;
    let mut commands = Vec::new();
    for line in page.lines() {
        site = SITES.into_iter().find(|site| line.ends_with(&format!("{}:", site.asked()))).or(site);
        if let Some(command) = line.strip_prefix("    blkrepl ") {
            commands.push((site.context("no machine is named")?, command));
        }
    }
    Ok(commands)
}

/// Starts a node with a /run/blkrepl of its own.
fn serve(fleet: &mut Fleet, node: &str) -> Result<()> {
    let script = "mkdir -p /run/blkrepl \"$1/run\" && mount --bind \"$1/run\" /run/blkrepl && \
                  exec \"$0\" serve --config \"$1/node.toml\"";
    let mut command = Command::new("unshare");
    command.args(["--mount", "sh", "-c", script]).arg(blkrepl()?).arg(fleet.home(node));
    let child = Proc::spawn(node, &mut command, &fleet.home(&format!("{node}.log")))?;
    fleet.running.insert(node.into(), child);
    fleet.wait_part(node)
}

pub(super) fn init(fleet: &mut Fleet, node: &str) -> Result<()> {
    fleet.set_up(node, &["init", "--name", node])?.ok()?;
    let config = fleet.home(node).join("node.toml");
    let section = "\n[services]\nwatchdog = \"off: a hung node may run a service twice\"\n";
    fs::write(&config, fs::read_to_string(&config)? + section)?;
    serve(fleet, node)
}

pub(super) fn wait_service(fleet: &Fleet, site: Site, state: &str) -> Result<()> {
    wait_for(&format!("the service of {} to be {state}", site.asked()), SERVICE_LIMIT, || {
        let status = fleet.status(site.asked())?;
        ensure!(status.more["services"][0]["state"] == state, "{}", status.more["services"]);
        Ok(())
    })
}

/// The page's step for a client that died with its site. An orderly stop of the service has ended that attachment
/// already, but a service that was fenced during the outage need not start again before the sites meet.
fn detach_dead_clients(fleet: &Fleet, site: Site) -> Result<()> {
    for volume in fleet.status(site.asked())?.volumes {
        if let Some(host) = volume.more["attached"].as_str() {
            site.must(fleet, &format!("detach {} --client {host}", volume.name))?;
        }
    }
    Ok(())
}

#[test]
fn the_guide_leads_from_two_empty_sites_through_a_disaster() {
    if let Some(reason) = services::unavailable() {
        return skipped(NAME, &reason);
    }
    with_fleet(NAME, |fleet| {
        let page = fs::read_to_string(workspace().join("docs/how-to/mirror.md"))?;
        let file = fleet.home("db.toml");
        let mut model = Model::blank(8 * MIB);
        let mut token = String::new();
        fs::write(&file, SERVICE)?;
        for (site, line) in commands(&page)? {
            let other = SITES[usize::from(site == SITES[0])];
            let is = |start| line.starts_with(start);
            let mut typed = line.replace(DATA, "").replace("TOKEN", &token);
            typed = typed.replace("8GiB", "8MiB").replace("--every 1m", "--every 1s");
            if is("init") {
                init(fleet, site.asked())?;
                continue;
            } else if is("volume create") {
                site.must(fleet, "volume create wal --size 8MiB")?;
            } else if is("service create") {
                typed = format!("service create db --file {}", file.display());
            } else if is("mirror create") {
                model.fill(fleet, site, MIB)?;
            } else if is("mirror takeover shop --dry-run") {
                site.wait_caught_up(fleet)?;
                other.kill(fleet)?;
            } else if is("mirror follow") {
                serve(fleet, site.asked())?;
                site.wait_role(fleet, "superseded")?;
                wait_service(fleet, site, "stopped")?;
                detach_dead_clients(fleet, site)?;
            }
            // The test's own client stays attached for a moment after it has left.
            let said = wait_for(line, FAILOVER_LIMIT, || {
                let done = site.ask(fleet, &typed)?;
                ensure!(!done.stderr.contains("blkrepl unmap"), "{}", done.text());
                Ok(done)
            })?;
            let said = said.ok()?.stdout;
            if is("mirror create") {
                token = said;
            } else if is("mirror show") || is("mirror follow") {
                SITES.iter().try_for_each(|site| site.wait_caught_up(fleet))?;
            } else if is("mirror test") {
                model.check(fleet, site, "-test")?;
            } else if is("mirror switch") {
                wait_service(fleet, other, "running").and_then(|()| wait_service(fleet, site, "stopped"))?;
                model.check(fleet, other, "")?;
                model.fill(fleet, other, MIB)?;
                other.wait_caught_up(fleet)?;
            } else if is("mirror takeover shop --force") {
                wait_service(fleet, site, "running")?;
                model.check(fleet, site, "")?;
            }
        }
        ensure!(!token.is_empty(), "the page makes no mirror");
        wait_service(fleet, SITES[1], "stopped")?;
        SITES[0].must(fleet, "service stop db")?;
        SITES.iter().try_for_each(|site| model.check(fleet, *site, ""))?;
        SITES.iter().try_for_each(|site| fleet.end(site.asked(), Signal::TERM))
    });
}
