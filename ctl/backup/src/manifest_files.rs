//! The two files of the manifest. A writer replaces only the manifest that it has read, even if it has lost its lock.
//!
//! A new manifest is written to a *draft*, a file with a name of its own. The writer then removes the drafts of all
//! other writers, compares the manifest with what it has read, and renames its draft. If it hangs before the rename,
//! the next writer removes that draft, and the file system refuses the rename.

use std::fs::{self, File};
use std::io::{ErrorKind, Read, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, fchown};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, anyhow, ensure};
use blkrepl_api::RefusalKind;
use blkrepl_host::random::random_id;

use crate::Damage;
use crate::manifest::{BYTES_MAX, LaterFormat, Manifest};

/// The manifest. Every change replaces this file first.
pub(crate) const FIRST: &str = "manifest.json";
/// The copy that is read if the manifest is damaged.
pub(crate) const COPY: &str = "manifest-copy.json";

/// So many bytes at the beginning of a manifest have its sum and its serial.
const HEAD_BYTES: usize = 256;

/// The manifest of a directory, as one command knows it.
pub(crate) struct ManifestFiles {
    dir: PathBuf,
    /// The [fingerprint] of [`FIRST`] as it was last read or written; `None` if it was missing or unreadable.
    seen: Option<blake3::Hash>,
    /// How the names of this command's drafts begin.
    prefix: String,
}

/// The result of [`ManifestFiles::load`].
pub(crate) struct Loaded {
    pub(crate) files: ManifestFiles,
    /// `None` if both files are missing.
    pub(crate) manifest: Result<Option<Manifest>, Damage>,
    /// The two files are equal.
    pub(crate) are_twins: bool,
}

/// The file for a later manifest. It is removed with this value.
pub(crate) struct Draft(PathBuf);

impl ManifestFiles {
    pub(crate) fn load(dir: &Path) -> Result<Loaded> {
        let first = read(dir, FIRST, BYTES_MAX);
        let copy = read(dir, COPY, BYTES_MAX);
        let json = first.as_ref().ok().and_then(Option::as_deref);
        let seen = json.map(fingerprint);
        let are_twins = json.is_some() && copy.as_ref().is_ok_and(|copy| copy.as_deref() == json);
        let copy = if are_twins { Ok(None) } else { parse(dir, COPY, copy) };
        let found = match [parse(dir, FIRST, first), copy] {
            [Ok(Some(first)), Ok(Some(copy))] => {
                Ok(Some(if copy.serial > first.serial { copy } else { first }))
            }
            [Ok(Some(found)), _] | [_, Ok(Some(found))] => Ok(Some(found)),
            // An error that may pass, or a later format, is no reason to do without the manifest.
            [Err(error), _] | [_, Err(error)] if !error.is::<Damage>() => {
                return Err(error);
            }
            [first, copy] => first.and(copy),
        };
        let mut manifest = crate::judged(found)?;
        if let Some(manifest) = manifest.iter_mut().flatten().find(|manifest| manifest.is_old()) {
            // A file that cannot be examined may still be there.
            manifest.note_merges(|file| match fs::metadata(dir.join(file)) {
                Err(error) if error.kind() == ErrorKind::NotFound => None,
                found => Some(found.map_or(0, |found| found.len())),
            });
        }
        let prefix = format!("{FIRST}.{:016x}-", random_id()? as u64);
        Ok(Loaded { files: Self { dir: dir.into(), seen, prefix }, manifest, are_twins })
    }

    pub(crate) fn load_one(&self, name: &str) -> Result<Option<Manifest>> {
        parse(&self.dir, name, read(&self.dir, name, BYTES_MAX))
    }

    /// Fails if another command has changed the manifest.
    pub(crate) fn check_current(&self) -> Result<()> {
        let now = match read(&self.dir, FIRST, HEAD_BYTES) {
            Ok(Some(head)) if !has_sum(&head) => read(&self.dir, FIRST, BYTES_MAX),
            head => head,
        };
        let now = if self.seen.is_none() { now.unwrap_or_default() } else { now? };
        ensure!(now.as_deref().map(fingerprint) == self.seen, overtaken(&self.dir));
        Ok(())
    }

    /// Like [`Self::check_current`]. Afterwards, no draft that another writer has begun can become the manifest.
    pub(crate) fn shut_others_out(&self) -> Result<()> {
        let others = self.drafts_of_others()?;
        // A writer that is out of date must not spoil the work of its successor.
        self.check_current()?;
        if others.is_empty() {
            return Ok(());
        }
        for draft in others {
            match fs::remove_file(&draft) {
                Err(error) if error.kind() == ErrorKind::NotFound => {}
                removed => removed.with_context(|| format!("cannot remove {}", draft.display()))?,
            }
        }
        self.check_current()
    }

    /// Also those of earlier releases. The name of an image has an `@`.
    fn drafts_of_others(&self) -> Result<Vec<PathBuf>> {
        let unreadable = || format!("cannot read {}", self.dir.display());
        let mut drafts = Vec::new();
        for entry in fs::read_dir(&self.dir).with_context(unreadable)? {
            let name = entry.with_context(unreadable)?.file_name();
            let name = name.to_string_lossy();
            let is_draft = [FIRST, COPY].iter().any(|file| name.starts_with(file))
                && name.ends_with(".partial")
                && !name.contains('@');
            if is_draft && !name.starts_with(&self.prefix) {
                drafts.push(self.dir.join(&*name));
            }
        }
        Ok(drafts)
    }

    /// Gives a new file to the user who has the manifest, so that a command of root does not lock that user out.
    pub(crate) fn give_to_owner(&self, file: &File) {
        if let Ok(manifest) = fs::symlink_metadata(self.dir.join(FIRST)) {
            let _only_root_may = fchown(file, Some(manifest.uid()), None);
        }
    }

    pub(crate) fn draft(&self) -> Result<Draft> {
        let path = self.dir.join(format!("{}{:08x}.partial", self.prefix, random_id()? as u32));
        let made = File::options().write(true).create_new(true).mode(0o600).open(&path);
        self.give_to_owner(
            &made.with_context(|| format!("cannot write {}", self.dir.join(FIRST).display()))?,
        );
        Ok(Draft(path))
    }

    /// Gives the file `name` this content, unless another command has changed the manifest or removed the draft.
    pub(crate) fn replace(&mut self, name: &str, draft: &Draft, json: &str) -> Result<()> {
        self.prepare(name, draft, json)?;
        self.finish(name, draft, json)
    }

    pub(crate) fn prepare(&self, name: &str, draft: &Draft, json: &str) -> Result<()> {
        // This must not create the file.
        let file = File::options().write(true).truncate(true).open(&draft.0);
        let written =
            file.and_then(|mut file| file.write_all(json.as_bytes()).and_then(|()| file.sync_all()));
        written.map_err(|error| self.unwritten(name, error))?;
        // A copy that comes late has a lower serial than the manifest, and does no harm.
        if name == FIRST { self.shut_others_out() } else { self.check_current() }
    }

    pub(crate) fn finish(&mut self, name: &str, draft: &Draft, json: &str) -> Result<()> {
        fs::rename(&draft.0, self.dir.join(name)).map_err(|error| self.unwritten(name, error))?;
        if name == FIRST {
            self.seen = Some(fingerprint(json.as_bytes()));
        }
        Ok(())
    }

    fn unwritten(&self, name: &str, error: std::io::Error) -> anyhow::Error {
        match error.kind() {
            ErrorKind::NotFound | ErrorKind::StaleNetworkFileHandle => overtaken(&self.dir).into(),
            _ => anyhow::Error::new(error).context(format!("cannot write {}", self.dir.join(name).display())),
        }
    }
}

impl Drop for Draft {
    fn drop(&mut self) {
        // It has become the manifest, or else the next writer removes it.
        let _gone = fs::remove_file(&self.0);
    }
}

fn overtaken(dir: &Path) -> blkrepl_api::Refusal {
    RefusalKind::Overtaken.with(format!(
        "this command has lost its lock on {}: another command has changed the backups, or the directory was \
         unmounted. Check that the storage is mounted with file locks, and try again",
        dir.display()
    ))
}

fn has_sum(json: &[u8]) -> bool {
    json[..json.len().min(HEAD_BYTES)].windows(6).any(|bytes| bytes == br#""sum":"#)
}

/// What tells one manifest from another. If it begins with its sum, the rest need not be read.
fn fingerprint(json: &[u8]) -> blake3::Hash {
    blake3::hash(if has_sum(json) { &json[..json.len().min(HEAD_BYTES)] } else { json })
}

/// Reads at most one byte more than `bytes_max`.
fn read(dir: &Path, name: &str, bytes_max: usize) -> Result<Option<Vec<u8>>> {
    let path = dir.join(name);
    let read = File::open(&path).and_then(|file| {
        let mut json = Vec::with_capacity(file.metadata()?.len().min(bytes_max as u64) as usize + 1);
        file.take(bytes_max as u64 + 1).read_to_end(&mut json).map(|_| json)
    });
    match read {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        read => read.map(Some).with_context(|| format!("cannot read {}", path.display())),
    }
}

fn parse(dir: &Path, name: &str, json: Result<Option<Vec<u8>>>) -> Result<Option<Manifest>> {
    json?.as_deref().map(Manifest::parse).transpose().map_err(|error| {
        let text = format!("{name} cannot be used: {error}");
        if error.is::<LaterFormat>() { anyhow!("{}/{text}", dir.display()) } else { Damage(text).into() }
    })
}
