//! A command hangs and loses its lock, another one works, and the first one wakes.

use blkrepl_api::{Refusal, RefusalKind};

use super::*;
use crate::manifest_files::{FIRST, ManifestFiles};

/// Opens the directory, and lets the next command in all the same.
fn open_and_lose(rig: &Rig) -> Directory {
    let directory = rig.open();
    fs::remove_file(rig.path.join("lock")).unwrap();
    directory
}

fn is_overtaken<T>(result: Result<T>) -> bool {
    result.is_err_and(|error| {
        error.downcast_ref::<Refusal>().is_some_and(|it| it.kind == RefusalKind::Overtaken)
    })
}

fn with_backups(name: &str) -> Option<(TempDir, Rig)> {
    let (top, mut rig) = Rig::new(name, 16 * BLOCK)?;
    rig.write(0..16);
    rig.back_up();
    Some((top, rig))
}

/// A volume of zeroes whose backup hangs until `meanwhile` has run.
struct Hanging<F>(Option<F>);

impl<F: FnOnce()> Source for Hanging<F> {
    fn outline(&mut self, _: &mut dyn FnMut(Range<u64>, bool)) -> Result<()> {
        Ok(())
    }

    fn next(&mut self, _: u64) -> Result<Option<Run>> {
        self.0.take().into_iter().for_each(|meanwhile| meanwhile());
        Ok(None)
    }
}

fn back_up_hanging(directory: &mut Directory, time: u64, meanwhile: impl FnOnce()) -> Result<Vec<Written>> {
    let image = Image::new("db", "1", PointId(u128::MAX), time, 16 * BLOCK);
    let plan = Plan::new(directory, image, Wish::default(), |_| false)?;
    write(directory, vec![(plan, Hanging(Some(meanwhile)))], "", &[], &Options::new(false, 0))
}

#[test]
fn a_backup_that_wakes_leaves_the_work_of_its_successor_alone() {
    let Some((_top, mut rig)) = with_backups("backup_wakes") else { return };
    let mut late = open_and_lose(&rig);
    let mut left = BTreeMap::new();
    // Both take their snapshots in the same second.
    let written = back_up_hanging(&mut late, rig.now + HOUR, || {
        rig.work(3);
        rig.back_up();
        left = rig.files();
    });
    assert!(is_overtaken(written));
    assert!(is_overtaken(delete_unneeded(&mut late)));
    assert!(is_overtaken(delete(&mut late, &[rig.listed()[0].id])));
    assert!(check(&late).unwrap().files.is_empty());
    assert!(rig.files() == left, "the late writer has changed the directory");
    assert_eq!(rig.listed().len(), 2);
    rig.check_all();
}

#[test]
fn a_writer_that_hangs_between_its_check_and_its_rename_replaces_nothing() {
    let Some((_top, mut rig)) = with_backups("backup_rename") else { return };
    let old = fs::read_to_string(rig.path.join(FIRST)).unwrap();
    let mut late = ManifestFiles::load(&rig.path).unwrap().files;
    let draft = late.draft().unwrap();
    late.prepare(FIRST, &draft, &old).unwrap();
    rig.back_up();
    let left = rig.files();
    assert!(is_overtaken(late.finish(FIRST, &draft, &old)));
    assert!(rig.files() == left, "the late writer has changed the directory");
}

#[test]
fn a_writer_that_wakes_does_not_stop_a_running_backup() {
    let Some((_top, rig)) = with_backups("backup_running") else { return };
    let mut late = open_and_lose(&rig);
    let meanwhile = || assert!(is_overtaken(late.change(|_| ())));
    back_up_hanging(&mut rig.open(), rig.now + HOUR, meanwhile).unwrap();
    assert_eq!(rig.listed().len(), 2);
}

/// The other writer has decided to remove the unfinished files, and hangs before it does.
#[test]
fn a_backup_whose_files_are_about_to_be_removed_does_not_count() {
    let Some((_top, rig)) = with_backups("backup_doomed") else { return };
    let written =
        back_up_hanging(&mut open_and_lose(&rig), rig.now + HOUR, || rig.open().remove(&[]).unwrap());
    assert!(is_overtaken(written));
    assert_eq!(rig.listed().len(), 1);
}

#[test]
fn a_new_image_does_not_take_the_name_of_an_unfinished_one() {
    let Some((_top, rig)) = with_backups("backup_names") else { return };
    let plan = |directory: &mut Directory, id| {
        let image = Image::new("db", "1", PointId(id), rig.now + HOUR, rig.size);
        Plan::new(directory, image, Wish::default(), |_| false).unwrap().image
    };
    let mut late = open_and_lose(&rig);
    let unfinished = plan(&mut late, 1);
    late.change(|manifest| manifest.images.push(unfinished.clone())).unwrap();
    let mut next = rig.open();
    delete_unneeded(&mut next).unwrap();
    assert_ne!(plan(&mut next, 2).file, unfinished.file);
}
