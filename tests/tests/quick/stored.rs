//! What each release has stored opens whole: [`blkrepl_tests::stored`].

use std::fs;

use anyhow::{Context, Result, ensure};
use blkrepl_cluster::Level;
use blkrepl_tests::client::Link;
use blkrepl_tests::cluster::SYNC_LIMIT;
use blkrepl_tests::fleet::with_fleet;
use blkrepl_tests::released::Release;
use blkrepl_tests::status::{Status, numbers_named};
use blkrepl_tests::stored::{self, ANSWERS, DAYS, GROWN, SIZE, STREAMS};
use blkrepl_tests::verify::connect_any;
use blkrepl_tests::wait::wait_for;
use blkrepl_tests::{Cluster, files, scenario};
use rustix::process::Signal;
use serde_json::Value;

/// The cluster and its volumes are the same ones, with the same settings.
fn check_state(before: &Status, now: &Status) -> Result<()> {
    ensure!(
        before.more["cluster"] == now.more["cluster"] && before.volumes.len() == now.volumes.len(),
        "{now:?}"
    );
    for old in &before.volumes {
        let new = now.volume(&old.name)?;
        ensure!((old.size, old.replicas.len()) == (new.size, new.in_sync.len()), "{old:?} is {new:?}");
        let kept = ["id", "lineage", "durability", "sharing"].map(|key| (&old.more[key], &new.more[key]));
        let settings = ["resync_latency_ms", "peer_timeout_ms"];
        let settings = settings.map(|key| (&old.more["settings"][key], &new.more["settings"][key]));
        ensure!(
            kept.iter().chain(&settings).all(|(old, new)| !old.is_null() && old == new),
            "{old:?} is {new:?}"
        );
    }
    Ok(())
}

/// Each replica has what was written, and all are equal.
fn check_content(cluster: &Cluster, status: &Status) -> Result<()> {
    for volume in &status.volumes {
        let name = &volume.name;
        for node in &volume.in_sync {
            cluster.cli(node, &["move", name, "--to", node])?.ok()?;
            stored::check_export(cluster, name, name).with_context(|| format!("on {node}"))?;
            if name == "pooled" {
                for day in DAYS[..2].iter() {
                    stored::check_export(cluster, &format!("pooled@{day}"), day)
                        .with_context(|| format!("on {node}"))?;
                }
            }
        }
        // Its files have the name that it was made with.
        let stem = if name == "grown" { "small" } else { name };
        for pair in volume.in_sync.windows(2) {
            let [one, other] =
                [&pair[0], &pair[1]].map(|node| stored::data_file(&cluster.dir().join(node), stem));
            files::compare(&one, &other, volume.size).context(name.clone())?;
        }
    }
    Ok(())
}

/// Metadata that is not understood counts as damaged, and would be healed by a copy of everything.
fn check_metadata_was_read(cluster: &Cluster) -> Result<()> {
    let events = [cluster.events("n1")?, cluster.events("n2")?, cluster.events("n3")?].concat();
    ensure!(events.iter().all(|event| event["kind"] != "metadata_damaged"), "{events:#?}");
    let resyncs: Vec<&Value> = events.iter().filter(|event| event["kind"] == "resync_finished").collect();
    ensure!(
        resyncs.iter().flat_map(|event| numbers_named(event, "total_bytes")).all(|n| n < SIZE),
        "{resyncs:#?}"
    );
    let of_degraded = resyncs.iter().filter(|event| event["volume"] == "degraded");
    let moved: u64 = of_degraded.flat_map(|event| numbers_named(event, "moved_bytes")).sum();
    ensure!(moved == 3 * 4096, "{moved} bytes were moved for three blocks: {resyncs:#?}");
    Ok(())
}

/// A command, and the places in its answer that must stay the same.
type Kept = (&'static str, &'static [&'static str]);

/// Services, notifications and the record of a verification.
const OF_SECOND: [Kept; 3] = [
    ("service list", &["/0/spec", "/0/state", "/1/spec", "/1/paused"]),
    ("notify show", &["/0/channel", "/0/to"]),
    ("volume verify grown --status", &["/run"]),
];

const OF_THIRD: [Kept; 4] = [
    ("snapshot list pooled", &["/volumes/0/space_bytes", "/volumes/0/points/0", "/volumes/0/points/1"]),
    ("pool list", &["/0/pool", "/0/path", "/1/node"]),
    ("mirror show shop", &["/role", "/volumes", "/far_nodes", "/every_s", "/rate"]),
    ("health", &["/accepted"]),
];

const OF_FOURTH: [Kept; 6] = [
    ("snapshot list pooled", &["/volumes/0/limit_bytes", "/volumes/0/points/0/is_pinned"]),
    ("pool list", &["/0/limits"]),
    ("backup plan", &["/0"]),
    ("volume show granted", &["/grants", "/checksums"]),
    ("client list", &["/0"]),
    ("node list", &["/0/zone"]),
];

/// The grant still shuts other hosts out. Ends it, so that the content can be checked.
fn check_grant(cluster: &Cluster) -> Result<()> {
    let targets = cluster.targets_of("granted")?;
    wait_for("the grant to refuse", SYNC_LIMIT, || {
        let mut reasons = String::new();
        for target in &targets {
            reasons += &Link::connect(target, SYNC_LIMIT).err().context("it is admitted")?.to_string();
        }
        ensure!(reasons.contains("granted to web"), "{reasons}");
        Ok(())
    })?;
    cluster.must("volume grant granted --off").map(drop)
}

fn check_answers(cluster: &Cluster, answers: &Value, kept: &[Kept]) -> Result<()> {
    for &(line, places) in kept {
        let now = cluster.must(line)?;
        for place in places {
            let before = answers[line].pointer(place);
            let mut found = now.pointer(place).cloned();
            // A later release may add fields.
            if let (Some(Value::Object(before)), Some(Value::Object(found))) = (before, &mut found) {
                found.retain(|field, _| before.contains_key(field));
            }
            ensure!(
                before.is_some() && before == found.as_ref(),
                "{line}, {place}: {} is {now}",
                answers[line]
            );
        }
    }
    Ok(())
}

/// The stored checksums cover the volume without a verification, and a scrub finds nothing.
fn check_checksums(cluster: &Cluster) -> Result<()> {
    let volume = cluster.must("volume show pooled")?;
    ensure!(volume["labels"]["app"] == "shop" && volume["backup"]["last"].is_object(), "{volume}");
    let covered = numbers_named(&volume, "covered_bytes");
    let total = numbers_named(&volume, "total_bytes");
    ensure!(covered.len() == 2 && covered.iter().all(|bytes| total.contains(bytes)), "{volume}");
    ensure!(
        cluster.must("volume verify pooled")?["run"]["repaired_bytes"] == 0,
        "a scrub has repaired something"
    );
    Ok(())
}

fn check_streams(cluster: &Cluster) -> Result<()> {
    for (day, stream) in DAYS.iter().zip(STREAMS) {
        cluster.must(&format!("snapshot receive copy --from {}/{stream}", cluster.dir().display()))?;
        stored::check_export(cluster, &format!("copy@{day}"), day)?;
    }
    Ok(())
}

/// The standby has its recovery point, still knows the source, and gets no new copy of everything.
fn check_mirror(cluster: &Cluster, release: Release) -> Result<()> {
    let mut standby = Cluster::prepare(stored::standby_options())?;
    stored::unpack(&standby, release)?;
    standby.start_all()?;
    standby.must("snapshot create pooled@before")?;
    stored::check_export(&standby, "pooled@before", DAYS[2])?;
    let control = cluster.status_of("n1")?.nodes[0]["control"].clone();
    standby.must(&format!("mirror set shop --dial {}", control.as_str().unwrap_or_default()))?;
    standby.wait_caught_up()?;
    standby.must("snapshot create pooled@after")?;
    stored::check_export(&standby, "pooled@after", "pooled")?;
    let written = standby.must("snapshot show pooled@before")?["written_since_bytes"].clone();
    ensure!(written.as_u64() < Some(SIZE), "the standby has got {written} bytes");
    standby.stop()
}

fn what_was_stored_opens_whole(release: Release) {
    scenario(
        &format!("stored_{}", release.commit),
        || Cluster::prepare(stored::options()),
        |cluster| {
            stored::unpack(cluster, release)?;
            let answers: Value = serde_json::from_slice(&fs::read(cluster.dir().join(ANSWERS))?)?;
            let before: Status = serde_json::from_value(answers["status"].clone())?;
            ensure!(before.volume("degraded")?.in_sync == ["n2"], "nothing is degraded");
            cluster.start_all()?;
            let now = wait_for("all volumes served and in sync", SYNC_LIMIT, || {
                let now = cluster.status_of("n1")?;
                ensure!(
                    !now.volumes.is_empty()
                        && now.volumes.iter().all(|volume| volume.more["serving"] == true)
                );
                now.volumes.iter().try_for_each(|volume| volume.all_in_sync())?;
                Ok(now)
            })?;
            check_state(&before, &now)?;
            check_metadata_was_read(cluster)?;
            if release.level >= Release::FOURTH.level {
                check_answers(cluster, &answers, &OF_FOURTH)?;
                check_grant(cluster)?;
            }
            check_content(cluster, &now)?;
            if release != Release::FIRST {
                ensure!(now.volume("grown")?.size == GROWN);
                check_answers(cluster, &answers, &OF_SECOND)?;
            }
            if release.level >= Release::THIRD.level {
                check_answers(cluster, &answers, &OF_THIRD)?;
                check_checksums(cluster)?;
                check_streams(cluster)?;
                check_mirror(cluster, release)?;
            }
            Ok(())
        },
    );
}

/// The machine has another address. The level stays until the chart's value `featureLevel` raises it.
#[test]
fn the_directory_of_a_chart_opens_whole_at_its_level_and_at_the_newest() {
    with_fleet("stored_chart", |fleet| {
        let release = Release::FOURTH;
        let home = fleet.home("n1");
        stored::unpack_chart(&home, &fleet.address("n1"), release)?;
        let config = home.join("node.toml");
        let text = fs::read_to_string(&config)?;
        for level in [release.level, u32::from(Level::NEWEST).into()] {
            let line = |level| format!("feature_level_max = {level}");
            fs::write(&config, text.replace(&line(release.level), &line(level)))?;
            fleet.serve("n1")?;
            let volume = wait_for("the claim", SYNC_LIMIT, || {
                let status = fleet.status("n1")?;
                let volume = status.volume("claim")?.more.clone();
                ensure!(status.more["feature_level"] == level && volume["serving"] == true, "{status:?}");
                Ok(volume)
            })?;
            ensure!(
                volume["grants"]["writers"][0] == "n1.host" && !volume.contains_key("blank"),
                "{volume:?}"
            );
            // The agent's certificate is in the directory, too.
            for (export, name) in [("claim", "claim"), ("claim@before", "before")] {
                let uri = format!(
                    "nbds://{}/{export}?tls-certificates={}/host",
                    fleet.address("n1"),
                    home.display()
                );
                let mut link = connect_any(&[uri], SYNC_LIMIT)?;
                for (at, block) in stored::content(name, SIZE) {
                    ensure!(link.read(at, 4096)? == block, "{export} has lost the block at {at}");
                }
            }
            fleet.end("n1", Signal::TERM)?;
        }
        Ok(())
    });
}

blkrepl_tests::test_each_release!(what_was_stored_opens_whole);
