//! How other threads wake a reactor: a list of the volumes that need a turn, and an eventfd that the ring reads.

use std::os::fd::OwnedFd;
use std::sync::{Mutex, MutexGuard, PoisonError};

use rustix::event::EventfdFlags;

use crate::error::ReactorError;
use crate::ring::Owner;

/// Locks a mutex and ignores poisoning. Every critical section is a single step, so a panic leaves the data valid.
pub(super) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The wake-ups of one reactor.
pub(super) struct Inbox {
    /// May name a volume twice, or a volume that has stopped.
    woken: Mutex<Vec<Owner>>,
    event: OwnedFd,
}

impl Inbox {
    pub(super) fn new() -> Result<Self, ReactorError> {
        let event = rustix::event::eventfd(0, EventfdFlags::CLOEXEC).map_err(|error| ReactorError::Io {
            action: "making an event descriptor",
            source: error.into(),
        })?;
        Ok(Self { woken: Mutex::default(), event })
    }

    /// Duplicates the eventfd, so that the ring can read it.
    pub(super) fn event(&self) -> Result<OwnedFd, ReactorError> {
        let copy = self.event.try_clone();
        copy.map_err(|source| ReactorError::Io { action: "copying an event descriptor", source })
    }

    /// Asks for a turn of one volume. Only the first call since [`Self::take`] makes a system call.
    pub(super) fn wake(&self, volume: Owner) {
        let mut woken = lock(&self.woken);
        woken.push(volume);
        let is_first = woken.len() == 1;
        drop(woken);
        if is_first {
            self.ring();
        }
    }

    /// Ends the reactor's wait.
    pub(super) fn ring(&self) {
        if let Err(error) = rustix::io::write(&self.event, &1_u64.to_ne_bytes()) {
            tracing::error!(%error, "a reactor cannot be woken");
        }
    }

    /// Exchanges the list of woken volumes for `empty`.
    pub(super) fn take(&self, empty: &mut Vec<Owner>) {
        std::mem::swap(&mut *lock(&self.woken), empty);
    }
}
