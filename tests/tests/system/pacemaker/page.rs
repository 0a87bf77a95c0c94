//! docs/how-to/pacemaker.md as it stands, under Pacemaker and corosync with fencing. The agent runs with `map=false`,
//! and `writer.sh` stands in for the file system: it lists in the volume each host that it was started on.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use blkrepl_tests::binary::{blkrepl, workspace};
use blkrepl_tests::cluster::scratch_dir;
use blkrepl_tests::evidence::keep_tree;
use blkrepl_tests::netns::{self, Bridge};
use blkrepl_tests::proc::missing;
use blkrepl_tests::report::{human, measured, skipped, step};
use blkrepl_tests::wait::wait_for;

use super::host::{self, Host, LIMIT};

const NAME: &str = "pacemaker";
const PAIR: [&str; 2] = ["db1", "db2"];
const CONFIG: &str = "--config /run/lab/$HOSTNAME/node.toml";
const PROGRAMS: [&str; 9] =
    ["corosync", "pacemakerd", "crm_resource", "ocf-tester", "crm", "pcs", "jq", "nbdsh", "nsenter"];

/// The blocks of commands in a section of the page.
fn blocks<const N: usize>(title: &str) -> Result<[String; N]> {
    let page = fs::read_to_string(workspace().join("docs/how-to/pacemaker.md"))?;
    let section = page.split("\n## ").find(|section| section.starts_with(title)).unwrap_or_default();
    let code = section.split("\n\n").filter_map(|paragraph| paragraph.strip_prefix("    "));
    let found: Vec<String> = code.map(|block| block.replace("\n    ", "\n")).collect();
    found.try_into().ok().with_context(|| format!("the section {title} does not have {N} blocks"))
}

fn number(name: &str) -> u8 {
    match name {
        "db1" => 1,
        "db2" => 2,
        _ => 3,
    }
}

fn other(name: &str) -> &'static str {
    PAIR[usize::from(name == PAIR[0])]
}

/// Two Pacemaker hosts with data nodes, and a witness outside Pacemaker.
struct Lab<'a> {
    dir: &'a Path,
    bridge: Bridge,
    hosts: BTreeMap<&'static str, Host>,
    /// Where the writer should have been started so far.
    writers: Vec<&'static str>,
}

impl<'a> Lab<'a> {
    fn start(dir: &'a Path) -> Result<Self> {
        let mut lab = Self { dir, bridge: Bridge::new(3)?, hosts: BTreeMap::new(), writers: Vec::new() };
        for name in ["db1", "db2", "wit"] {
            lab.boot(name)?;
        }
        let first = &lab.hosts["db1"];
        for (name, host) in &lab.hosts {
            let begin = match *name {
                "db1" => "init --name db1".to_owned(),
                "db2" => format!("join {}", first.run("blkrepl node add db2")?),
                _ => format!("join {}", first.run("blkrepl node add wit --witness")?),
            };
            let address = Bridge::addr(number(name));
            host.run(&format!("blkrepl {begin} --listen {address} --dir /run/lab/{name}/node {CONFIG}"))?;
            host.daemon("blkrepl", &format!("serve {CONFIG}"))?;
            host.until("blkrepl --json status | jq '.leader != null and .feature_level > 1'", "true")?;
        }
        first.until("blkrepl --json node list | jq 'all(.votes and .reachable)'", "true")?;
        first.run("blkrepl volume create db --size 4MiB --replicas db1,db2")?;
        first.until("crm_mon --output-as=xml | grep -c '<node .* online=\"true\"'", "2")?;
        Ok(lab)
    }

    fn boot(&mut self, name: &'static str) -> Result<()> {
        let host = Host::boot(name, &self.bridge.host(number(name)), self.dir)?;
        if PAIR.contains(&name) {
            let [install] = blocks("Install")?;
            host.run(&install)?;
            host.daemon("corosync", "-f")?;
            host.until("corosync-cfgtool -s >/dev/null", "")?;
            host.daemon("pacemakerd", "")?;
        }
        self.hosts.insert(name, host);
        Ok(())
    }

    /// Waits until the writer starts on one of these hosts; which one.
    fn started_on(&mut self, names: &[&'static str]) -> Result<&'static str> {
        let name = wait_for(&format!("the writer on one of {names:?}"), LIMIT, || {
            let runs = |name: &&str| self.hosts[name].has("/run/writer.pid");
            names.iter().copied().find(runs).context("it does not run")
        })?;
        self.writers.push(name);
        Ok(name)
    }

    /// Pacemaker comes to rest with this host promoted, although the other one could take over. No action failed.
    fn rests_on(&self, name: &str) -> Result<()> {
        let host = &self.hosts[name];
        let score = |of| format!("crm_attribute --promotion=db --node={of} --query --quiet");
        host.until(&score(other(name)), "10")?;
        host.until(&score(name), "1000")?;
        host.until("crmadmin --quiet --status=$(crmadmin --quiet --dc_lookup)", "S_IDLE")?;
        let status = host.run("crm_mon -1")?;
        ensure!(status.contains(&format!("Promoted: [ {name} ]")) && !status.contains("Failed"), "{status}");
        let roles = host.run("blkrepl --json volume show db | jq -r '.primary, .attached'")?;
        ensure!(roles == format!("{name}\n{name}"), "primary and attached host: {roles}");
        let written = host.run("cat /run/writer.hosts")?;
        ensure!(written == self.writers.join(" "), "the volume lists {written}, not {:?}", self.writers);
        Ok(())
    }

    /// Runs the section of crm or pcs; the promoted host after its move.
    fn configure_and_move(&mut self, tool: &str) -> Result<&'static str> {
        let [configure, moving] = blocks(tool)?;
        self.hosts["db1"].run(&configure)?;
        let first = self.started_on(&PAIR)?;
        self.rests_on(first)?;
        self.hosts["db1"].run(&moving.replace("db2", other(first)))?;
        let second = self.started_on(&[other(first)])?;
        self.rests_on(second)?;
        step(NAME, &format!("{tool}: promoted on {first}, moved to {second}"));
        Ok(second)
    }

    fn lose_and_return(&mut self, lost: &'static str) -> Result<()> {
        let begun = Instant::now();
        let off = self.dir.join(format!("{lost}.off"));
        self.bridge.cut(number(lost))?;
        self.hosts.remove(lost);
        fs::write(&off, "")?;
        let survivor = self.started_on(&[other(lost)])?;
        measured(NAME, &format!("{survivor} writes {} after the loss of {lost}", human(begun.elapsed())));
        fs::remove_file(off)?;
        self.bridge.heal()?;
        self.boot(lost)?;
        self.hosts[lost].daemon("blkrepl", &format!("serve {CONFIG}"))?;
        self.rests_on(survivor)
    }
}

fn with_lab(tool: &str, then: impl FnOnce(&mut Lab, &'static str) -> Result<()>) -> Result<()> {
    let dir = scratch_dir()?;
    let result = Lab::start(dir.path()).and_then(|mut lab| {
        let promoted = lab.configure_and_move(tool)?;
        then(&mut lab, promoted)
    });
    result.with_context(|| blkrepl_tests::evidence::told(keep_tree(&format!("{NAME}_{tool}"), dir.path())))
}

#[test]
fn the_page_promotes_moves_and_fails_over_without_failback() -> Result<()> {
    if let Some(reason) = missing(&PROGRAMS).or_else(netns::unavailable).or_else(host::unavailable) {
        skipped(NAME, &reason);
        return Ok(());
    }
    // A build needs the network that the labs leave.
    blkrepl()?;
    // Both labs wait most of the time.
    let crm = std::thread::spawn(|| with_lab("crm", |lab, promoted| lab.lose_and_return(promoted)));
    let pcs = std::thread::spawn(|| with_lab("pcs", |_, _| Ok(())));
    let crm = crm.join();
    let pcs = pcs.join();
    crm.unwrap().and(pcs.unwrap())
}
