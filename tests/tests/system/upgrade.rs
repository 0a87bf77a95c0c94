//! The program under test beside each released one, whose data and clusters it has to take over: opened whole, served
//! together, upgraded node by node under load, and back again until the cluster uses what the old one does not know.

use std::path::Path;
use std::process::Command;
use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Context, Result, ensure};
use blkrepl_cluster::Level;
use blkrepl_tests::client::Link;
use blkrepl_tests::cluster::{FAILOVER_LIMIT, START_LIMIT, SYNC_LIMIT};
use blkrepl_tests::fleet::Fleet;
use blkrepl_tests::proc::{missing, run, run_ok};
use blkrepl_tests::released::{NODES, Release, SIZE, mirror_to_released, with_released};
use blkrepl_tests::report::{human, measured, skipped, step};
use blkrepl_tests::stored::{self, BACKUPS, DAYS};
use blkrepl_tests::verify::{Running, Verifier, VerifierOptions, connect_any};
use blkrepl_tests::wait::wait_for;
use blkrepl_tests::{Cluster, scenario};
use rustix::process::Signal;

/// Replaces a node's program as an operator does: stop, install, start.
fn replace(cluster: &mut Cluster, node: &str, program: Option<&Path>) -> Result<()> {
    let before = boot(cluster, node)?;
    cluster.stop_node(node)?;
    cluster.install(node, program);
    start_again(cluster, node, before).with_context(|| format!("with another program on {node}"))
}

/// Starts a node whose last start was number `before`, and waits until its new run is in sync: for a moment the others
/// still show the one before.
fn start_again(cluster: &mut Cluster, node: &str, before: u64) -> Result<()> {
    cluster.restart(node)?;
    wait_for("the new run in sync", SYNC_LIMIT, || {
        ensure!(boot(cluster, node)? > before, "it has not registered yet");
        cluster.volume_status()?.all_in_sync()
    })
}

/// Number of the last start of a node that another one has heard of.
fn boot(cluster: &Cluster, node: &str) -> Result<u64> {
    let other = if node == "n2" { "n1" } else { "n2" };
    let nodes = cluster.status_of(other)?.nodes;
    let found = nodes.iter().find(|n| n["name"] == node);
    found.and_then(|found| found["boot"].as_u64()).with_context(|| format!("no {node} in {nodes:?}"))
}

/// The feature level, as a node that runs the program under test shows it.
fn level(cluster: &Cluster, node: &str) -> Result<u64> {
    let status = cluster.status_of(node)?;
    status
        .more
        .get("feature_level")
        .and_then(|level| level.as_u64())
        .context("no feature level in its status")
}

fn wait_level(cluster: &Cluster, node: &str) -> Result<()> {
    wait_for("the feature level to rise", START_LIMIT, || {
        ensure!(level(cluster, node)? == u64::from(u32::from(Level::NEWEST)), "it is lower");
        Ok(())
    })
}

fn progress(load: &Running<'_>) -> Result<()> {
    load.wait_progress(200, FAILOVER_LIMIT)
}

fn what_the_released_program_wrote_opens_whole_when_all_nodes_are_replaced_at_once(release: Release) {
    with_released(release, "upgrade_at_once", |cluster, program| {
        let mut verifier = Verifier::new(cluster.targets()?, VerifierOptions::default());
        let load = verifier.start();
        progress(&load)?;
        load.stop()?;
        let before = cluster.wait_in_sync(SYNC_LIMIT)?;
        cluster.stop()?;
        NODES.iter().for_each(|node| cluster.install(node, None));
        cluster.start_all()?;
        let after = cluster.volume_status()?;
        for what in ["id", "lineage"] {
            ensure!(after.more[what] == before.more[what], "another {what}: {after:?}");
        }
        verifier.verify()?;
        cluster.compare_replicas()?;
        NODES.iter().try_for_each(|node| wait_level(cluster, node))?;

        // There is a way back while the feature level is one that the released program knows. Else it says so.
        let has_risen = level(cluster, "n1")? > release.level;
        cluster.stop()?;
        NODES.iter().for_each(|node| cluster.install(node, Some(program)));
        if has_risen {
            for node in NODES.into_iter() {
                let refused = cluster.serve_until_end(node, Duration::from_secs(20))?;
                ensure!(refused.code() != 0, "the released program serves {node}");
                let advice = if release == Release::FIRST {
                    "run one release on all nodes"
                } else {
                    "install the release"
                };
                ensure!(refused.text().contains(advice), "{}", refused.text());
                cluster.install(node, None);
            }
        }
        cluster.start_all()?;
        verifier.verify()
    });
}

fn nodes_are_upgraded_one_after_the_other_under_load_and_back_until_the_last_one(release: Release) {
    with_released(release, "upgrade_rolling", |cluster, program| {
        let mut verifier = Verifier::new(cluster.targets()?, VerifierOptions::default());
        let load = verifier.start();
        progress(&load)?;
        // Each node has its turn with the new program and with the old one, and both have each role.
        for node in ["n3", "n2"] {
            replace(cluster, node, None)?;
            progress(&load)?;
        }
        cluster.create_volume("vol1", SIZE, &["n2", "n1"]).context("a copy on n1, which does not look")?;
        cluster.wait_volumes_in_sync("n2", &["vol1"], SYNC_LIMIT)?;
        step("upgrade_rolling", "n2 and n3 upgraded; fails over between the releases");
        for _ in 0..2 {
            let primary = cluster.wait_primary(FAILOVER_LIMIT)?;
            let before = boot(cluster, &primary)?;
            cluster.kill(&primary)?;
            progress(&load)?;
            start_again(cluster, &primary, before)?;
        }
        ensure!(level(cluster, "n2")? == release.level, "n1 does not know that level");
        let config = cluster.node("n1")?.config;
        let text = std::fs::read_to_string(&config)?;
        std::fs::write(
            &config,
            text.replace("[node]", &format!("[node]\nfeature_level_max = {}", release.level)),
        )?;
        replace(cluster, "n1", None)?;
        progress(&load)?;
        // The leader looks at the level several times in this while.
        std::thread::sleep(Duration::from_secs(1));
        replace(cluster, "n2", Some(program)).context("back again")?;
        progress(&load)?;
        std::fs::write(&config, text)?;
        for node in ["n2", "n1"] {
            replace(cluster, node, None)?;
            progress(&load)?;
        }
        wait_level(cluster, "n1")?;
        progress(&load)?;
        step("upgrade_rolling", "all upgraded; changes over to TLS, and fails over with it");
        let had_tls = release != Release::FIRST;
        ensure!(cluster.status_of("n1")?.more["tls"]["on"] == had_tls, "an upgrade alone has changed TLS");
        cluster.secure()?;
        progress(&load)?;
        let primary = cluster.wait_primary(FAILOVER_LIMIT)?;
        let before = boot(cluster, &primary)?;
        cluster.kill(&primary)?;
        progress(&load)?;
        start_again(cluster, &primary, before)?;
        let report = load.stop()?;
        measured("upgrade_rolling", &format!("longest pause of a client {}", human(report.stall_max)));
        verifier.verify()?;
        cluster.wait_in_sync(SYNC_LIMIT)?;
        cluster.compare_replicas()
    });
}

/// Its own store says nothing of the new level, so the others have to.
#[test]
fn a_node_that_was_away_when_the_level_rose_is_refused_with_the_released_program() {
    with_released(Release::FIRST, "upgrade_refused", |cluster, program| {
        for node in ["n3", "n2"] {
            replace(cluster, node, None)?;
        }
        cluster.stop_node("n1")?;
        cluster.install("n1", None);
        // A node counts as there for some seconds after it last answered the leader, so the one that does not lead is
        // held up. A slow machine may need longer for the start of n1.
        let mut away = "";
        for attempt in 1.. {
            let leader = wait_for("a leader without n1", FAILOVER_LIMIT, || {
                let status = cluster.status_of("n2")?;
                let leader = ["n2", "n3"].into_iter().find(|node| status.more["leader"] == *node);
                leader.context("nobody leads")
            })?;
            away = if leader == "n2" { "n3" } else { "n2" };
            cluster.signal(away, Signal::STOP)?;
            cluster.restart("n1")?;
            let risen = wait_for("the level to rise without one node", Duration::from_secs(8), || {
                ensure!(level(cluster, leader)? > 0, "it is 0");
                Ok(())
            });
            if risen.is_ok() {
                break;
            }
            ensure!(attempt < 5, "the level does not rise while {away} has just been there");
            cluster.kill("n1")?;
            cluster.signal(away, Signal::CONT)?;
        }
        cluster.kill(away)?;
        cluster.install(away, Some(program));
        let refused = cluster.serve_until_end(away, Duration::from_secs(30))?;
        let reason = format!("the release on {away} is too old");
        ensure!(refused.text().contains(&reason), "{}", refused.text());
        let seen = cluster.cli("n1", &["status"])?.ok()?.stdout;
        ensure!(seen.contains(&reason), "{seen}");
        cluster.install(away, None);
        cluster.restart(away)?;
        wait_level(cluster, away)?;
        cluster.wait_in_sync(SYNC_LIMIT)?;
        let seen = cluster.cli("n1", &["status"])?.ok()?.stdout;
        ensure!(!seen.contains("too old"), "{seen}");
        Ok(())
    });
}

#[test]
fn snapshots_checksums_and_a_mirror_of_the_third_release_go_on() {
    upgrade_both_sites(Release::THIRD);
}

#[test]
fn snapshots_checksums_and_a_mirror_of_the_fourth_release_go_on() {
    upgrade_both_sites(Release::FOURTH);
}

/// Each site is the source once while the two run different releases.
fn upgrade_both_sites(release: Release) {
    with_released(release, "upgrade_features", |cluster, program| {
        cluster.must("volume set vol0 --checksums on --sharing shared --snapshot-space 96MiB")?;
        let mut standby = mirror_to_released(cluster, program)?;
        let targets = [cluster.targets()?, standby.targets()?].concat();
        let mut verifier = Verifier::new(targets, VerifierOptions::default());
        let load = verifier.start();
        let read = |cluster: &Cluster, export: &str| {
            connect_any(&cluster.targets_of(export)?, FAILOVER_LIMIT)?.read(0, 8 << 20)
        };
        let mut snapshots = Vec::new();
        for node in ["n3", "n2", "n1"] {
            progress(&load)?;
            let export = format!("vol0@before-{node}");
            cluster.must(&format!("snapshot create {export}"))?;
            snapshots.push((read(cluster, &export)?, export));
            replace(cluster, node, None)?;
            standby.wait_caught_up()?;
        }
        load.stop()?;
        for (content, export) in &snapshots {
            ensure!(read(cluster, export)? == *content, "{export} has changed");
        }
        cluster.must("mirror switch shop --yes")?;
        verifier.verify().context("at the site of the released program")?;
        let load = verifier.start();
        progress(&load)?;
        cluster.wait_caught_up()?;
        standby.stop()?;
        standby.install("n1", None);
        standby.start_all()?;
        progress(&load)?;
        load.stop()?;
        standby.must("mirror switch shop --yes")?;
        verifier.verify()?;
        for site in [cluster, &mut standby] {
            ensure!(
                site.must("volume verify vol0")?["run"]["repaired_bytes"] == 0,
                "a scrub has repaired something"
            );
        }
        Ok(())
    });
}

/// The plan's jobs and the primary change between the two releases.
#[test]
fn a_plan_and_a_grant_of_the_fourth_release_go_on() {
    if let Some(reason) = missing(&["qemu-img", "qemu-nbd"]) {
        return skipped("upgrade_plan", &reason);
    }
    with_released(Release::FOURTH, "upgrade_plan", |cluster, _| {
        let top = cluster.dir().display().to_string();
        cluster.must("volume create db --size 1MiB --replicas n1,n2")?;
        cluster.must(&format!("client add web --role host --dir {top}/web"))?;
        cluster.must("volume grant db --to web")?;
        cluster.must(&format!("backup plan db --to {top}/backups --every 2s"))?;
        let with_certificate =
            |uri: &String| uri.replace("nbd:", "nbds:").replace("vol0", "db?tls-certificates=");
        let of_web =
            Vec::from_iter(cluster.tcp_targets()?.iter().map(|uri| with_certificate(uri) + &top + "/web"));
        for (byte, node) in (1..).zip(["n3", "n1", "n2"]) {
            replace(cluster, node, None)?;
            cluster.wait_volumes_in_sync("n1", &["db"], SYNC_LIMIT)?;
            cluster.must("move db --to n1")?;
            let why = Link::connect(&cluster.targets_of("db")?[0], FAILOVER_LIMIT)
                .err()
                .context("it is admitted")?;
            ensure!(why.to_string().contains("granted to web"), "{why}");
            connect_any(&of_web, FAILOVER_LIMIT)?.write(0, &[byte; 4096])?;
            let written = UNIX_EPOCH.elapsed()?.as_secs();
            wait_for("a backup by the plan", SYNC_LIMIT, || {
                let backup = &cluster.must("volume show db")?["backup"];
                ensure!(backup["last"]["time"].as_u64() > Some(written), "{backup}");
                Ok(())
            })?;
        }
        wait_level(cluster, "n1")?;
        cluster.must("backup plan db --off")?;
        cluster.must(&format!("backup check {top}/backups"))?;
        cluster.must(&format!("restore --from {top}/backups --as back --replicas n1"))?;
        let restored = connect_any(&cluster.targets_of("back")?, FAILOVER_LIMIT)?.read(0, 4096)?;
        ensure!(restored == [3; 4096], "the last backup lacks the last write");
        Ok(())
    });
}

#[test]
fn the_stored_backups_of_the_third_release_restore() {
    restore_and_go_on(Release::THIRD);
}

#[test]
fn the_stored_backups_of_the_fourth_release_restore() {
    restore_and_go_on(Release::FOURTH);
}

/// The backups of `tests/stored` restore, and their chain goes on. `quick::stored` has no qemu-img for that.
fn restore_and_go_on(release: Release) {
    if let Some(reason) = missing(&["qemu-img", "qemu-nbd"]) {
        return skipped("stored_backups", &reason);
    }
    scenario(
        "stored_backups",
        || Cluster::prepare(stored::options()),
        |cluster| {
            stored::unpack(cluster, release)?;
            cluster.start_all()?;
            let dir = cluster.dir().join(BACKUPS).display().to_string();
            let made = cluster.must(&format!("backup pooled --to {dir}"))?;
            ensure!(made["volumes"][0]["base"].is_string(), "it is no increment: {made}");
            let backups = cluster.must(&format!("backup check {dir}"))?["backups"].clone();
            for (number, name) in [DAYS[0], DAYS[1], "pooled"].into_iter().enumerate() {
                let at = date(backups[number]["time"].as_u64().context("a backup is missing")?)?;
                cluster.must(&format!("restore --from {dir} --at {at} --as of-{name} --replicas n3"))?;
                stored::check_export(cluster, &format!("of-{name}"), name)?;
            }
            Ok(())
        },
    );
}

/// The first release leaves the replicas of the lost nodes in the state, and their ids are given out again.
#[test]
fn a_node_that_joins_after_a_recovery_by_the_first_release_makes_no_replica() {
    with_released(Release::FIRST, "upgrade_recovered", |cluster, program| {
        cluster.stop()?;
        let config = cluster.node("n1")?.config;
        run(
            Command::new(program).args(["cluster", "recover", "--force", "--config"]).arg(config),
            START_LIMIT,
        )?
        .ok()?;
        cluster.install("n1", None);
        cluster.restart("n1")?;
        let mut fleet = Fleet::new()?;
        let token = wait_for("a token", FAILOVER_LIMIT, || {
            cluster.cli("n1", &["node", "add", "w2", "--witness"])?.ok()
        })?;
        fleet.set_up("w2", &["join", token.stdout.trim()])?.ok()?;
        fleet.serve("w2")?;
        fleet.wait_part("w2")?;
        fleet.end("w2", Signal::TERM)?;
        ensure!(!fleet.home("w2").join("vol0.meta").exists(), "the witness has files of a replica");
        Ok(())
    });
}

/// Seconds since 1970, as `restore --at` takes them.
fn date(time: u64) -> Result<String> {
    Ok(run_ok("date", &["-u", &format!("-d@{time}"), "+%FT%TZ"], START_LIMIT)?.stdout.trim().into())
}

blkrepl_tests::test_each_release!(
    what_the_released_program_wrote_opens_whole_when_all_nodes_are_replaced_at_once,
    nodes_are_upgraded_one_after_the_other_under_load_and_back_until_the_last_one,
);
