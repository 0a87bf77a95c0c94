//! PostgreSQL under pgbench on two volumes, mirrored over a long link. The source is killed at a random moment, the
//! standby is promoted and starts the database, and the old source follows. Then it is the other site's turn.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::time::{Duration, Instant, UNIX_EPOCH};

use anyhow::{Context, Result};
use blkrepl_tests::bits::Random;
use blkrepl_tests::cluster::scratch_dir;
use blkrepl_tests::depth;
use blkrepl_tests::fleet::{Fleet, with_fleet};
use blkrepl_tests::long_link::{self, LongLink};
use blkrepl_tests::netns::Bridge;
use blkrepl_tests::pgbench::{self, Shop};
use blkrepl_tests::report::{measured, skipped};
use blkrepl_tests::sites::Site;

const NAME: &str = "mirror_disasters";

fn addresses(fleet: &Fleet, site: Site) -> Result<[String; 2]> {
    Ok([site.served(fleet, "db")?, site.served(fleet, "wal")?])
}

fn cable(fleet: &Fleet) -> Result<&Bridge> {
    fleet.bridge.as_ref().context("no switch")
}

/// Counts the transactions for `time`. Each count comes with a moment by which they were committed.
fn watch(shop: &Shop, time: Duration) -> Result<Vec<(Duration, u64)>> {
    let begun = Instant::now();
    let mut counts = Vec::new();
    while begun.elapsed() < time {
        let count = pgbench::transactions(shop.server()).with_context(|| shop.said())?;
        counts.push((UNIX_EPOCH.elapsed()?, count));
        std::thread::sleep(time.saturating_sub(begun.elapsed()).min(Duration::from_millis(200)));
    }
    Ok(counts)
}

#[test]
fn postgresql_starts_at_the_standby_whenever_the_source_dies() {
    if let Some(reason) = pgbench::unavailable().or_else(long_link::unavailable) {
        return skipped(NAME, &reason);
    }
    with_fleet(NAME, |fleet| {
        let dir = scratch_dir()?;
        let bridge = Bridge::new(4)?;
        fs::set_permissions(&dir, fs::Permissions::from_mode(0o755))?;
        let _link = LongLink::new(&bridge, 4, &fleet.home("link.log"))?;
        fleet.bridge = Some(bridge);
        let mut source = Site::NEAR;
        let mut standby = Site::FAR_ALONE;
        [source, standby].iter().try_for_each(|site| site.found(fleet))?;
        source.create_volumes(fleet, 192 << 20)?;
        let mut shop = Shop::create(dir.path(), addresses(fleet, source)?, 1)?.loaded()?;
        source.mirror_to(fleet, standby, "--every 1s", "--sharing shared")?;

        let mut random = Random::new(depth::seed());
        let mut ages = Vec::new();
        let mut in_passes = 0;
        for round in 0..depth::rounds(2) {
            let mut counts = watch(&shop, Duration::from_millis(1))?;
            standby.wait_caught_up(fleet)?;
            // At its full rate, a pass is so short that a kill hardly ever meets it.
            if round % 4 != 1 {
                source.must(fleet, &format!("mirror set shop --rate {}KB", 10 + random.below(50)))?;
            }
            counts.extend(watch(&shop, Duration::from_millis(500 + random.below(5000)))?);
            // A site without power closes no connection.
            cable(fleet)?.cut(4)?;
            source.kill(fleet)?;
            let killed = UNIX_EPOCH.elapsed()?;
            drop(shop);

            let stated = standby.mirror(fleet)?;
            let time = Duration::from_secs(stated["recovery"]["time"].as_u64().context("no recovery point")?);
            in_passes += u64::from(stated["pass"].is_object());
            ages.push(killed.saturating_sub(time).as_secs());
            let committed = counts.iter().rfind(|(when, _)| *when < time).map_or(0, |(_, count)| *count);
            standby.must(fleet, "mirror takeover shop --force --yes")?;
            shop = Shop::start(dir.path(), addresses(fleet, standby)?)
                .with_context(|| format!("round {round}"))?;
            pgbench::check(shop.server(), committed)
                .with_context(|| format!("round {round}, with {stated}"))?;
            shop = shop.loaded()?;

            cable(fleet)?.heal()?;
            source.start(fleet)?;
            source.wait_role(fleet, "superseded")?;
            source.must(fleet, "mirror follow shop --yes")?;
            source.must(fleet, "mirror set shop --rate none")?;
            std::mem::swap(&mut source, &mut standby);
        }
        measured(
            NAME,
            &format!("{in_passes} kills in a pass; the ages of the recovery points in seconds: {ages:?}"),
        );
        Ok(())
    });
}
