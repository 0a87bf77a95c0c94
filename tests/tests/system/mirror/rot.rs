//! Rot at the standby is healed, or at least never served as if it were right.

use std::fs::OpenOptions;
use std::os::unix::fs::FileExt;

use anyhow::{Result, ensure};
use blkrepl_tests::fleet::Fleet;
use blkrepl_tests::proc::refused;
use blkrepl_tests::sites::Site;

use super::{MIB, Model, wait_finding, with_sites};

const NEAR: Site = Site::NEAR_ALONE;
const FAR: Site = Site::FAR_ALONE;

/// A standby with checksums that has all of the source.
fn standby(fleet: &Fleet) -> Result<Model> {
    let mut model = Model::blank(4 * MIB);
    model.fill(fleet, NEAR, 2 * MIB)?;
    NEAR.mirror_to(fleet, FAR, "--every 1s", "--checksums on")?;
    FAR.wait_caught_up(fleet).map(|()| model)
}

fn rot(fleet: &Fleet, file: &str, offset: usize, len: usize) -> Result<()> {
    let file = OpenOptions::new().write(true).open(fleet.home("far4").join(file))?;
    file.write_all_at(&vec![0x5a; len], offset as u64)?;
    Ok(file.sync_all()?)
}

#[test]
fn a_damaged_snapshot_is_shown_everywhere_and_a_promotion_does_not_promise_it() {
    with_sites("mirror_damaged", [NEAR, FAR], 4 * MIB, |fleet| {
        let mut model = standby(fleet)?;
        FAR.must(fleet, "snapshot create db,wal@monday")?;
        model.fill(fleet, NEAR, MIB)?;
        FAR.wait_caught_up(fleet)?;
        NEAR.kill(fleet)?;
        // Some of the first slots, after the header, the catalog and the table.
        rot(fleet, "db.store", 2 * MIB + MIB / 2 + MIB / 4, MIB / 4)?;
        let plan = FAR.must(fleet, "mirror promote shop --to monday --dry-run")?.text();
        ensure!(plan.contains("DAMAGED") && plan.contains("KiB of db"), "{plan}");
        wait_finding(fleet, FAR, "snapshot_damaged", true)?;
        ensure!(FAR.must(fleet, "snapshot list db")?.stdout.contains("snapshot,DAMAGED"));
        let verified = FAR.ask(fleet, "volume verify db")?;
        refused(&verified, &["verify"])?;
        ensure!(verified.stdout.contains("damaged snapshots: monday"), "{}", verified.stdout);
        FAR.must(fleet, "mirror promote shop --force --yes")?;
        model.check(fleet, FAR, "")?;
        ensure!(FAR.must(fleet, "snapshot rollback db@monday --dry-run")?.text().contains("DAMAGED"));
        FAR.must(fleet, "snapshot delete db,wal@monday --yes")?;
        wait_finding(fleet, FAR, "snapshot_damaged", false)
    });
}

#[test]
fn p32_the_source_sends_a_block_again_that_has_rotted_at_the_standby() {
    with_sites("mirror_rot", [NEAR, FAR], 4 * MIB, |fleet| {
        let model = standby(fleet)?;
        FAR.must(fleet, "mirror pause shop")?;
        NEAR.wait(fleet, "the pause", |mirror| mirror["is_paused"] == true && mirror["pass"].is_null())?;
        [MIB, 3 * MIB].into_iter().try_for_each(|offset| rot(fleet, "db.data", offset, 100))?;
        refused(&FAR.ask(fleet, "volume verify db")?, &["no copy is right"])?;
        wait_finding(fleet, FAR, "bad_blocks", true)?;
        refused(&FAR.ask(fleet, "volume verify db --accept")?, &["next pass"])?;
        NEAR.must(fleet, "mirror resume shop")?;
        NEAR.must(fleet, "mirror switch shop --yes")?;
        model.check(fleet, FAR, "")?;
        ["bad_blocks", "snapshot_damaged"].iter().try_for_each(|kind| wait_finding(fleet, FAR, kind, false))
    });
}
