//! Between two rounds, reads all that the cluster keeps, and asks the oracle.

use std::collections::BTreeMap;

use anyhow::{Context, Result, anyhow, bail, ensure};
use blkrepl_tests::status::{items, text};
use serde_json::Value;

use super::locked;
use super::operator::{self, Operator};
use super::oracle::{Group, Image, Trouble};
use super::plays::{BACKUPS, check_backup, check_recovery_point};
use super::world::{Site, World, read_file};

/// More points of one volume are a leak: the kept snapshots, the schedule's, and those of the backups and the mirror.
const POINTS_MAX: usize = 14;

/// The points of a group by their ids, each with the places of the volumes that have it.
fn points(
    operator: &mut Operator<'_>,
    site: Site,
    group: &Group,
) -> Result<BTreeMap<String, (Value, Vec<usize>)>> {
    let mut points = BTreeMap::new();
    for (place, volume) in group.volumes.iter().enumerate() {
        let listed = operator.must(site, &format!("snapshot list {volume}"))?;
        for point in items(&listed["volumes"][0]["points"]) {
            let id = text(&point["id"]).to_owned();
            points.entry(id).or_insert_with(|| (point.clone(), Vec::new())).1.push(place);
        }
    }
    Ok(points)
}

/// Checks all snapshots of a group, and deletes those that refused commands have left.
fn check_snapshots(operator: &mut Operator<'_>, site: Site, group: &Group) -> Result<()> {
    let world = operator.world;
    let listed = points(operator, site, group)?;
    let mut kept = if site == Site::Near { locked(&group.snapshots).clone() } else { Vec::new() };
    let mut staying = listed.len();
    for (id, (point, places)) in &listed {
        let name = text(&point["name"]);
        ensure!(point["kind"] != "evicted", "snapshot {name} of {} has lost its content", group.names());
        if point["kind"] != "snapshot" || point["origin"] == "mirror" {
            continue;
        }
        let export = |place: usize| format!("{}@{name}", group.volumes[place]);
        let images = world.wait(name, || {
            match places.iter().map(|place| Ok((*place, world.try_read(site, &export(*place))?))).collect() {
                Ok(images) => Ok(Ok(images)),
                // The schedule has deleted it meanwhile.
                Err(_) if points(operator, site, group)?.get(id).is_none_or(|now| now.1 != *places) => {
                    Ok(Ok(vec![]))
                }
                Err(Trouble::Passing(why)) => Err(anyhow!(why)),
                Err(Trouble::Finding(finding)) => Ok(Err(finding)),
            }
        });
        let checked = images?.and_then(|images: Vec<_>| group.check_point(id, &images, group.since_audit()));
        checked.with_context(|| format!("snapshot {name} of {}", group.names()))?;
        let is_whole = places.len() == group.volumes.len();
        if kept.extract_if(.., |kept| kept.name == name && is_whole).count() == 0
            && point["origin"] == "manual"
        {
            places.iter().try_for_each(|place| {
                operator.remove(site, &format!("snapshot delete {}", export(*place)))
            })?;
            staying -= 1;
        }
    }
    if let Some(lost) = kept.first() {
        bail!("snapshot {} of {} is gone", lost.name, group.names());
    }
    ensure!(staying <= POINTS_MAX, "{} has too many points: {listed:#?}", group.names());
    Ok(())
}

fn check_backups(operator: &mut Operator<'_>) -> Result<()> {
    let world = operator.world;
    let listed = operator.must(Site::Near, &format!("backup list {}", world.path(BACKUPS).display()))?;
    let backups = items(&listed["backups"]);
    let last = locked(&world.backup).clone();
    ensure!(backups.iter().any(|backup| backup["id"].as_str() == last.as_deref()), "backup {last:?} is gone");
    backups.iter().try_for_each(|backup| check_backup(world, backup, world.shop.since_audit()))
}

/// Checks what a client reads of a volume, and the file of each replica.
fn check_volume(world: &World, name: &str, check: impl Fn(Image) -> Result<()>) -> Result<()> {
    check(world.read(Site::Near, name)?).with_context(|| format!("volume {name}"))?;
    for replica in &world.wait(name, || world.status(Site::Near)?.volume(name).cloned())?.replicas {
        let file = text(&replica.more["place"]["path"]);
        check(Image::of(&read_file(file.as_ref())?)).with_context(|| format!("volume {name} in {file}"))?;
    }
    Ok(())
}

/// Has the cluster compare its replicas, with their snapshot spaces and checksums. It must find nothing.
fn check_scrubs(operator: &mut Operator<'_>, site: Site) -> Result<()> {
    let world = operator.world;
    for volume in world.wait("a status", || world.status(site))?.volumes {
        let machine = operator.any(site);
        let scrubbed = operator.type_on(machine, &format!("volume verify {} --restart", volume.name))?;
        let is_clean = scrubbed.as_ref().is_ok_and(|view| view["run"]["repaired_bytes"] == 0);
        ensure!(is_clean, "the scrub of {} at the site {site:?}: {scrubbed:?}", volume.name);
    }
    Ok(())
}

/// Returns all that is wrong. The clients are stopped meanwhile, and stay so.
pub(super) fn findings(world: &World) -> Result<Vec<anyhow::Error>> {
    let operator = &mut Operator::new(world, "audit", operator::Trouble::Anything, 0);
    let began = world.groups().map(Group::now);
    let mut results = Vec::new();
    if world.switches.is_on("snapshots") {
        results.extend(world.groups().map(|group| check_snapshots(operator, Site::Near, group)));
        results.push(check_backups(operator));
    }
    world.groups().iter().try_for_each(|group| group.stop())?;
    if world.switches.is_on("mirror") {
        results.push(check_snapshots(operator, Site::Far, &world.shop));
        results.push(check_recovery_point(operator));
    }
    for (group, began) in world.groups().into_iter().zip(began) {
        let now = group.now();
        for (place, name) in group.volumes.iter().enumerate() {
            results.push(check_volume(world, name, |image| {
                group.timeline().check(&[(place, image)], now..=now)
            }));
        }
        group.note_audit(began);
    }
    if let Some(content) = locked(&world.clone).clone() {
        results.push(check_volume(world, "clone", |image| image.check_equals(&content)));
    }
    results.extend(world.sites().iter().map(|site| check_scrubs(operator, *site)));
    Ok(results.into_iter().filter_map(Result::err).collect())
}
