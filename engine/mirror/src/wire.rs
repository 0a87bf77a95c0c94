//! The bytes of a [`Message`]: a head with the kind (1 byte) and the length of the body (4), and the body.
//!
//! TLS protects the bytes, so a frame has no checksum. Nothing is allocated before its length has been checked.

use blkrepl_core::types::VOLUME_SIZE_MAX;
use blkrepl_core::wire::Run;

use crate::message::{BLOCK_LEN, DATA_BLOCKS_MAX, HASH_LEN, Message, WINDOW_BLOCKS_MAX, count_of};
use crate::trouble::{Result, Trouble, TroubleKind};

/// The length of a frame's head in bytes.
pub const HEAD_LEN: usize = 5;
/// The longest body of data, and of any other frame, in bytes.
const DATA_LEN_MAX: usize = (1 << 20) + (8 << 10);
const OTHER_LEN_MAX: usize = 128 << 10;
/// The source shares its processors with its clients, so it takes zstd's quickest ordinary level.
const LEVEL: i32 = 1;

const JSON: u8 = 0;
const DATA: u8 = 1;
const PACKED_DATA: u8 = 2;
const HASHES: u8 = 3;
const DIFFER: u8 = 4;
const CHANGES: u8 = 5;

/// The frame of a message.
///
/// # Errors
/// The message cannot be written as JSON.
pub fn encode(message: &Message) -> Result<Vec<u8>> {
    let mut frame = vec![0; HEAD_LEN];
    let kind = match message {
        Message::Data { volume, runs, bytes } => {
            put_runs(&mut frame, *volume, runs);
            let packed = zstd::bulk::compress(bytes, LEVEL).ok().filter(|packed| packed.len() < bytes.len());
            frame.extend_from_slice(packed.as_ref().unwrap_or(bytes));
            if packed.is_some() { PACKED_DATA } else { DATA }
        }
        Message::Hashes { volume, runs, hashes } => {
            put_runs(&mut frame, *volume, runs);
            frame.extend_from_slice(hashes);
            HASHES
        }
        Message::Differ(bits) => {
            frame.extend_from_slice(bits);
            DIFFER
        }
        Message::Changes { volume, pages } => {
            put_runs(&mut frame, *volume, &[]);
            frame.extend_from_slice(pages);
            CHANGES
        }
        _ => {
            serde_json::to_writer(&mut frame, message).map_err(|error| TroubleKind::Site.with(error))?;
            JSON
        }
    };
    let len = (frame.len() - HEAD_LEN) as u32;
    frame[0] = kind;
    frame[1..HEAD_LEN].copy_from_slice(&len.to_le_bytes());
    Ok(frame)
}

/// Appends the volume (2 bytes), the number of runs (2), and each run as its first block (8) and its length (2).
fn put_runs(frame: &mut Vec<u8>, volume: usize, runs: &[Run]) {
    frame.extend([volume as u16, runs.len() as u16].map(u16::to_le_bytes).as_flattened());
    for run in runs {
        frame.extend(run.start.to_le_bytes());
        frame.extend((run.count as u16).to_le_bytes());
    }
}

/// The length of the body that follows a head.
///
/// # Errors
/// No frame is so long.
pub fn body_len(head: [u8; HEAD_LEN]) -> Result<usize> {
    let [kind, len @ ..] = head;
    let len = u32::from_le_bytes(len) as usize;
    let is_data = matches!(kind, DATA | PACKED_DATA);
    if len > if is_data { DATA_LEN_MAX } else { OTHER_LEN_MAX } {
        return Err(Trouble::violation(format!("a frame has {len} bytes")));
    }
    Ok(len)
}

/// The message of a frame.
///
/// # Errors
/// The frame is of no known kind, or breaks the format.
pub fn decode(head: [u8; HEAD_LEN], body: &[u8]) -> Result<Message> {
    // The parser's message may quote the far site.
    let message =
        if head[0] == JSON { serde_json::from_slice(body).ok() } else { decode_binary(head[0], body) };
    message.ok_or_else(|| Trouble::violation(format!("a frame of kind {} cannot be read", head[0])))
}

fn decode_binary(kind: u8, body: &[u8]) -> Option<Message> {
    if kind == DIFFER {
        return Some(Message::Differ(body.to_vec()));
    }
    let (volume, runs, rest) = take_runs(body)?;
    let count = count_of(&runs);
    match kind {
        DATA | PACKED_DATA if (1..=DATA_BLOCKS_MAX).contains(&count) => {
            let len = (count * BLOCK_LEN) as usize;
            let bytes = if kind == DATA { rest.to_vec() } else { zstd::bulk::decompress(rest, len).ok()? };
            (bytes.len() == len).then_some(Message::Data { volume, runs, bytes })
        }
        HASHES if (1..=WINDOW_BLOCKS_MAX).contains(&count) && rest.len() == count as usize * HASH_LEN => {
            Some(Message::Hashes { volume, runs, hashes: rest.to_vec() })
        }
        CHANGES if runs.is_empty() => Some(Message::Changes { volume, pages: rest.to_vec() }),
        _ => None,
    }
}

/// The volume, the runs and the rest of a body; `None` unless the runs ascend within the largest volume.
fn take_runs(body: &[u8]) -> Option<(usize, Vec<Run>, &[u8])> {
    let (&[a, b, c, d], rest) = body.split_first_chunk()?;
    let (listed, rest) = rest.split_at_checked(usize::from(u16::from_le_bytes([c, d])) * 10)?;
    let mut runs = Vec::new();
    let mut end = 0;
    for &[start @ .., low, high] in listed.as_chunks::<10>().0 {
        let run = Run { start: u64::from_le_bytes(start), count: u16::from_le_bytes([low, high]).into() };
        let is_next = run.start >= end && run.count > 0;
        end =
            run.start.checked_add(run.count).filter(|end| is_next && *end <= VOLUME_SIZE_MAX / BLOCK_LEN)?;
        runs.push(run);
    }
    Some((u16::from_le_bytes([a, b]).into(), runs, rest))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::message::Release;

    fn read(frame: &[u8]) -> Result<Message> {
        let (head, body) = frame.split_first_chunk().unwrap();
        assert_eq!(body_len(*head)?, body.len());
        decode(*head, body)
    }

    fn scattered(count: u64) -> Vec<Run> {
        (0..count).map(|at| Run { start: 2 * at, count: 1 }).collect()
    }

    #[test]
    fn the_largest_messages_fit_their_frames_and_scattered_blocks_cost_little() {
        let mut noise = vec![0; 1 << 20];
        blake3::Hasher::new().finalize_xof().fill(&mut noise);
        let data = Message::Data { volume: 63, runs: scattered(DATA_BLOCKS_MAX), bytes: noise };
        let hashes = vec![7; WINDOW_BLOCKS_MAX as usize * HASH_LEN];
        let hashes = Message::Hashes { volume: 1, runs: scattered(WINDOW_BLOCKS_MAX), hashes };
        let packed = Message::Data { volume: 0, runs: scattered(2), bytes: vec![1; 8192] };
        assert!(encode(&data).unwrap().len() < (1 << 20) + (1 << 20) / 100);
        assert!(encode(&packed).unwrap().len() < 100);
        for message in [data, hashes, packed, Message::Differ(vec![1]), Message::Rest] {
            assert_eq!(read(&encode(&message).unwrap()), Ok(message));
        }
    }

    #[test]
    fn frames_that_lie_about_their_lengths_are_refused() {
        assert!(body_len([JSON, 0, 0, 16, 0]).is_err());
        let backwards = vec![Run { start: 1, count: 1 }, Run { start: 0, count: 1 }];
        let beyond = vec![Run { start: u64::MAX, count: 2 }];
        for (runs, len) in [(scattered(1), 1 << 20), (scattered(2), 4096), (backwards, 8192), (beyond, 8192)]
        {
            assert!(read(&encode(&Message::Data { volume: 0, runs, bytes: vec![0; len] }).unwrap()).is_err());
        }
    }

    #[test]
    fn releases_without_a_common_protocol_say_which_to_upgrade() {
        let later = |oldest| Release { version: "9.0".into(), oldest, newest: 4 };
        assert_eq!(Release::ours().agree(&later(1)), Ok(3));
        let refusal = Release::ours().agree(&later(4)).unwrap_err();
        assert_eq!(later(4).agree(&Release::ours()), Err(refusal.clone()));
        assert!(refusal.text.contains("and 9.0 cannot mirror") && refusal.text.contains("upgrade the older"));
        // What every release has to read.
        let told = br#"{"Refusal":{"kind":"unheard_of","text":"no","more":1}}"#;
        assert_eq!(decode([JSON, 0, 0, 0, 0], told), Ok(Message::Refusal(TroubleKind::Site.with("no"))));
    }
}
