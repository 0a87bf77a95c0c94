//! The CSI service Controller, for Nomad and for the stock sidecars. To publish a volume is to grant it.

use std::time::Duration;

use blkrepl_api::changes::VolumeBrief;
use blkrepl_api::word;

use super::fields::{
    FS_TYPE, alone, answer, capabilities, condition, given, number, signed, size, unknown, usage,
};
use super::messages::*;
use crate::fault::{Code, Fault, Result, found, require};
use crate::names;
use crate::storage::volumes::{CONTENT_LABEL, NewVolume, Source};
use crate::storage::wish::{Content, Parameters, Sharing};
use crate::storage::{Grant, Storage, holders, snapshots, writers};
use crate::threads::{Busy, within};

/// All from CREATE_DELETE_VOLUME to SINGLE_NODE_MULTI_WRITER, but for PUBLISH_READONLY: the node does that.
const CAPABILITIES: [u64; 12] = [1, 2, 3, 4, 5, 6, 7, 9, 10, 11, 12, 13];
/// How long a call waits for a clone. Nomad repeats no call by itself.
const CLONE_TIMEOUT: Duration = Duration::from_secs(100);
/// Begins the token of a page. The last id of the page before follows it.
const AFTER: &str = "after:";

pub(super) fn call(storage: &Storage, busy: &Busy, method: &str, bytes: &[u8]) -> Result<Vec<u8>> {
    let change = |id: &str, work: &dyn Fn() -> Result<()>| alone(busy, id, work).map(|()| Empty {});
    match method {
        "ControllerGetCapabilities" => answer(bytes, |Empty {}| Ok(capabilities(&CAPABILITIES))),
        "CreateVolume" => {
            answer(bytes, |it: CreateVolumeRequest| alone(busy, &it.name, || create(storage, &it)))
        }
        "DeleteVolume" => answer(bytes, |Text { id }| change(&id, &|| storage.delete(&id))),
        "ControllerPublishVolume" => {
            answer(bytes, |it: PublishRequest| change(&it.volume_id, &|| publish(storage, &it)))
        }
        "ControllerUnpublishVolume" => {
            answer(bytes, |it: VolumeAt| change(&it.volume_id, &|| unpublish(storage, &it)))
        }
        "ValidateVolumeCapabilities" => answer(bytes, |it| validate(storage, it)),
        "ControllerGetVolume" => answer(bytes, |Text { id }| {
            Ok(entries(storage, &[storage.volume(given(&id, "volume")?)?])?.remove(0))
        }),
        "ListVolumes" => answer(bytes, |it: ListRequest| {
            let mut all = storage.volumes()?;
            all.retain(|volume| volume.life.retired.is_none());
            let next_token = page(&it, &mut all, |volume| volume.id.clone())?;
            Ok(ListVolumesResponse { entries: entries(storage, &all)?, next_token })
        }),
        "GetCapacity" => answer(bytes, |it: GetCapacityRequest| {
            let is_possible = it.volume_capabilities.iter().all(|one| usage(Some(one), None).is_ok());
            let (all, one) =
                if is_possible { storage.capacity(&Parameters::parse(&it.parameters)?)? } else { (0, 0) };
            Ok(GetCapacityResponse { available_capacity: signed(all), maximum_volume_size: number(one) })
        }),
        "ControllerExpandVolume" => answer(bytes, |it: ExpandRequest| {
            require!(it.capacity_range.is_some(), InvalidArgument, "the request has no size");
            let bytes = alone(busy, &it.volume_id, || {
                storage.expand(&it.volume_id, size(it.capacity_range.as_ref())?)
            })?;
            Ok(ExpandResponse { capacity_bytes: signed(bytes), node_expansion_required: true })
        }),
        "CreateSnapshot" => {
            answer(bytes, |it: CreateSnapshotRequest| alone(busy, &it.name, || snapshot(storage, &it)))
        }
        "DeleteSnapshot" => answer(bytes, |Text { id }| change(&id, &|| storage.delete_snapshot(&id))),
        "ListSnapshots" => answer(bytes, |it: ListRequest| {
            let volume = [&it.source_volume_id, &it.snapshot_id].into_iter().find(|id| !id.is_empty());
            let mut all = storage.snapshots(volume.and_then(|id| id.split('@').next()))?;
            all.retain(
                |one| if it.snapshot_id.is_empty() { one.is_ready() } else { one.id() == it.snapshot_id },
            );
            let next_token = page(&it, &mut all, snapshots::Snapshot::id)?;
            Ok(ListSnapshotsResponse { entries: all.iter().map(snapshot_entry).collect(), next_token })
        }),
        _ => Err(unknown(method)),
    }
}

fn create(storage: &Storage, it: &CreateVolumeRequest) -> Result<VolumeEntry> {
    require!(it.mutable_parameters.is_empty(), InvalidArgument, "there are no mutable parameters");
    let parameters = Parameters::parse(&it.parameters)?;
    let file_system = parameters.file_system.map(word);
    let mut content = usage(it.volume_capabilities.first(), file_system.as_ref())?.content;
    for other in &it.volume_capabilities {
        let other = usage(Some(other), file_system.as_ref())?.content;
        content = if content == Content::Block { other } else { content };
    }
    let source = match it.volume_content_source.clone().map(|source| (source.snapshot, source.volume)) {
        None | Some((None, None)) => None,
        Some((Some(Text { id }), _)) => Some(Source::Snapshot(id)),
        Some((_, Some(Text { id }))) => Some(Source::Volume(id)),
    };
    let name = names::safe(&it.name);
    let size = size(it.capacity_range.as_ref())?;
    let new = NewVolume { name, size, content, parameters, source, near: None, labels: [].into() };
    let made = within(CLONE_TIMEOUT, || match storage.create(&new) {
        Err(pending @ Fault(Code::Aborted, _)) => Err(pending),
        result => Ok(result),
    })??;
    let content_source = it.volume_content_source.clone();
    Ok(VolumeEntry { volume: Some(Volume { content_source, ..volume(&made) }), status: None })
}

/// The file system that the volume was made for.
fn file_system(volume: &VolumeBrief) -> Option<&String> {
    volume.labels.get(CONTENT_LABEL).filter(|has| **has != word(Content::Block))
}

fn volume(it: &VolumeBrief) -> Volume {
    let volume_context = file_system(it).map(|word| (FS_TYPE.into(), word.clone())).into_iter().collect();
    Volume { capacity_bytes: signed(it.size), volume_id: it.id.clone(), volume_context, content_source: None }
}

/// Fails unless the volume can be used in this way.
fn sharing(volume: &VolumeBrief, capability: Option<&VolumeCapability>) -> Result<Sharing> {
    let wanted = usage(capability, file_system(volume))?;
    if let Some(has) = file_system(volume) {
        let fits = wanted.sharing != Sharing::Pair
            && (wanted.content == Content::Block || word(wanted.content) == *has);
        require!(fits, InvalidArgument, "the volume holds {has}, to which only one machine may write");
    }
    Ok(wanted.sharing)
}

fn publish(storage: &Storage, it: &PublishRequest) -> Result<()> {
    let host = given(&it.node_id, "node")?;
    usage(it.volume_capability.as_ref(), None)?;
    let volume = storage.volume(&it.volume_id)?;
    let how = match sharing(&volume, it.volume_capability.as_ref())? {
        Sharing::Readers => Grant::Read,
        Sharing::Pair if writers(&volume).iter().any(|other| other != host) => Grant::Also,
        Sharing::One | Sharing::Pair => Grant::Write,
    };
    let is_same = !holders(&volume).contains(&host) || writers(&volume).is_empty() == (how == Grant::Read);
    require!(is_same, AlreadyExists, "{host} has the volume with another access mode");
    storage.grant(&volume, how, host)
}

fn unpublish(storage: &Storage, it: &VolumeAt) -> Result<()> {
    let Some(volume) = found(storage.volume(&it.volume_id))? else { return Ok(()) };
    let mut leaving = holders(&volume).into_iter().filter(|host| it.place.is_empty() || it.place == *host);
    leaving.try_for_each(|host| storage.grant(&volume, Grant::Release, host))
}

fn validate(storage: &Storage, it: ValidateRequest) -> Result<ValidateResponse> {
    let ValidateRequest { volume_id, volume_context, volume_capabilities, parameters } = it;
    require!(!volume_capabilities.is_empty(), InvalidArgument, "the request has no volume capability");
    let volume = storage.volume(given(&volume_id, "volume")?)?;
    let fits = volume_capabilities.iter().try_for_each(|one| sharing(&volume, Some(one)).map(drop));
    let message = fits.and(Parameters::parse(&parameters)).err().map(|why| why.1).unwrap_or_default();
    let confirmed =
        message.is_empty().then_some(Confirmed { volume_context, volume_capabilities, parameters });
    Ok(ValidateResponse { confirmed, message })
}

fn entries(storage: &Storage, volumes: &[VolumeBrief]) -> Result<Vec<VolumeEntry>> {
    let status = storage.admin.status()?;
    let health = status.judged();
    let findings = health.by_volume();
    let entry = |it: &VolumeBrief| {
        let trouble = findings.get(&*it.name).and_then(|all| all.first()).map(|finding| finding.text.clone());
        let published_node_ids = holders(it).into_iter().map(Into::into).collect();
        let status = VolumeStatus { published_node_ids, volume_condition: condition(trouble) };
        VolumeEntry { volume: Some(volume(it)), status: Some(status) }
    };
    Ok(volumes.iter().map(entry).collect())
}

/// Cuts `all` down to the page that is asked for, and returns the token of the next one.
fn page<T>(asked: &ListRequest, all: &mut Vec<T>, id: fn(&T) -> String) -> Result<String> {
    let token = &asked.starting_token;
    let most = usize::try_from(asked.max_entries).map_err(Fault::invalid)?;
    require!(
        token.is_empty() || token.starts_with(AFTER),
        Aborted,
        "the token is not valid; begin without one"
    );
    let token_of = |one: &T| format!("{AFTER}{}", id(one));
    all.retain(|one| token_of(one) > *token);
    all.sort_by_cached_key(id);
    if most == 0 || all.len() <= most {
        return Ok(String::new());
    }
    all.truncate(most);
    Ok(token_of(&all[most - 1]))
}

fn snapshot(storage: &Storage, it: &CreateSnapshotRequest) -> Result<SnapshotEntry> {
    let volume = given(&it.source_volume_id, "volume")?;
    let name = names::safe(&it.name);
    for key in it.parameters.keys() {
        require!(
            key.starts_with("csi.storage.k8s.io/"),
            InvalidArgument,
            "parameter {key}: a snapshot has none"
        );
    }
    let is_free =
        storage.snapshots(None)?.iter().all(|one| one.point.name != name || one.volume.id == volume);
    require!(is_free, AlreadyExists, "another volume has the snapshot {name}");
    Ok(snapshot_entry(&storage.create_snapshot(volume, &name)?))
}

fn snapshot_entry(it: &snapshots::Snapshot) -> SnapshotEntry {
    let snapshot = Snapshot {
        size_bytes: signed(it.point.size),
        snapshot_id: it.id(),
        source_volume_id: it.volume.id.clone(),
        creation_time: number(it.point.time),
        ready_to_use: it.is_ready(),
    };
    SnapshotEntry { snapshot: Some(snapshot) }
}
