//! Tests of links. The test plays the node that dials, and two volumes in one reactor answer.

use blkrepl_core::wire::{FRAME_HEADER_LEN, SIGNAL_LEN, SIGNAL_MAGIC, Signal, WriteSeq, decode_slice};

use super::peers::{Peer, write_of};
use super::reactors::sharing;
use super::*;

/// The test's channel for each volume is the volume's index plus this.
const OWN: u64 = 1000;

enum Item {
    Signal(Signal),
    Frame(PeerMsg),
}

/// Reads a signal, or a frame without a body.
fn item(stream: &mut impl Read) -> Item {
    let mut bytes = [0; FRAME_HEADER_LEN];
    stream.read_exact(&mut bytes[..SIGNAL_LEN]).unwrap();
    if bytes.starts_with(&SIGNAL_MAGIC) {
        return Item::Signal(Signal::decode(bytes.first_chunk().unwrap()).unwrap());
    }
    stream.read_exact(&mut bytes[SIGNAL_LEN..]).unwrap();
    Item::Frame(decode_slice(&bytes, BufId(0)).unwrap().unwrap().0)
}

fn bytes_of(signal: Signal) -> Vec<u8> {
    let mut bytes = Vec::new();
    signal.encode(&mut bytes);
    bytes
}

fn carried(channel: u64, frames: &[u8]) -> Vec<u8> {
    [&bytes_of(Signal::Frames { channel, len: frames.len() }), frames].concat()
}

fn write(seq: u64) -> Vec<u8> {
    let content = pattern(4096, seq as u8);
    Peer::frame(&write_of(seq % 16, &content, 2 * seq + 1), &content)
}

fn ack(seq: u64) -> PeerMsg {
    PeerMsg::WriteAck { reign: Reign(1), seq: WriteSeq(2 * seq + 1), more: 0, stable: false }
}

/// The next signal on a link, other than `Alive`.
fn signal(link: &mut Peer) -> Signal {
    loop {
        match item(&mut link.stream) {
            Item::Signal(Signal::Alive) => {}
            Item::Signal(signal) => return signal,
            Item::Frame(frame) => panic!("{frame:?} is on the link without a channel"),
        }
    }
}

/// Two volumes with a session each, both of which have made their offer.
struct Pair {
    rigs: [Rig; 2],
    sessions: [Peer; 2],
    channels: [u64; 2],
    seq: u64,
}

impl Pair {
    fn new(kind: u32) -> Self {
        // A write to /dev/null completes when it is submitted, so both volumes answer in the same turn.
        let discards =
            |files: &mut VolumeFiles| files.data.fd = std::fs::File::create("/dev/null").unwrap().into();
        let rigs = [(); 2].map(|()| Rig::changed(1 << 20, sharing(1, kind), discards));
        let sessions = [0, 1].map(|at| Peer::connect(&rigs[at], 1));
        let mut pair = Self { rigs, sessions, channels: [0; 2], seq: 0 };
        while pair.channels.contains(&0) {
            pair.crowd();
            for (session, found) in pair.sessions.iter_mut().zip(&mut pair.channels) {
                // An offer follows the answer in the same send.
                assert!(matches!(item(&mut session.stream), Item::Frame(frame) if frame == ack(pair.seq)));
                session.stream.set_nonblocking(true).unwrap();
                let has_more = session.stream.peek(&mut [0]).is_ok();
                session.stream.set_nonblocking(false).unwrap();
                if has_more {
                    let Item::Signal(Signal::Offer { channel, .. }) = item(&mut session.stream) else {
                        panic!("no offer")
                    };
                    *found = channel;
                }
            }
        }
        pair
    }

    /// Sends each volume a write, while the reactor is held so that it finds both at once.
    fn crowd(&mut self) {
        self.seq += 1;
        assert!(self.seq < 200, "the sessions do not notice the crowd");
        let (held, is_held) = std::sync::mpsc::channel();
        let (go, wait) = std::sync::mpsc::channel::<()>();
        self.rigs[0].volume.begin_demote(move |_| {
            held.send(()).unwrap();
            wait.recv().unwrap_err();
        });
        is_held.recv().unwrap();
        self.sessions.iter_mut().for_each(|session| session.stream.write_all(&write(self.seq)).unwrap());
        drop(go);
    }

    fn link(&self, boot: u64) -> Peer {
        Peer::new(boot, |peer, socket| self.rigs[0].volume.link_connected(peer, socket))
    }

    /// A link to which the first `count` sessions are bound.
    fn bound(&self, count: usize) -> Peer {
        let mut link = self.link(1);
        for (own, channel) in (OWN..).zip(self.channels).take(count) {
            link.stream.write_all(&bytes_of(Signal::Bind { channel, own })).unwrap();
            assert_eq!(signal(&mut link), Signal::Bind { channel: own, own: channel });
        }
        link
    }
}

#[test]
fn a_crowd_of_small_answers_takes_the_link_and_anything_else_returns() {
    let mut pair = Pair::new(11);
    let mut link = pair.bound(2);
    for round in 0..3 {
        pair.crowd();
        let mut channels = Vec::new();
        for session in &mut pair.sessions {
            assert!(round > 0 || matches!(item(&mut session.stream), Item::Signal(Signal::Detour)));
            let Signal::Frames { channel, len: FRAME_HEADER_LEN } = signal(&mut link) else {
                panic!("no answer")
            };
            assert!(matches!(item(&mut link.stream), Item::Frame(frame) if frame == ack(pair.seq)));
            channels.push(channel);
        }
        channels.sort_unstable();
        assert_eq!(channels, [OWN, OWN + 1]);
    }
    pair.sessions[1].send(&PeerMsg::Ping, &[]);
    assert_eq!(signal(&mut link), Signal::Frames { channel: OWN + 1, len: SIGNAL_LEN });
    assert_eq!(signal(&mut link), Signal::Return);
    assert_eq!(pair.sessions[1].next().0, PeerMsg::Pong);
}

/// [R34]: here the frames on the link come late, and then early.
#[test]
fn r34_frames_keep_their_order_across_the_link() {
    let mut pair = Pair::new(12);
    let mut link = pair.bound(2);
    let session = &mut pair.sessions[0].stream;
    let log = &pair.rigs[0].shared;
    let before = log.count("message");
    let [pong, takeover] =
        [PeerMsg::Pong, PeerMsg::Takeover { reign: Reign(1) }].map(|frame| Peer::frame(&frame, &[]));
    let detour = bytes_of(Signal::Detour);
    let and_return = [takeover, bytes_of(Signal::Return)].concat();
    let pause = || std::thread::sleep(Duration::from_millis(100));
    session.write_all(&[&detour[..], &pong].concat()).unwrap();
    pause();
    link.stream.write_all(&carried(pair.channels[0], &and_return).repeat(2)).unwrap();
    pause();
    session.write_all(&[&pong[..], &detour, &pong].concat()).unwrap();
    eventually("all frames", || log.count("message") == before + 5);
    let kinds: Vec<_> =
        log.log().into_iter().filter_map(|line| line.strip_prefix("message 1 ").map(String::from)).collect();
    assert_eq!(kinds[before..], ["Takeover", "Pong", "Pong", "Takeover", "Pong"]);
}

#[test]
fn a_session_that_waits_or_ends_does_not_hold_up_the_link() {
    let mut pair = Pair::new(13);
    let mut link = pair.bound(2);
    let [first, second] = pair.channels;
    pair.sessions[1].stream.write_all(&bytes_of(Signal::Detour)).unwrap();
    let log = &pair.rigs[1].shared;
    let before = log.count("message");
    link.stream.write_all(&[carried(first, &write(1)), carried(second, &write(2))].concat()).unwrap();
    eventually("the second volume's write", || log.count("message") == before + 1);
    pair.sessions[0].stream.shutdown(std::net::Shutdown::Both).unwrap();
    eventually("the first session has ended", || pair.rigs[0].shared.count("down") == 1);
    link.stream.write_all(&[carried(first, &write(3)), carried(second, &write(4))].concat()).unwrap();
    eventually("its next write", || log.count("message") == before + 2);
    assert_eq!(pair.rigs[0].shared.count("message") as u64, pair.seq, "nothing of the link was delivered");
}

#[test]
fn a_link_that_ends_or_is_damaged_ends_its_sessions_and_no_other() {
    let endings: [&[u8]; 3] = [&[], &[7; SIGNAL_LEN], &bytes_of(Signal::Detour)];
    for (kind, bytes) in (14..).zip(endings) {
        let mut pair = Pair::new(kind);
        let mut link = pair.bound(1);
        link.stream.write_all(bytes).unwrap();
        if bytes.is_empty() {
            drop(link);
        }
        assert!(pair.sessions[0].is_closed());
        eventually("the node is told", || pair.rigs[0].hooks.lost.lock().unwrap().len() == 1);
        pair.sessions[1].send(&PeerMsg::Ping, &[]);
        assert_eq!(pair.sessions[1].next().0, PeerMsg::Pong);
    }
}

#[test]
fn a_damaged_or_cut_frame_on_a_link_ends_only_its_session() {
    let mut flipped = write(1);
    let cut = write(1)[..2000].to_vec();
    flipped[3000] ^= 1;
    for (kind, frame) in (17..).zip([flipped, cut]) {
        let mut pair = Pair::new(kind);
        let mut link = pair.bound(2);
        pair.sessions[0].stream.write_all(&bytes_of(Signal::Detour)).unwrap();
        link.stream.write_all(&carried(pair.channels[0], &frame)).unwrap();
        assert!(pair.sessions[0].is_closed());
        assert_eq!(pair.rigs[0].shared.count("message") as u64, pair.seq);
        pair.sessions[1].send(&PeerMsg::Ping, &[]);
        assert_eq!(pair.sessions[1].next().0, PeerMsg::Pong);
    }
}

/// [R2]: frames count only from the process with which the session was opened.
#[test]
fn r2_another_incarnation_cannot_use_a_sessions_channel() {
    let mut pair = Pair::new(19);
    let mut stranger = pair.link(2);
    let channel = pair.channels[0];
    let bytes =
        [bytes_of(Signal::Bind { channel, own: 1 }), carried(channel, &write(1)), vec![7; SIGNAL_LEN]];
    stranger.stream.write_all(&bytes.concat()).unwrap();
    // The damaged signal ends this link, after the reactor has read all that came before it.
    stranger.stream.read_to_end(&mut Vec::new()).unwrap();
    let mut link = pair.bound(1);
    pair.sessions[0].stream.write_all(&bytes_of(Signal::Detour)).unwrap();
    link.stream.write_all(&carried(channel, &Peer::frame(&PeerMsg::Ping, &[]))).unwrap();
    assert_eq!(pair.sessions[0].next().0, PeerMsg::Pong);
    assert_eq!(pair.rigs[0].shared.count("message") as u64, pair.seq + 1);
}
