//! Readers beside a writer, a lost manifest, and a directory without room.

use super::*;

fn with_backups(name: &str, format: Format) -> Option<(TempDir, Rig)> {
    let (top, mut rig) = Rig::new(name, 64 * BLOCK)?;
    rig.format = format;
    rig.write(0..40);
    for _ in 0..3 {
        rig.back_up();
        rig.work(5);
    }
    Some((top, rig))
}

fn lose_manifests(rig: &Rig) {
    fs::remove_file(rig.path.join("manifest-copy.json")).unwrap();
    fs::write(rig.path.join("manifest.json"), "rubbish").unwrap();
}

#[test]
fn a_restore_keeps_its_files_while_backups_come_and_go_and_a_check_minds_neither() {
    let Some((_top, mut rig)) = with_backups("backup_held_files", Format::Third) else { return };
    let reader = rig.read();
    let old = rig.listed().pop().unwrap();
    let hold = reader.hold(&[&old]).unwrap();
    rig.wish.is_full = true;
    rig.keep = Some("1x1h");
    let new = rig.back_up().image;
    assert_eq!(rig.listed().len(), 1);
    assert_eq!(rig.restore(&old, false).unwrap(), None);
    drop(hold);
    rig.prune(&mut rig.open(), rig.keep);
    assert!(rig.files().keys().all(|name| !name.contains('@') || name.starts_with(&new.file)));
    let findings = check(&reader).unwrap();
    assert!(findings.files.is_empty() && findings.losses.is_empty() && reader.listing().problems.is_empty());
    assert!(reader.hold(&[&old]).is_err());
}

#[test]
fn labels_give_a_lost_manifest_back_with_its_pins_and_the_chain_goes_on() {
    let Some((_top, mut rig)) = with_backups("backup_labels", Format::Second) else { return };
    rig.format = Format::Third;
    rig.back_up();
    rig.open().change(|manifest| manifest.images[1].pinned = true).unwrap();
    let label = rig.path.join(labels::label_of(&rig.listed()[2]));
    fs::write(label, "{}").unwrap();
    rig.check_all();
    let before = rig.read().manifest().clone();
    lose_manifests(&rig);
    let rebuilt = rig.read().manifest().clone();
    assert_eq!(
        (rebuilt.id, rebuilt.images, rebuilt.descriptions),
        (before.id, before.images, before.descriptions)
    );
    assert!(rig.back_up().image.base.is_some() && !rig.read().is_rebuilt());
    rig.check_all();
}

#[test]
fn images_without_labels_come_back_unproven_and_no_rule_removes_them() {
    let Some((_top, mut rig)) = with_backups("backup_headers", Format::Second) else { return };
    let before = rig.listed();
    lose_manifests(&rig);
    rig.keep = Some("1x1h");
    let taken = rig.taken.clone();
    assert!(rig.back_up().image.base.is_none());
    for (old, found) in before.iter().zip(rig.listed()) {
        assert_eq!((&found.file, found.time, found.lacks_hash), (&old.file, old.time, true));
        rig.taken.insert(found.id, taken[&old.id].clone());
    }
    rig.check_all();
    fs::remove_file(rig.path.join(&before[1].file)).unwrap();
    lose_manifests(&rig);
    assert_eq!(Vec::from_iter(rig.read().listing().problems.into_keys()), [&before[1].file, &before[2].file]);
}

#[test]
fn an_image_without_a_label_is_never_proven_and_is_damaged_if_it_was_cut_short() {
    let Some((_top, rig)) = with_backups("backup_cut_short", Format::Third) else { return };
    let before = rig.listed();
    let newest = before.last().unwrap();
    fs::write(rig.path.join(labels::label_of(newest)), "").unwrap();
    lose_manifests(&rig);
    assert_eq!(rig.listed().len(), before.len());
    let directory = rig.read();
    let around = Surroundings { checked: Some(rig.now), ..Surroundings::default() };
    let holding = Survey::new(directory.listing(), around, rig.now).holding(&rig.evidence(), &[]);
    assert_eq!(holding.proven, None);
    let file = fs::OpenOptions::new().write(true).open(rig.path.join(&newest.file)).unwrap();
    file.set_len(newest.file_bytes * 2 / 5).unwrap();
    let directory = rig.read();
    assert_eq!(Vec::from_iter(directory.listing().problems.into_keys()), [&newest.file]);
    assert_eq!(Vec::from_iter(check(&directory).unwrap().losses.keys()), [&newest.file]);
    let reader = ImageReader::open(&directory, directory.manifest().images.last().unwrap()).unwrap();
    assert!(reader.check_files().is_err() && reader.read(true, |_| Ok(())).unwrap().is_some());
}

#[test]
fn a_full_image_that_does_not_fit_is_put_off_and_health_learns_its_size() {
    let Some((_top, mut rig)) = with_backups("backup_put_off", Format::Third) else { return };
    let lacks = |rig: &Rig, room| {
        let directory = rig.read();
        let survey =
            Survey::new(directory.listing(), Surroundings { room, ..Surroundings::default() }, rig.now);
        survey.holding(&rig.evidence(), &[rig.evidence()]).lacks_room_for
    };
    let needed = lacks(&rig, Some(1)).unwrap();
    assert_eq!(lacks(&rig, Some(needed)), None);
    rig.wish = Wish { is_full: false, full_every_s: Some(HOUR), room: Some(needed - 1) };
    assert!(matches!(
        rig.back_up(),
        Written { why: Some(Obstacle::NoRoom(_)), image: Image { base: Some(_), .. }, .. }
    ));
    assert!(lacks(&rig, None).is_some());
    rig.wish.room = None;
    let full = rig.back_up().image;
    assert!(full.base.is_none() && (needed / 2..needed * 2).contains(&full.file_bytes), "{needed}");
    assert_eq!(lacks(&rig, None), None);
}

#[test]
fn the_estimate_of_a_full_image_counts_a_replaced_block_once() {
    let Some((_top, mut rig)) = Rig::new("backup_estimate", 4096 * BLOCK) else { return };
    rig.write(0..512);
    let full = rig.back_up().image.file_bytes;
    rig.write(0..512);
    let increment = rig.back_up().image;
    assert!(increment.base.is_some() && increment.full_bytes < full * 5 / 4, "{full}: {increment:?}");
}

#[test]
fn a_new_chain_begins_while_its_full_image_still_fits() {
    for (keep, begins) in [("3x1h", true), ("99x1y,3x1h", false)] {
        let Some((_top, mut rig)) = Rig::new("backup_ballast", 64 * BLOCK) else { return };
        rig.keep = Some(keep);
        rig.write(0..64);
        let disk = 5 * rig.back_up().image.file_bytes;
        let mut has_begun = false;
        for _ in 0..8 {
            let taken = rig.read().manifest().images.iter().map(|image| image.file_bytes).sum::<u64>();
            assert!(taken <= disk || !begins, "the disk has filled up");
            rig.wish.room = Some(disk.saturating_sub(taken));
            rig.write(0..16);
            has_begun |= matches!(rig.back_up().why, Some(Obstacle::Ballast(_)));
        }
        assert_eq!(has_begun, begins, "{keep}");
    }
}

#[test]
fn a_pin_that_has_not_reached_its_label_does_so_with_the_next_backup() {
    let Some((_top, mut rig)) = with_backups("backup_late_pin", Format::Third) else { return };
    let label = rig.path.join(rig.listed()[0].file.clone() + ".json");
    let unpinned = fs::read(&label).unwrap();
    rig.open().change(|manifest| manifest.images[0].pinned = true).unwrap();
    fs::write(&label, unpinned).unwrap();
    rig.back_up();
    lose_manifests(&rig);
    assert!(rig.listed()[0].pinned);
}

#[test]
fn a_pin_a_check_and_a_backup_by_root_leave_the_files_to_their_owner() {
    use std::os::unix::fs::{MetadataExt, chown};
    const NAME: &str = "backup_owner";
    const OWNER: u32 = 65534;
    let Some((_top, mut rig)) = with_backups(NAME, Format::Third) else { return };
    let path = rig.path.clone();
    let files = || fs::read_dir(&path).unwrap().map(|entry| entry.unwrap().path());
    if files().try_for_each(|file| chown(file, Some(OWNER), None)).is_err() {
        return blkrepl_testkit::report::skipped(NAME, "only root can give files away");
    }
    fs::remove_file(path.join("lock")).unwrap();
    ["manifest.json", "manifest-copy.json"].iter().for_each(|name| fs::write(path.join(name), "{").unwrap());
    let mut directory = Directory::for_writing(&rig.path, Format::Third, &Default::default()).unwrap();
    assert_eq!(fs::read(path.join("manifest.json.lost")).unwrap(), b"{");
    directory.change(|manifest| manifest.images[0].pinned = true).unwrap();
    directory.note_check(1).unwrap();
    drop(directory);
    rig.back_up();
    let strange = Vec::from_iter(files().filter(|file| fs::metadata(file).unwrap().uid() != OWNER));
    assert!(strange.is_empty(), "{strange:?}");
}

#[test]
fn a_check_leaves_the_room_of_the_manifests_copy() {
    let Some((_top, rig)) = with_backups("backup_last_room", Format::Third) else { return };
    fs::remove_file(rig.path.join("manifest-copy.json")).unwrap();
    assert!(rig.read().note_check(1).is_err() && !rig.path.join("last-check").exists());
}

#[test]
fn a_symbolic_link_in_place_of_a_new_file_is_not_followed() {
    let Some((top, rig)) = with_backups("backup_link", Format::Third) else { return };
    let other = top.path().join("other");
    fs::write(&other, "kept").unwrap();
    std::os::unix::fs::symlink(&other, rig.path.join("last-check.partial")).unwrap();
    assert!(rig.read().note_check(1).is_err());
    std::os::unix::fs::symlink(&other, rig.path.join("manifest.json.lost")).unwrap();
    ["manifest.json", "manifest-copy.json"]
        .iter()
        .for_each(|name| fs::write(rig.path.join(name), "{").unwrap());
    Directory::for_writing(&rig.path, Format::Third, &Default::default()).unwrap();
    assert_eq!(fs::read_to_string(other).unwrap(), "kept");
}

#[test]
fn a_file_in_place_of_the_directory_is_refused_with_the_flag_for_it() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let error = Directory::for_reading(file.path(), &Default::default()).err().unwrap();
    assert!(error.to_string().ends_with("with --at"), "{error}");
}
