//! The TLS record layer for a connection after its handshake (RFC 8446, sections 4.6 and 5), working in the caller's
//! buffers.
//!
//! rustls would copy each record twice and allocate for it. Here a record is decrypted (opened) in the receive buffer,
//! and encrypted (sealed) in the send buffer. The ciphers come from the `ring` crate, and rustls derives the keys.
//!
//! Invariants: no nonce is used twice with a key; no AES key protects more than [`KEY_BYTES_MAX`]; after an error the
//! caller ends the connection.

use std::fmt;

use ring::aead::{self, Aad, LessSafeKey, Nonce, UnboundKey};
use rustls::client::ClientConnectionData;
use rustls::kernel::KernelConnection;
use rustls::server::ServerConnectionData;
use rustls::{ConnectionTrafficSecrets, ExtractedSecrets};

use crate::TlsError;

/// Length of a TLS record's header in bytes.
pub(super) const HEADER_LEN: usize = 5;
/// Most bytes of plaintext in one TLS record.
pub const PLAIN_LEN_MAX: usize = 1 << 14;
/// Longest TLS record in bytes, including its header.
pub const RECORD_LEN_MAX: usize = HEADER_LEN + PLAIN_LEN_MAX + 256;
/// Most bytes that one AES-GCM key may encrypt: 2^24 full records, which is below the limit of RFC 8446, section 5.5.
pub const KEY_BYTES_MAX: u64 = 1 << 38;

const CHANGE_CIPHER_SPEC: u8 = 20;
const ALERT: u8 = 21;
pub(super) const HANDSHAKE: u8 = 22;
const DATA: u8 = 23;
const NEW_SESSION_TICKET: u8 = 4;
const KEY_UPDATE: u8 = 24;
/// Longest handshake message that is accepted after the handshake. Only a session ticket can be this long.
const MESSAGE_LEN_MAX: usize = 1 << 17;

/// Length of a record with its header; `None` if this is not the header of a record.
pub(super) fn len_of(header: &[u8; HEADER_LEN]) -> Option<usize> {
    let len = HEADER_LEN + usize::from(u16::from_be_bytes([header[3], header[4]]));
    ((CHANGE_CIPHER_SPEC..=DATA).contains(&header[0]) && header[1] == 3 && len <= RECORD_LEN_MAX)
        .then_some(len)
}

/// The key schedule of rustls, which derives the next traffic keys.
pub(super) enum Schedule {
    Client(KernelConnection<ClientConnectionData>),
    Server(KernelConnection<ServerConnectionData>),
}

/// The key and sequence number for one direction of a connection.
pub(super) struct Direction {
    pub(super) secrets: ConnectionTrafficSecrets,
    /// Number of the next record.
    pub(super) sequence: u64,
    key: LessSafeKey,
    iv: [u8; aead::NONCE_LEN],
    /// How many more bytes the key may encrypt before it reaches its usage limit.
    left: u64,
}

impl Direction {
    fn new((sequence, secrets): (u64, ConnectionTrafficSecrets)) -> Result<Self, TlsError> {
        let unknown = || TlsError::material("a cipher that was not offered");
        let (algorithm, key, iv, left) = match &secrets {
            ConnectionTrafficSecrets::Aes128Gcm { key, iv } => (&aead::AES_128_GCM, key, iv, KEY_BYTES_MAX),
            ConnectionTrafficSecrets::Aes256Gcm { key, iv } => (&aead::AES_256_GCM, key, iv, KEY_BYTES_MAX),
            ConnectionTrafficSecrets::Chacha20Poly1305 { key, iv } => {
                (&aead::CHACHA20_POLY1305, key, iv, u64::MAX)
            }
            _ => return Err(unknown()),
        };
        let key = LessSafeKey::new(UnboundKey::new(algorithm, key.as_ref()).map_err(|_| unknown())?);
        let iv = iv.as_ref().try_into().map_err(|_| unknown())?;
        Ok(Self { secrets, sequence, key, iv, left })
    }

    fn next_nonce(&mut self) -> Result<Nonce, TlsError> {
        let mut nonce = self.iv;
        let [_, _, _, _, low @ ..] = &mut nonce;
        *low = (u64::from_be_bytes(*low) ^ self.sequence).to_be_bytes();
        self.sequence = self.sequence.checked_add(1).ok_or(TlsError::Spent)?;
        Ok(Nonce::assume_unique_for_key(nonce))
    }

    fn seal(&mut self, kind: u8, out: &mut Vec<u8>, fill: impl FnOnce(&mut Vec<u8>)) -> Result<(), TlsError> {
        let at = out.len();
        out.extend_from_slice(&[DATA, 3, 3, 0, 0]);
        fill(out);
        assert!(out.len() - at - HEADER_LEN <= PLAIN_LEN_MAX, "more than a record holds");
        out.push(kind);
        let (header, body) = out[at..].split_at_mut(HEADER_LEN);
        let len = u16::try_from(body.len() + aead::MAX_TAG_LEN).expect("a record is short");
        header[3..].copy_from_slice(&len.to_be_bytes());
        let nonce = self.next_nonce()?;
        let tag = self.key.seal_in_place_separate_tag(nonce, Aad::from(header), body);
        out.extend_from_slice(tag.map_err(|_| TlsError::Spent)?.as_ref());
        // The authentication tag uses one more cipher block of the key's limit.
        self.left = self.left.saturating_sub(u64::from(len) + 16);
        Ok(())
    }
}

/// The lengths of a record that [`Records::open`] has decrypted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DecryptedRecord {
    /// Length of the encrypted record in bytes, including its header.
    pub record_len: usize,
    /// Bytes of application data in the record; 0 for an alert or a handshake message.
    pub len: usize,
}

/// The TLS record layer of one connection: it encrypts and decrypts records, and updates the keys.
pub struct Records {
    schedule: Schedule,
    pub(super) tx: Direction,
    pub(super) rx: Direction,
    /// The other end can handle a key update, so this end may send one.
    may_update: bool,
    /// The other end has requested a key update.
    update_asked: bool,
    /// The received part of an incomplete handshake message.
    message: Vec<u8>,
    closed: bool,
}

impl fmt::Debug for Records {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Records").finish_non_exhaustive()
    }
}

impl Records {
    pub(super) fn new(
        keys: ExtractedSecrets,
        schedule: Schedule,
        may_update: bool,
    ) -> Result<Self, TlsError> {
        let tx = Direction::new(keys.tx)?;
        let rx = Direction::new(keys.rx)?;
        Ok(Self { schedule, tx, rx, may_update, update_asked: false, message: Vec::new(), closed: false })
    }

    /// Encrypts the data that `fill` appends to `out`, at most [`PLAIN_LEN_MAX`] bytes, as one record. Appends a key
    /// update first if one is due.
    ///
    /// # Errors
    /// [`TlsError::Spent`]: the key has reached its limit, and cannot be updated.
    pub fn seal(&mut self, out: &mut Vec<u8>, fill: impl FnOnce(&mut Vec<u8>)) -> Result<(), TlsError> {
        if self.tx.left == 0 && !self.may_update {
            return Err(TlsError::Spent);
        }
        if self.tx.left == 0 || self.update_asked {
            self.tx.seal(HANDSHAKE, out, |out| out.extend_from_slice(&[KEY_UPDATE, 0, 0, 1, 0]))?;
            self.tx = Direction::new(match &mut self.schedule {
                Schedule::Client(schedule) => schedule.update_tx_secret(),
                Schedule::Server(schedule) => schedule.update_tx_secret(),
            }?)?;
            self.update_asked = false;
        }
        self.tx.seal(DATA, out, fill)
    }

    /// Appends a `close_notify` alert, which says that nothing more follows.
    ///
    /// # Errors
    /// [`TlsError::Spent`]: the key cannot encrypt another record.
    pub fn seal_end(&mut self, out: &mut Vec<u8>) -> Result<(), TlsError> {
        self.tx.seal(ALERT, out, |out| out.extend_from_slice(&[1, 0]))
    }

    /// Decrypts the record that begins at `buf[at]`, and puts its data at the start of `buf`. The bytes after the
    /// record stay unchanged. Returns `None` if the record is incomplete.
    ///
    /// # Errors
    /// The record is forged, violates the protocol, or is a fatal alert. The caller must close the connection.
    pub fn open(&mut self, buf: &mut [u8], at: usize) -> Result<Option<DecryptedRecord>, TlsError> {
        let Some(&header) = buf[at..].first_chunk::<HEADER_LEN>() else { return Ok(None) };
        let record_len = match len_of(&header) {
            Some(len) if header[0] == DATA => len,
            _ => return Err(TlsError::Forged),
        };
        let Some(buf) = buf.get_mut(..at + record_len) else { return Ok(None) };
        let nonce = self.rx.next_nonce()?;
        let inner = self.rx.key.open_within(nonce, Aad::from(header), buf, at + HEADER_LEN..);
        let inner = inner.map_err(|_| TlsError::Forged)?;
        // Zero padding may follow the content type.
        let len =
            inner.iter().rposition(|byte| *byte != 0).ok_or(TlsError::Protocol("a record of no kind"))?;
        if inner.len() > PLAIN_LEN_MAX + 1 {
            return Err(TlsError::Protocol("a record is too long"));
        }
        let len = match (inner[len], &inner[..len]) {
            _ if self.closed => 0,
            (HANDSHAKE, part) => self.take_messages(part).map(|()| 0)?,
            _ if !self.message.is_empty() => return Err(TlsError::Protocol("a message is interrupted")),
            (DATA, _) => len,
            (ALERT, [_, 0]) => {
                self.closed = true;
                0
            }
            (ALERT, [_, code]) => return Err(TlsError::Alert(*code)),
            _ => return Err(TlsError::Protocol("a record of an unknown kind")),
        };
        Ok(Some(DecryptedRecord { record_len, len }))
    }

    /// True once the other end has sent `close_notify`, after which it sends no more data.
    #[must_use]
    pub fn is_closed(&self) -> bool {
        self.closed
    }

    fn take_messages(&mut self, part: &[u8]) -> Result<(), TlsError> {
        self.message.extend_from_slice(part);
        while let Some(&[kind, a, b, c]) = self.message.first_chunk() {
            let len = 4 + u32::from_be_bytes([0, a, b, c]) as usize;
            match (kind, &self.schedule) {
                (NEW_SESSION_TICKET, Schedule::Client(_)) if len <= MESSAGE_LEN_MAX => {}
                // A key update must be the last message under its key.
                (KEY_UPDATE, _) if len == 5 && self.message.len() <= len => {}
                _ => return Err(TlsError::Protocol("an unexpected handshake message")),
            }
            if self.message.len() < len {
                break;
            }
            if kind == KEY_UPDATE {
                self.follow_update(self.message[4])?;
            }
            self.message.drain(..len);
        }
        Ok(())
    }

    fn follow_update(&mut self, asks: u8) -> Result<(), TlsError> {
        if asks > 1 {
            return Err(TlsError::Protocol("an unknown kind of key update"));
        }
        self.update_asked |= asks == 1;
        self.rx = Direction::new(match &mut self.schedule {
            Schedule::Client(schedule) => schedule.update_rx_secret(),
            Schedule::Server(schedule) => schedule.update_rx_secret(),
        }?)?;
        Ok(())
    }

    /// Simulates a sending key that may protect only `left` more bytes.
    #[cfg(any(test, feature = "fixture"))]
    pub fn wear(&mut self, left: u64) {
        self.tx.left = left;
    }
}
