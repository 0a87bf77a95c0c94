//! This node's verification records: one for each volume, in memory and in a file.
//!
//! The primary makes the records, and gives them to the other replicas' nodes. So the next primary can continue a run,
//! and no cluster state is needed. A record that is lost costs a result or some progress, never data.
//!
//! - `record`: how a record changes; `allocation`: which blocks need to be read;
//! - `operations/volume/verify` of `blkrepl-node`: the requests, and the task that does the work.

pub mod allocation;
pub mod record;

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use blkrepl_api::verify::{RunState, Summary, Version};
use blkrepl_core::types::VolumeId;
use blkrepl_host::sync::lock;
use blkrepl_host::task;
use blkrepl_membership::cluster::calls::payload::VerifyRecord;
use blkrepl_storage::durable;
use tokio::sync::Notify;

/// The records' directory within the node's directory. It cannot collide with a volume's file, whose name always has a
/// dot.
const DIRECTORY: &str = "verify";
/// The most bytes that are read from a record's file.
const FILE_BYTES_MAX: u64 = 1 << 20;

/// The verification records of this node, by volume.
pub struct Verifications {
    dir: PathBuf,
    records: Mutex<BTreeMap<VolumeId, VerifyRecord>>,
    turns: Mutex<BTreeMap<VolumeId, Arc<tokio::sync::Mutex<()>>>>,
    /// Held while a file is written.
    saving: Arc<tokio::sync::Mutex<()>>,
    /// Notified of each new record.
    pub changed: Notify,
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
        Self {
            dir,
            records: Mutex::new(records),
            turns: Default::default(),
            saving: Default::default(),
            changed: Default::default(),
        }
    }

    /// This node's record of the volume, if it has one.
    pub fn get(&self, volume: VolumeId) -> Option<VerifyRecord> {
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

    /// The lock that the primary holds while it changes the volume's record.
    pub fn turn(&self, volume: VolumeId) -> Arc<tokio::sync::Mutex<()>> {
        Arc::clone(lock(&self.turns).entry(volume).or_default())
    }

    /// Stores a record in memory. Returns false, and changes nothing, if the existing record is at least as new.
    pub fn take(&self, record: VerifyRecord) -> bool {
        let mut records = lock(&self.records);
        let is_newer = records.get(&record.volume).is_none_or(|known| known.version < record.version);
        if is_newer {
            records.insert(record.volume, record);
            self.changed.notify_one();
        }
        is_newer
    }

    /// Notes what a run is waiting for. The record's version stays, because another node may have the newest record.
    pub fn note_wait(&self, volume: VolumeId, why: &str) {
        if let Some(record) =
            lock(&self.records).get_mut(&volume).filter(|r| r.run.state == RunState::Running)
        {
            record.run.note = Some(format!("it waits: {why}"));
        }
    }

    /// Removes the record of a volume that has no replica here any more.
    pub async fn forget(&self, volume: VolumeId) {
        lock(&self.records).remove(&volume);
        lock(&self.turns).remove(&volume);
        self.save(volume).await;
    }

    /// Writes the volume's record to its file, or removes the file if there is no record.
    pub async fn save(&self, volume: VolumeId) {
        let saving = Arc::clone(&self.saving).lock_owned().await;
        let dir = self.dir.clone();
        let record = self.get(volume);
        let write = move || {
            let path = dir.join(format!("{volume}.json"));
            let written = record.map_or_else(|| durable::remove(&path), |record| write(&dir, &path, &record));
            if let Err(error) = written {
                tracing::warn!(file = %path.display(), %error, "the record of a verification is not saved");
            }
            drop(saving);
        };
        let _stopping = task::spawn_blocking(write).await;
    }
}

fn read(path: &Path) -> io::Result<VerifyRecord> {
    Ok(serde_json::from_reader(io::BufReader::new(File::open(path)?.take(FILE_BYTES_MAX)))?)
}

fn write(dir: &Path, path: &Path, record: &VerifyRecord) -> io::Result<()> {
    durable::create_dir_all(dir)?;
    durable::replace(path, &serde_json::to_vec(record)?)
}

#[cfg(test)]
mod tests {
    use blkrepl_api::verify::VerifyRun;

    use super::*;

    #[tokio::test]
    async fn the_newest_record_outlives_the_process_and_a_damaged_one_is_passed_over() {
        let dir = tempfile::tempdir().unwrap();
        let volume = VolumeId(u128::MAX);
        let record =
            |version| VerifyRecord { volume, version, run: VerifyRun::new(None, 4096, 5), last: None };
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
