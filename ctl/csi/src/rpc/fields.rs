//! Checks and translates the fields that several calls have.

use std::path::Path;

use prost::Message;

use super::messages::{Capabilities, Capability, CapacityRange, Number, VolumeCapability, VolumeCondition};
use crate::fault::{Code, Fault, Result, require};
use crate::storage::wish::{Content, Sharing, Size, Usage};
use crate::threads::Busy;

/// The access modes that differ from a single writing node.
pub(super) const SINGLE_NODE_READER_ONLY: i64 = 2;
const MULTI_NODE_READER_ONLY: i64 = 3;
const MULTI_NODE_SINGLE_WRITER: i64 = 4;
const MULTI_NODE_MULTI_WRITER: i64 = 5;
/// The key of a volume's context that names its file system.
pub(super) const FS_TYPE: &str = "fsType";

pub(super) fn answer<Q: Message + Default, A: Message>(
    bytes: &[u8],
    work: impl FnOnce(Q) -> Result<A>,
) -> Result<Vec<u8>> {
    Ok(work(Q::decode(bytes).map_err(Fault::invalid)?)?.encode_to_vec())
}

pub(super) fn unknown(method: &str) -> Fault {
    Fault(Code::Unimplemented, format!("{method} is not served here"))
}

/// Does `work` unless another call works on the volume or snapshot with this id or name.
pub(super) fn alone<T>(busy: &Busy, id: &str, work: impl FnOnce() -> Result<T>) -> Result<T> {
    let pending = || Err(Fault(Code::Aborted, format!("another call works on {id}; try again")));
    busy.alone(given(id, "id or name")?, work).unwrap_or_else(pending)
}

pub(super) fn given<'a>(text: &'a str, field: &str) -> Result<&'a str> {
    require!(!text.is_empty(), InvalidArgument, "the request has no {field}");
    Ok(text)
}

pub(super) fn path(text: &str) -> Result<&Path> {
    require!(text.starts_with('/'), InvalidArgument, "'{text}' is no absolute path");
    Ok(Path::new(text))
}

pub(super) fn signed(number: u64) -> i64 {
    number.try_into().unwrap_or(i64::MAX)
}

pub(super) fn number(value: u64) -> Option<Number> {
    Some(Number { value: signed(value) })
}

pub(super) fn capabilities(kinds: &[u64]) -> Capabilities {
    let one = |kind: &u64| Capability { kind: number(*kind), volume_expansion: None };
    Capabilities { capabilities: kinds.iter().map(one).collect() }
}

pub(super) fn condition(trouble: Option<String>) -> Option<VolumeCondition> {
    Some(VolumeCondition { abnormal: trouble.is_some(), message: trouble.unwrap_or_else(|| "OK".into()) })
}

pub(super) fn size(range: Option<&CapacityRange>) -> Result<Size> {
    let bytes = |bytes: i64| u64::try_from(bytes).map_err(|_| Fault::invalid("a size cannot be negative"));
    range.map_or(Ok(Size(0, 0)), |range| Ok(Size(bytes(range.required_bytes)?, bytes(range.limit_bytes)?)))
}

/// `file_system` applies if the capability names none.
pub(super) fn usage(capability: Option<&VolumeCapability>, file_system: Option<&String>) -> Result<Usage> {
    let capability = capability.ok_or_else(|| Fault::invalid("the request has no volume capability"))?;
    let sharing = match capability.access_mode.as_ref().map_or(0, |mode| mode.value) {
        MULTI_NODE_READER_ONLY => Sharing::Readers,
        MULTI_NODE_MULTI_WRITER => Sharing::Pair,
        MULTI_NODE_SINGLE_WRITER => {
            return Err(Fault::invalid("no machine can read a volume while another writes"));
        }
        1..=7 => Sharing::One,
        _ => return Err(Fault::invalid("the volume capability has no known access mode")),
    };
    match (&capability.block, &capability.mount) {
        (Some(_), None) => Usage::new(Content::Block, sharing, Vec::new()),
        (None, Some(mount)) => {
            let word = match file_system {
                Some(word) if mount.fs_type.is_empty() => word,
                _ => &mount.fs_type,
            };
            Usage::new(Content::of_file_system(word)?, sharing, mount.mount_flags.clone())
        }
        _ => Err(Fault::invalid("the volume capability must be for either block or mount")),
    }
}
