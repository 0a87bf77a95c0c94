//! Schedules, retentions and volumes of one name, without damage.

use blkrepl_api::plans::CHAIN_MAX;
use std::time::Instant;

use blkrepl_testkit::report::measured;

use super::*;

/// The length and the time of each file, by which rsync tells what to send.
fn stamps(rig: &Rig) -> BTreeMap<String, (u64, std::time::SystemTime)> {
    let stamp = |entry: fs::DirEntry| {
        let file = entry.metadata().unwrap();
        (entry.file_name().into_string().unwrap(), (file.len(), file.modified().unwrap()))
    };
    fs::read_dir(&rig.path)
        .unwrap()
        .map(Result::unwrap)
        .map(stamp)
        .filter(|(name, _)| name != "lock")
        .collect()
}

/// A copy that goes on by itself.
fn fork(rig: &Rig) -> Rig {
    let path = rig.path.with_extension("fork");
    fs::create_dir(&path).unwrap();
    rig.files().into_iter().for_each(|(name, bytes)| fs::write(path.join(name), bytes).unwrap());
    Rig { path, ..rig.clone() }
}

/// The median of the time that a backup of `late` takes against one of `early`. They take turns for a day.
fn cost_against(late: &mut Rig, early: &mut Rig, blocks: u64) -> f64 {
    let time = |rig: &mut Rig| {
        rig.work(blocks);
        let begun = Instant::now();
        rig.back_up();
        begun.elapsed().as_secs_f64()
    };
    let mut ratios = [(); 24].map(|()| time(late) / time(early));
    ratios.sort_by(f64::total_cmp);
    ratios[12]
}

/// `BLKREPL_BACKUP_DAYS=365` makes it a year.
#[test]
fn hourly_backups_for_days_change_no_file_and_cost_no_more() {
    let Some((_top, mut rig)) = Rig::new("backup_days", 32 << 20) else { return };
    rig.every_s = Some(HOUR);
    rig.keep = Some("24x1h,7x1d,4x1w,12x1mo");
    let mut before = BTreeMap::new();
    let mut worst = 0f64;
    let mut early = None;
    rig.write(0..2048);
    let days = number("BLKREPL_BACKUP_DAYS").unwrap_or(rounds(3).clamp(2, 9));
    for day in 0..days {
        // The hundredth backup is one of the fifth day.
        if day == 4 {
            early = Some(fork(&rig));
        }
        let mut has_full = false;
        let mut changed = 0;
        for _hour in 0..24 {
            rig.work(64);
            changed += 64 * BLOCK;
            has_full |= rig.back_up().image.base.is_none();
        }
        let now = stamps(&rig);
        let directory = rig.open();
        let differing = now.iter().filter(|(name, stamp)| before.get(*name) != Some(*stamp));
        let (old, new): (Vec<_>, Vec<_>) = differing.partition(|(name, _)| before.contains_key(*name));
        assert!(old.iter().all(|(name, _)| name.starts_with("manifest")), "day {day} has changed a file");
        let sent = old.iter().chain(&new).map(|(_, (len, _))| len).sum::<u64>() as f64 / changed as f64;
        assert!(has_full || sent <= 2.0, "day {day} has stored {sent} times its changes");
        worst = worst.max(if has_full { 0.0 } else { sent });
        let manifest = directory.manifest();
        let longest = manifest.images.iter().map(|image| manifest.chain(image).len()).max().unwrap();
        assert!(longest <= CHAIN_MAX.min(day as usize + 25) && rig.bookmarks.len() <= 2, "{longest} files");
        before = now;
    }
    rig.check_all();
    let files = rig.open().manifest().images.len();
    let mut text = format!("{days} days: {files} files, {worst:.2} times the changes");
    if let Some(early) = &mut early {
        for blocks in [64, 4096] {
            let cost = cost_against(&mut rig, early, blocks);
            text += &format!("; after {blocks} writes a backup takes {cost:.2} of the hundredth");
        }
    }
    measured("backup_days", &text);
}

#[test]
fn a_full_image_begins_when_the_chain_is_long_or_old() {
    let Some((_top, mut rig)) = Rig::new("backup_full", 8 * BLOCK) else { return };
    rig.keep = Some("2x1h");
    for number in 0..=CHAIN_MAX + 1 {
        rig.work(1);
        assert_eq!(rig.back_up().image.base.is_none(), number % CHAIN_MAX == 0, "backup {number}");
    }
    assert_eq!(rig.open().manifest().images.len(), 2, "the old chain has stayed");
    rig.wish.full_every_s = Some(3 * HOUR);
    assert_eq!([(); 5].map(|()| rig.back_up().image.base.is_none()), [false, true, false, false, true]);
    rig.check_all();
}

#[test]
fn a_schedule_prunes_neither_namesakes_nor_pinned_nor_manual_backups() {
    let Some((_top, mut rig)) = Rig::new("backup_scope", 70 * BLOCK) else { return };
    rig.every_s = Some(DAY);
    rig.keep = Some("1x1h");
    rig.write(0..70);
    let real = rig.back_up().image;
    rig.volume_id = "2";
    rig.blocks = Blocks::new();
    rig.bookmarks = Vec::new();
    let pinned = rig.back_up();
    assert!(matches!(pinned.why, Some(Obstacle::OtherVolume(_))));
    rig.open().change(|manifest| manifest.images[1].pinned = true).unwrap();
    rig.every_s = None;
    let manual = rig.back_up().image;
    rig.every_s = Some(DAY);
    let [_, _, last] = [(); 3].map(|()| {
        rig.work(3);
        rig.back_up().image.id
    });
    let ids = |rig: &Rig| Vec::from_iter(rig.listed().iter().map(|image| image.id));
    assert_eq!(ids(&rig), [real.id, pinned.image.id, manual.id, last]);
    delete(&mut rig.open(), &[real.id, manual.id]).unwrap();
    assert_eq!(ids(&rig), [pinned.image.id, last]);
    assert!(!rig.files().keys().any(|name| name.starts_with(&real.file)));
    rig.check_all();
}

#[test]
fn space_follows_the_data_and_not_the_size_of_the_volume() {
    let Some((_top, mut rig)) = Rig::new("backup_space", (1 << 40) + BLOCK) else { return };
    rig.blocks.extend((0..2560).chain([1 << 28]).map(|block| (block, 2 + 2 * block)));
    let full = rig.back_up().image;
    assert!(full.file_bytes < 1 << 20, "10 MiB that compress take {} bytes", full.file_bytes);
    rig.write(77..78);
    let Written { image, changed_bytes, .. } = rig.back_up();
    assert!(
        changed_bytes == BLOCK && image.file_bytes < 400 << 10,
        "one block takes {} bytes",
        image.file_bytes
    );
    assert_eq!(rig.restore(&image, false).unwrap(), None);
}

#[test]
fn a_backup_is_as_proven_as_its_oldest_file_and_a_check_is_due_by_that() {
    let Some((_top, mut rig)) = Rig::new("backup_proven", 8 * BLOCK) else { return };
    let [full, _] = [(); 2].map(|()| rig.back_up().image.time);
    let directory = rig.open();
    let at = |now| {
        let survey = Survey::new(directory.listing(), directory.surroundings(0), now);
        (survey.holding(&rig.evidence(), &[]).proven, survey.is_check_due(DAY))
    };
    assert_eq!([at(full + DAY - 1), at(full + DAY)], [(Some(full), false), (Some(full), true)]);
    directory.note_check(full + 3 * DAY).unwrap();
    assert_eq!(at(full + 3 * DAY), (Some(full + 3 * DAY), false));
    assert_eq!(at(full + 2 * DAY), (Some(full), true), "a check of the future counts for nothing");
}

#[test]
fn a_backup_follows_a_rollback_if_it_has_its_id_whatever_the_clocks_say() {
    let mut evidence = Evidence::default();
    evidence.record.may_record = true;
    let before = evidence.image();
    assert!(!evidence.was_rolled_back_since(&before));
    evidence.record.last_rollback = Some(PointId(1));
    assert!(evidence.was_rolled_back_since(&before) && !evidence.was_rolled_back_since(&evidence.image()));
    // Such a directory stores no id, so a backup would be due for ever.
    evidence.record.may_record = false;
    assert!(!evidence.was_rolled_back_since(&before));
}

#[test]
fn the_lock_of_a_deleted_file_does_not_count() {
    let dir = tempfile::tempdir().unwrap();
    let open = || fs::File::create(dir.path().join("lock")).unwrap();
    let take = |file| directory::take_lock(dir.path(), file, &Default::default());
    let waiting = open();
    fs::remove_file(dir.path().join("lock")).unwrap();
    let _other = take(open()).unwrap();
    assert!(take(waiting).unwrap_err().to_string().contains("emptied"));
}

#[test]
fn the_rule_of_a_machine_that_has_gone_back_waits_for_its_grace_after_the_fork_is_settled() {
    let Some((_top, mut rig)) = Rig::new("backup_stale_rule", 1 << 20) else { return };
    rig.keep = Some("1x1h");
    rig.back_up();
    let mut stale = rig.clone();
    rig.keep = Some("99x1h");
    (0..4).for_each(|_| drop(rig.back_up()));
    let keep = stale.keep.take().map(|keep| keep.parse().unwrap());
    let terms = Terms { owner: Owner::Hand, keep, consent: Some(stale.now), every_s: None, has_plan: false };
    let count = rig.listed().len();
    // The restore of the newest backup gives the stale machine the bookmarks of the real one.
    for (evidence, now) in [(stale.evidence(), rig.now), (rig.evidence(), rig.now + HOUR)] {
        prune(&mut rig.open(), &terms, &[evidence], now).unwrap();
        assert_eq!(rig.listed().len(), count);
    }
    prune(&mut rig.open(), &terms, &[rig.evidence()], rig.now + HOUR + DAY).unwrap();
    assert_eq!(rig.listed().len(), 1);
}

#[test]
fn neither_an_upgrade_nor_a_clock_that_is_behind_shortens_the_grace() {
    let Some((_top, mut rig)) = Rig::new("backup_grace", 1 << 20) else { return };
    rig.format = Format::Second;
    (0..4).for_each(|_| drop(rig.back_up()));
    rig.format = Format::Third;
    let terms = Terms {
        owner: Owner::Hand,
        keep: "1x1h".parse().ok(),
        consent: None,
        every_s: None,
        has_plan: false,
    };
    let at = |now| {
        let mut directory = rig.open();
        directory.record_history();
        prune(&mut directory, &terms, &[rig.evidence()], now).unwrap().removed.len()
    };
    assert_eq!([rig.now, rig.now - 200 * DAY, rig.now + HOUR, rig.now + DAY].map(at), [0, 0, 0, 3]);
}

#[test]
fn the_head_of_a_closed_branch_stays_when_an_outdated_machine_goes_on_from_it() {
    let Some((_top, mut rig)) = Rig::new("backup_reopened", 1 << 20) else { return };
    rig.keep = Some("1x1h");
    let head = rig.back_up().image.id;
    rig.open().change(|manifest| manifest.images[0].is_closed = true).unwrap();
    let [_, _, last] = [(); 3].map(|()| rig.back_up().image.id);
    assert_eq!(Vec::from_iter(rig.listed().iter().map(|image| image.id)), [head, last]);
}

#[test]
fn a_second_script_waits_until_the_first_has_had_its_next_turn() {
    // The first script runs weekly, whatever its rule counts.
    for first in ["8x1w", "8x1d"] {
        let Some((_top, mut rig)) = Rig::new("backup_second_script", 1 << 20) else { return };
        rig.keep = Some(first);
        for _week in 0..4 {
            rig.now += 7 * DAY - HOUR;
            rig.back_up();
        }
        let keep = "1x1d".parse().ok();
        let terms = Terms { owner: Owner::Hand, keep, consent: None, every_s: None, has_plan: false };
        let after = |days| prune(&mut rig.open(), &terms, &[rig.evidence()], rig.now + days * DAY).unwrap();
        assert_eq!(after(1).freed_bytes(rig.read().manifest()), 0, "the newest backup rests on the others");
        assert_eq!([2, 8, 10].map(|days| after(days).removed.len()), [0, 0, 3], "{first}");
    }
}

#[test]
fn a_plan_takes_over_no_backup_that_a_timer_of_an_earlier_release_has_made_beside_it() {
    let Some((_top, mut rig)) = Rig::new("backup_old_timer", 1 << 20) else { return };
    rig.format = Format::Second;
    for every_s in [2 * HOUR, HOUR, DAY, HOUR] {
        rig.every_s = Some(every_s);
        rig.back_up();
    }
    let terms = Terms {
        owner: Owner::Plan("db".into()),
        keep: "1x1h".parse().ok(),
        consent: None,
        every_s: Some(HOUR),
        has_plan: true,
    };
    prune(&mut rig.open(), &terms, &[rig.evidence()], rig.now).unwrap();
    assert_eq!(Vec::from_iter(rig.listed().iter().map(|image| image.every_s)), [Some(DAY), Some(HOUR)]);
}
