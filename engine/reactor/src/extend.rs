//! Extends the data object, the metadata file and the file of sums of a replica when the volume grows.
//!
//! The system calls for that may block, and only recent kernels offer them through io_uring. A separate thread
//! therefore makes the calls, and wakes the volume when it is done.
//!
//! Never does: truncating or overwriting anything. If a data file has anything but zeroes beyond the end of the volume,
//! the extension fails, because that data is not blkrepl's. Zeroes there may be left from an interrupted growth.

use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::FileTypeExt;
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::mpsc::{Receiver, Sender, channel};

use blkrepl_core::meta::{Layout, sums_file_len};
use blkrepl_core::replica::{DiskDone, DiskErrorKind, DiskOpId, DiskResult};
use blkrepl_core::types::Geometry;
use blkrepl_storage::content::{end_of, is_blank};
use blkrepl_storage::{identity_of, reserve_sums};

use crate::disk::{TRUNCATED, kind_of};
use crate::holes::Waker;

/// Extends the data object and the metadata file of one replica, on a separate thread.
pub(super) struct Extender {
    file: Rc<OwnedFd>,
    path: PathBuf,
    meta: Rc<OwnedFd>,
    layout: Layout,
    waker: Waker,
    answers: (Sender<DiskDone>, Receiver<DiskDone>),
    /// The target geometry of the extension in progress.
    to: Option<Geometry>,
}

impl Extender {
    /// Creates an extender that calls `waker` whenever a result is ready for [`Self::poll`].
    pub(super) fn new(data: (Rc<OwnedFd>, PathBuf), meta: Rc<OwnedFd>, layout: Layout, waker: Waker) -> Self {
        let (file, path) = data;
        Self { file, path, meta, layout, waker, answers: channel(), to: None }
    }

    /// Starts the extension. [`Self::poll`] returns the result.
    pub(super) fn start(&mut self, id: DiskOpId, from: u64, to: Geometry, sums: Option<io::Result<OwnedFd>>) {
        assert!(self.to.replace(to).is_none(), "a data object is extended once at a time");
        let path = self.path.clone();
        let answers = self.answers.0.clone();
        let waker = self.waker.clone();
        let meta_len = self.layout.grown(&to).file_len();
        let run = move |data: File, meta: File| {
            let sums = sums.map_or(Ok(()), |sums| reserve_sums(&sums?.into(), sums_file_len(to.blocks())));
            let extended =
                sums.and_then(|()| lengthen(&meta, meta_len)).and_then(|()| extend(&data, from, to.size()));
            let result = extended.map_err(|error| {
                tracing::error!(file = %path.display(), size = to.size(), %error, "no room for a larger volume");
                kind_of(&error)
            });
            // The receiver is gone if the volume has stopped.
            let _ended = answers.send(DiskDone::new(id, result));
            waker();
        };
        let thread = std::thread::Builder::new().name("blkrepl-extend".into());
        let files = self.file.try_clone().and_then(|data| Ok((data, self.meta.try_clone()?)));
        let started = files.and_then(|(data, meta)| thread.spawn(move || run(data.into(), meta.into())));
        if let Err(error) = started {
            tracing::warn!(%error, "no thread can be made to extend a data object");
            self.answers.0.send(DiskDone::new(id, Err(DiskErrorKind::Io))).expect("the receiver is here");
            (self.waker)();
        }
    }

    /// Returns the result once the extension has ended. After a success, also returns the new geometry.
    pub(super) fn poll(&mut self) -> Option<(DiskDone, Option<Geometry>)> {
        let to = self.to?;
        let done = self.answers.1.try_recv().ok()?;
        self.to = None;
        let room = done.result.is_ok().then_some(to);
        Some((done, room))
    }
}

fn extend(data: &File, from: u64, to: u64) -> io::Result<DiskResult> {
    let is_device = data.metadata()?.file_type().is_block_device();
    let found = end_of(data)?;
    if is_device && found < to {
        return Err(io::Error::new(io::ErrorKind::StorageFull, format!("the device has {found} bytes")));
    }
    if !is_device {
        if found < from {
            return Err(io::Error::new(io::ErrorKind::UnexpectedEof, TRUNCATED));
        }
        if !is_blank(data, from)? {
            let text = format!("there is data behind byte {from}, where the volume ends");
            return Err(io::Error::new(io::ErrorKind::AlreadyExists, text));
        }
        lengthen(data, to)?;
    }
    Ok(DiskResult::Extended { identity: identity_of(data)?, zero: !is_device })
}

/// Makes a file at least `to` bytes long, durably. The new part is a hole.
fn lengthen(file: &File, to: u64) -> io::Result<()> {
    if end_of(file)? < to {
        file.set_len(to)?;
    }
    file.sync_all()
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt;
    use std::sync::Arc;

    use super::*;

    const SIZE: u64 = 1 << 20;

    fn file() -> File {
        let file = tempfile::tempfile().unwrap();
        file.set_len(SIZE).unwrap();
        file.write_all_at(&[7; 4096], SIZE - 4096).unwrap();
        file
    }

    #[test]
    fn a_file_gets_longer_and_keeps_what_it_has() {
        let file = file();
        for to in [SIZE + 4096, 3 * SIZE, 2 * SIZE] {
            let extended = extend(&file, SIZE, to).unwrap();
            assert!(matches!(extended, DiskResult::Extended { zero: true, .. }));
            assert!(end_of(&file).unwrap() >= to && is_blank(&file, SIZE).unwrap());
        }
        assert!(!is_blank(&file, SIZE - 4096).unwrap());
    }

    #[test]
    fn a_truncated_file_does_not_get_its_length_back() {
        let file = file();
        file.set_len(4096).unwrap();
        assert_eq!(extend(&file, SIZE, 2 * SIZE).unwrap_err().to_string(), TRUNCATED);
        assert_eq!(end_of(&file).unwrap(), 4096);
    }

    #[test]
    fn what_somebody_put_behind_the_volume_is_left_alone() {
        let file = file();
        // Zeroes beyond the end of the volume do not prevent the extension, even if they are allocated.
        file.write_all_at(&[0; 8192], SIZE).unwrap();
        extend(&file, SIZE, 2 * SIZE).unwrap();
        file.write_all_at(&[1], 4 * SIZE + 5).unwrap();
        let error = extend(&file, SIZE, 8 * SIZE).unwrap_err();
        assert!(error.to_string().contains("data behind byte 1048576"), "{error}");
        assert_eq!(end_of(&file).unwrap(), 4 * SIZE + 6);
    }

    #[test]
    fn the_volumes_thread_is_woken_for_the_answer() {
        let (woken, wakes) = channel();
        let wake = move || woken.send(()).unwrap();
        let of_size = |size| Geometry::new(size, 4096, 1 << 16).unwrap();
        let data = Rc::new(OwnedFd::from(file()));
        let meta = tempfile::tempfile().unwrap();
        let layout = Layout::new(&of_size(SIZE));
        let read = meta.try_clone().unwrap();
        let mut extender =
            Extender::new((data, "v.data".into()), Rc::new(meta.into()), layout, Arc::new(wake));
        assert!(extender.poll().is_none());
        let to = of_size(1000 * SIZE);
        extender.start(DiskOpId(5), SIZE, to, None);
        wakes.recv().unwrap();
        let (done, room) = extender.poll().unwrap();
        assert!(done.id == DiskOpId(5) && done.result.is_ok() && room == Some(to));
        assert_eq!(end_of(&read).unwrap(), layout.grown(&to).file_len());
        assert!(extender.poll().is_none());
    }
}
