//! What makes the floor the *duty floor*: the least work for the duties that blkrepl has beside moving bytes. It pays
//! for each duty, and acts on no result.

use std::hint::black_box;

use blkrepl_core::tally::Histogram;
use blkrepl_core::types::Nanos;
use blkrepl_reactor::boot_time;

const PLACES: u64 = 4096;

pub(super) struct Duties {
    /// Read once in each turn.
    now: Nanos,
    lease: Nanos,
    /// The range lock: requests in flight, by the low bits of their blocks.
    locked: Vec<u32>,
    /// A bit for each MiB.
    intents: Vec<u64>,
    /// Of the request, the disk and the round trip.
    latencies: [Histogram; 3],
}

fn places(offset: u64, len: u32) -> impl Iterator<Item = usize> {
    (offset / 4096..(offset + u64::from(len)).div_ceil(4096)).map(|block| (block % PLACES) as usize)
}

impl Duties {
    pub(super) fn new(size: u64) -> Self {
        let locked = vec![0; PLACES as usize];
        let intents = vec![0; (size >> 26) as usize + 1];
        Self { now: boot_time(), lease: Nanos(u64::MAX), locked, intents, latencies: Default::default() }
    }

    pub(super) fn begin_turn(&mut self) {
        self.now = boot_time();
    }

    /// Locks the blocks of a request, and returns when it began.
    pub(super) fn begin(&mut self, offset: u64, len: u32) -> Nanos {
        places(offset, len).for_each(|place| self.locked[place] = black_box(self.locked[place]) + 1);
        self.now
    }

    /// Sets the intent bit, and computes the CRCs of the content and of two frame headers.
    pub(super) fn write(&mut self, offset: u64, content: &[u8]) {
        if let Some(word) = self.intents.get_mut((offset >> 26) as usize) {
            *word = black_box(*word) | 1 << ((offset >> 20) % 64);
        }
        black_box([content, &[0; 60], &[0; 60]].map(|bytes| crc32fast::hash(black_box(bytes))));
    }

    pub(super) fn end(&mut self, offset: u64, len: u32, began: Nanos) {
        places(offset, len).for_each(|place| self.locked[place] -= 1);
        black_box(self.now < black_box(self.lease));
        self.latencies.iter().for_each(|histogram| histogram.record(self.now.since(began)));
    }
}
