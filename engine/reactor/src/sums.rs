//! Makes, extends and removes the files of a replica's checksums, on a separate thread, because that may block.

use std::path::PathBuf;
use std::sync::mpsc::{Receiver, Sender, channel};

use blkrepl_core::meta::{Part, SumsFill};
use blkrepl_core::replica::{DiskDone, DiskErrorKind, DiskOpId, DiskResult};
use blkrepl_storage::{OpenFile, create_sums, durable, extend_sums, sums_path};

use crate::disk::kind_of;
use crate::holes::Waker;

/// What is to be done to a file of sums.
pub(super) enum SumsJob {
    Create { len: u64, head: Vec<u8>, fill: SumsFill },
    Extend { from: u64, len: u64, fill: SumsFill },
    Remove,
}

/// The end of a [`SumsJob`], with the file if it is new.
pub(super) type SumsDone = (DiskDone, Option<(Part, OpenFile)>);

/// Runs each [`SumsJob`] on a thread of its own.
pub(super) struct SumsKeeper {
    /// The path of the replica's metadata file.
    meta: PathBuf,
    waker: Waker,
    /// Made with the first job, since most volumes have none.
    answers: Option<(Sender<SumsDone>, Receiver<SumsDone>)>,
    jobs: usize,
}

impl SumsKeeper {
    /// Creates a keeper that calls `waker` whenever a result is ready for [`Self::poll`].
    pub(super) fn new(meta: PathBuf, waker: Waker) -> Self {
        Self { meta, waker, answers: None, jobs: 0 }
    }

    pub(super) fn start(&mut self, id: DiskOpId, part: Part, job: SumsJob) {
        self.jobs += 1;
        let answers = &self.answers.get_or_insert_with(channel).0;
        let path = sums_path(&self.meta, part);
        let sender = answers.clone();
        let waker = self.waker.clone();
        let work = move || {
            let result = match job {
                SumsJob::Create { len, head, fill } => {
                    create_sums(&path, len, &head, fill).map(|file| Some((part, file)))
                }
                SumsJob::Extend { from, len, fill } => extend_sums(&path, from, len, fill).map(|()| None),
                SumsJob::Remove => durable::remove(&path).map(|()| None),
            };
            let answer = match result {
                Ok(opened) => (DiskDone::new(id, Ok(DiskResult::Done)), opened),
                Err(error) => {
                    tracing::error!(file = %path.display(), %error, "the file of checksums cannot be changed");
                    (DiskDone::new(id, Err(kind_of(&error))), None)
                }
            };
            // The receiver is gone if the volume has stopped.
            let _ended = sender.send(answer);
            waker();
        };
        if let Err(error) = std::thread::Builder::new().name("blkrepl-sums".into()).spawn(work) {
            tracing::warn!(%error, "no thread can be made to change a file of checksums");
            answers.send((DiskDone::new(id, Err(DiskErrorKind::Io)), None)).expect("the receiver is here");
            (self.waker)();
        }
    }

    /// The result of the next job that has ended.
    pub(super) fn poll(&mut self) -> Option<SumsDone> {
        if self.jobs == 0 {
            return None;
        }
        let answer = self.answers.as_ref()?.1.try_recv().ok()?;
        self.jobs -= 1;
        Some(answer)
    }
}
