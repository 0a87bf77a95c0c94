//! Writes runs to a volume.

use anyhow::Result;
use blkrepl_api::Admin;
use blkrepl_host::signals::Interrupt;
use blkrepl_nbd::{NbdError, Request};

use crate::Run;
use crate::link::{Connection, Link, Role};

/// A batch is flushed when it has this many bytes of data, or this many requests.
const BATCH_BYTES_MAX: u64 = 32 << 20;
const BATCH_REQUESTS_MAX: usize = 4096;
/// The most requests that wait for their answers.
const IN_FLIGHT_MAX: usize = 32;
/// The most zeroes in one request, in bytes. Some disks have to write them.
const ZEROES_LEN_MAX: u64 = 32 << 20;

/// The only writer of a volume. It keeps each run until a flush has covered it, and sends it again to a new primary.
pub struct VolumeWriter<'a> {
    link: Link<'a>,
    batch: Batch,
    /// The volume is known to hold only zeroes from this offset on, so none are written there.
    zero_from: u64,
}

impl<'a> VolumeWriter<'a> {
    /// Attaches this machine to the volume.
    pub fn open(admin: &'a Admin, volume: &str, interrupt: &'a Interrupt) -> Result<Self> {
        let mut link = Link::new(admin, volume, Role::writer()?, interrupt)?;
        link.with(|_| Ok(()))?;
        Ok(Self { link, batch: Batch::default(), zero_from: u64::MAX })
    }

    /// As [`Self::open`], for a new volume of this `size`. If that is one hole, no zeroes are written to it. A volume
    /// on a disk begins with whatever the disk held.
    pub fn to_fill(admin: &'a Admin, export: &str, size: u64, interrupt: &'a Interrupt) -> Result<Self> {
        let mut link = Link::new(admin, export, Role::reader(None, None), interrupt)?;
        let is_hole = link.data_bytes(size, 1)? == 0;
        link.close();
        let mut writer = Self::open(admin, export, interrupt)?;
        writer.zero_from = if is_hole { 0 } else { u64::MAX };
        Ok(writer)
    }

    /// Lets the next request open a new connection, which knows the volume's present size.
    pub fn follow_resize(&mut self) {
        self.link.abandon();
    }

    /// Writes a run, without waiting for the answer. Where runs overlap, the later one counts.
    pub fn write(&mut self, run: Run) -> Result<()> {
        if matches!(run, Run::Data { .. }) {
            self.zero_from = self.zero_from.max(run.end());
            self.batch.data_bytes += run.size();
            return self.add(run);
        }
        let end = run.end().min(self.zero_from);
        (run.offset()..end)
            .step_by(ZEROES_LEN_MAX as usize)
            .try_for_each(|offset| self.add(Run::Zeroes { offset, len: (end - offset).min(ZEROES_LEN_MAX) }))
    }

    /// Makes all runs durable on every replica.
    pub fn flush(&mut self) -> Result<()> {
        self.link.with(|connection| self.batch.flush(connection))?;
        self.batch = Batch::default();
        Ok(())
    }

    fn add(&mut self, run: Run) -> Result<()> {
        self.batch.runs.push(run);
        if self.batch.data_bytes >= BATCH_BYTES_MAX || self.batch.runs.len() >= BATCH_REQUESTS_MAX {
            return self.flush();
        }
        self.link.with(|mut connection| self.batch.send(&mut connection))
    }
}

impl Drop for VolumeWriter<'_> {
    fn drop(&mut self) {
        self.link.close();
    }
}

/// The runs since the last flush.
#[derive(Default)]
struct Batch {
    runs: Vec<Run>,
    data_bytes: u64,
    /// How many of the runs the present connection has sent, and for how many it has the answer.
    sent: usize,
    answered: usize,
}

impl Batch {
    fn send(&mut self, connection: &mut Connection<'_>) -> Result<(), NbdError> {
        if connection.is_new {
            self.sent = 0;
            self.answered = 0;
        }
        while self.sent < self.runs.len() {
            self.settle(connection, IN_FLIGHT_MAX - 1)?;
            connection.client.submit(match self.runs[self.sent] {
                Run::Data { offset, ref data } => Request::Write { offset, data, fua: false },
                Run::Zeroes { offset, len } => {
                    Request::WriteZeroes { offset, len: len as u32, fua: false, no_hole: false }
                }
            })?;
            self.sent += 1;
        }
        Ok(())
    }

    /// Waits until at most `open` requests are without an answer.
    fn settle(&mut self, connection: &mut Connection<'_>, open: usize) -> Result<(), NbdError> {
        while self.sent - self.answered > open {
            connection.answer()?.result.map_err(NbdError::Server)?;
            self.answered += 1;
        }
        Ok(())
    }

    fn flush(&mut self, mut connection: Connection<'_>) -> Result<(), NbdError> {
        self.send(&mut connection)?;
        self.settle(&mut connection, 0)?;
        connection.client.submit(Request::Flush)?;
        connection.answer()?.result.map(drop).map_err(NbdError::Server)
    }
}
