//! The two files of the manifest. A writer replaces only the manifest that it has read, even if it has lost its lock.
//!
//! A new manifest is written to a *draft*, a file with a name of its own. The writer then removes the drafts of all
//! other writers, compares the manifest with what it has read, and renames its draft. If it hangs before the rename,
//! the next writer removes that draft, and the file system refuses the rename.

use std::fs::{self, File};
use std::io::{ErrorKind, Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, anyhow, ensure};
use blkrepl_api::RefusalKind;
use blkrepl_host::random::random_id;

use crate::Damage;
use crate::manifest::{BYTES_MAX, Manifest};

/// The manifest. Every change replaces this file first.
pub(crate) const FIRST: &str = "manifest.json";
/// The copy that is read if the manifest is damaged.
pub(crate) const COPY: &str = "manifest-copy.json";

/// The manifest of a directory, as one command knows it.
pub(crate) struct ManifestFiles {
    dir: PathBuf,
    /// The hash of [`FIRST`] as it was last read or written; `None` if it was missing or unreadable.
    seen: Option<blake3::Hash>,
    /// How the names of this command's drafts begin.
    prefix: String,
}

/// The result of [`ManifestFiles::load`].
pub(crate) struct Loaded {
    pub(crate) files: ManifestFiles,
    pub(crate) manifest: Option<Manifest>,
    /// The two files are equal.
    pub(crate) are_twins: bool,
}

/// The file for a later manifest. It is removed with this value.
pub(crate) struct Draft(PathBuf);

impl ManifestFiles {
    pub(crate) fn load(dir: &Path) -> Result<Loaded> {
        let first = read(dir, FIRST);
        let copy = read(dir, COPY);
        let json = first.as_ref().ok().and_then(Option::as_deref);
        let seen = json.map(blake3::hash);
        let are_twins = json.is_some() && copy.as_ref().is_ok_and(|copy| copy.as_deref() == json);
        let copy = if are_twins { Ok(None) } else { parse(COPY, copy) };
        let found = match [parse(FIRST, first), copy] {
            [Ok(Some(first)), Ok(Some(copy))] => {
                Ok(Some(if copy.serial > first.serial { copy } else { first }))
            }
            [Ok(Some(found)), _] | [_, Ok(Some(found))] => Ok(Some(found)),
            [first, copy] => first.and(copy),
        };
        let mut manifest = found.map_err(|error| {
            if error.is::<Damage>() {
                return anyhow!(
                    "{}/{error}. qemu-img still opens the files beside it (docs/how-to/backup.md); write new backups \
                     to another directory",
                    dir.display()
                );
            }
            error
        })?;
        if let Some(manifest) = manifest.as_mut().filter(|manifest| manifest.is_old()) {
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
        parse(name, read(&self.dir, name))
    }

    /// Fails if another command has changed the manifest.
    pub(crate) fn check_current(&self) -> Result<()> {
        let now = match read(&self.dir, FIRST) {
            Err(_) if self.seen.is_none() => None,
            read => read?,
        };
        ensure!(now.as_deref().map(blake3::hash) == self.seen, overtaken(&self.dir));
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
            let is_draft = name.starts_with("manifest") && name.ends_with(".partial") && !name.contains('@');
            if is_draft && !name.starts_with(&self.prefix) {
                drafts.push(self.dir.join(&*name));
            }
        }
        Ok(drafts)
    }

    pub(crate) fn draft(&self) -> Result<Draft> {
        let path = self.dir.join(format!("{}{:08x}.partial", self.prefix, random_id()? as u32));
        let made = File::options().write(true).create_new(true).mode(0o600).open(&path);
        made.with_context(|| format!("cannot write {}", self.dir.join(FIRST).display()))?;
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
        self.shut_others_out()
    }

    pub(crate) fn finish(&mut self, name: &str, draft: &Draft, json: &str) -> Result<()> {
        fs::rename(&draft.0, self.dir.join(name)).map_err(|error| self.unwritten(name, error))?;
        if name == FIRST {
            self.seen = Some(blake3::hash(json.as_bytes()));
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

/// Reads at most one byte more than a manifest may have.
fn read(dir: &Path, name: &str) -> Result<Option<Vec<u8>>> {
    let path = dir.join(name);
    let mut json = Vec::new();
    match File::open(&path).and_then(|file| file.take(BYTES_MAX as u64 + 1).read_to_end(&mut json)) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        read => read.map(|_| Some(json)).with_context(|| format!("cannot read {}", path.display())),
    }
}

fn parse(name: &str, json: Result<Option<Vec<u8>>>) -> Result<Option<Manifest>> {
    let parsed = json?.as_deref().map(Manifest::parse).transpose();
    Ok(parsed.map_err(|error| Damage(format!("{name} cannot be used: {error}")))?)
}
