//! Directories with a manifest of format 1, whose files have no sums.

use super::*;

/// Makes the directory one of format 1.
fn age(rig: &Rig) {
    let mut images = rig.open().manifest().images.clone();
    for image in &mut images {
        image.file_hash = None;
        image.number = 0;
    }
    for name in rig.files().keys().filter(|name| name.ends_with(".sums") || name.contains("copy")) {
        fs::remove_file(rig.path.join(name)).unwrap();
    }
    let manifest = serde_json::json!({"format": 1, "id": "01", "images": images});
    fs::write(rig.path.join("manifest.json"), manifest.to_string()).unwrap();
}

fn with_old_chain(name: &str) -> Option<(TempDir, Rig)> {
    let (top, mut rig) = Rig::new(name, 67 * BLOCK)?;
    rig.format = Format::Second;
    rig.blocks.extend((0..60).map(|block| (block, 1 + 2 * block)));
    for _ in 0..4 {
        rig.back_up();
        rig.work(9);
    }
    age(&rig);
    Some((top, rig))
}

#[test]
fn an_old_chain_restores_and_goes_on_without_a_changed_file() {
    let Some((_top, mut rig)) = with_old_chain("backup_old") else { return };
    let before = rig.files();
    rig.check_all();
    assert_eq!(rig.files(), before, "a check has written something");
    rig.format = Format::Third;
    assert!(rig.back_up().image.base.is_some());
    let after = rig.files();
    assert!(before.iter().all(|(name, bytes)| name == "manifest.json" || after[name] == *bytes));
    assert!(rig.listed().iter().all(|image| image.file_hash.is_some()));
    rig.check_all();
}

#[test]
fn a_held_level_holds_the_format_and_never_lowers_it() {
    let Some((_top, mut rig)) = with_old_chain("backup_held") else { return };
    let format = |rig: &Rig| {
        let files = rig.files();
        let manifest: serde_json::Value = serde_json::from_slice(&files["manifest.json"]).unwrap();
        (manifest["format"].as_u64().unwrap(), files.contains_key("manifest-copy.json"))
    };
    rig.keep = Some("2x1h");
    for (level, wanted) in [(11, (1, false)), (12, (2, true)), (11, (2, true))] {
        rig.format = Format::at(level);
        rig.work(3);
        assert!(rig.back_up().image.base.is_some());
        assert_eq!(format(&rig), wanted, "at level {level}");
    }
    rig.check_all();
}

#[test]
fn damage_in_an_old_chain_is_found_and_gets_no_sums() {
    let Some((_top, mut rig)) = with_old_chain("backup_old_damage") else { return };
    let listed = rig.listed();
    let now = rig.blocks.clone();
    let unchanged = now.iter().find(|(block, seed)| **seed == 1 + 2 * **block).unwrap();
    rig.spoil(&listed[0], *unchanged.0);
    assert!(rig.restore(&listed[3], false).unwrap_err().is::<Damage>());
    assert!(rig.restore(&listed[3], true).unwrap().unwrap().is_unlocated);
    assert!(rig.back_up().image.base.is_none());
    let losses = check(&rig.open()).unwrap().losses;
    assert_eq!(Vec::from_iter(losses.keys()), Vec::from_iter(listed.iter().map(|image| &image.file)));
}

/// Earlier releases wrote chains of any length, and qemu opens none of over a thousand files.
#[test]
fn a_chain_beyond_the_limit_restores_and_ends() {
    let Some((_top, mut rig)) = with_old_chain("backup_old_long") else { return };
    let mut directory = rig.open();
    for number in 0..rounds(120).max(64) {
        let top = directory.manifest().images.last().unwrap().clone();
        let file = format!("db@{number}.qcow2");
        let id = PointId(number.into());
        qemu::create(&directory, &file, top.size, BLOCK, Some(&top.file), false).unwrap();
        rig.taken.insert(id, rig.taken[&top.id].clone());
        rig.bookmarks = vec![id];
        let image = Image { file, base: Some(top.file.clone()), id, file_bytes: 0, ..top };
        directory.change(|manifest| manifest.images.push(image)).unwrap();
    }
    assert!(check(&directory).unwrap().losses.is_empty());
    drop(directory);
    assert_eq!(rig.restore(rig.listed().last().unwrap(), false).unwrap(), None);
    assert!(matches!(rig.back_up().why, Some(Obstacle::LongChain(_))));
}
