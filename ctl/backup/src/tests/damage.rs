//! Damage costs the damaged blocks, and nothing else.

use blkrepl_testkit::report::step;

use super::*;

fn blocks(loss: &Loss) -> Vec<u64> {
    loss.blocks.all().iter().flat_map(|range| range.start / BLOCK..range.end / BLOCK).collect()
}

/// Writes blocks that are stored as they are.
fn write_plain(rig: &mut Rig, blocks: Range<u64>) {
    rig.write(blocks.clone());
    rig.blocks.range_mut(blocks).for_each(|(_, seed)| *seed |= 1);
}

#[test]
fn a_block_is_lost_only_for_the_backups_that_have_not_replaced_it() {
    let Some((_top, mut rig)) = Rig::new("backup_block", 64 * BLOCK) else { return };
    write_plain(&mut rig, 0..40);
    let full = rig.back_up().image;
    rig.spoil(&full, 7);
    let second = rig.back_up().image;
    rig.write(7..8);
    let third = rig.back_up().image;
    assert!(rig.restore(&second, false).unwrap_err().is::<Damage>());
    assert_eq!(Vec::from_iter(rig.open().listing().problems.into_keys()), [&full.file, &second.file]);
    let losses = check(&rig.open()).unwrap().losses;
    assert_eq!(
        Vec::from_iter(losses.iter().map(|(file, loss)| (file, blocks(loss)))),
        [(&full.file, vec![7]), (&second.file, vec![7])]
    );
    assert_eq!(rig.restore(&second, true).unwrap().as_ref(), losses.get(&second.file));
    assert_eq!(rig.restore(&third, false).unwrap(), None);
    assert!(matches!(
        rig.back_up(),
        Written { why: Some(Obstacle::Damaged(..)), image: Image { base: None, .. }, .. }
    ));

    fs::remove_file(rig.path.join(&full.file)).unwrap();
    let loss = rig.restore(&third, true).unwrap().unwrap();
    assert!(
        loss.why.contains("missing") && blocks(&loss) == Vec::from_iter((0..40).filter(|block| *block != 7))
    );
}

#[test]
fn a_restore_that_meets_damage_marks_each_backup_down_to_the_damaged_file() {
    let Some((_top, mut rig)) = Rig::new("backup_between", 64 * BLOCK) else { return };
    let mut back_up = |blocks| {
        write_plain(&mut rig, blocks);
        rig.back_up().image
    };
    let [_whole, damaged, between, newest] = [0..8, 8..16, 16..17, 17..18].map(&mut back_up);
    rig.spoil(&damaged, 9);
    assert!(rig.restore(&newest, false).unwrap_err().is::<Damage>());
    let marked = [&damaged.file, &between.file, &newest.file];
    assert_eq!(Vec::from_iter(rig.open().listing().problems.into_keys()), marked);
}

#[test]
fn pruning_spares_the_last_whole_backup() {
    let Some((_top, mut rig)) = Rig::new("backup_heirs", 64 * BLOCK) else { return };
    write_plain(&mut rig, 0..8);
    let whole = rig.back_up().image;
    write_plain(&mut rig, 9..10);
    let increment = rig.back_up().image;
    rig.keep = Some("1x1h");
    let newest = rig.back_up().image;
    rig.spoil(&increment, 9);
    assert_eq!(rig.listed().len(), 1);
    check(&rig.open()).unwrap();
    assert_eq!(Vec::from_iter(rig.listed().iter().map(|image| image.id)), [whole.id, newest.id]);

    // The next full image rots before it has taken the place of the others.
    rig.keep = None;
    let full = rig.back_up().image;
    rig.spoil(&full, 3);
    rig.prune(&mut rig.open(), Some("1x1h"));
    assert_eq!(Vec::from_iter(rig.listed().iter().map(|image| image.id)), [whole.id, full.id]);
    assert_eq!(rig.restore(&whole, false).unwrap(), None);
}

#[test]
fn a_backup_on_a_file_that_a_restore_has_found_damaged_takes_no_place() {
    let Some((_top, mut rig)) = Rig::new("backup_marked", 64 * BLOCK) else { return };
    write_plain(&mut rig, 0..8);
    let whole = rig.back_up().image;
    rig.wish.is_full = true;
    let full = rig.back_up().image;
    rig.wish.is_full = false;
    rig.back_up();
    rig.spoil(&full, 3);
    assert!(rig.restore(&full, false).unwrap_err().is::<Damage>());
    rig.prune(&mut rig.open(), Some("1x1h"));
    assert_eq!(rig.listed()[0].id, whole.id);
}

#[test]
fn an_outdated_manifest_hides_no_backup() {
    let Some((_top, mut rig)) = Rig::new("backup_outdated", 8 * BLOCK) else { return };
    rig.back_up();
    let old = rig.files().remove("manifest.json").unwrap();
    rig.back_up();
    fs::write(rig.path.join("manifest.json"), old).unwrap();
    assert_eq!(rig.listed().len(), 2);
    assert!(check(&rig.read()).unwrap().files[0].contains("out of date"));
    rig.check_all();
}

#[test]
fn a_file_that_cannot_be_looked_at_is_not_marked() {
    let Some((_top, mut rig)) = Rig::new("backup_unseen", 8 * BLOCK) else { return };
    let image = rig.back_up().image;
    let file = rig.path.join(&image.file);
    fs::remove_file(&file).unwrap();
    std::os::unix::fs::symlink(&file, &file).unwrap();
    assert!(!check(&rig.open()).unwrap_err().is::<Damage>());
    assert_eq!(rig.open().mark_of(&image), None);
}

#[test]
fn a_flipped_bit_at_a_random_place_is_found_and_costs_no_other_backup() {
    let Some((_top, mut start)) = Rig::new("backup_flips", 67 * BLOCK) else { return };
    start.keep = Some("3x1h");
    for number in 0..4 {
        start.work(if number == 0 { 60 } else { 6 });
        start.wish.is_full = number == 2;
        start.back_up();
    }
    let mut files = start.files();
    files.retain(|name, _| name != "lock" && !name.ends_with(".qcow2.json"));
    for round in 0..rounds(70) {
        let mut rig = start.clone();
        rig.draws += (round + 1) << 16;
        fs::remove_dir_all(&rig.path).and_then(|()| fs::create_dir(&rig.path)).unwrap();
        files.iter().for_each(|(name, bytes)| fs::write(rig.path.join(name), bytes).unwrap());
        let (name, bytes) = files.iter().nth(rig.below(files.len() as u64) as usize).unwrap();
        // Headers and tables are small, and begin at the borders of clusters.
        let bits = bytes.len() as u64 * 8;
        let cluster = rig.below(6) * BLOCK * 8;
        let bit = if round % 2 == 0 { rig.below(bits) } else { (cluster + rig.below(1000)) % bits };
        step("backup_flips", &format!("round {round}: bit {bit} of {name}"));
        rig.flip(name, bit);
        let is_whole = |rig: &Rig, image: &Image| judged(rig.restore(image, false)).unwrap().is_ok();
        let whole = Vec::from_iter(rig.listed().into_iter().filter(|image| is_whole(&rig, image)));
        // The restores above have left marks.
        rig.files()
            .keys()
            .filter(|name| name.ends_with(".damaged"))
            .for_each(|name| fs::remove_file(rig.path.join(name)).unwrap());
        if round % 3 != 0 {
            let findings = check(&rig.read()).unwrap();
            // A manifest means the same with a capital letter in a hash.
            assert!(
                !findings.files.is_empty() || name.starts_with("manifest"),
                "the check has found nothing"
            );
            let survey = |it: &Directory| {
                Survey::new(it.listing(), it.surroundings(0), rig.now).holding(&rig.evidence(), &[])
            };
            let holding = survey(&rig.open());
            let is_told = holding.damage.is_some() || holding.count == rig.listed().len();
            let restorable =
                rig.listed().into_iter().filter(|image| is_whole(&rig, image)).map(|image| image.time);
            assert!(
                is_told && holding.times == Vec::from_iter(restorable),
                "health would be told {holding:?}"
            );
            for image in rig.listed() {
                let restored = rig.restore(&image, true).unwrap();
                assert_eq!(restored.as_ref().map(blocks), findings.losses.get(&image.file).map(blocks));
            }
        }
        rig.work(6);
        let next = rig.back_up().image;
        assert!(round % 3 == 0 || is_whole(&rig, &next), "the backup after a check is damaged");
        check(&rig.open()).unwrap();
        let left = Vec::from_iter(rig.listed().into_iter().filter(|image| is_whole(&rig, image)));
        // Only a newer whole backup takes the place of the oldest one.
        assert!(
            left.len() >= whole.len().min(3),
            "of {} whole backups, {} are left",
            whole.len(),
            left.len()
        );
        assert!(whole.iter().skip(1).all(|old| left.iter().any(|image| image.id == old.id)));
    }
}
