//! Repeats the writes to the store that fail, because the error may pass. The core returns one only if no other member
//! can take over, so giving up would cost the only copy of the snapshots.

use std::collections::BTreeMap;
use std::time::Duration;

use blkrepl_core::replica::Cookie;
use blkrepl_core::types::Nanos;

/// The pause before a write is repeated.
const REPEAT_INTERVAL: Duration = Duration::from_millis(500);
/// For how long a write is repeated. Clients' writes wait meanwhile, and many clients give up after 30 s.
pub(crate) const REPEAT_TIMEOUT: Duration = Duration::from_secs(15);

#[derive(Clone, Debug)]
pub(crate) struct Write {
    pub(crate) offset: u64,
    pub(crate) bytes: Vec<u8>,
    pub(crate) fua: bool,
    began: Nanos,
    /// When the write is repeated, if it has failed.
    due: Option<Nanos>,
}

/// The writes to the store that have not succeeded yet.
#[derive(Debug, Default)]
pub(crate) struct Repeats(BTreeMap<Cookie, Write>);

impl Repeats {
    /// Keeps a write that goes to the core. A repetition of an earlier write must not undo it, and so gets its bytes.
    pub(crate) fn keep(&mut self, cookie: Cookie, offset: u64, bytes: Vec<u8>, fua: bool, now: Nanos) {
        let began = self.0.remove(&cookie).map_or(now, |before| before.began);
        for earlier in self.0.values_mut() {
            let start = offset.max(earlier.offset);
            let end = (offset + bytes.len() as u64).min(earlier.offset + earlier.bytes.len() as u64);
            if start < end {
                let within = |offset: u64| (start - offset) as usize..(end - offset) as usize;
                earlier.bytes[within(earlier.offset)].copy_from_slice(&bytes[within(offset)]);
            }
        }
        self.0.insert(cookie, Write { offset, bytes, fua, began, due: None });
    }

    /// Handles the core's reply to a request. Returns true if the request will be repeated.
    pub(crate) fn answered(&mut self, cookie: Cookie, has_failed: bool, now: Nanos) -> bool {
        match self.0.get_mut(&cookie) {
            Some(write) if has_failed && now.since(write.began) < REPEAT_TIMEOUT => {
                write.due = Some(now.after(REPEAT_INTERVAL));
                true
            }
            _ => {
                self.0.remove(&cookie);
                false
            }
        }
    }

    pub(crate) fn deadline(&self) -> Option<Nanos> {
        self.0.values().filter_map(|write| write.due).min()
    }

    /// The next repetition that is due. The caller carries it out before any other write.
    pub(crate) fn next(&self, now: Nanos) -> Option<(Cookie, Write)> {
        let (cookie, write) = self.0.iter().find(|(_, write)| write.due.is_some_and(|due| due <= now))?;
        Some((*cookie, write.clone()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_repeated_write_does_not_undo_a_later_one() {
        let mut repeats = Repeats::default();
        let now = Nanos(0);
        repeats.keep(Cookie(1), 10, vec![1; 4], true, now);
        repeats.keep(Cookie(2), 12, vec![2; 4], true, now);
        assert!(repeats.answered(Cookie(1), true, now) && !repeats.answered(Cookie(2), false, now));
        assert!(repeats.next(now).is_none());
        let (cookie, again) = repeats.next(repeats.deadline().unwrap()).unwrap();
        assert_eq!((cookie, again.bytes), (Cookie(1), vec![1, 1, 2, 2]));
    }
}
