//! A directory of backups on disk: its lock, its manifest, and the names of its files.

use std::fs::{self, DirBuilder, File, OpenOptions, TryLockError};
use std::io::{self, ErrorKind, Read, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail, ensure};
use blkrepl_api::RefusalKind;
use blkrepl_host::progress::ProgressLine;
use blkrepl_host::random::random_id;
use blkrepl_host::signals::Interrupt;
use blkrepl_transfer::go_on;

use crate::manifest::{Image, Manifest};
use crate::qemu;

const MANIFEST: &str = "manifest.json";
const MANIFEST_BYTES_MAX: u64 = 64 << 20;
const LOCK: &str = "lock";
const LOCK_INTERVAL: Duration = Duration::from_millis(200);

pub struct Directory {
    /// Absolute, and without symbolic links.
    path: PathBuf,
    manifest: Manifest,
    _lock: Option<File>,
}

impl Directory {
    /// Opens the directory for this process alone. Makes it if need be, but not its parent, whose absence suggests a
    /// typing error or a file system that is not mounted.
    pub fn for_writing(path: &Path, interrupt: &Interrupt) -> Result<Self> {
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
        let lock = create(&path.join(LOCK))?;
        wait_for_lock(&path, || lock.try_lock(), interrupt)?;
        let found = load(&path)?;
        let is_new = found.is_none();
        let manifest = found.map_or_else(|| random_id().map(Manifest::new), Ok)?;
        let mut directory = Self { path, manifest, _lock: Some(lock) };
        if is_new {
            directory.change(|_| ())?;
        }
        Ok(directory)
    }

    /// Opens the directory, and keeps backups from changing it. It may be read-only.
    pub fn for_reading(path: &Path, interrupt: &Interrupt) -> Result<Self> {
        // A copy of the directory may lack the file.
        let lock = File::open(path.join(LOCK)).ok();
        if let Some(lock) = &lock {
            wait_for_lock(path, || lock.try_lock_shared(), interrupt)?;
        }
        Ok(Self { _lock: lock, ..Self::for_listing(path)? })
    }

    /// Opens the directory without waiting for a backup that is being written.
    pub fn for_listing(path: &Path) -> Result<Self> {
        let shown = path.display();
        let manifest = load(path)?.ok_or_else(|| {
            let why = if path.exists() { "it has no manifest.json" } else { "it does not exist" };
            RefusalKind::NotFound.with(format!(
                "{shown} is no directory of backups: {why}. Name the directory that `blkrepl backup --to` was given"
            ))
        })?;
        let path = path.canonicalize().with_context(|| format!("cannot open {shown}"))?;
        Ok(Self { path, manifest, _lock: None })
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    pub fn manifest(&self) -> &Manifest {
        &self.manifest
    }

    /// Changes the manifest, on stable storage and in one step.
    pub fn change(&mut self, change: impl FnOnce(&mut Manifest)) -> Result<()> {
        let mut manifest = self.manifest.clone();
        change(&mut manifest);
        let (json, partial) = (serde_json::to_string_pretty(&manifest)? + "\n", partial(MANIFEST));
        let mut file = self.create(&partial)?;
        file.write_all(json.as_bytes()).with_context(|| format!("cannot write {}", self.shown(&partial)))?;
        sync(&self.path.join(&partial))?;
        fs::rename(self.path.join(&partial), self.path.join(MANIFEST))
            .with_context(|| format!("cannot replace {}", self.shown(MANIFEST)))?;
        // Even if the next step fails, this is what other processes read.
        self.manifest = manifest;
        sync(&self.path)
    }

    /// Makes an empty file that only its owner can read.
    pub(crate) fn create(&self, name: &str) -> Result<File> {
        create(&self.path.join(name))
    }

    /// Makes a file stable, and then its new name. Returns its length.
    pub(crate) fn rename(&self, from: &str, to: &str) -> Result<u64> {
        sync(&self.path.join(from))?;
        let length = length(&self.path, from)
            .and_then(|length| fs::rename(self.path.join(from), self.path.join(to)).map(|()| length))
            .with_context(|| format!("cannot rename {}", self.shown(from)))?;
        sync(&self.path).map(|()| length)
    }

    /// Removes the file of an image, finished or not.
    pub(crate) fn remove(&self, image: &Image) -> Result<()> {
        for name in [&partial(&image.file), &damaged(&image.file), &image.file] {
            match fs::remove_file(self.path.join(name)) {
                Err(error) if error.kind() == ErrorKind::NotFound => {}
                removed => removed.with_context(|| format!("cannot remove {}", self.shown(name)))?,
            }
        }
        sync(&self.path)
    }

    /// Fails if a file that `image` needs is missing or too short. qemu-img would read zeroes past the end.
    pub fn check_lengths(&self, image: &Image) -> Result<()> {
        self.manifest.chain(image).try_for_each(|Image { file, file_bytes, .. }| {
            match length(&self.path, file) {
                Ok(length) if length >= *file_bytes => Ok(()),
                Ok(length) => bail!("{file} is truncated: it has {length} of {file_bytes} bytes"),
                Err(error) if error.kind() == ErrorKind::NotFound => bail!("{file} is missing"),
                Err(error) => bail!("{file} cannot be examined: {error}"),
            }
        })
    }

    /// Notes the result of a check for later commands. An empty file marks damage, because a check may not change the
    /// manifest.
    pub fn note_check(&self, image: &Image, is_intact: bool) -> Result<()> {
        let mark = damaged(&image.file);
        if !is_intact {
            self.create(&mark)?;
        } else if self.path.join(&mark).exists() {
            fs::remove_file(self.path.join(&mark))
                .with_context(|| format!("cannot remove {}", self.shown(&mark)))?;
        }
        Ok(())
    }

    /// As [`Self::check_lengths`]. Also fails if the last check has found `image` damaged.
    pub fn check_known(&self, image: &Image) -> Result<()> {
        self.check_lengths(image)?;
        let is_marked = self.path.join(damaged(&image.file)).exists();
        ensure!(!is_marked, "a check has found {} damaged", image.file);
        Ok(())
    }

    /// As [`Self::check_lengths`]. Also fails unless the headers of the files agree with the manifest.
    pub fn check_headers(&self, image: &Image, interrupt: &Interrupt) -> Result<()> {
        self.check_lengths(image)?;
        let headers = qemu::headers(&self.path, &image.file, interrupt)?;
        for (header, Image { file, base, size, kept, .. }) in headers.iter().zip(self.manifest.chain(image)) {
            ensure!(header.backing_filename == *base, "{file} is damaged: it names the wrong backing file");
            // A merge that was cut short may have enlarged a pruned file.
            ensure!(header.virtual_size == *size || !kept, "{file} is damaged: it states the wrong size");
        }
        Ok(())
    }

    fn shown(&self, name: &str) -> String {
        self.path.join(name).display().to_string()
    }
}

/// The name of a file while it is written.
pub(crate) fn partial(name: &str) -> String {
    format!("{name}.partial")
}

/// The name of the file that marks an image as damaged.
fn damaged(name: &str) -> String {
    format!("{name}.damaged")
}

fn create(path: &Path) -> Result<File> {
    let file = OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(path);
    file.with_context(|| format!("cannot write {}", path.display()))
}

fn length(dir: &Path, name: &str) -> io::Result<u64> {
    fs::metadata(dir.join(name)).map(|found| found.len())
}

fn sync(path: &Path) -> Result<()> {
    match File::open(path).and_then(|file| file.sync_all()) {
        // Some network file systems cannot sync a directory, and need not.
        Err(error) if error.kind() == ErrorKind::InvalidInput && path.is_dir() => Ok(()),
        synced => synced.with_context(|| format!("cannot write {} to stable storage", path.display())),
    }
}

fn wait_for_lock(
    dir: &Path,
    attempt: impl Fn() -> Result<(), TryLockError>,
    interrupt: &Interrupt,
) -> Result<()> {
    let (mut progress, dir) = (ProgressLine::default(), dir.display());
    loop {
        match attempt() {
            Ok(()) => return Ok(()),
            Err(TryLockError::Error(error)) => return Err(error).context(format!("cannot lock {dir}")),
            Err(TryLockError::WouldBlock) => {}
        }
        progress.tell(&format!("waiting for another backup, check or restore that uses {dir}"));
        go_on(interrupt)?;
        std::thread::sleep(LOCK_INTERVAL);
    }
}

/// The manifest, if there is one.
fn load(dir: &Path) -> Result<Option<Manifest>> {
    let (path, mut json) = (dir.join(MANIFEST), Vec::new());
    match File::open(&path).and_then(|file| file.take(MANIFEST_BYTES_MAX).read_to_end(&mut json)) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        read => read.with_context(|| format!("cannot read {}", path.display()))?,
    };
    let mut manifest = Manifest::parse(&json).map_err(|error| {
        anyhow!(
            "{} cannot be used: {error}. qemu-img still opens the files beside it (docs/how-to/backup.md); write new \
             backups to another directory",
            path.display()
        )
    })?;
    // A merge ends with the rename of the pruned file. The manifest is written only after that.
    let merged = |manifest: &Manifest| {
        manifest.images.iter().filter(|image| !image.kept).find_map(|base| {
            let [top] = manifest.resting_on(base)[..] else { return None };
            length(dir, &base.file).err().filter(|error| error.kind() == ErrorKind::NotFound)?;
            Some((base.clone(), length(dir, &top.file).ok()?))
        })
    };
    while let Some((base, file_bytes)) = merged(&manifest) {
        manifest.note_merged(&base, file_bytes);
    }
    Ok(Some(manifest))
}
