//! The agent's actions, called as Pacemaker calls them. A script in place of `crm_attribute` records the scores.

use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Result, ensure};
use blkrepl_tests::binary::{blkrepl, workspace};
use blkrepl_tests::cluster::{COMMAND_LIMIT, FAILOVER_LIMIT, SYNC_LIMIT};
use blkrepl_tests::proc::{Finished, missing, run};
use blkrepl_tests::report::skipped;
use blkrepl_tests::wait::wait_for;
use blkrepl_tests::{Cluster, ClusterOptions, with_cluster};
use tempfile::TempDir;

use super::AGENT;

const NAME: &str = "pacemaker_actions";

/// The agent on one host.
struct Agent {
    dir: TempDir,
    admin: PathBuf,
}

impl Agent {
    fn new(admin: PathBuf) -> Result<Self> {
        let dir = tempfile::tempdir()?;
        symlink(blkrepl()?, dir.path().join("blkrepl"))?;
        let recorder = dir.path().join("crm_attribute");
        fs::write(&recorder, "#!/bin/sh\necho \"$*\" >\"$HA_RSCTMP/score\"\n")?;
        fs::set_permissions(recorder, fs::Permissions::from_mode(0o755))?;
        Ok(Self { dir, admin })
    }

    fn exits(&self, action: &str, parameters: &[(&str, &str)], code: i32) -> Result<Finished> {
        let mut command = Command::new(workspace().join(AGENT));
        command.arg(action).env("HA_RSCTMP", self.dir.path()).env("OCF_RESKEY_admin", &self.admin);
        command.env("PATH", format!("{}:{}", self.dir.path().display(), std::env::var("PATH")?));
        for (key, value) in [("volume", "vol0"), ("map", "false")].iter().chain(parameters) {
            command.env(format!("OCF_RESKEY_{key}"), value);
        }
        let done = run(&mut command, COMMAND_LIMIT)?;
        ensure!(done.code() == code, "{action} {parameters:?}: {}, not {code}\n{}", done.status, done.text());
        Ok(done)
    }

    fn does(&self, actions: &[(&str, i32)]) -> Result<()> {
        actions.iter().try_for_each(|(action, code)| self.exits(action, &[], *code).map(drop))
    }

    fn refuses(&self, action: &str, parameters: &[(&str, &str)], code: i32, words: &str) -> Result<()> {
        let said = self.exits(action, parameters, code)?.stderr;
        ensure!(
            said.lines().any(|line| line.starts_with("ocf-exit-reason:") && line.contains(words)),
            "{said}"
        );
        Ok(())
    }

    /// Waits until a monitor gives this exit code and leaves this score.
    fn reports(&self, code: i32, score: Option<u32>) -> Result<()> {
        wait_for(&format!("the score {score:?}"), FAILOVER_LIMIT, || {
            self.exits("monitor", &[], code)?;
            let set = fs::read_to_string(self.dir.path().join("score"))?;
            let wanted = score.map_or_else(|| "--delete\n".to_owned(), |score| format!("--update={score}\n"));
            ensure!(set.ends_with(&wanted), "{set}");
            Ok(())
        })
    }
}

#[test]
fn the_metadata_fits_the_schema() -> Result<()> {
    let schema = "/usr/share/pcs/data/ocf-1.1.rng";
    let no_schema = || (!Path::new(schema).exists()).then(|| format!("there is no {schema}"));
    if let Some(reason) = missing(&["xmllint"]).or_else(no_schema) {
        skipped("pacemaker_metadata", &reason);
        return Ok(());
    }
    let file = tempfile::NamedTempFile::new()?;
    let printed = run(Command::new(workspace().join(AGENT)).arg("meta-data"), COMMAND_LIMIT)?.ok()?;
    fs::write(&file, printed.stdout)?;
    run(Command::new("xmllint").args(["--noout", "--relaxng", schema]).arg(file.path()), COMMAND_LIMIT)?
        .ok()?;
    Ok(())
}

fn mistakes(agent: &Agent) -> Result<()> {
    agent.does(&[("validate-all", 0), ("migrate_to", 3), ("monitor", 7), ("promote", 7), ("demote", 7)])?;
    for (wrong, words) in [
        (("volume", ""), "not a volume name"),
        (("volume", "../vol0"), "not a volume name"),
        (("volume", "--force"), "not a volume name"),
        (("map", "perhaps"), "neither true nor false"),
        (("CRM_meta_promoted_max", "2"), "promoted-max=1"),
    ] {
        agent.refuses("validate-all", &[wrong], 6, words)?;
        agent.refuses("start", &[wrong], 6, words)?;
        // A typing mistake must not get a host fenced.
        agent.exits("monitor", &[wrong], 7)?;
        agent.exits("stop", &[wrong], 0)?;
    }
    let unknown = [("volume", "vol1"), ("CRM_meta_timeout", "1000")];
    agent.refuses("start", &unknown, 2, "no volume 'vol1'")
}

fn roles(cluster: &mut Cluster) -> Result<()> {
    cluster.wait_in_sync(SYNC_LIMIT)?;
    let first = cluster.wait_primary(FAILOVER_LIMIT)?;
    let second = cluster.secondary()?;
    let on = |node: &str| Agent::new(cluster.node(node)?.admin);
    let one = on(&first)?;
    let two = on(&second)?;
    let witness = on(&cluster.witness()?)?;
    mistakes(&one)?;
    for (agent, score) in [(&one, Some(100)), (&two, Some(10)), (&witness, None)] {
        agent.does(&[("start", 0), ("start", 0)])?;
        agent.reports(0, score)?;
    }
    witness.refuses("promote", &[], 1, "holds no replica")?;

    two.does(&[("promote", 0), ("promote", 0)])?;
    two.reports(8, Some(1000))?;
    one.does(&[("demote", 0)])?;
    ensure!(cluster.wait_primary(FAILOVER_LIMIT)? == second, "the promoted host is not primary");
    two.does(&[("demote", 0), ("demote", 0)])?;
    two.reports(0, Some(10))?;
    ensure!(cluster.status_of(&second)?.volume("vol0")?.primary.is_none(), "the volume is not demoted");

    // A cold start of the demoted volume.
    for node in [&first, &second] {
        cluster.stop_node(node)?;
        cluster.restart(node)?;
    }
    one.reports(0, Some(1))?;
    one.does(&[("promote", 0)])?;
    cluster.wait_in_sync(SYNC_LIMIT)?;
    two.reports(0, Some(10))?;

    // Pacemaker's recovery overtakes blkrepl's own failover.
    cluster.kill(&first)?;
    one.refuses("monitor", &[], 9, "no longer serves")?;
    one.does(&[("demote", 0), ("stop", 0), ("monitor", 7), ("start", 0)])?;
    one.reports(0, None)?;
    two.does(&[("promote", 0), ("stop", 0), ("stop", 0)])?;
    two.reports(7, None)?;
    ensure!(cluster.wait_primary(FAILOVER_LIMIT)? == second, "a degraded volume lost its primary");

    // Without a primary the returned replica stays outdated.
    cluster.cli(&second, &["demote", "vol0"])?.ok()?;
    cluster.restart(&first)?;
    wait_for("the returned node", FAILOVER_LIMIT, || {
        ensure!(cluster.status_of(&first)?.volume("vol0")?.primary.is_none(), "it has not caught up");
        Ok(())
    })?;
    one.reports(0, None)?;
    one.refuses("promote", &[], 1, "not in sync")
}

#[test]
fn exit_codes_and_scores_follow_the_volume() {
    match missing(&["jq"]) {
        Some(reason) => skipped(NAME, &reason),
        None => with_cluster(NAME, ClusterOptions::sized(4 << 20), roles),
    }
}
