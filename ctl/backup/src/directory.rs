//! A directory of backups on disk: its lock, its manifest, and the names of its files.
//!
//! The lock only makes writers wait for each other. A share can lose it, so no change relies on it.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, DirBuilder, File, OpenOptions, TryLockError};
use std::io::{self, ErrorKind, Read, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result, anyhow, bail, ensure};
use blkrepl_api::RefusalKind;
use blkrepl_host::progress::ProgressLine;
use blkrepl_host::random::random_id;
use blkrepl_host::signals::Interrupt;
use blkrepl_host::{console, mounts};
use blkrepl_transfer::go_on;

use crate::hash::ContentHash;
use crate::listing::{Faults, Listing, Mark, Surroundings};
use crate::manifest::{Format, Image, Manifest};
use crate::manifest_files::{COPY, Draft, FIRST, Loaded, ManifestFiles};
use crate::room::{self, is_full};
use crate::sums::Sums;
use crate::{Damage, labels};

pub(crate) const IMAGE_ENDING: &str = ".qcow2";
const CHECKED: &str = "last-check";
const LOCK: &str = "lock";
const LOCK_INTERVAL: Duration = Duration::from_millis(200);

/// A directory of backups that is open.
pub struct Directory {
    /// Absolute, and without symbolic links.
    path: PathBuf,
    manifest: Rc<Manifest>,
    /// Both files of the manifest are lost, and the images have given it.
    is_rebuilt: bool,
    files: ManifestFiles,
    /// The least format of the next manifest.
    format: Format,
    /// The bytes that backups leave free on the file system.
    reserve: u64,
    /// What one look at all files has found, with what this command has learned since.
    faults: RefCell<Option<Faults>>,
    /// The images whose files this command has removed.
    removed: BTreeSet<String>,
    interrupt: Interrupt,
    _lock: Option<File>,
}

/// While this value lives, no writer removes the files of a backup.
pub struct Hold {
    _locks: Vec<File>,
}

impl Directory {
    /// Opens the directory as its only writer. Makes it if need be, but not its parent, whose absence suggests a typing
    /// error or a file system that is not mounted. A change raises the manifest to at least `format`.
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
        let lock = take_lock(&path, create(&path.join(LOCK))?, interrupt)?;
        let (directory, found) = Self::load(&path, interrupt)?;
        directory.files.give_to_owner(&lock);
        let mut directory = Self { format, _lock: Some(lock), ..directory };
        if directory.is_rebuilt {
            console::err(format_args!("the manifest of {shown} was lost, and is rebuilt from the files"));
            // A person may still be able to mend it.
            let _missing = directory.keep_lost_manifest();
        }
        if found != Found::Twins && directory.manifest_damage().next().is_some() {
            // On a full disk, one copy has to do.
            directory
                .change(|_| ())
                .or_else(|error| if found == Found::Nothing { Err(error) } else { Ok(()) })?;
        }
        Ok(directory)
    }

    fn keep_lost_manifest(&self) -> Result<()> {
        let mut lost =
            OpenOptions::new().read(true).custom_flags(libc::O_NOFOLLOW).open(self.path.join(FIRST))?;
        io::copy(&mut lost, &mut self.create(&format!("{FIRST}.lost"))?)?;
        Ok(())
    }

    /// Opens the directory without waiting for a writer, and without making one wait. It may be read-only.
    pub fn for_reading(path: &Path, interrupt: &Interrupt) -> Result<Self> {
        let shown = path.display();
        ensure!(!path.is_file(), "{shown} is a file; name its directory. `restore` takes the file with --at");
        if let Ok(real) = path.canonicalize()
            && let (directory, Found::Twins | Found::Other) = Self::load(&real, interrupt)?
        {
            return Ok(directory);
        }
        let mut below = fs::read_dir(path).into_iter().flatten().flatten().map(|entry| entry.path());
        if let Some(one) = below.find(|dir| dir.join(FIRST).exists()) {
            let text = format!("{shown} has directories of backups; name one, such as {}", one.display());
            return Err(RefusalKind::NotFound.with(text).into());
        }
        let exists = fs::exists(path).with_context(|| format!("cannot read {shown}"))?;
        let why = if exists { "it has no manifest.json" } else { "it does not exist" };
        let text = format!(
            "{shown} is no directory of backups: {why}. Mount its storage, or name a plan or the directory that \
             `blkrepl backup --to` was given"
        );
        Err(RefusalKind::NotFound.with(text).into())
    }

    /// The directory as it is now, for a reader.
    pub fn reloaded(&self) -> Result<Self> {
        Self::for_reading(&self.path, &self.interrupt)
    }

    fn load(path: &Path, interrupt: &Interrupt) -> Result<(Self, Found)> {
        let Loaded { files, manifest, are_twins } = ManifestFiles::load(path)?;
        let mut directory = Self {
            path: path.into(),
            manifest: Rc::new(Manifest::new(random_id()?)),
            is_rebuilt: false,
            files,
            format: Format::First,
            reserve: 0,
            faults: RefCell::default(),
            removed: BTreeSet::new(),
            interrupt: interrupt.clone(),
            _lock: None,
        };
        let manifest = match manifest {
            Ok(Some(manifest)) => Some(manifest),
            lost => {
                let rebuilt = labels::rebuild(&directory, &names_in(path))?;
                directory.is_rebuilt = rebuilt.is_some();
                let unusable =
                    |why| anyhow!("{}/{why}; write new backups to another directory", path.display());
                rebuilt.map_or_else(|| lost.map_err(unusable), |rebuilt| Ok(Some(rebuilt)))?
            }
        };
        let Some(manifest) = manifest else { return Ok((directory, Found::Nothing)) };
        directory.manifest = Rc::new(manifest);
        let found = if are_twins && !directory.is_rebuilt { Found::Twins } else { Found::Other };
        Ok((directory, found))
    }

    /// Has the next change record owners and branches. From then on, earlier releases cannot read the directory.
    pub fn record_history(&mut self) {
        self.format = Format::Third;
    }

    /// Has backups leave so many bytes free on the file system.
    pub fn set_reserve(&mut self, bytes: u64) {
        self.reserve = bytes;
    }

    /// The bytes that are free beside that reserve, if the file system tells.
    pub fn room(&self) -> Option<u64> {
        room::left(&self.path, self.reserve)
    }

    /// Fails if `more` bytes would take from that reserve.
    pub(crate) fn check_room(&self, more: u64) -> Result<()> {
        room::check(&self.path, self.reserve, more)
    }

    /// The file system, its room beside a `reserve`, and the last check.
    pub fn surroundings(&self, reserve: u64) -> Surroundings {
        let mount = mounts::at(&mounts::own(), &self.path).cloned();
        Surroundings { checked: self.checked(), mount, room: room::left(&self.path, reserve) }
    }

    /// Keeps the files of these images, even if their backup is pruned meanwhile. Fails if that has happened already.
    pub fn hold(&self, images: &[&Image]) -> Result<Hold> {
        // Earlier releases know only the lock of the directory. Without a lock, a restore may still succeed.
        let names = images.iter().map(|image| sums(image));
        let names = names.chain((!self.manifest.has_owners()).then(|| LOCK.into()));
        let files = names.filter_map(|name| File::open(self.path.join(name)).ok());
        let hold = Hold { _locks: files.filter(|file| file.try_lock_shared().is_ok()).collect() };
        if self.check_current().is_err() {
            let now = self.reloaded()?;
            let needed = now.manifest.needed();
            let is_there = |image: &&Image| needed.iter().any(|other| other.file == image.file);
            let text = "that backup has just been removed; repeat the command";
            ensure!(images.iter().all(is_there), RefusalKind::Overtaken.with(text));
        }
        Ok(hold)
    }

    /// Whether a restore holds the image. NFS grants this lock only on a file that is open for writing.
    pub(crate) fn is_held(&self, image: &Image) -> bool {
        let file = OpenOptions::new().write(true).open(self.path.join(sums(image)));
        file.is_ok_and(|file| matches!(file.try_lock(), Err(TryLockError::WouldBlock)))
    }

    /// Whether a writer is at work.
    pub fn is_busy(&self) -> bool {
        let lock = File::open(self.path.join(LOCK));
        lock.is_ok_and(|lock| matches!(lock.try_lock_shared(), Err(TryLockError::WouldBlock)))
    }

    /// Whether both files of the manifest are lost, so that the images have given it.
    pub fn is_rebuilt(&self) -> bool {
        self.is_rebuilt
    }

    /// Absolute, and without symbolic links.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// The manifest as it is on disk.
    pub fn manifest(&self) -> &Manifest {
        &self.manifest
    }

    /// The same, for a caller that changes the directory meanwhile.
    pub fn present_manifest(&self) -> Rc<Manifest> {
        Rc::clone(&self.manifest)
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

    /// The backups, and what is known to be wrong with them. A command looks at the files only once.
    pub fn listing(&self) -> Listing<'_> {
        let mut faults = self.faults.borrow_mut();
        let has_owners = self.manifest.has_owners() || self.format == Format::Third;
        Listing::of(&self.manifest, faults.get_or_insert_with(|| self.look()), has_owners)
    }

    fn look(&self) -> Faults {
        let mut faults = Faults::default();
        let mut lengths = BTreeMap::new();
        for entry in fs::read_dir(&self.path).into_iter().flatten().flatten() {
            let Ok(name) = entry.file_name().into_string() else { continue };
            let marked = |mark: Mark| Some((name.strip_suffix(mark.ending())?.to_owned(), mark));
            faults.marks.extend(Mark::ALL.into_iter().find_map(marked));
            if name.ends_with(IMAGE_ENDING) {
                lengths.insert(name, entry.metadata().map_or(0, |file| file.len()));
            }
        }
        let is_doubtful = |image: &&Image| {
            image.is_corrupt || lengths.get(&image.file).is_none_or(|len| *len < image.file_bytes)
        };
        // An unfinished image has no file yet, and nothing rests on it.
        let doubtful = self.manifest.needed().into_iter().filter(is_doubtful);
        let short = |image: &Image| Some((image.file.clone(), self.check_length(image).err()?.to_string()));
        faults.short = doubtful.filter_map(short).collect();
        if !faults.short.is_empty()
            && self.check_current().is_err()
            && let Ok(now) = self.reloaded()
        {
            // A file that a writer has pruned meanwhile looks like a lost one.
            let needed = BTreeSet::from_iter(now.manifest.needed().into_iter().map(|image| &image.file));
            faults.short.retain(|file, _| needed.contains(file));
        }
        faults
    }

    /// True if `path` is known to have no manifest, and no image that could give one.
    pub fn is_absent(path: &Path) -> bool {
        [FIRST, COPY].iter().all(|name| fs::exists(path.join(name)).is_ok_and(|exists| !exists))
            && !names_in(path).iter().any(|name| labels::is_image(name))
    }

    /// The volumes that have an image at `path`, by the names of the files. This is cheaper than reading the manifest.
    pub fn volumes_in(path: &Path) -> BTreeSet<String> {
        newest_files(path).into_keys().collect()
    }

    /// Whether the directory at `path` may have backups of the volumes of these images, under any name. This is cheaper
    /// than reading the manifest.
    pub fn may_have(path: &Path, images: &[Image]) -> Result<bool> {
        fs::read_dir(path)?;
        Ok(newest_files(path).iter().any(|(volume, file)| {
            // Without a label, only the manifest tells whose the file is.
            let labelled = labels::image_at(path, file);
            let is_same = |image: &Image| labelled.as_ref().is_none_or(|it| it.is_same_volume(image));
            images.iter().any(|image| image.volume == *volume || is_same(image))
        }))
    }

    /// When the last check has ended, in seconds since 1970.
    fn checked(&self) -> Option<u64> {
        io::read_to_string(self.open(CHECKED).ok()?.take(32)).ok()?.trim().parse().ok()
    }

    /// True if the file of an image was written after its sums, and after the last check.
    pub fn is_touched(&self) -> bool {
        let written = |name: &str| fs::metadata(self.path.join(name)).and_then(|file| file.modified()).ok();
        let checked = written(CHECKED);
        let now = SystemTime::now();
        self.manifest.needed().into_iter().any(|image| {
            let file = written(&image.file).filter(|file| checked < Some(*file) && *file <= now);
            file.is_some_and(|file| written(&sums(image)).is_some_and(|sums| sums < file))
        })
    }

    /// Notes that a check has ended at the time `now`.
    pub fn note_check(&self, now: u64) -> Result<()> {
        // On a full disk, the room of the manifest's copy is all that lets a backup be deleted.
        let has = |name| self.path.join(name).exists();
        ensure!(
            self.manifest.is_old() || self.is_rebuilt || has(COPY) || has(CHECKED),
            "the check is not noted while {} is missing, as on a full disk; free some space there",
            self.shown(COPY)
        );
        self.replace(CHECKED, &format!("{now}\n"), true)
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
        let mut manifest = Manifest::clone(&self.manifest);
        change(&mut manifest);
        let json = manifest.encode(self.format)?;
        if manifest.images.len() > self.manifest.images.len() {
            Manifest::check_room(&json)?;
        }
        if manifest.has_owners() {
            self.check_current()?;
            labels::update(self, &manifest)?;
        }
        self.with_room(|files| files.replace(FIRST, draft, &json))?;
        // Even if a later step fails, this is what other processes read.
        self.manifest = Rc::new(manifest);
        self.is_rebuilt = false;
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
        let is_spare = || self.files.load_one(FIRST).is_ok_and(|now| now.as_ref() == Some(&*self.manifest));
        if result.as_ref().is_err_and(is_full) && is_spare() {
            self.remove_file(COPY)?;
            return step(&mut self.files);
        }
        result
    }

    /// Gives a small file its content in one step.
    pub(crate) fn replace(&self, name: &str, text: &str, flushes: bool) -> Result<()> {
        let mut file = self.create(&partial(name))?;
        let written = self.path.join(partial(name));
        let stable =
            file.write_all(text.as_bytes()).and_then(|()| if flushes { file.sync_all() } else { Ok(()) });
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
                // The writer is about to replace the copy, too.
                Ok(_) if self._lock.is_none() && !self.is_rebuilt && self.is_busy() => return None,
                Ok(Some(_)) => format!("{name} is out of date"),
                Ok(None) => format!("{name} is missing"),
                Err(error) => format!("{error:#}"),
            };
            Some(format!("{why}; the next backup writes it again"))
        })
    }

    /// The qcow2 files that the manifest does not know.
    pub fn strangers(&self) -> BTreeSet<String> {
        let mut files = names_in(&self.path);
        files.retain(|name| name.ends_with(IMAGE_ENDING));
        self.manifest.images.iter().for_each(|image| _ = files.remove(&image.file));
        files
    }

    /// Makes an empty file that only the owner of the manifest can read.
    pub(crate) fn create(&self, name: &str) -> Result<File> {
        create(&self.path.join(name)).inspect(|file| self.files.give_to_owner(file))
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
            // The label goes first, so that a rebuilt manifest misses no file.
            let files = [labels::label_of(image), image.file.clone(), sums(image)];
            let files = files.into_iter().flat_map(|name| [partial(&name), name]);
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
        ensure!(!image.is_corrupt, Damage(format!("{file} is truncated, or its tables are damaged")));
        Ok(())
    }

    pub(crate) fn mark_of(&self, image: &Image) -> Option<Mark> {
        Mark::ALL.into_iter().find(|mark| self.path.join(mark.file(image)).exists())
    }

    /// Notes what is known of an image for later commands.
    pub(crate) fn mark(&self, image: &Image, mark: Option<Mark>) -> Result<()> {
        if let Some(faults) = self.faults.borrow_mut().as_mut() {
            faults.marks.remove(&image.file);
            faults.marks.extend(mark.map(|mark| (image.file.clone(), mark)));
        }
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

/// What a directory had in place of the two files of its manifest.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Found {
    Twins,
    Other,
    Nothing,
}

/// The name of a file while it is written.
pub(crate) fn partial(name: &str) -> String {
    format!("{name}.partial")
}

fn names_in(dir: &Path) -> BTreeSet<String> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().into_string().ok()).collect()
}

/// The newest image of each volume, by the names of the files, which are in the order of their times.
fn newest_files(dir: &Path) -> BTreeMap<String, String> {
    let files = names_in(dir).into_iter().filter(|name| name.ends_with(IMAGE_ENDING));
    files.filter_map(|file| Some((file.split_once('@')?.0.to_owned(), file))).collect()
}

fn sums(image: &Image) -> String {
    format!("{}.sums", image.file)
}

/// It follows no symbolic link, through which the directory's user could have root empty any file, and give it away.
fn create(path: &Path) -> Result<File> {
    let mut options = OpenOptions::new();
    options.read(true).write(true).create(true).truncate(true).mode(0o600);
    let file = options.custom_flags(libc::O_NOFOLLOW).open(path);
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
pub(crate) fn take_lock(path: &Path, file: File, interrupt: &Interrupt) -> Result<File> {
    let mut progress = ProgressLine::default();
    let dir = path.display();
    while let Err(error) = file.try_lock() {
        if let TryLockError::Error(error) = error {
            return Err(error).context(format!("cannot lock {dir}"));
        }
        progress.tell(&format!("waiting for another command that writes to {dir}"));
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
