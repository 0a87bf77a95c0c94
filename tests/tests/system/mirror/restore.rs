//! Backups and a mirror of the same volumes.

use blkrepl_tests::proc::{missing, refused};
use blkrepl_tests::report::skipped;

use super::*;

const NAME: &str = "mirror_restore";

#[test]
fn a_restore_in_place_reaches_the_standby_and_the_plan_follows_a_switch() {
    if let Some(reason) = missing(&["qemu-img", "qemu-nbd", "setpriv"]) {
        return skipped(NAME, &reason);
    }
    let near = Site::NEAR_ALONE;
    let far = Site::FAR_ALONE;
    with_sites(NAME, [near, far], 4 * MIB, |fleet| {
        let mut model = Model::blank(4 * MIB);
        let dir = fleet.home("backups").display().to_string();
        model.fill(fleet, near, 4 * MIB)?;
        near.mirror_to(fleet, far, "--every 1s", "--checksums on")?;
        for site in [near, far] {
            site.must(fleet, &format!("backup plan shop --volumes db,wal --to {dir} --every 366d"))?;
            wait_finding(fleet, site, "backup_missing", false)?;
            let file = fleet.home("cluster.toml");
            std::fs::write(&file, site.must(fleet, "export")?.stdout)?;
            let again = site.must(fleet, &format!("apply {} --delete", file.display()))?.stdout;
            ensure!(again.trim() == "Nothing to change.", "{again}");
        }
        let good = model.clone();
        model.touch(fleet, near, 4)?;
        model.check_arrives(fleet, far)?;
        let restore = format!("restore --from {dir} --in-place");
        let sent = near.counter(fleet, "sent_bytes")?;
        refused(&far.ask(fleet, &restore)?, &["restore at the source"])?;
        near.must(fleet, &restore)?;
        good.check_arrives(fleet, far)?;
        ensure!(near.counter(fleet, "sent_bytes")? - sent < MIB as u64, "unchanged blocks were sent");

        near.must(fleet, "mirror switch shop --yes")?;
        far.wait_role(fleet, "source")?;
        wait_finding(fleet, far, "backup_missing", false)?;
        model.touch(fleet, far, 4)?;
        far.must(fleet, &restore)?;
        good.check(fleet, far, "")
    });
}
