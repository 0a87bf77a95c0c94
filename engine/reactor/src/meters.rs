//! Counters and latency histograms that a volume records, and that any thread may read.
//!
//! The record of a request, and that of a disk operation, has its start time. The [`Stopwatch`] times messages.
//! All use the time of the core's last input, so timing needs no system call, no lock and no allocation.
//!
//! Never does: changing what the volume does.

use std::sync::Arc;
use std::time::Duration;

use blkrepl_core::replica::DiskErrorKind;
use blkrepl_core::tally::{Histogram, Tally};
use blkrepl_core::types::{Nanos, Reign};
use blkrepl_core::wire::PeerMsg;

use crate::client::{FrontOp, FrontRequest};

/// Most writes between replicas that are timed at once. If more are in flight, the later writes are not timed.
const WRITES_TIMED: usize = 256;
/// Most flushes between replicas that are timed at once. A primary has one flush in flight.
const FLUSHES_TIMED: usize = 4;
/// A timed message that stays unacknowledged for this long may lose its slot in [`Unacknowledged`] to a newer message.
const UNACKNOWLEDGED_TIMEOUT: Duration = Duration::from_secs(60);

/// What one replica has measured since it started.
#[derive(Debug, Default)]
pub struct Meters {
    /// Latency of clients' reads, from passing the request to the core until the core answers.
    pub reads: Histogram,
    /// Latency of clients' writes, write-zeroes and trims.
    pub writes: Histogram,
    /// Latency of clients' flushes.
    pub flushes: Histogram,
    /// Bytes that clients have read.
    pub read_bytes: Tally,
    /// Bytes of content that clients have written.
    pub written_bytes: Tally,
    /// Requests that the core answered with an error.
    pub failed_requests: Tally,
    /// The number of client requests that the core has not answered yet. Updated together with the published status.
    pub held_requests: Tally,
    /// When the core got the oldest request that it has not answered yet, by [`boot_time`](crate::boot_time); 0 if
    /// there is none.
    pub held_since: Tally,
    /// Latency of reads of the data object, for any purpose.
    pub disk_reads: Histogram,
    /// Latency of writes to the data object, including zeroing.
    pub disk_writes: Histogram,
    /// Latency of flushes of the data object.
    pub disk_flushes: Histogram,
    /// Latency of durable writes of metadata.
    pub metadata_writes: Histogram,
    /// Disk operations that ended with an I/O error.
    pub disk_errors: Tally,
    /// Disk operations that failed for lack of space.
    pub disk_full: Tally,
    /// On a primary: the time from sending a write until a secondary acknowledges it, recorded for each secondary.
    pub write_round_trips: Histogram,
    /// On a primary: the time from sending a flush until a secondary acknowledges it, recorded for each secondary.
    pub flush_round_trips: Histogram,
    /// On a secondary: the time from receiving a write until acknowledging it. This excludes the time on the network.
    pub followed_writes: Histogram,
    /// On a secondary: the time from receiving a flush until acknowledging it.
    pub followed_flushes: Histogram,
    /// Bytes of block content that this replica has sent in resyncs.
    pub resync_bytes: Tally,
}

impl Meters {
    /// Records the latency, size and outcome of an answered client request.
    pub(super) fn answered(&self, request: &FrontRequest, latency: Duration, succeeded: bool) {
        self.failed_requests.add(u64::from(!succeeded));
        let (histogram, bytes) = match request.op {
            FrontOp::Read => (&self.reads, Some(&self.read_bytes)),
            FrontOp::Write => (&self.writes, Some(&self.written_bytes)),
            FrontOp::Trim | FrontOp::WriteZeroes => (&self.writes, None),
            FrontOp::Flush => (&self.flushes, None),
            FrontOp::Cache | FrontOp::BlockStatus => return,
        };
        histogram.record(latency);
        if let Some(bytes) = bytes
            && succeeded
        {
            bytes.add(request.len);
        }
    }

    pub(super) fn disk_failed(&self, kind: DiskErrorKind) {
        match kind {
            DiskErrorKind::Io => self.disk_errors.add(1),
            DiskErrorKind::NoSpace => self.disk_full.add(1),
        }
    }
}

/// A message that waits for acknowledgements.
#[derive(Clone, Copy)]
struct Awaited {
    reign: Reign,
    number: u64,
    since: Nanos,
    acks: u32,
}

/// The send or receive times of unacknowledged writes or flushes, indexed by message number modulo the table's size.
/// One table serves both directions, because within one reign a replica either only sends or only receives them.
struct Unacknowledged(Vec<Option<Awaited>>);

impl Unacknowledged {
    fn place(&mut self, number: u64) -> &mut Option<Awaited> {
        let places = self.0.len() as u64;
        &mut self.0[(number % places) as usize]
    }

    /// Starts timing a message. If its slot holds another message of this reign that has not timed out, the new message
    /// is not timed. Replacing the older message instead would hide the slowest messages from the histogram.
    fn begin(&mut self, reign: Reign, number: u64, now: Nanos) {
        match self.place(number) {
            Some(same) if (same.reign, same.number) == (reign, number) => same.acks += 1,
            Some(other) if other.reign == reign && now.since(other.since) < UNACKNOWLEDGED_TIMEOUT => {}
            place => *place = Some(Awaited { reign, number, since: now, acks: 1 }),
        }
    }

    fn end(&mut self, reign: Reign, number: u64, now: Nanos, into: &Histogram) {
        let place = self.place(number);
        let Some(awaited) = place.as_mut().filter(|a| (a.reign, a.number) == (reign, number)) else { return };
        into.record(now.since(awaited.since));
        awaited.acks -= 1;
        if awaited.acks == 0 {
            *place = None;
        }
    }
}

/// Times the messages between the replicas of one volume. Runs on the reactor's thread.
pub(super) struct Stopwatch {
    meters: Arc<Meters>,
    writes: Unacknowledged,
    flushes: Unacknowledged,
}

impl Stopwatch {
    pub(super) fn new(meters: Arc<Meters>) -> Self {
        let writes = vec![None; WRITES_TIMED];
        let flushes = vec![None; FLUSHES_TIMED];
        Self { meters, writes: Unacknowledged(writes), flushes: Unacknowledged(flushes) }
    }

    pub(super) fn sent(&mut self, now: Nanos, message: &PeerMsg) {
        if let PeerMsg::Copy { payload, .. } = message {
            self.meters.resync_bytes.add(u64::from(payload.len));
        }
        self.passes(now, message, |meters| (&meters.followed_writes, &meters.followed_flushes));
    }

    pub(super) fn received(&mut self, now: Nanos, message: &PeerMsg) {
        self.passes(now, message, |meters| (&meters.write_round_trips, &meters.flush_round_trips));
    }

    /// Times a sent or received message. `acked` selects the histograms for write and flush acknowledgements that
    /// travel in this direction.
    fn passes(
        &mut self,
        now: Nanos,
        message: &PeerMsg,
        acked: impl FnOnce(&Meters) -> (&Histogram, &Histogram),
    ) {
        let (writes, flushes) = acked(&self.meters);
        match *message {
            PeerMsg::Write { reign, seq, .. } | PeerMsg::Zero { reign, seq, .. } => {
                self.writes.begin(reign, seq.0, now);
            }
            PeerMsg::WriteAck { reign, seq, more, .. } => {
                seq.and(more).for_each(|seq| self.writes.end(reign, seq.0, now, writes))
            }
            PeerMsg::Flush { reign, id } => self.flushes.begin(reign, id, now),
            PeerMsg::FlushAck { reign, id } => self.flushes.end(reign, id, now, flushes),
            _ => {}
        }
    }

    /// Forgets all timed messages when a peer session ends, because some acknowledgements will never come.
    pub(super) fn session_ends(&mut self) {
        self.writes.0.fill(None);
        self.flushes.0.fill(None);
    }
}

#[cfg(test)]
mod tests {
    use blkrepl_core::types::{BlockRange, LogIndex, SlotSet};
    use blkrepl_core::wire::WriteSeq;

    use super::*;

    fn write(seq: u64) -> PeerMsg {
        let blocks = BlockRange::between(0, 1);
        let missing = SlotSet(0);
        let config = LogIndex(1);
        PeerMsg::Zero { reign: Reign(1), seq: WriteSeq(seq), blocks, durable: false, missing, config }
    }

    fn ack(seq: u64) -> PeerMsg {
        PeerMsg::WriteAck { reign: Reign(1), seq: WriteSeq(seq), more: 0, stable: false }
    }

    fn times(histogram: &Histogram) -> (u64, u64) {
        (histogram.read().count(), histogram.read().sum_ns)
    }

    #[test]
    fn a_primary_times_the_round_trip_to_each_secondary_and_a_secondary_its_own_part() {
        let meters = Arc::new(Meters::default());
        let mut watch = Stopwatch::new(Arc::clone(&meters));
        watch.sent(Nanos(100), &write(1));
        watch.sent(Nanos(100), &write(1));
        for at in [110, 130, 1000] {
            watch.received(Nanos(at), &ack(1));
        }
        assert_eq!(times(&meters.write_round_trips), (2, 40), "two were awaited");
        watch.received(Nanos(1000), &PeerMsg::Flush { reign: Reign(2), id: 7 });
        watch.sent(Nanos(1005), &PeerMsg::FlushAck { reign: Reign(2), id: 7 });
        assert_eq!(times(&meters.followed_flushes), (1, 5));
        assert_eq!([times(&meters.followed_writes), times(&meters.flush_round_trips)], [(0, 0); 2]);
    }

    #[test]
    fn a_slow_write_keeps_its_place_until_its_session_ends() {
        let meters = Arc::new(Meters::default());
        let mut watch = Stopwatch::new(Arc::clone(&meters));
        let places = WRITES_TIMED as u64;
        let now = Nanos(500);
        watch.sent(Nanos(0), &write(1));
        watch.sent(Nanos(0), &write(2));
        watch.sent(now, &write(1 + places));
        watch.received(now, &ack(1 + places));
        watch.received(now, &ack(1));
        assert_eq!(times(&meters.write_round_trips), (1, 500));
        watch.session_ends();
        watch.sent(now, &write(2 + places));
        watch.received(now, &ack(2 + places));
        assert_eq!(times(&meters.write_round_trips), (2, 500));
    }
}
