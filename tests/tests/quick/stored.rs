//! What each release has stored opens whole: [`blkrepl_tests::stored`].

use std::fs;

use anyhow::{Context, Result, ensure};
use blkrepl_tests::cluster::{FAILOVER_LIMIT, SYNC_LIMIT};
use blkrepl_tests::released::Release;
use blkrepl_tests::status::{Status, numbers_named};
use blkrepl_tests::stored::{self, ANSWERS, GROWN, SIZE, content};
use blkrepl_tests::verify::connect_any;
use blkrepl_tests::wait::wait_for;
use blkrepl_tests::{Cluster, files, scenario};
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
            let mut link = connect_any(&cluster.targets_of(name)?, FAILOVER_LIMIT)?;
            for (at, block) in content(name, volume.size) {
                ensure!(link.read(at, 4096)? == block, "{name} on {node} has lost the block at {at}");
            }
        }
        // Its files have the name that it was made with.
        let file = format!("{}.data", if name == "grown" { "small" } else { name });
        for pair in volume.in_sync.windows(2) {
            let [one, other] = [&pair[0], &pair[1]].map(|node| cluster.dir().join(node).join(&file));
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

/// Services, notifications and the record of a verification.
fn check_later_features(cluster: &Cluster, answers: &Value) -> Result<()> {
    ensure!(cluster.status_of("n1")?.volume("grown")?.size == GROWN);
    for (line, places) in [
        ("service list", &["/0/spec", "/0/state", "/1/spec", "/1/paused"][..]),
        ("notify show", &["/0/channel", "/0/to"]),
        ("volume verify grown --status", &["/run"]),
    ] {
        let words: Vec<&str> = line.split(' ').chain(["--json"]).collect();
        let now: Value = serde_json::from_str(&cluster.cli("n1", &words)?.ok()?.stdout)?;
        for place in places {
            let (before, mut found) = (answers[line].pointer(place), now.pointer(place).cloned());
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
            check_content(cluster, &now)?;
            if release == Release::FIRST { Ok(()) } else { check_later_features(cluster, &answers) }
        },
    );
}

blkrepl_tests::test_each_release!(what_was_stored_opens_whole);
