//! A directory of backups on disk: its lock, its manifest, and the names of its files.
//!
//! The lock only makes commands wait for each other. A share can lose it, so no change relies on it.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, DirBuilder, File, OpenOptions, TryLockError};
use std::io::{self, ErrorKind, Read, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result, bail, ensure};
use blkrepl_api::RefusalKind;
use blkrepl_host::progress::ProgressLine;
use blkrepl_host::random::random_id;
use blkrepl_host::signals::Interrupt;
use blkrepl_transfer::go_on;

use crate::Damage;
use crate::hash::ContentHash;
use crate::manifest::{Backup, Format, Image, Manifest};
use crate::manifest_files::{COPY, Draft, FIRST, Loaded, ManifestFiles};
use crate::sums::Sums;

const IMAGE_ENDING: &str = ".qcow2";
const CHECKED: &str = "last-check";
const LOCK: &str = "lock";
const LOCK_INTERVAL: Duration = Duration::from_millis(200);

/// What a check has found of an image. An empty file beside the image says it, because a check may not change the
/// manifest.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Mark {
    /// The backup lacks blocks.
    Damaged,
    /// The backup is whole, but its file or its sums are not what was written.
    Changed,
}

impl Mark {
    const ALL: [Self; 2] = [Self::Damaged, Self::Changed];

    pub(crate) fn sentence(self, Image { file, base, .. }: &Image) -> String {
        match (self, base) {
            (Self::Damaged, None) => format!("a check has found {file} damaged"),
            (Self::Damaged, Some(_)) => format!("a check has found {file} or a file below it damaged"),
            (Self::Changed, _) => format!("a check has found {file} or its sums changed"),
        }
    }

    fn ending(self) -> &'static str {
        if self == Self::Damaged { ".damaged" } else { ".changed" }
    }

    fn file(self, image: &Image) -> String {
        image.file.clone() + self.ending()
    }
}

/// A directory of backups that is open.
pub struct Directory {
    /// Absolute, and without symbolic links.
    path: PathBuf,
    manifest: Manifest,
    files: ManifestFiles,
    /// The least format of the next manifest.
    format: Format,
    /// The images whose files this command has removed.
    removed: BTreeSet<String>,
    interrupt: Interrupt,
    _lock: Option<File>,
}

impl Directory {
    /// Opens the directory for this process alone. Makes it if need be, but not its parent, whose absence suggests a
    /// typing error or a file system that is not mounted. A change raises the manifest to at least `format`.
    pub fn for_writing(path: &Path, format: Format, interrupt: &Interrupt) -> Result<Self> {
        let shown = path.display();
        match DirBuilder::new().mode(0o700).create(path) {
            Ok(()) => sync(&path.join(".."))?,
            Err(error) if error.kind() == ErrorKind::AlreadyExists => {}
            Err(error) if error.kind() == ErrorKind::NotFound => {
                bail!(
                    "cannot make {shown}, because the directory above it is missing; mount or make that first"
                )
            }
            Err(error) => return Err(error).with_context(|| format!("cannot make {shown}")),
        }
        let path = path.canonicalize().with_context(|| format!("cannot open {shown}"))?;
        let lock = take_lock(&path, create(&path.join(LOCK))?, File::try_lock, interrupt)?;
        let Loaded { files, manifest: found, are_twins } = ManifestFiles::load(&path)?;
        let is_new = found.is_none();
        let manifest = found.map_or_else(|| random_id().map(Manifest::new), Ok)?;
        let mut directory = Self {
            format,
            interrupt: interrupt.clone(),
            _lock: Some(lock),
            ..Self::new(path, manifest, files)
        };
        if !are_twins && directory.manifest_damage().next().is_some() {
            // On a full disk, one copy has to do.
            directory.change(|_| ()).or_else(|error| if is_new { Err(error) } else { Ok(()) })?;
        }
        Ok(directory)
    }

    /// Opens the directory, and keeps backups from changing it. It may be read-only.
    pub fn for_reading(path: &Path, interrupt: &Interrupt) -> Result<Self> {
        // A copy of the directory may lack the file.
        let lock = File::open(path.join(LOCK)).ok();
        let lock = lock.map(|lock| take_lock(path, lock, File::try_lock_shared, interrupt)).transpose()?;
        Ok(Self { interrupt: interrupt.clone(), _lock: lock, ..Self::for_listing(path)? })
    }

    /// Opens the directory without waiting for a backup that is being written.
    pub fn for_listing(path: &Path) -> Result<Self> {
        let shown = path.display();
        let Loaded { files, manifest, .. } = ManifestFiles::load(path)?;
        let manifest = manifest.ok_or_else(|| {
            if !names_in(path, IMAGE_ENDING).is_empty() {
                return RefusalKind::NotFound.with(format!(
                    "{shown} has qcow2 files, but no manifest.json. If that is lost, qemu-img still restores the files \
                     (docs/how-to/backup.md)"
                ));
            }
            let mut below = fs::read_dir(path).into_iter().flatten().flatten().map(|entry| entry.path());
            if let Some(one) = below.find(|dir| dir.join(FIRST).exists()) {
                let text = format!("{shown} has directories of backups; name one, such as {}", one.display());
                return RefusalKind::NotFound.with(text);
            }
            let why = if path.exists() { "it has no manifest.json" } else { "it does not exist" };
            RefusalKind::NotFound.with(format!(
                "{shown} is no directory of backups: {why}. Name the directory that `blkrepl backup --to` was given"
            ))
        })?;
        let path = path.canonicalize().with_context(|| format!("cannot open {shown}"))?;
        Ok(Self::new(path, manifest, files))
    }

    fn new(path: PathBuf, manifest: Manifest, files: ManifestFiles) -> Self {
        Self {
            path,
            manifest,
            files,
            format: Format::First,
            removed: BTreeSet::new(),
            interrupt: Interrupt::default(),
            _lock: None,
        }
    }

    /// Absolute, and without symbolic links.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// The manifest as it is on disk.
    pub fn manifest(&self) -> &Manifest {
        &self.manifest
    }

    /// Fails if another command has changed the manifest, so that this command's view of the files is out of date.
    pub fn check_current(&self) -> Result<()> {
        self.files.check_current()
    }

    /// Whether a new image may have this name. A writer that hangs may still use the name of its removed image.
    pub(crate) fn is_free(&self, file: &str) -> bool {
        let is_listed = self.manifest.images.iter().any(|image| image.file == file);
        !(is_listed || self.removed.contains(file) || self.path.join(file).exists())
    }

    /// What ends the work on the directory early.
    pub(crate) fn interrupt(&self) -> &Interrupt {
        &self.interrupt
    }

    /// By file: why the backup in it cannot be restored, as far as lengths and the marks of the last check tell.
    pub fn problems(&self) -> BTreeMap<&str, String> {
        let mut problems = BTreeMap::new();
        let mut short = BTreeMap::<&str, String>::new();
        let marks = names_in(&self.path, Mark::Damaged.ending());
        for image in &self.manifest.images {
            let below = || short.get(image.base.as_deref()?).cloned();
            if let Some(why) = self.check_length(image).err().map(|why| why.to_string()).or_else(below) {
                short.insert(&image.file, why);
            } else if !marks.is_empty() && marks.contains(&Mark::Damaged.file(image)) {
                problems.insert(&*image.file, Mark::Damaged.sentence(image));
            }
        }
        problems.extend(short);
        problems
    }

    /// The backups, oldest first. If one is damaged, the newest whole backup below it is among them, even if expired.
    pub fn backups(&self) -> Vec<Backup<'_>> {
        self.listing().0
    }

    /// The [backups](Self::backups), and the [problems](Self::problems) of their files.
    pub fn listing(&self) -> (Vec<Backup<'_>>, BTreeMap<&str, String>) {
        let problems = self.problems();
        // A file that no backup needs never counts again, because a writer that hangs may be about to remove it.
        let needed = BTreeSet::from_iter(self.manifest.needed().into_iter().map(|image| &image.file));
        let is_whole = |image: &Image| {
            (image.kept || image.expired)
                && needed.contains(&image.file)
                && !problems.contains_key(&*image.file)
        };
        let whole = BTreeSet::from_iter(
            self.manifest.groups().filter(|group| group.0.iter().all(is_whole)).map(Backup::id),
        );
        let damaged = self.manifest.images.iter().filter(|image| image.kept && !is_whole(image));
        let below = |image| {
            self.manifest.chain(image).iter().rev().map(|below| below.id).find(|id| whole.contains(id))
        };
        let stand_ins = BTreeSet::from_iter(damaged.filter_map(below));
        let is_listed =
            |backup: &Backup<'_>| backup.0.iter().all(|image| image.kept) || stand_ins.contains(&backup.id());
        (self.manifest.groups().filter(is_listed).collect(), problems)
    }

    /// True if `path` is known to have no manifest.
    pub fn is_absent(path: &Path) -> bool {
        [FIRST, COPY].iter().all(|name| fs::exists(path.join(name)).is_ok_and(|exists| !exists))
    }

    /// When the last check has ended, in seconds since 1970.
    pub(crate) fn checked(&self) -> Option<u64> {
        io::read_to_string(self.open(CHECKED).ok()?.take(32)).ok()?.trim().parse().ok()
    }

    /// True if the file of an image was written after its sums, and after the last check.
    pub fn is_touched(&self) -> bool {
        let written = |name: &str| fs::metadata(self.path.join(name)).and_then(|file| file.modified()).ok();
        let checked = written(CHECKED);
        let now = SystemTime::now();
        self.manifest.needed().into_iter().any(|image| {
            let known = written(&sums(image)).map(|sums| sums.max(checked.unwrap_or(sums)));
            known.zip(written(&image.file)).is_some_and(|(known, file)| known < file && file <= now)
        })
    }

    /// Notes that a check has ended at the time `now`.
    pub fn note_check(&self, now: u64) -> Result<()> {
        self.replace(CHECKED, &format!("{now}\n"))
    }

    /// Changes the manifest, on stable storage and in one step. Fails if another command has changed it meanwhile.
    pub fn change(&mut self, change: impl FnOnce(&mut Manifest)) -> Result<()> {
        let draft = self.draft()?;
        self.change_through(&draft, change)
    }

    /// Begins a change that any other writer can cancel from now on.
    pub(crate) fn draft(&mut self) -> Result<Draft> {
        self.with_room(|files| files.draft())
    }

    /// Ends a change.
    pub(crate) fn change_through(&mut self, draft: &Draft, change: impl FnOnce(&mut Manifest)) -> Result<()> {
        let mut manifest = self.manifest.clone();
        change(&mut manifest);
        let json = manifest.encode(self.format)?;
        self.with_room(|files| files.replace(FIRST, draft, &json))?;
        // Even if a later step fails, this is what other processes read.
        self.manifest = manifest;
        sync(&self.path)?;
        if self.manifest.is_old() {
            // Release 0.4.0 would leave a copy behind that seems newer than its own manifests.
            return Ok(());
        }
        match self.files.draft().and_then(|draft| self.files.replace(COPY, &draft, &json)) {
            Err(error) if is_full(&error) => self.remove_file(COPY)?,
            copied => copied?,
        }
        sync(&self.path)
    }

    /// On a full disk, the copy of the manifest makes room, so that backups can still be deleted.
    fn with_room<T>(&mut self, step: impl Fn(&mut ManifestFiles) -> Result<T>) -> Result<T> {
        let result = step(&mut self.files);
        let is_spare = || self.files.load_one(FIRST).is_ok_and(|now| now.as_ref() == Some(&self.manifest));
        if result.as_ref().is_err_and(is_full) && is_spare() {
            self.remove_file(COPY)?;
            return step(&mut self.files);
        }
        result
    }

    fn replace(&self, name: &str, text: &str) -> Result<()> {
        let mut file = self.create(&partial(name))?;
        let written = self.path.join(partial(name));
        let stable = file.write_all(text.as_bytes()).and_then(|()| file.sync_all());
        let renamed = stable.and_then(|()| fs::rename(&written, self.path.join(name)));
        renamed
            .inspect_err(|_| _ = fs::remove_file(&written))
            .with_context(|| format!("cannot write {}", self.shown(name)))
    }

    /// A sentence for each copy of the manifest that cannot be used.
    pub(crate) fn manifest_damage(&self) -> impl Iterator<Item = String> {
        let names: &[&str] = if self.manifest.is_old() { &[FIRST] } else { &[FIRST, COPY] };
        names.iter().filter_map(|name| {
            let why = match self.files.load_one(name) {
                Ok(Some(found)) if found.serial >= self.manifest.serial => return None,
                Ok(Some(_)) => format!("{name} is out of date"),
                Ok(None) => format!("{name} is missing"),
                Err(error) => format!("{error:#}"),
            };
            Some(format!("{why}; the next backup writes it again"))
        })
    }

    /// The qcow2 files that the manifest does not know.
    pub fn strangers(&self) -> BTreeSet<String> {
        let mut files = names_in(&self.path, IMAGE_ENDING);
        self.manifest.images.iter().for_each(|image| _ = files.remove(&image.file));
        files
    }

    /// Makes an empty file that only its owner can read.
    pub(crate) fn create(&self, name: &str) -> Result<File> {
        create(&self.path.join(name))
    }

    /// A file without a name: in the directory, which has room for backups, or else among the temporary files.
    pub(crate) fn scratch(&self) -> Result<File> {
        tempfile::tempfile_in(&self.path)
            .or_else(|_| tempfile::tempfile())
            .context("cannot make a temporary file")
    }

    /// Makes a file stable, and then its new name.
    pub(crate) fn rename(&self, from: &str, to: &str) -> Result<()> {
        sync(&self.path.join(from))?;
        // A later writer removes `from` with the other remains of this one, and the rename then fails.
        self.check_current()?;
        fs::rename(self.path.join(from), self.path.join(to))
            .with_context(|| format!("cannot rename {}", self.shown(from)))?;
        sync(&self.path)
    }

    /// Makes the empty file for the sums of an image, under a temporary name.
    pub(crate) fn begin_sums(&self, image: &Image) -> Result<File> {
        self.create(&partial(&sums(image)))
    }

    pub(crate) fn finish_sums(&self, image: &Image) -> Result<()> {
        self.rename(&partial(&sums(image)), &sums(image))
    }

    pub(crate) fn sums(&self, image: &Image) -> Result<Sums> {
        Sums::open(self.open(&sums(image))?, image)
    }

    /// Removes the files of images that no backup needs, finished or not.
    pub(crate) fn remove(&mut self, images: &[Image]) -> Result<()> {
        // The writer of an unfinished image may be alive. Without its draft, it cannot make that image a backup.
        self.files.shut_others_out()?;
        for image in images {
            self.removed.insert(image.file.clone());
            let files = [image.file.clone(), sums(image)].into_iter().flat_map(|name| [partial(&name), name]);
            files
                .chain(Mark::ALL.map(|mark| mark.file(image)))
                .try_for_each(|name| self.remove_file(&name))?;
        }
        sync(&self.path)
    }

    fn remove_file(&self, name: &str) -> Result<()> {
        match fs::remove_file(self.path.join(name)) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
            removed => removed.with_context(|| format!("cannot remove {}", self.shown(name))),
        }
    }

    /// Opens a file for reading. Of all errors, only its absence and an error of the disk are [`Damage`].
    pub(crate) fn open(&self, name: &str) -> Result<File> {
        File::open(self.path.join(name)).map_err(|error| self.unreadable(name, error))
    }

    fn unreadable(&self, name: &str, error: io::Error) -> anyhow::Error {
        match error.raw_os_error() {
            Some(libc::ENOENT) => Damage(format!("{name} is missing")).into(),
            Some(libc::EIO) => Damage(format!("{name} cannot be read: {error}")).into(),
            _ => anyhow::Error::new(error).context(format!("cannot read {}", self.shown(name))),
        }
    }

    /// The length of a file, and its hash.
    pub(crate) fn hash_file(&self, name: &str) -> Result<(u64, ContentHash)> {
        let mut file = self.open(name)?;
        let mut hasher = blake3::Hasher::new();
        let mut buffer = vec![0; 1 << 20];
        let mut progress = ProgressLine::default();
        loop {
            go_on(&self.interrupt)?;
            match file.read(&mut buffer) {
                Ok(0) => return Ok((hasher.count(), hasher.finalize().into())),
                Ok(len) => drop(hasher.update(&buffer[..len])),
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => return Err(self.unreadable(name, error)),
            }
            if hasher.count() >= 1 << 30 {
                progress.tell(&format!("reading {name}: {} GiB", hasher.count() >> 30));
            }
        }
    }

    pub(crate) fn length(&self, image: &Image) -> Result<u64> {
        Ok(fs::metadata(self.path.join(&image.file))
            .map_err(|error| self.unreadable(&image.file, error))?
            .len())
    }

    /// Fails if the file of `image` is missing or too short. qemu-img would read zeroes past the end.
    pub(crate) fn check_length(&self, image: &Image) -> Result<()> {
        let Image { file, file_bytes, .. } = image;
        let length = self.length(image)?;
        ensure!(
            length >= *file_bytes,
            Damage(format!("{file} is truncated: it has {length} of {file_bytes} bytes"))
        );
        Ok(())
    }

    pub(crate) fn mark_of(&self, image: &Image) -> Option<Mark> {
        Mark::ALL.into_iter().find(|mark| self.path.join(mark.file(image)).exists())
    }

    /// Notes what is known of an image for later commands.
    pub(crate) fn mark(&self, image: &Image, mark: Option<Mark>) -> Result<()> {
        while let Some(old) = self.mark_of(image).filter(|old| Some(*old) != mark) {
            self.remove_file(&old.file(image))?;
        }
        match mark {
            Some(mark) if self.mark_of(image).is_none() => self.create(&mark.file(image)).map(drop),
            _ => Ok(()),
        }
    }

    fn shown(&self, name: &str) -> String {
        self.path.join(name).display().to_string()
    }
}

fn is_full(error: &anyhow::Error) -> bool {
    let kind = error.downcast_ref::<io::Error>().map(io::Error::kind);
    matches!(kind, Some(ErrorKind::StorageFull | ErrorKind::QuotaExceeded))
}

/// The name of a file while it is written.
pub(crate) fn partial(name: &str) -> String {
    format!("{name}.partial")
}

/// The names in a directory that have this ending.
fn names_in(dir: &Path, ending: &str) -> BTreeSet<String> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    entries
        .filter_map(|entry| entry.file_name().into_string().ok())
        .filter(|name| name.ends_with(ending))
        .collect()
}

fn sums(image: &Image) -> String {
    format!("{}.sums", image.file)
}

fn create(path: &Path) -> Result<File> {
    let file = OpenOptions::new().read(true).write(true).create(true).truncate(true).mode(0o600).open(path);
    file.with_context(|| format!("cannot write {}", path.display()))
}

fn sync(path: &Path) -> Result<()> {
    match File::open(path).and_then(|file| file.sync_all()) {
        // Some network file systems cannot sync a directory, and need not.
        Err(error) if error.kind() == ErrorKind::InvalidInput && path.is_dir() => Ok(()),
        synced => synced.with_context(|| format!("cannot write {} to stable storage", path.display())),
    }
}

/// Waits for the lock of a directory. If the `file` was deleted meanwhile, its lock keeps no other process out.
pub(crate) fn take_lock(
    path: &Path,
    file: File,
    lock: fn(&File) -> Result<(), TryLockError>,
    interrupt: &Interrupt,
) -> Result<File> {
    let mut progress = ProgressLine::default();
    let dir = path.display();
    while let Err(error) = lock(&file) {
        if let TryLockError::Error(error) = error {
            return Err(error).context(format!("cannot lock {dir}"));
        }
        progress.tell(&format!("waiting for another backup, check or restore that uses {dir}"));
        go_on(interrupt)?;
        std::thread::sleep(LOCK_INTERVAL);
    }
    let id = |found: io::Result<fs::Metadata>| found.ok().map(|it| (it.dev(), it.ino()));
    ensure!(
        id(file.metadata()).is_some_and(|own| id(fs::metadata(path.join(LOCK))) == Some(own)),
        "{dir} was unmounted or emptied during the wait for its lock; mount it, or try again"
    );
    Ok(file)
}
