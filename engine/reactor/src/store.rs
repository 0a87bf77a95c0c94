//! Makes, extends and removes the files of a replica's store, on a separate thread, because that may block for long.

use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::sync::mpsc::{Receiver, Sender, channel};

use blkrepl_core::meta::{DataIdentity, Layout};
use blkrepl_core::replica::{DiskDone, DiskErrorKind, DiskOpId, DiskResult};
use blkrepl_core::types::{Geometry, Store};
use blkrepl_storage::{OpenStore, StorePlace, reserve_change_map};

use crate::disk::kind_of;
use crate::holes::Waker;

/// What is to be done to the store.
pub(super) enum StoreJob {
    /// Make a new store. The change map in the replica's metadata file, which has this layout, gets its space too.
    Create {
        to: Store,
        meta: OwnedFd,
        layout: Layout,
    },
    Extend {
        to: Store,
        object: OwnedFd,
        meta: OwnedFd,
        identity: DataIdentity,
    },
    Remove,
}

/// The end of a [`StoreJob`].
pub(super) struct StoreDone {
    pub(super) done: DiskDone,
    /// The files of a new store.
    pub(super) opened: Option<OpenStore>,
    /// The store that the files now have room for.
    pub(super) ready: Option<Store>,
}

/// Runs one [`StoreJob`] at a time.
pub(super) struct StoreKeeper {
    place: StorePlace,
    waker: Waker,
    answers: (Sender<StoreDone>, Receiver<StoreDone>),
    is_busy: bool,
}

fn file_of(fd: &OwnedFd) -> io::Result<File> {
    fd.try_clone().map(File::from)
}

fn run(
    place: &StorePlace,
    geometry: &Geometry,
    job: StoreJob,
) -> io::Result<(DiskResult, Option<OpenStore>, Option<Store>)> {
    match job {
        StoreJob::Create { to, meta, layout } => {
            let open = place.create(to)?;
            let zero = place.extend(&file_of(&open.object.fd)?, &file_of(&open.meta.fd)?, geometry, to)?;
            reserve_change_map(&meta.into(), &layout)?;
            Ok((DiskResult::Extended { identity: open.identity, zero }, Some(open), Some(to)))
        }
        StoreJob::Extend { to, object, meta, identity } => {
            let zero = place.extend(&object.into(), &meta.into(), geometry, to)?;
            Ok((DiskResult::Extended { identity, zero }, None, Some(to)))
        }
        StoreJob::Remove => place.remove().map(|()| (DiskResult::Done, None, None)),
    }
}

fn failed(id: DiskOpId, kind: DiskErrorKind) -> StoreDone {
    StoreDone { done: DiskDone::new(id, Err(kind)), opened: None, ready: None }
}

impl StoreKeeper {
    /// Creates a keeper that calls `waker` whenever a result is ready for [`Self::poll`].
    pub(super) fn new(place: StorePlace, waker: Waker) -> Self {
        Self { place, waker, answers: channel(), is_busy: false }
    }

    /// Starts a job. `job` is an error if a descriptor could not be copied for it.
    pub(super) fn start(&mut self, id: DiskOpId, geometry: Geometry, job: io::Result<StoreJob>) {
        assert!(!std::mem::replace(&mut self.is_busy, true), "one job on the store at a time");
        let place = self.place.clone();
        let answers = self.answers.0.clone();
        let waker = self.waker.clone();
        let work = move || {
            let answer = match job.and_then(|job| run(&place, &geometry, job)) {
                Ok((result, opened, ready)) => {
                    StoreDone { done: DiskDone::new(id, Ok(result)), opened, ready }
                }
                Err(error) => {
                    tracing::error!(file = %place.path().display(), %error, "the snapshot space cannot be changed");
                    failed(id, kind_of(&error))
                }
            };
            // The receiver is gone if the volume has stopped.
            let _ended = answers.send(answer);
            waker();
        };
        if let Err(error) = std::thread::Builder::new().name("blkrepl-room".into()).spawn(work) {
            tracing::warn!(%error, "no thread can be made to change the snapshot space");
            self.answers.0.send(failed(id, DiskErrorKind::Io)).expect("the receiver is here");
            (self.waker)();
        }
    }

    /// The result of the job, once it has ended.
    pub(super) fn poll(&mut self) -> Option<StoreDone> {
        let answer = self.is_busy.then(|| self.answers.1.try_recv().ok()).flatten()?;
        self.is_busy = false;
        Some(answer)
    }
}
