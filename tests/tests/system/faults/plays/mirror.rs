//! Plays with the mirror `shop` of the volumes `db` and `wal`.

use anyhow::{Context, Result, ensure};
use blkrepl_tests::status::{items, text};
use serde_json::Value;

use super::nodes::VALID;
use super::{checksums, placement, snapshots};
use crate::faults::locked;
use crate::faults::operator::Operator;
use crate::faults::world::Site::{Far, Near};
use crate::faults::world::{End, Site, World};

/// Makes the mirror, and lets the far site join it with these flags.
pub(crate) fn pair(operator: &mut Operator<'_>, flags: &str) -> Result<()> {
    operator.must(Near, &format!("mirror create shop --volumes db,wal --every 1s {VALID}"))?;
    let token = operator.token(&format!("mirror token shop {VALID}"))?;
    operator.must(Far, &format!("mirror join {token} {flags} {}", checksums(operator)))?;
    wait_standby(operator.world, Far)
}

/// Waits until a site is the standby with a state of the source, and both sites know that.
fn wait_standby(world: &World, site: Site) -> Result<()> {
    let is_ready =
        |mirror: &Value| mirror["recovery"]["is_given_up"] == false && mirror["link"]["node"].is_string();
    world.wait_mirror(site, "a standby", |mirror| mirror["role"] == "standby" && is_ready(mirror))?;
    let source = if site == Far { Near } else { Far };
    let is_source = |mirror: &Value| mirror["role"] == "source" && mirror["far_role"] == "standby";
    world.wait_mirror(source, "a source", |mirror| is_source(mirror) && is_ready(mirror)).map(drop)
}

/// Checks that the far site gets a recovery point with all that was written before the call.
pub(crate) fn check_recovery_point(operator: &mut Operator<'_>) -> Result<()> {
    let world = operator.world;
    let from = operator.world.shop.now();
    world.wait_fresh_recovery_point()?;
    let kept = snapshots::take(operator, Far, &world.shop, from).context("the recovery point")?;
    operator.remove(Far, &format!("snapshot delete db,wal@{} --yes", kept.name))
}

pub(super) fn pause_mirror(operator: &mut Operator<'_>) -> Result<()> {
    let site = operator.pick(&[Near, Far]);
    for line in ["mirror pause shop", "mirror set shop --rate 2MB", "mirror resume shop"] {
        operator.must(site, line)?;
    }
    check_recovery_point(operator)?;
    operator.must(site, "mirror set shop --rate none").map(drop)
}

/// Whatever the clients write meanwhile, the sites never differ.
pub(super) fn compare_sites(operator: &mut Operator<'_>) -> Result<()> {
    let site = operator.pick(&[Near, Far]);
    operator.insist(|operator| {
        let answer = operator.attempt(site, "mirror verify shop")?;
        ensure!(!answer.as_ref().is_err_and(|refusal| refusal.text.contains("sites differ")), "{answer:?}");
        Ok(answer)
    })?;
    Ok(())
}

pub(super) fn rehearse(operator: &mut Operator<'_>) -> Result<()> {
    let world = operator.world;
    let names = ["db-test", "wal-test"];
    operator.make(Far, &format!("mirror test shop {}", checksums(operator)), &names)?;
    let images = world.read_group(Far, &world.shop, "-test")?;
    world.shop.check(&images, world.shop.since_audit()).context("the rehearsal")?;
    operator.discard(Far, &names)
}

/// A copy of a snapshot joins the mirror in any place, and leaves it again. The standby keeps that copy.
pub(super) fn change_volumes(operator: &mut Operator<'_>) -> Result<()> {
    let world = operator.world;
    let _turn = locked(&world.shop.turn);
    let snapshot = snapshots::borrow(operator, &world.shop)?;
    let line = format!("volume create guest --from db@{} {}", snapshot.name, placement(operator, 2));
    operator.make(Near, &line, &["guest"])?;
    let content = snapshot.images[0].clone();
    locked(&world.shop.snapshots).push(snapshot);
    for volumes in [operator.pick(&["guest,db,wal", "wal,guest,db", "db,wal,guest"]), "db,wal"] {
        operator.must(Near, &format!("mirror set shop --volumes {volumes}"))?;
        let has_them = |mirror: &Value| {
            items(&mirror["volumes"]).iter().map(text).eq(volumes.split(',')) && mirror["change"].is_null()
        };
        [Far, Near].into_iter().try_for_each(|site| world.wait_mirror(site, volumes, has_them).map(drop))?;
    }
    check_recovery_point(operator)?;
    world.read(Far, "guest")?.check_equals(&content).context("the volume that has left the mirror")?;
    [Near, Far].into_iter().try_for_each(|site| operator.discard(site, &["guest"]))
}

/// Ends the mirror, and makes a new one of the same name between the same volumes.
pub(super) fn rebuild_mirror(operator: &mut Operator<'_>) -> Result<()> {
    let world = operator.world;
    let _turn = locked(&world.shop.turn);
    for site in operator.pick(&[[Near, Far], [Far, Near]]) {
        operator.achieve(site, "mirror delete shop --yes", |status| !status.more.contains_key("mirrors"))?;
    }
    let images = world.read_group(Far, &world.shop, "")?;
    world.shop.check(&images, world.shop.since_audit()).context("what the mirror has left at the standby")?;
    pair(operator, "--reuse")
}

/// The far site becomes a new cluster, with new histories of its volumes.
pub(super) fn recover_standby(operator: &mut Operator<'_>) -> Result<()> {
    let far = operator.world.far();
    {
        let _turn = locked(&far.turn);
        far.end(End::Vanish)?;
        operator.must_on(far, &format!("cluster recover --force --config {}", far.config().display()))?;
        far.start()?;
    }
    check_recovery_point(operator)
}

/// Takes the client and the role of the source from one site to the other.
fn switch_to(operator: &mut Operator<'_>, from: Site, to: Site) -> Result<()> {
    let world = operator.world;
    wait_standby(world, to)?;
    world.shop.stop()?;
    operator.must(from, "mirror switch shop --yes")?;
    world.resume(to, &world.shop).context("after a switch")
}

pub(super) fn switch(operator: &mut Operator<'_>) -> Result<()> {
    let _turn = locked(&operator.world.shop.turn);
    switch_to(operator, Near, Far)?;
    switch_to(operator, Far, Near)?;
    wait_standby(operator.world, Far)
}

/// The far site is promoted, often in the middle of a pass. The first site follows, and takes its role back.
pub(super) fn disaster(operator: &mut Operator<'_>) -> Result<()> {
    let world = operator.world;
    let shop = &operator.world.shop;
    let _turn = locked(&shop.turn);
    operator.must(Near, "mirror set shop --rate 100KB")?;
    (0..3).try_for_each(|_| world.wait_progress(shop))?;
    shop.stop()?;
    let last = shop.now();
    operator.must(Far, "mirror takeover shop --force --yes")?;
    let promoted = world.read_group(Far, shop, "")?;
    shop.check(&promoted, shop.since_audit()).context("the promoted recovery point")?;
    shop.timeline().begin_jump(&promoted);
    shop.timeline().end(true);
    world.resume(Far, shop)?;

    world.wait_mirror(Near, "the news of the promotion", |mirror| mirror["role"] == "superseded")?;
    operator.must(Near, "mirror follow shop --yes")?;
    operator.must(Far, "mirror set shop --rate none")?;
    let listed = operator.must(Near, "snapshot list db")?;
    let mut names = items(&listed["volumes"][0]["points"]).iter().map(|point| text(&point["name"]));
    let kept =
        names.rfind(|name| name.starts_with("before-follow-")).context("the old content is not kept")?;
    shop.check(&world.read_group(Near, shop, &format!("@{kept}"))?, last..=last).context(kept.to_owned())?;
    switch_to(operator, Far, Near)?;
    wait_standby(world, Far)
}
