//! Manifests around the longest one that earlier releases read.

use super::*;

const RELEASED_BYTES_MAX: usize = 64 << 20;

#[test]
fn a_manifest_that_an_earlier_release_has_made_too_long_opens() {
    let Some((_top, mut rig)) = Rig::new("backup_too_long", 8 * BLOCK) else { return };
    rig.write(0..8);
    let first = rig.back_up().image;
    let json = [vec![b' '; RELEASED_BYTES_MAX], rig.files().remove("manifest.json").unwrap()].concat();
    fs::write(rig.path.join("manifest.json"), json).unwrap();
    fs::remove_file(rig.path.join("manifest-copy.json")).unwrap();
    assert_eq!(rig.restore(&first, false).unwrap(), None);
}

#[test]
fn a_backup_that_the_manifest_has_no_room_for_changes_nothing() {
    let Some((_top, mut rig)) = Rig::new("backup_no_room", 8 * BLOCK) else { return };
    rig.back_up();
    let before = rig.files();
    let mut directory = rig.open();
    let image = Image::new("db", "1", PointId(1), rig.now + HOUR, rig.size);
    let plan = Plan::new(&mut directory, image, Wish::default(), |_| false).unwrap();
    let changes = Changes { now: Blocks::new(), changed: BTreeSet::new(), size: rig.size };
    let description = "#".repeat(RELEASED_BYTES_MAX - (4 << 20));
    let written = write(&mut directory, vec![(plan, changes)], &description, &[], &Options::new(true, 0));
    assert!(written.is_err_and(|error| error.to_string().contains("too many backups")));
    assert!(rig.files() == before, "the directory has changed");
}
