//! What the far site of a mirror sends: its frames, and its token.

use blkrepl_cluster::ClusterOp;
use blkrepl_cluster::mirrors::{Dials, FarSite, Mirror, MirrorOp, MirrorSettings, Role};
use blkrepl_core::types::VolumeId;
use blkrepl_core::wire::Run;
use blkrepl_mirror::{BLOCK_LEN, Message, Release, Token, TokenVolume, wire};
use blkrepl_snapshots::ChangeSet;

use crate::Verdict;
use crate::seeds::Seed;

/// The control byte of a token. Any other is the kind of a frame, whose length is made good.
const TOKEN: u8 = 255;
const BLOCKS: u64 = 1 << 20;
const SETTINGS: MirrorSettings = MirrorSettings::every(60);

/// A frame or a token. Holds: what is read can be written and read again, and a message has at most 1 MiB of data.
///
/// # Panics
/// If that does not hold.
#[must_use]
pub fn mirror_frames(data: &[u8]) -> Verdict {
    let Some((&kind, body)) = data.split_first() else { return Verdict::Refused };
    if kind == TOKEN {
        let Ok(token) = String::from_utf8_lossy(body).parse::<Token>() else { return Verdict::Refused };
        assert_eq!(token.to_string().parse(), Ok(token));
        return Verdict::Accepted;
    }
    let [a, b, c, d] = (body.len() as u32).to_le_bytes();
    let head = [kind, a, b, c, d];
    let Ok(message) = wire::body_len(head).and_then(|_| wire::decode(head, body)) else {
        return Verdict::Refused;
    };
    let frame = wire::encode(&message).expect("what was read can be written");
    let (head, body) = frame.split_first_chunk().expect("a head");
    assert_eq!(wire::decode(*head, body).as_ref(), Ok(&message));
    if let Message::Data { bytes, .. } = &message {
        assert!(bytes.len() <= 1 << 20, "{} bytes of data", bytes.len());
    }
    let Message::Changes { pages, .. } = message else { return Verdict::Accepted };
    Verdict::of(ChangeSet::default().decode_pages(&pages, BLOCKS).is_some())
}

/// The command that makes a mirror of one volume.
pub(crate) fn creation(volume: VolumeId) -> ClusterOp {
    let far = FarSite { nodes: Vec::new(), dials: Dials::At(vec!["far:7100".into()]), pairing: None };
    let mirror = Box::new(Mirror::new(9, vec![volume], SETTINGS, far, Role::Source));
    ClusterOp::Mirror(MirrorOp::Create { name: "shop".into(), mirror })
}

pub(crate) fn seeds() -> Vec<Seed> {
    let frame = |message: Message| {
        let frame = wire::encode(&message).expect("a short message");
        [&frame[..1], &frame[wire::HEAD_LEN..]].concat()
    };
    let json = |text: &str| [&[0], text.as_bytes()].concat();
    let runs = vec![Run { start: 3, count: 1 }, Run { start: 9, count: 1 }];
    let data = frame(Message::Data { volume: 1, runs: runs.clone(), bytes: vec![7; 2 * BLOCK_LEN as usize] });
    let (pages, _) = ChangeSet::everything(100).encode_pages(0..BLOCKS, 1024);
    let token = Token {
        release: Release { version: "1".into(), oldest: 1, newest: 1 },
        id: 9,
        name: "shop".into(),
        volumes: vec![TokenVolume { name: "db".into(), size: 1 << 30 }],
        keys: Vec::new(),
        settings: SETTINGS,
        is_source: true,
        nodes: Vec::new(),
        dials: Dials::Never,
        secret: 5,
        is_for_far_site: false,
    };
    let settings = serde_json::to_string(&SETTINGS).expect("plain data");
    let role = serde_json::to_string(&Role::Source).expect("plain data");
    vec![
        ("hello", frame(Message::Hello { secret: Some(5), nodes: Vec::new(), volumes: 2 })),
        (
            "standing",
            json(&format!(
                r#"{{"Standing":{{"role":{role},"era":1,"settings":{settings},"nodes":[],"unsent":7}}}}"#
            )),
        ),
        ("holding", json(r#"{"Holding":{"position":null,"commons":[],"is_blank":true}}"#)),
        ("fetch", frame(Message::Fetch { volume: 0, start: 1, count: 9 })),
        ("refusal", json(r#"{"Refusal":{"kind":"refused","text":"no"}}"#)),
        ("zeroes", frame(Message::Zeroes { volume: 0, start: 1, count: 9 })),
        ("hashes", frame(Message::Hashes { volume: 0, runs, hashes: vec![1; 24] })),
        ("differ", frame(Message::Differ(vec![5]))),
        ("changes", frame(Message::Changes { volume: 0, pages })),
        ("token", [&[TOKEN], token.to_string().as_bytes()].concat()),
        ("refused-cut", data[..data.len() - 1].to_vec()),
        ("data", data),
    ]
}
