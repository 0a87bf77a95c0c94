//! Writes that a disk falsifies, and reports as done.

use std::io;

use super::State;

/// How many writes are still to be falsified, and within how many bytes a misplaced write lands.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Lies {
    pub(super) left: u64,
    pub(super) span: u64,
}

impl State {
    /// Carries out a write. While there are lies left, every second write of several blocks is falsified.
    /// A heal writes a single block, and a replica whose heals are lost again and again rightly fails.
    pub(super) fn write(&mut self, offset: u64, bytes: &mut [u8], fua: bool) -> io::Result<()> {
        let len = bytes.len() as u64;
        if self.lies.left == 0 || !(8192..self.lies.span).contains(&len) || self.random.chance(1, 2) {
            return self.cache.write(offset, bytes, fua);
        }
        self.lies.left -= 1;
        self.counts.falsified += 1;
        match self.random.below(3) {
            0 => {
                let at = usize::try_from(self.random.below(len)).unwrap_or(0);
                bytes[at] ^= 1 << self.random.below(8);
                self.cache.write(offset, bytes, fua)
            }
            1 => self.cache.write(self.random.below(self.lies.span - len) / 4096 * 4096, bytes, fua),
            _ => Ok(()),
        }
    }
}
