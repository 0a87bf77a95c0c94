//! Tells on standard error how far a transfer is.

use std::time::{Duration, Instant};

use blkrepl_api::size::bytes;
use blkrepl_host::console;

use crate::Run;

/// A shorter transfer prints no progress.
const FIRST_DELAY: Duration = Duration::from_secs(2);
/// Time between two lines.
const LINE_INTERVAL: Duration = Duration::from_secs(10);

/// The progress of one pass over a volume, from its first byte to its last.
pub struct Progress {
    what: String,
    size: u64,
    data_bytes: u64,
    percent: u8,
    begun: Instant,
    due: Duration,
}

impl Progress {
    /// `what` begins each line, such as `sending db@tue`. `size` is that of the volume.
    pub fn new(what: impl Into<String>, size: u64) -> Self {
        Self { what: what.into(), size, data_bytes: 0, percent: 0, begun: Instant::now(), due: FIRST_DELAY }
    }

    /// Counts a run, and prints a line if one is due.
    pub fn count(&mut self, run: &Run) {
        self.tell(run, run.end(), "volume");
    }

    /// As [`Self::count`], for runs in no order. The size is that of all data.
    pub fn count_data(&mut self, run: &Run) {
        self.tell(run, self.data_bytes, "data");
    }

    fn tell(&mut self, run: &Run, done: u64, whole: &str) {
        if matches!(run, Run::Data { .. }) {
            self.data_bytes += run.size();
        }
        self.percent = (done.saturating_mul(100) / self.size.max(1)).min(100) as u8;
        let age = self.begun.elapsed();
        if age >= self.due {
            self.due = age + LINE_INTERVAL;
            console::err(format_args!("{}: {}% of the {whole}, {}", self.what, self.percent, self.summary()));
        }
    }

    /// What is being done, and the percentage of it that is done.
    pub fn stage(&self) -> (&str, u8) {
        (&self.what, self.percent)
    }

    /// The bytes of data so far. Zeroes do not count.
    pub fn data_bytes(&self) -> u64 {
        self.data_bytes
    }

    /// The work so far, such as `1.5 GiB of data in 12.3 s`.
    pub fn summary(&self) -> String {
        format!("{} of data in {:.1} s", bytes(self.data_bytes), self.begun.elapsed().as_secs_f64())
    }
}
