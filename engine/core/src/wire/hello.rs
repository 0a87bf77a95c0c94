//! How a session begins: the dialing node sends a [`Hello`], the other answers with a [`HelloReply`];
//! frames follow only if it accepts.
//!
//! Both have a fixed length and a layout that no protocol version changes, so that two nodes without a common version
//! can still report that to each other. A hello names the intended receiver, so a node that was given another node's
//! address is not mistaken for that node. Each end learns the other's incarnation, which decides whether its
//! acknowledgements count [R2, R10].
//!
//! The driver decides whether the sender may be a peer (whether it is a replica of the volume, and whether its
//! incarnation is stale), and refuses through [`HelloReply::refuse`]. Nothing here authenticates the sender.

use super::WireError;
use super::body::{cut, decode_text};
use super::cursor::{Cursor, put_incarnation};
use super::refusal::SessionRefusal;
use super::version::{VERSION_WITH_LINKS, VersionRange, negotiate};
use crate::types::{ClusterId, Incarnation, NodeId, VolumeId};

/// Length of an encoded [`Hello`] in bytes.
pub const HELLO_LEN: usize = 96;
/// Length of an encoded [`HelloReply`] in bytes.
pub const HELLO_REPLY_LEN: usize = 564;
/// Longest reason of a refusal in bytes.
pub const HELLO_REASON_MAX: usize = 512;

const HELLO_MAGIC: [u8; 8] = *b"BLKREPLp";
const REPLY_MAGIC: [u8; 8] = *b"BLKREPLr";

/// First message of the node that dials.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Hello {
    /// Versions that the sender speaks.
    pub versions: VersionRange,
    /// The sender's cluster.
    pub cluster: ClusterId,
    /// The volume that the session is for.
    pub volume: VolumeId,
    /// The sender.
    pub node: NodeId,
    /// The sender's incarnation.
    pub incarnation: Incarnation,
    /// The node that the sender intends to reach.
    pub to: NodeId,
    /// The connection is to be a link to the reactor that runs the volume, and no session.
    pub is_link: bool,
}

/// The identity of the local end of a session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LocalEnd {
    /// The protocol versions that the local node supports; [`VersionRange::OWN`] outside tests.
    pub versions: VersionRange,
    /// The local node's cluster.
    pub cluster: ClusterId,
    /// The volume.
    pub volume: VolumeId,
    /// The local node.
    pub node: NodeId,
    /// The local node's incarnation.
    pub incarnation: Incarnation,
}

/// Whether the answering node accepts a session.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum HelloAnswer {
    /// The session is accepted, with this protocol version.
    Accepted(u16),
    /// The session is refused, and the connection is closed.
    Refused {
        /// The reason, as a code.
        code: SessionRefusal,
        /// The reason and the remedy, as text for operators; at most [`HELLO_REASON_MAX`] bytes.
        reason: String,
    },
}

/// Answer to a [`Hello`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HelloReply {
    /// Versions that the answering node speaks.
    pub versions: VersionRange,
    /// The answering node.
    pub node: NodeId,
    /// The answering node's incarnation.
    pub incarnation: Incarnation,
    /// Whether the node accepts the session.
    pub answer: HelloAnswer,
}

/// What both ends know once a hello was accepted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Established {
    /// The negotiated protocol version.
    pub version: u16,
    /// The other end's node.
    pub node: NodeId,
    /// The other end's incarnation.
    pub incarnation: Incarnation,
}

impl Hello {
    /// The hello that `local` sends to node `to`.
    #[must_use]
    pub fn new(local: &LocalEnd, to: NodeId) -> Self {
        Self {
            versions: local.versions,
            cluster: local.cluster,
            volume: local.volume,
            node: local.node,
            incarnation: local.incarnation,
            to,
            is_link: false,
        }
    }

    /// This hello, but for a link. It names no version without links, so that an older node refuses it instead of
    /// taking the connection for a session.
    #[must_use]
    pub fn for_link(self) -> Self {
        let min = self.versions.min.max(VERSION_WITH_LINKS);
        Self { versions: VersionRange { min, ..self.versions }, is_link: true, ..self }
    }

    /// Encodes the hello for the wire.
    #[must_use]
    pub fn encode(&self) -> [u8; HELLO_LEN] {
        let mut out = Vec::with_capacity(HELLO_LEN);
        out.extend_from_slice(&HELLO_MAGIC);
        out.extend_from_slice(&self.versions.min.to_le_bytes());
        out.extend_from_slice(&self.versions.max.to_le_bytes());
        out.extend_from_slice(&[u8::from(self.is_link), 0, 0, 0]);
        out.extend_from_slice(&self.cluster.0.to_le_bytes());
        out.extend_from_slice(&self.volume.0.to_le_bytes());
        out.extend_from_slice(&self.node.0.to_le_bytes());
        put_incarnation(&mut out, self.incarnation);
        out.extend_from_slice(&self.to.0.to_le_bytes());
        seal(&out)
    }

    /// Decodes a hello. Reserved bytes are ignored.
    ///
    /// # Errors
    /// [`WireError`] if the magic or the checksum is wrong, or the version range is invalid.
    pub fn decode(bytes: &[u8; HELLO_LEN]) -> Result<Self, WireError> {
        const WHAT: &str = "a hello";
        let mut c = opened(WHAT, bytes, HELLO_MAGIC)?;
        let versions = version_range(WHAT, c.u16()?, c.u16()?)?;
        let [flags, ..] = c.array::<4>()?;
        Ok(Self {
            is_link: flags & 1 != 0 && versions.min >= VERSION_WITH_LINKS,
            versions,
            cluster: c.cluster()?,
            volume: c.volume()?,
            node: NodeId(c.u64()?),
            incarnation: c.incarnation()?,
            to: NodeId(c.u64()?),
        })
    }

    /// The answer of `local`, based only on the hello's own fields. The driver must still decide whether the sender may
    /// be a peer.
    #[must_use]
    pub fn answer(&self, local: &LocalEnd) -> HelloReply {
        let (code, reason) = if self.cluster != local.cluster {
            let text = format!(
                "{} belongs to cluster {}, {} to cluster {}: correct the peer addresses",
                self.node, self.cluster, local.node, local.cluster
            );
            (SessionRefusal::Cluster, text)
        } else if self.to != local.node || self.node == local.node {
            let text = format!(
                "{} dialed {} but reached {}: correct the peer address of {}",
                self.node, self.to, local.node, self.to
            );
            (SessionRefusal::Receiver, text)
        } else if self.volume != local.volume {
            let text = format!(
                "{} holds volume {} here, not {}: look at `blkrepl volume list`",
                local.node, local.volume, self.volume
            );
            (SessionRefusal::Volume, text)
        } else if let Some(version) = negotiate(self.versions, local.versions) {
            return HelloReply { answer: HelloAnswer::Accepted(version), ..HelloReply::blank(local) };
        } else {
            let text = format!(
                "{} speaks protocol version {}, {} speaks {}: run versions of blkrepl whose ranges overlap",
                self.node, self.versions, local.node, local.versions
            );
            (SessionRefusal::Version, text)
        };
        HelloReply::refuse(local, code, &reason)
    }
}

impl HelloReply {
    fn blank(local: &LocalEnd) -> Self {
        Self {
            versions: local.versions,
            node: local.node,
            incarnation: local.incarnation,
            answer: HelloAnswer::Accepted(0),
        }
    }

    /// A refusal; `reason` says what is wrong and what to do, and is cut at [`HELLO_REASON_MAX`] bytes.
    #[must_use]
    pub fn refuse(local: &LocalEnd, code: SessionRefusal, reason: &str) -> Self {
        let reason = cut(reason, HELLO_REASON_MAX).to_owned();
        Self { answer: HelloAnswer::Refused { code, reason }, ..Self::blank(local) }
    }

    /// Encodes the reply for the wire.
    #[must_use]
    pub fn encode(&self) -> [u8; HELLO_REPLY_LEN] {
        let (code, version, reason) = match &self.answer {
            HelloAnswer::Accepted(version) => (0, *version, ""),
            HelloAnswer::Refused { code, reason } => (code.number(), 0, cut(reason, HELLO_REASON_MAX)),
        };
        let reason_len = u16::try_from(reason.len()).expect("a reason is cut to 512 bytes");
        let mut out = Vec::with_capacity(HELLO_REPLY_LEN);
        out.extend_from_slice(&REPLY_MAGIC);
        for value in [code, version, self.versions.min, self.versions.max] {
            out.extend_from_slice(&value.to_le_bytes());
        }
        out.extend_from_slice(&self.node.0.to_le_bytes());
        put_incarnation(&mut out, self.incarnation);
        out.extend_from_slice(&reason_len.to_le_bytes());
        out.extend_from_slice(&[0; 6]);
        out.extend_from_slice(reason.as_bytes());
        seal(&out)
    }

    /// Decodes a reply. Reserved bytes are ignored.
    ///
    /// # Errors
    /// [`WireError`] if the magic, the checksum or a field is invalid.
    pub fn decode(bytes: &[u8; HELLO_REPLY_LEN]) -> Result<Self, WireError> {
        const WHAT: &str = "the answer to a hello";
        let mut c = opened(WHAT, bytes, REPLY_MAGIC)?;
        let code = c.u16()?;
        let version = c.u16()?;
        let versions = version_range(WHAT, c.u16()?, c.u16()?)?;
        let node = NodeId(c.u64()?);
        let incarnation = c.incarnation()?;
        let reason_len = usize::from(c.u16()?);
        c.array::<6>()?;
        if reason_len > HELLO_REASON_MAX {
            return Err(WireError::BodyLength { what: WHAT, len: reason_len });
        }
        let reason = c.slice(reason_len)?;
        let answer = match code {
            0 => HelloAnswer::Accepted(version),
            _ => HelloAnswer::Refused {
                code: SessionRefusal::from_number(code),
                reason: decode_text(WHAT, reason)?,
            },
        };
        Ok(Self { versions, node, incarnation, answer })
    }

    /// Checks this reply against the `hello` that the dialing node sent, and returns the established session.
    ///
    /// # Errors
    /// [`WireError::Refused`] if the peer refused, [`WireError::WrongNode`] if a node other than the dialed node
    /// answered, [`WireError::Version`] if the peer did not choose the highest common version.
    pub fn check(&self, hello: &Hello) -> Result<Established, WireError> {
        match &self.answer {
            HelloAnswer::Refused { code, reason } => {
                Err(WireError::Refused { peer: self.node, code: *code, reason: reason.clone() })
            }
            HelloAnswer::Accepted(_) if self.node != hello.to => {
                Err(WireError::WrongNode { wanted: hello.to, found: self.node })
            }
            HelloAnswer::Accepted(version) if negotiate(self.versions, hello.versions) != Some(*version) => {
                let what = "the answer to a hello";
                Err(WireError::Version { what, version: *version, own: hello.versions })
            }
            HelloAnswer::Accepted(version) => {
                Ok(Established { version: *version, node: self.node, incarnation: self.incarnation })
            }
        }
    }
}

/// Pads `content` with zeroes to `N - 4` bytes, and appends a CRC-32 of these bytes.
fn seal<const N: usize>(content: &[u8]) -> [u8; N] {
    let mut bytes = [0; N];
    bytes[..content.len()].copy_from_slice(content);
    let crc = crc32fast::hash(&bytes[..N - 4]);
    bytes[N - 4..].copy_from_slice(&crc.to_le_bytes());
    bytes
}

/// Checks the magic and the checksum, and returns a cursor over the bytes between them.
fn opened<'a, const N: usize>(
    what: &'static str,
    bytes: &'a [u8; N],
    magic: [u8; 8],
) -> Result<Cursor<'a>, WireError> {
    let (content, crc) = bytes.split_at(N - 4);
    let mut cursor = Cursor::new(what, content);
    let found = cursor.array::<8>()?;
    if found != magic {
        return Err(WireError::Magic { what, found: u64::from_le_bytes(found) });
    }
    let carried = Cursor::new(what, crc).u32()?;
    let computed = crc32fast::hash(content);
    if carried != computed {
        return Err(WireError::Checksum { what, carried, computed });
    }
    Ok(cursor)
}

/// Builds a version range; fails if `min` is 0 or greater than `max`.
fn version_range(what: &'static str, min: u16, max: u16) -> Result<VersionRange, WireError> {
    if min == 0 || min > max {
        return Err(WireError::Version { what, version: max, own: VersionRange::OWN });
    }
    Ok(VersionRange { min, max })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::PROTOCOL_VERSION_MAX;

    fn local(node: u64) -> LocalEnd {
        LocalEnd {
            versions: VersionRange::OWN,
            cluster: ClusterId(1),
            volume: VolumeId(2),
            node: NodeId(node),
            incarnation: Incarnation { boot: 3, nonce: 4 },
        }
    }

    fn refusal(hello: &Hello, end: &LocalEnd) -> SessionRefusal {
        match hello.answer(end).answer {
            HelloAnswer::Refused { code, reason } => {
                assert!(reason.len() <= HELLO_REASON_MAX && reason.contains("node"), "{reason}");
                code
            }
            HelloAnswer::Accepted(version) => panic!("accepted {version}"),
        }
    }

    #[test]
    fn both_ends_learn_each_others_incarnation_r2_r10() {
        let hello = Hello::new(&local(1), NodeId(2));
        let end = LocalEnd { incarnation: Incarnation { boot: 9, nonce: 8 }, ..local(2) };
        let seen = Hello::decode(&hello.encode()).unwrap();
        assert_eq!(seen.incarnation, local(1).incarnation);
        let reply = HelloReply::decode(&seen.answer(&end).encode()).unwrap();
        let established = reply.check(&hello).unwrap();
        let expected = Established {
            version: PROTOCOL_VERSION_MAX,
            node: NodeId(2),
            incarnation: Incarnation { boot: 9, nonce: 8 },
        };
        assert_eq!(established, expected);
    }

    #[test]
    fn a_hello_for_another_cluster_volume_node_or_version_is_refused() {
        let hello = Hello::new(&local(1), NodeId(2));
        let other = LocalEnd { cluster: ClusterId(9), ..local(2) };
        assert_eq!(refusal(&hello, &other), SessionRefusal::Cluster);
        assert_eq!(refusal(&hello, &LocalEnd { volume: VolumeId(9), ..local(2) }), SessionRefusal::Volume);
        assert_eq!(refusal(&hello, &local(3)), SessionRefusal::Receiver);
        assert_eq!(refusal(&Hello::new(&local(2), NodeId(2)), &local(2)), SessionRefusal::Receiver);
        let newer = LocalEnd { versions: VersionRange { min: 7, max: 9 }, ..local(2) };
        assert_eq!(refusal(&hello, &newer), SessionRefusal::Version);
    }

    #[test]
    fn an_answer_that_does_not_fit_the_hello_is_not_believed() {
        let hello = Hello::new(&local(1), NodeId(2));
        let good = hello.answer(&local(2));
        let wrong_node = HelloReply { node: NodeId(3), ..good.clone() };
        assert!(matches!(wrong_node.check(&hello), Err(WireError::WrongNode { .. })));
        let wrong_version = HelloReply { answer: HelloAnswer::Accepted(u16::MAX), ..good };
        assert!(matches!(wrong_version.check(&hello), Err(WireError::Version { .. })));
        let refused = HelloReply::refuse(&local(2), SessionRefusal::NotReady, "starting; try again");
        let refused = HelloReply::decode(&refused.encode()).unwrap();
        let error = refused.check(&hello).unwrap_err().to_string();
        assert_eq!(error, "node 2 refuses the session (replica not open): starting; try again");
    }

    #[test]
    fn a_node_without_links_refuses_a_link() {
        let hello = Hello::new(&local(1), NodeId(2)).for_link();
        assert!(Hello::decode(&hello.encode()).unwrap().is_link);
        assert!(hello.answer(&local(2)).check(&hello).is_ok());
        let older = LocalEnd { versions: VersionRange { min: 1, max: VERSION_WITH_LINKS - 1 }, ..local(2) };
        assert!(hello.answer(&older).check(&hello).is_err());
    }

    #[test]
    fn reserved_bytes_are_ignored_and_an_empty_version_range_is_refused() {
        let hello = Hello::new(&local(1), NodeId(2));
        let mut bytes = hello.encode();
        bytes[12] = 1;
        bytes[90] = 1;
        let resealed: [u8; HELLO_LEN] = seal(&bytes[..HELLO_LEN - 4]);
        assert_eq!(Hello::decode(&resealed).unwrap(), hello);
        for versions in [VersionRange { min: 0, max: 4 }, VersionRange { min: 3, max: 2 }] {
            let bytes = Hello { versions, ..hello }.encode();
            assert!(matches!(Hello::decode(&bytes), Err(WireError::Version { .. })));
        }
    }

    #[test]
    fn a_longest_reason_survives_and_a_longer_one_is_cut() {
        let reply = HelloReply::refuse(&local(2), SessionRefusal::Other(77), &"\u{e9}".repeat(400));
        assert_eq!(HelloReply::decode(&reply.encode()).unwrap(), reply);
        assert_ne!(SessionRefusal::Other(0).number(), 0);
        let HelloAnswer::Refused { reason, .. } = reply.answer else { panic!("a refusal") };
        assert_eq!(reason.len(), HELLO_REASON_MAX);
    }
}
