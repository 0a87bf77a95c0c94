//! What a node knows of the verifications of its volumes: one record for each, in memory and in a file.
//!
//! The primary makes the records, and gives them to the other replicas' nodes. So whoever is primary next goes on, and
//! no cluster state is needed. A record that is lost costs a result or some progress, never data.
//!
//! - `record`: how a record changes; `allocation`: which blocks need to be read;
//! - `operate/verify`: the requests, and the task that does the work.

pub mod allocation;
pub mod record;

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use blkrepl_engine::durable;
use blkrepl_engine::types::VolumeId;
use tokio::sync::Notify;

use crate::admin::verify::{RunState, Summary, Version};
use crate::process::task;
use record::Record;

/// The records' directory within the node's. No file of a volume has a name without a dot.
const DIRECTORY: &str = "verify";
/// No more of a file is read.
const FILE_BYTES_MAX: u64 = 1 << 20;

/// The records of a node.
pub struct Verifications {
    dir: PathBuf,
    records: Mutex<BTreeMap<VolumeId, Record>>,
    turns: Mutex<BTreeMap<VolumeId, Arc<tokio::sync::Mutex<()>>>>,
    /// Held while a file is written.
    saving: Arc<tokio::sync::Mutex<()>>,
    /// Told of each new record.
    pub changed: Notify,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Verifications {
    /// Reads the records in a node's directory, and passes over damaged ones.
    pub fn load(node_dir: &Path) -> Self {
        let dir = node_dir.join(DIRECTORY);
        let paths = fs::read_dir(&dir).into_iter().flatten().flatten().map(|entry| entry.path());
        let mut records = BTreeMap::new();
        for path in paths.filter(|path| path.is_file() && path.extension().is_some_and(|end| end == "json")) {
            match read(&path) {
                Ok(record) => drop(records.insert(record.volume, record)),
                Err(error) => {
                    tracing::warn!(file = %path.display(), %error, "this record of a verification is not used");
                }
            }
        }
        let (turns, saving, changed) = Default::default();
        Self { dir, records: Mutex::new(records), turns, saving, changed }
    }

    /// The record of a volume.
    pub fn get(&self, volume: VolumeId) -> Option<Record> {
        lock(&self.records).get(&volume).cloned()
    }

    /// True if the volume's newest run has not ended.
    pub fn runs(&self, volume: VolumeId) -> bool {
        lock(&self.records).get(&volume).is_some_and(|record| record.run.state == RunState::Running)
    }

    /// The volumes that have a record.
    pub fn volumes(&self) -> Vec<VolumeId> {
        lock(&self.records).keys().copied().collect()
    }

    /// What `status` needs of each record.
    pub fn summaries(&self) -> Vec<(VolumeId, Version, Summary)> {
        lock(&self.records).values().map(|record| (record.volume, record.version, record.summary())).collect()
    }

    /// Held by whoever changes the volume's record as its primary.
    pub fn turn(&self, volume: VolumeId) -> Arc<tokio::sync::Mutex<()>> {
        Arc::clone(lock(&self.turns).entry(volume).or_default())
    }

    /// Takes a record into memory; false if the one that is there is as new.
    pub fn take(&self, record: Record) -> bool {
        let mut records = lock(&self.records);
        let is_newer = records.get(&record.volume).is_none_or(|known| known.version < record.version);
        if is_newer {
            records.insert(record.volume, record);
            self.changed.notify_one();
        }
        is_newer
    }

    /// Notes what a run waits for. That makes no newer record: another node may have the true one.
    pub fn note_wait(&self, volume: VolumeId, why: &str) {
        if let Some(record) =
            lock(&self.records).get_mut(&volume).filter(|r| r.run.state == RunState::Running)
        {
            record.run.note = Some(format!("it waits: {why}"));
        }
    }

    /// The volume has no replica here any more.
    pub async fn forget(&self, volume: VolumeId) {
        lock(&self.records).remove(&volume);
        lock(&self.turns).remove(&volume);
        self.save(volume).await;
    }

    /// Makes the volume's file say what memory does.
    pub async fn save(&self, volume: VolumeId) {
        let saving = Arc::clone(&self.saving).lock_owned().await;
        let (dir, record) = (self.dir.clone(), self.get(volume));
        let write = move || {
            let path = dir.join(format!("{volume}.json"));
            let written = record.map_or_else(|| fs::remove_file(&path), |record| write(&dir, &path, &record));
            if let Err(error) = written {
                tracing::warn!(file = %path.display(), %error, "the record of a verification is not saved");
            }
            drop(saving);
        };
        let _stopping = task::spawn_blocking(write).await;
    }
}

fn read(path: &Path) -> io::Result<Record> {
    Ok(serde_json::from_reader(io::BufReader::new(File::open(path)?.take(FILE_BYTES_MAX)))?)
}

fn write(dir: &Path, path: &Path, record: &Record) -> io::Result<()> {
    durable::create_dir_all(dir)?;
    durable::replace(path, &serde_json::to_vec(record)?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::admin::verify::Run;

    #[tokio::test]
    async fn the_newest_record_outlives_the_process_and_a_damaged_one_is_passed_over() {
        let (dir, volume) = (tempfile::tempdir().unwrap(), VolumeId(u128::MAX));
        let record = |version| Record { volume, version, run: Run::new(None, 4096, 5), last: None };
        let all = Verifications::load(dir.path());
        assert!(all.take(record((2, 1))));
        assert!(!all.take(record((1, 9))), "it is of an earlier primary");
        all.save(volume).await;
        fs::write(dir.path().join("verify/other.json"), "{\"volume\":").unwrap();
        let all = Verifications::load(dir.path());
        assert_eq!((all.volumes(), all.get(volume)), (vec![volume], Some(record((2, 1)))));
        all.forget(volume).await;
        assert_eq!(Verifications::load(dir.path()).volumes(), []);
    }
}
