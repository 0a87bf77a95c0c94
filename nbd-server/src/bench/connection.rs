//! One connection of the load generator, in the transmission phase.
//!
//! Each operation in flight has a slot; the slot's number is the request's handle. A slot begins its next operation as
//! soon as its previous operation is answered, and the next send carries all requests that have begun. Replies are
//! received in bulk; the data of reads is received and discarded.
//!
//! Invariants: a slot is in `unsent` at most once; replies are taken only for slots that wait for one.
//! Allocates nothing after [`BenchConnection::new`].

use std::collections::VecDeque;
use std::io::{ErrorKind, IoSlice};
use std::time::Instant;

use super::job::Workload;
use super::recorder::LatencyRecorder;
use crate::client::{NbdError, Sock};
use crate::proto::{self, REQUEST_LEN, RequestHeader, SIMPLE_REPLY_LEN};

/// Size of the receive buffer in bytes: about twice the replies to 32 reads of 4 KiB.
const STAGE_BYTES: usize = 256 << 10;
/// Most iovecs in one send.
const PIECES_MAX: usize = 256;

/// What a slot waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SlotState {
    Idle,
    Reading,
    Writing,
    /// The write has been answered, and the slot waits for the reply to the flush that follows it.
    Flushing,
}

#[derive(Clone, Copy, Debug)]
struct QueueSlot {
    state: SlotState,
    started: Instant,
    header: [u8; REQUEST_LEN],
}

pub(super) struct BenchConnection<'p> {
    job: Workload,
    payload: &'p [u8],
    slots: Vec<QueueSlot>,
    busy: usize,
    /// Slots whose request has not been sent completely.
    unsent: VecDeque<u32>,
    /// Bytes of the first request in `unsent` that have been sent.
    unsent_at: usize,
    /// The receive buffer. `stage[stage_at..stage_end]` is received but not parsed yet.
    stage: Vec<u8>,
    stage_at: usize,
    stage_end: usize,
    /// The slot of the read whose data is being received, and the number of bytes still to come.
    incoming: Option<(usize, usize)>,
}

impl<'p> BenchConnection<'p> {
    pub(super) fn new(job: Workload, depth: usize, payload: &'p [u8]) -> Self {
        let slot = QueueSlot { state: SlotState::Idle, started: Instant::now(), header: [0; REQUEST_LEN] };
        Self {
            job,
            payload,
            slots: vec![slot; depth],
            busy: 0,
            unsent: VecDeque::with_capacity(depth),
            unsent_at: 0,
            stage: vec![0; STAGE_BYTES],
            stage_at: 0,
            stage_end: 0,
            incoming: None,
        }
    }

    /// Begins an operation in every slot.
    pub(super) fn start_all(&mut self, recorder: &mut LatencyRecorder, now: Instant) {
        for index in 0..self.slots.len() {
            self.start(index, recorder, now);
        }
    }

    /// True if no operation is in flight, which means that the connection has finished its run.
    pub(super) fn is_idle(&self) -> bool {
        self.busy == 0
    }

    pub(super) fn wants_to_send(&self, sock: &Sock) -> bool {
        !self.unsent.is_empty() || sock.has_unsent()
    }

    fn start(&mut self, index: usize, recorder: &mut LatencyRecorder, now: Instant) {
        let Some(place) = recorder.next_place() else { return };
        let (state, command) = if place.reads {
            (SlotState::Reading, proto::NBD_CMD_READ)
        } else {
            (SlotState::Writing, proto::NBD_CMD_WRITE)
        };
        let fua = self.job.fua && !place.reads;
        let flags = if fua { proto::NBD_CMD_FLAG_FUA } else { 0 };
        self.slots[index].started = now;
        self.busy += 1;
        self.request(index, state, command, flags, place.offset, self.job.block_size);
    }

    fn request(&mut self, index: usize, state: SlotState, command: u16, flags: u16, offset: u64, len: u32) {
        let header = RequestHeader { flags, command, handle: index as u64, offset, len };
        let slot = &mut self.slots[index];
        slot.state = state;
        slot.header = header.encode();
        self.unsent.push_back(u32::try_from(index).expect("a depth fits 32 bits"));
    }

    /// Sends as many queued requests as the socket accepts without blocking.
    pub(super) fn send(&mut self, sock: &mut Sock) -> Result<(), NbdError> {
        while !self.unsent.is_empty() {
            let mut pieces = [IoSlice::new(&[]); PIECES_MAX];
            let mut used = 0;
            let mut skip = self.unsent_at;
            for &index in self.unsent.iter().take(PIECES_MAX / 2) {
                let (header, payload) = self.message(index);
                for piece in [header, payload] {
                    let rest = piece.get(skip..).unwrap_or_default();
                    skip = skip.saturating_sub(piece.len());
                    if !rest.is_empty() {
                        pieces[used] = IoSlice::new(rest);
                        used += 1;
                    }
                }
            }
            match sock.send(&pieces[..used]) {
                Ok(sent) => self.sent(sent),
                Err(e) if e.kind() == ErrorKind::WouldBlock => return Ok(()),
                Err(e) => return Err(NbdError::Disconnected(e.to_string())),
            }
        }
        match sock.flush() {
            Err(e) if e.kind() != ErrorKind::WouldBlock => Err(NbdError::Disconnected(e.to_string())),
            _ => Ok(()),
        }
    }

    fn message(&self, index: u32) -> (&[u8], &[u8]) {
        let slot = &self.slots[index as usize];
        (&slot.header, if slot.state == SlotState::Writing { self.payload } else { &[] })
    }

    fn sent(&mut self, bytes: usize) {
        self.unsent_at += bytes;
        while let Some(&index) = self.unsent.front() {
            let (header, payload) = self.message(index);
            let len = header.len() + payload.len();
            if self.unsent_at < len {
                return;
            }
            self.unsent_at -= len;
            self.unsent.pop_front();
        }
    }

    /// Receives and handles replies, blocking if `wait` is set. False if nothing arrived (before the timeout).
    pub(super) fn receive(
        &mut self,
        sock: &mut Sock,
        wait: bool,
        recorder: &mut LatencyRecorder,
    ) -> Result<bool, NbdError> {
        let got = self.receive_once(sock, wait, recorder)?;
        while sock.has_unread() {
            self.receive_once(sock, false, recorder)?;
        }
        Ok(got)
    }

    fn receive_once(
        &mut self,
        sock: &mut Sock,
        wait: bool,
        recorder: &mut LatencyRecorder,
    ) -> Result<bool, NbdError> {
        self.stage.copy_within(self.stage_at..self.stage_end, 0);
        self.stage_end -= self.stage_at;
        self.stage_at = 0;
        let got = match sock.receive(&mut self.stage[self.stage_end..], wait) {
            Ok(0) => return Err(NbdError::Disconnected("the server closed the connection".into())),
            Ok(got) => got,
            Err(e) if e.kind() == ErrorKind::WouldBlock => return Ok(false),
            Err(e) => return Err(NbdError::Disconnected(e.to_string())),
        };
        self.stage_end += got;
        let now = Instant::now();
        self.take_replies(recorder, now)?;
        recorder.tick(now)?;
        Ok(true)
    }

    fn take_replies(&mut self, recorder: &mut LatencyRecorder, now: Instant) -> Result<(), NbdError> {
        loop {
            let there = self.stage_end - self.stage_at;
            if let Some((index, missing)) = self.incoming.take() {
                let taken = there.min(missing);
                self.stage_at += taken;
                if taken < missing {
                    self.incoming = Some((index, missing - taken));
                    return Ok(());
                }
                self.finish(index, true, recorder, now);
                continue;
            }
            let Some(header) = self.stage[self.stage_at..self.stage_end].first_chunk::<SIMPLE_REPLY_LEN>()
            else {
                return Ok(());
            };
            let (error, handle) = proto::decode_simple_reply(header)
                .map_err(|magic| NbdError::Protocol(format!("a reply begins with {magic:#010x}")))?;
            if let Some(errno) = error {
                return Err(NbdError::Server(errno));
            }
            self.stage_at += SIMPLE_REPLY_LEN;
            self.reply(handle, recorder, now)?;
        }
    }

    fn reply(&mut self, handle: u64, recorder: &mut LatencyRecorder, now: Instant) -> Result<(), NbdError> {
        let unknown = || NbdError::Protocol(format!("a reply to request {handle}, which was not made"));
        let index = usize::try_from(handle).map_err(|_| unknown())?;
        match self.slots.get(index).map(|slot| slot.state) {
            None | Some(SlotState::Idle) => return Err(unknown()),
            Some(SlotState::Reading) => self.incoming = Some((index, self.job.block_size as usize)),
            Some(SlotState::Writing) if self.job.flush_after_write => {
                self.request(index, SlotState::Flushing, proto::NBD_CMD_FLUSH, 0, 0, 0);
            }
            Some(SlotState::Writing | SlotState::Flushing) => self.finish(index, false, recorder, now),
        }
        Ok(())
    }

    fn finish(&mut self, index: usize, reads: bool, recorder: &mut LatencyRecorder, now: Instant) {
        recorder.answered(reads, self.slots[index].started, now);
        self.slots[index].state = SlotState::Idle;
        self.busy -= 1;
        self.start(index, recorder, now);
    }

    /// Sends `NBD_CMD_DISC`. Errors are ignored, because the connection is closed right afterwards.
    pub(super) fn say_goodbye(&self, sock: &mut Sock) {
        let header =
            RequestHeader { flags: 0, command: proto::NBD_CMD_DISC, handle: u64::MAX, offset: 0, len: 0 };
        let _ = sock.send(&[IoSlice::new(&header.encode())]);
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::os::fd::OwnedFd;
    use std::os::unix::net::UnixStream;

    use super::super::cpu::CpuMeter;
    use super::super::job::Operations;
    use super::super::{BenchOptions, set_blocking};
    use super::*;
    use crate::proto::{NbdErrno, encode_simple_reply};

    const BLOCK: usize = 64;

    /// Creates a connection that has sent one request from each slot. Also returns its recorder, its socket, and the
    /// server's socket.
    fn connected(
        job: Workload,
        depth: usize,
        payload: &[u8],
    ) -> (BenchConnection<'_>, LatencyRecorder, Sock, UnixStream) {
        let (ours, server) = UnixStream::pair().unwrap();
        let mut sock = Sock::from(OwnedFd::from(ours));
        set_blocking(&sock).unwrap();
        let options = BenchOptions { warm_up: std::time::Duration::ZERO, ..BenchOptions::new(job, depth) };
        let places = Operations::new(job, 0, 1 << 20, 1);
        let mut recorder = LatencyRecorder::new(&options, places, CpuMeter::new(&[]).unwrap()).unwrap();
        let mut connection = BenchConnection::new(job, depth, payload);
        connection.start_all(&mut recorder, Instant::now());
        connection.send(&mut sock).unwrap();
        assert!(!connection.wants_to_send(&sock) && !connection.is_idle());
        (connection, recorder, sock, server)
    }

    fn job(read_percent: u8) -> Workload {
        Workload { read_percent, block_size: 64, ..Workload::default() }
    }

    fn next_request(server: &mut UnixStream) -> RequestHeader {
        let mut bytes = [0; REQUEST_LEN];
        server.read_exact(&mut bytes).unwrap();
        let header = RequestHeader::decode(&bytes).unwrap();
        if header.command == proto::NBD_CMD_WRITE {
            server.read_exact(&mut [0; BLOCK]).unwrap();
        }
        header
    }

    #[test]
    fn replies_may_come_in_any_order_and_in_pieces() {
        let payload = [7; BLOCK];
        let (mut connection, mut recorder, mut sock, mut server) = connected(job(100), 3, &payload);
        let handles: Vec<u64> = (0..3).map(|_| next_request(&mut server).handle).collect();
        let mut bytes = Vec::new();
        for handle in handles.iter().rev() {
            bytes.extend_from_slice(&encode_simple_reply(None, *handle));
            bytes.extend_from_slice(&[1; BLOCK]);
        }
        for piece in bytes.chunks(7) {
            server.write_all(piece).unwrap();
            assert!(connection.receive(&mut sock, true, &mut recorder).unwrap());
        }
        assert_eq!(recorder.report(1).reads, 3);
        connection.send(&mut sock).unwrap();
        let again: Vec<u64> = (0..3).map(|_| next_request(&mut server).handle).collect();
        assert_eq!(again, handles.iter().rev().copied().collect::<Vec<_>>(), "each slot goes on at once");
        assert!(!connection.receive(&mut sock, false, &mut recorder).unwrap());
    }

    #[test]
    fn a_write_and_its_flush_are_one_operation() {
        let payload = [7; BLOCK];
        let job = Workload { flush_after_write: true, ..job(0) };
        let (mut connection, mut recorder, mut sock, mut server) = connected(job, 1, &payload);
        let write = next_request(&mut server);
        assert_eq!(write.command, proto::NBD_CMD_WRITE);
        server.write_all(&encode_simple_reply(None, write.handle)).unwrap();
        connection.receive(&mut sock, true, &mut recorder).unwrap();
        assert_eq!(recorder.report(1).operations, 0);
        connection.send(&mut sock).unwrap();
        let flush = next_request(&mut server);
        assert_eq!((flush.command, flush.offset, flush.len), (proto::NBD_CMD_FLUSH, 0, 0));
        server.write_all(&encode_simple_reply(None, flush.handle)).unwrap();
        connection.receive(&mut sock, true, &mut recorder).unwrap();
        assert_eq!(recorder.report(1).operations, 1);
    }

    #[test]
    fn a_large_write_leaves_in_pieces_and_whole() {
        let payload: Vec<u8> = (0..1 << 20).map(|i: u32| u8::try_from(i % 251).unwrap()).collect();
        let (ours, mut server) = UnixStream::pair().unwrap();
        let mut sock = Sock::from(OwnedFd::from(ours));
        let job = Workload { block_size: 1 << 20, ..job(0) };
        let options = BenchOptions::new(job, 2);
        let places = Operations::new(job, 0, 1 << 21, 1);
        let mut recorder = LatencyRecorder::new(&options, places, CpuMeter::new(&[]).unwrap()).unwrap();
        let mut connection = BenchConnection::new(job, 2, &payload);
        connection.start_all(&mut recorder, Instant::now());
        let reader = std::thread::spawn(move || {
            let mut all = vec![0; 2 * (REQUEST_LEN + (1 << 20))];
            server.read_exact(&mut all).unwrap();
            all
        });
        while connection.wants_to_send(&sock) {
            connection.send(&mut sock).unwrap();
            std::thread::yield_now();
        }
        let all = reader.join().unwrap();
        for message in all.chunks(REQUEST_LEN + (1 << 20)) {
            assert_eq!(&message[REQUEST_LEN..], payload);
        }
    }

    #[test]
    fn what_is_no_reply_to_a_request_is_refused() {
        let payload = [7; BLOCK];
        for (reply, protocol) in [
            (encode_simple_reply(None, 1), true),
            (encode_simple_reply(None, u64::MAX), true),
            ([0; SIMPLE_REPLY_LEN], true),
            (encode_simple_reply(Some(NbdErrno::Io), 0), false),
        ] {
            let (mut connection, mut recorder, mut sock, mut server) = connected(job(0), 1, &payload);
            server.write_all(&reply).unwrap();
            let error = connection.receive(&mut sock, true, &mut recorder).unwrap_err();
            assert_eq!(matches!(error, NbdError::Protocol(_)), protocol, "{error}");
            assert_eq!(matches!(error, NbdError::Server(NbdErrno::Io)), !protocol, "{error}");
        }
    }
}
