//! When the faults are over, the cluster heals by itself. If it does not, the advice of `health` has to heal it.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use blkrepl_tests::status::{Status, items, text};
use serde_json::Value;

use super::locked;
use super::operator::{Operator, PASSING, Trouble, advised};
use super::world::{Counted, Site, World};

/// How long the operator waits before following advice.
pub(super) const SELF_HEAL_LIMIT: Duration = Duration::from_secs(20);
/// How long one piece of advice gets before the next one is followed.
const ADVICE_PAUSE: Duration = Duration::from_secs(10);
/// How long the status may lack what a scrub has counted. A busy replica publishes its status every 50 ms.
const STATUS_LAG_MAX: Duration = Duration::from_secs(1);
/// Findings that nothing heals: rot is remembered for a week, and a slow flush comes from the machine of the tests.
/// What the far site reports is judged there.
const LASTING: [&str; 3] = ["disk_rots", "slow_store", "mirror_far_site"];
/// Findings that only an operator can end.
const OF_OPERATOR: [&str; 2] = ["one_copy", "snapshot_space_low"];

/// The findings that are neither accepted nor lasting.
fn findings(status: &Status) -> impl Iterator<Item = &Value> {
    let all = items(&status.more["health"]["findings"]).iter();
    all.filter(|finding| finding["accepted"] == false && !LASTING.contains(&text(&finding["kind"])))
}

/// Fails unless all that `health` does not tell is well, too.
fn check_whole(world: &World, site: Site, status: &Status) -> Result<()> {
    let members = world.members(site);
    ensure!(status.nodes.len() == members.len(), "the nodes are {:?}", status.nodes);
    let voters = status.nodes.iter().filter(|node| node["votes"] == true).count();
    ensure!(voters == members.len().min(3), "{voters} nodes vote");
    for volume in &status.volumes {
        volume.all_in_sync()?;
        let is_verified = volume.more.get("verify").is_some_and(|run| run["state"] == "running");
        ensure!(
            volume.more["serving"] == true && !is_verified,
            "{} is not served, or is verified",
            volume.name
        );
        for sums in volume.replicas.iter().filter_map(|replica| replica.more.get("checksums")) {
            ensure!(sums["covered_bytes"] == sums["total_bytes"], "{} has the checksums {sums}", volume.name);
        }
    }
    Ok(())
}

fn asks_for_restart(finding: &Value) -> bool {
    finding.to_string().contains("restart the node")
}

/// Does what a finding says: restarts the node if it says so, or else types its command of that `number`.
fn follow(world: &World, site: Site, status: &Status, finding: &Value, number: usize) -> Result<()> {
    let kind = text(&finding["kind"]);
    let advice = text(&finding["advice"]);
    let mut operator = Operator::new(world, "advice", Trouble::Anything, number as u64);
    world.story.tell(&format!("follows the advice on {kind}: {} -> {advice}", text(&finding["text"])));
    world.story.count(Counted::Advice, kind);
    if asks_for_restart(finding) {
        return operator.restart(world.machine(text(&finding["node"]))?);
    }
    // The standby has one copy, so rot there can cost one of its own snapshots a block.
    if (kind, site) == ("snapshot_damaged", Site::Far) && !locked(&world.weather.rotten).is_empty() {
        let snapshot =
            text(&finding["text"]).split(' ').find(|word| word.contains('@')).context("no snapshot")?;
        return operator.type_on(world.far(), &format!("snapshot delete {snapshot}")).map(drop);
    }
    let Some(line) = advised(advice).nth(number) else { return Ok(()) };
    // The one word that the operator has to fill in.
    let volume = status.volume(text(&finding["subject"]));
    let mut free = world.members(site).into_iter().map(|machine| machine.name.as_str());
    let node = free.find(|node| volume.as_ref().is_ok_and(|volume| volume.replica(node).is_err()));
    let machine = operator.any(site);
    let answer = operator.type_on(machine, &line.replace("NODE", node.unwrap_or("NODE")))?;
    let Some(refusal) = answer.err().filter(|refusal| !PASSING.contains(&&*refusal.kind)) else {
        return Ok(());
    };
    let lasts = world.status(site).is_ok_and(|now| findings(&now).any(|other| other == finding));
    ensure!(!lasts, "the advice `{line}` fails for {finding}: {refusal:?}");
    Ok(())
}

/// Follows the advice on failed replicas, while plays are still at work.
pub(super) fn revive_replicas(world: &World) -> Result<()> {
    for site in world.sites() {
        let Ok(status) = world.status(*site) else { continue };
        let failed = findings(&status).find(|finding| finding["kind"] == "replica_failed");
        failed.map_or(Ok(()), |finding| follow(world, *site, &status, finding, 0))?;
    }
    Ok(())
}

/// Waits until both sites are healthy. Returns whether that took an operator.
pub(super) fn heal(world: &World) -> Result<bool> {
    let begun = Instant::now();
    let mut followed = BTreeMap::<String, usize>::new();
    let mut last_advice: Option<Instant> = None;
    for site in world.sites().iter().copied() {
        world.wait(&format!("health at the site {site:?}"), || {
            let all_run = world.members(site).iter().try_for_each(|machine| machine.has_ended().map(drop));
            if all_run.is_err() {
                return Ok(all_run);
            }
            let status = world.status(site)?;
            let is_due = |finding: &&Value| {
                begun.elapsed() > SELF_HEAL_LIMIT || OF_OPERATOR.contains(&text(&finding["kind"]))
            };
            let key =
                |finding: &Value| format!("{} {} {}", finding["kind"], finding["subject"], finding["node"]);
            let due = findings(&status)
                .filter(is_due)
                .min_by_key(|finding| (!asks_for_restart(finding), followed.get(&key(finding)).copied()));
            if let Some(finding) = due
                && last_advice.is_none_or(|at| at.elapsed() > ADVICE_PAUSE)
            {
                let number = followed.entry(key(finding)).or_default();
                if let Err(error) = follow(world, site, &status, finding, *number) {
                    return Ok(Err(error));
                }
                *number += 1;
                last_advice = Some(Instant::now());
            }
            let open = Vec::from_iter(findings(&status).map(|finding| text(&finding["text"])));
            ensure!(open.is_empty(), "{}", open.join("; "));
            check_whole(world, site, &status).map(Ok)
        })??;
    }
    Ok(last_advice.is_some())
}

/// The wrong blocks that the replicas have counted. A replica goes by its volume and its node.
#[derive(Default)]
pub(super) struct Damage(Counts);

type Counts = BTreeMap<(String, String), u64>;

fn counts(world: &World) -> Result<Counts> {
    let mut counts = Counts::new();
    for site in world.sites() {
        for volume in world.wait("a status", || world.status(*site))?.volumes {
            for replica in &volume.replicas {
                let Some(sums) = replica.more.get("checksums") else { continue };
                let found = sums["damaged_blocks"].as_u64().context("no count")?;
                counts.insert((volume.name.clone(), replica.node.clone()), found);
            }
        }
    }
    Ok(counts)
}

impl Damage {
    /// Scrubs the volumes that have rotted. Fails if any other replica has found damage, as after a power cut.
    pub(super) fn scrub(&mut self, world: &World) -> Result<()> {
        let rotten = std::mem::take(&mut *locked(&world.weather.rotten));
        let mut operator = Operator::new(world, "scrub", Trouble::Anything, 0);
        for (volume, node) in &rotten {
            let site = if *node == world.far().name { Site::Far } else { Site::Near };
            if site == Site::Far {
                operator.must(site, "mirror verify shop")?;
            }
            operator.must(site, &format!("volume verify {volume} --restart"))?;
        }
        if !rotten.is_empty() {
            std::thread::sleep(STATUS_LAG_MAX);
        }
        for (key, found) in counts(world)? {
            let known = self.0.entry(key.clone()).or_default();
            ensure!(found <= *known || rotten.contains(&key), "a false alarm at {key:?}: {found} blocks");
            *known = found.max(*known);
        }
        Ok(())
    }

    /// The wrong blocks that the nodes have found.
    pub(super) fn total(&self) -> u64 {
        self.0.values().sum()
    }
}
