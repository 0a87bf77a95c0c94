//! Gives a claim its volume and its PersistentVolume, and lets them grow with the claim.

use anyhow::{Context as _, Result, ensure};
use blkrepl_api::word;
use blkrepl_host::sync::lock;
use serde_json::json;

use super::tasks::{Context, Tasks};
use super::world::World;
use crate::kubernetes::events::About;
use crate::kubernetes::objects::{Claim, Class, DATA, Object, Reference, Snapshot, SnapshotContent, Volume};
use crate::kubernetes::quantity;
use crate::names::{self, DRIVER};
use crate::storage::volumes::{NewVolume, Source, default_copies, is_filled};
use crate::storage::wish::{Content, Parameters, Sharing, Size, Usage};

/// On a claim until it has its PersistentVolume, and on that until its volume is deleted or retained.
pub(super) const FINALIZER: &str = "blkrepl.io/volume";
pub(super) const PROVISIONED_BY: &str = "pv.kubernetes.io/provisioned-by";
/// The labels of a volume that say where it belongs.
pub(super) const CLUSTER_LABEL: &str = "blkrepl.io/cluster";
const NAMESPACE_LABEL: &str = "blkrepl.io/namespace";
const CLAIM_LABEL: &str = "blkrepl.io/claim";

/// The name of a claim's volume and PersistentVolume.
pub(super) fn name_for(claim: &Claim) -> String {
    format!("pvc-{}", claim.metadata.uid)
}

/// True if the claim waits for a volume of this driver. One with another kind of source waits for its populator.
pub(super) fn waits(claim: &Claim) -> bool {
    claim.spec.volume_name.is_empty()
        && !claim.is_deleted()
        && claim.annotation("volume.kubernetes.io/storage-provisioner") == Some(DRIVER)
        && claim
            .spec
            .data_source_ref
            .as_ref()
            .is_none_or(|it| [Claim::KIND.name, Snapshot::KIND.name].contains(&&*it.kind))
}

/// A kubelet tells the driver only the first access mode.
pub(super) fn sharing(access_modes: &[String]) -> Sharing {
    match access_modes.first().map(String::as_str) {
        Some("ReadWriteMany") => Sharing::Pair,
        Some("ReadOnlyMany") => Sharing::Readers,
        _ => Sharing::One,
    }
}

pub(super) fn plan(world: &World, tasks: &Tasks) {
    for claim in world.claims.iter() {
        if waits(claim) && world.volumes.get("", &name_for(claim)).is_none() {
            tasks.start("Provisioning", claim, provision);
        } else if claim.has_finalizer(FINALIZER) {
            tasks.start("Provisioning", claim, let_go);
        } else if let Some(volume) =
            world.bound(&claim.metadata.namespace, claim.name()).filter(|it| it.id().is_some())
            && claim.spec.resources.requests.storage != volume.spec.capacity.storage
            && quantity::parse(&volume.spec.capacity.storage).is_some_and(|has| has < size(claim).0)
        {
            let volume = volume.clone();
            tasks.start("VolumeResize", claim, move |context, claim| grow(context, claim, &volume));
        }
    }
}

fn size(claim: &Claim) -> Size {
    Size(quantity::parse(&claim.spec.resources.requests.storage).unwrap_or(u64::MAX), 0)
}

fn provision(context: &Context, claim: &Claim) -> Result<()> {
    let kube = &context.kube;
    let spec = &claim.spec;
    let name = name_for(claim);
    let class =
        claim.annotation("volume.beta.kubernetes.io/storage-class").unwrap_or(&spec.storage_class_name);
    let class = kube
        .get::<Class>("", class)?
        .filter(|it| it.provisioner == DRIVER)
        .context("its StorageClass is gone")?;
    let machine = claim.annotation("volume.kubernetes.io/selected-node");
    if machine.is_none() && class.volume_binding_mode == "WaitForFirstConsumer" {
        return Ok(());
    }
    let mut modes = spec.access_modes.clone();
    modes.sort_by_key(|mode| (mode != "ReadWriteMany", mode == "ReadOnlyMany"));
    let mut new = new_volume(context, claim, &class, machine)?;
    Usage::new(new.content, sharing(&modes), Vec::new())?;
    // The source of a finished clone may be gone.
    let made = context.storage.named(&name)?.filter(is_filled);
    let reference = if made.is_none() { spec.data_source_ref.as_ref() } else { None };
    new.source = reference.map(|it| source(context, claim, it)).transpose()?;
    if claim.has_finalizer(FINALIZER) {
        kube.check_current(claim)?;
    } else {
        kube.set_finalizer(claim, FINALIZER, true)?;
    }
    let made = made.map_or_else(|| context.storage.create(&new), Ok)?;
    let meta = &claim.metadata;
    let file_system = (new.content != Content::Block).then(|| word(new.content));
    let volume = json!({
        "metadata": {"name": name, "finalizers": [FINALIZER], "annotations": {PROVISIONED_BY: DRIVER}},
        "spec": {
            "accessModes": modes,
            "capacity": {"storage": quantity::text(made.size)},
            "claimRef": {
                "apiVersion": "v1", "kind": Claim::KIND.name,
                "namespace": meta.namespace, "name": meta.name, "uid": meta.uid,
            },
            "csi": {"driver": DRIVER, "volumeHandle": made.id, "fsType": file_system},
            "mountOptions": class.mount_options,
            "persistentVolumeReclaimPolicy": class.reclaim_policy,
            "storageClassName": class.name(),
            "volumeMode": spec.volume_mode,
        },
    });
    kube.create::<Volume>("", &volume)?;
    kube.tell(
        &About::of(claim),
        "ProvisioningSucceeded",
        &format!("volume {name} is on {}", made.replicas.join(", ")),
    );
    Ok(())
}

fn new_volume(context: &Context, claim: &Claim, class: &Class, machine: Option<&str>) -> Result<NewVolume> {
    let unknown = [
        (claim.spec.selector.is_some(), "selector"),
        (!claim.spec.volume_attributes_class_name.is_empty(), "volumeAttributesClassName"),
        (!class.allowed_topologies.is_empty(), "allowedTopologies"),
    ];
    for (is_given, field) in unknown {
        ensure!(!is_given, "blkrepl does not support {field}; leave it out");
    }
    let mut parameters =
        Parameters::parse(&class.parameters).with_context(|| format!("StorageClass {}", class.name()))?;
    let nodes = context.storage.admin.ask(&blkrepl_api::request::Hello {})?.nodes;
    // Count machines, not nodes: a claim that comes while the cluster forms must not get a single copy.
    let machines = lock(&context.world).machines.iter().filter(|it| it.role() == Some(DATA)).count();
    parameters.copies = parameters.copies.or((machines > 1).then(|| default_copies(machines)));
    parameters.pool = parameters.pool.or_else(|| Some(context.pools.first()?.0.clone()));
    let content = if claim.spec.volume_mode == "Block" {
        Content::Block
    } else {
        parameters.file_system.unwrap_or_default()
    };
    let meta = &claim.metadata;
    let labels = [
        (CLUSTER_LABEL, context.cluster()?),
        (NAMESPACE_LABEL, meta.namespace.clone()),
        (CLAIM_LABEL, meta.name.clone()),
    ];
    let labels = labels.map(|(key, value)| (key.into(), value)).into();
    let near = machine.map(names::node).filter(|node| nodes.contains_key(node));
    Ok(NewVolume {
        name: name_for(claim),
        size: size(claim),
        content,
        parameters,
        source: None,
        near,
        labels,
    })
}

/// Each binding is checked from both ends, so that a claim cannot copy the data of another namespace.
fn source(context: &Context, claim: &Claim, given: &Reference) -> Result<Source> {
    let namespace = &claim.metadata.namespace;
    let Reference { kind, name, .. } = given;
    ensure!(
        given.namespace.is_empty() || given.namespace == *namespace,
        "the source must be in the same namespace"
    );
    let missing = || format!("{kind} {name} does not exist, is not ready yet, or is not of blkrepl");
    let (source, mode) = if kind == Claim::KIND.name {
        let volume = lock(&context.world).bound(namespace, name).cloned().with_context(missing)?;
        (Source::Volume(volume.id().with_context(missing)?.into()), Some(volume.spec.volume_mode.clone()))
    } else {
        let snapshot: Snapshot = context.kube.get(namespace, name)?.with_context(missing)?;
        let content =
            context.kube.get::<SnapshotContent>("", &snapshot.status.bound_volume_snapshot_content_name)?;
        let content = content.filter(|it| {
            it.spec.driver == DRIVER && it.spec.volume_snapshot_ref.uid == snapshot.metadata.uid
        });
        let content = content.with_context(missing)?;
        let may_change =
            content.annotation("snapshot.storage.kubernetes.io/allow-volume-mode-change") == Some("true");
        let mode = if may_change { None } else { content.spec.source_volume_mode };
        (Source::Snapshot(content.status.snapshot_handle.with_context(missing)?), mode)
    };
    ensure!(mode.is_none_or(|mode| mode == claim.spec.volume_mode), "{kind} {name} has another volumeMode");
    Ok(source)
}

/// Removes a claim's finalizer. If the claim never got its PersistentVolume, its unused volume goes first.
fn let_go(context: &Context, claim: &Claim) -> Result<()> {
    let name = name_for(claim);
    if claim.spec.volume_name != name
        && context.kube.get::<Volume>("", &name)?.is_none()
        && let Some(volume) = context.storage.named(&name)?.filter(|it| it.grants.is_none())
    {
        context.kube.check_current(claim)?;
        context.storage.delete(&volume.id)?;
    }
    context.kube.set_finalizer(claim, FINALIZER, false).map(drop)
}

/// The kubelet notices the larger PersistentVolume, has the file system grown, and updates the claim.
fn grow(context: &Context, claim: &Claim, volume: &Volume) -> Result<()> {
    let size = quantity::text(context.storage.expand(&volume.spec.csi.volume_handle, size(claim))?);
    context.kube.patch(volume, "", json!({"spec": {"capacity": {"storage": size}}}))?;
    let text = format!("the volume has {size}; the claim shows that within two minutes while a pod uses it");
    context.kube.tell(&About::of(claim), "FileSystemResizeRequired", &text);
    Ok(())
}
