//! The objects of Kubernetes, with only the fields that the driver reads. A controller keeps thousands of them.

use std::collections::BTreeMap;

use serde::Deserialize;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde_json::Value;

use crate::names::DRIVER;

/// The label of a storage machine: [`DATA`] or [`WITNESS`].
pub(crate) const STORAGE_LABEL: &str = "blkrepl.io/storage";
pub(crate) const DATA: &str = "data";
pub(crate) const WITNESS: &str = "witness";
pub(crate) const ZONE_LABEL: &str = "topology.kubernetes.io/zone";

type Texts = BTreeMap<String, String>;

/// A kind of objects, of the version v1.
#[derive(Clone, Copy)]
pub(crate) struct Kind {
    pub group: &'static str,
    pub name: &'static str,
    pub plural: &'static str,
}

pub(crate) trait Object: DeserializeOwned + Send + Sync + 'static {
    const KIND: Kind;

    fn meta(&self) -> &Meta;

    fn name(&self) -> &str {
        &self.meta().name
    }

    fn label(&self, key: &str) -> Option<&str> {
        self.meta().labels.get(key).map(String::as_str)
    }

    fn annotation(&self, key: &str) -> Option<&str> {
        self.meta().annotations.get(key).map(String::as_str)
    }

    fn has_finalizer(&self, finalizer: &str) -> bool {
        self.meta().finalizers.iter().any(|it| it == finalizer)
    }

    fn is_deleted(&self) -> bool {
        self.meta().deletion_timestamp.is_some()
    }
}

macro_rules! parts {
    ($($name:ident { $($(#[$note:meta])* $field:ident: $type:ty),* $(,)? })*) => {$(
        #[derive(Default, Deserialize)]
        #[serde(default, rename_all = "camelCase")]
        pub(crate) struct $name {
            $($(#[$note])* pub $field: $type,)*
        }
    )*};
}

macro_rules! objects {
    ($($name:ident($group:literal, $kind:literal, $plural:literal) { $($fields:tt)* })*) => {$(
        parts! { $name { metadata: Meta, $($fields)* } }

        impl Object for $name {
            const KIND: Kind = Kind { group: $group, name: $kind, plural: $plural };

            fn meta(&self) -> &Meta {
                &self.metadata
            }
        }
    )*};
}

objects! {
    Machine("", "Node", "nodes") { spec: MachineSpec, status: MachineStatus }
    Pod("", "Pod", "pods") { spec: PodSpec, status: Phase }
    PodTemplate("", "PodTemplate", "podtemplates") { template: Value }
    Claim("", "PersistentVolumeClaim", "persistentvolumeclaims") { spec: ClaimSpec }
    Volume("", "PersistentVolume", "persistentvolumes") { spec: VolumeSpec, status: Phase }
    ConfigMap("", "ConfigMap", "configmaps") { data: Texts }
    Namespace("", "Namespace", "namespaces") {}
    Class("storage.k8s.io", "StorageClass", "storageclasses") {
        provisioner: String,
        parameters: Texts,
        reclaim_policy: String,
        volume_binding_mode: String,
        mount_options: Vec<String>,
        allowed_topologies: Vec<IgnoredAny>,
    }
    SigningRequest("certificates.k8s.io", "CertificateSigningRequest", "certificatesigningrequests") {
        spec: SigningSpec,
        status: Conditions,
    }
    Snapshot("snapshot.storage.k8s.io", "VolumeSnapshot", "volumesnapshots") { status: SnapshotStatus }
    SnapshotContent("snapshot.storage.k8s.io", "VolumeSnapshotContent", "volumesnapshotcontents") {
        spec: ContentSpec,
        status: Handles,
    }
}

parts! {
    Meta {
        name: String,
        namespace: String,
        uid: String,
        resource_version: String,
        creation_timestamp: String,
        deletion_timestamp: Option<String>,
        labels: Texts,
        annotations: Texts,
        finalizers: Vec<String>,
        owner_references: Vec<Reference>,
    }
    Reference { kind: String, namespace: String, name: String, uid: String, controller: bool }
    Phase { phase: String }
    Condition { r#type: String, status: String, reason: String, message: String }
    Conditions { conditions: Vec<Condition> }
    MachineSpec { unschedulable: bool, taints: Vec<Texts> }
    MachineStatus { conditions: Vec<Condition>, addresses: Vec<Address>, daemon_endpoints: BTreeMap<String, Endpoint> }
    Address { r#type: String, address: String }
    Endpoint { #[serde(rename = "Port")] port: u16 }
    PodSpec { node_name: String, volumes: Vec<PodVolume> }
    PodVolume { name: String, persistent_volume_claim: Option<ClaimName>, ephemeral: Option<IgnoredAny> }
    ClaimName { claim_name: String }
    ClaimSpec {
        access_modes: Vec<String>,
        resources: Resources,
        storage_class_name: String,
        volume_mode: String,
        volume_name: String,
        data_source_ref: Option<Reference>,
        selector: Option<IgnoredAny>,
        volume_attributes_class_name: String,
    }
    Resources { requests: Amount }
    Amount { storage: String }
    VolumeSpec {
        access_modes: Vec<String>,
        capacity: Amount,
        claim_ref: Reference,
        csi: Csi,
        persistent_volume_reclaim_policy: String,
        volume_mode: String,
    }
    Csi { driver: String, volume_handle: String }
    SigningSpec { signer_name: String, username: String, extra: BTreeMap<String, Vec<String>> }
    SnapshotStatus { bound_volume_snapshot_content_name: String }
    ContentSpec {
        driver: String,
        deletion_policy: String,
        source: Handles,
        source_volume_mode: Option<String>,
        volume_snapshot_ref: Reference,
    }
    Handles { volume_handle: Option<String>, snapshot_handle: Option<String> }
}

impl Machine {
    /// [`DATA`] or [`WITNESS`], on a storage machine.
    pub(crate) fn role(&self) -> Option<&str> {
        self.label(STORAGE_LABEL).filter(|role| [DATA, WITNESS].contains(role))
    }

    fn readiness(&self) -> Option<&Condition> {
        self.status.conditions.iter().find(|it| it.r#type == "Ready")
    }

    pub(crate) fn is_ready(&self) -> bool {
        self.readiness().is_some_and(|it| it.status == "True")
    }

    /// True while its kubelet stops the pods for a shut-down.
    pub(crate) fn is_shutting_down(&self) -> bool {
        self.readiness().is_some_and(|it| it.message.contains("node is shutting down"))
    }
}

impl Pod {
    /// The names of its claims.
    pub(crate) fn claims(&self) -> impl Iterator<Item = String> {
        self.spec.volumes.iter().filter_map(|volume| match &volume.persistent_volume_claim {
            Some(claim) => Some(claim.claim_name.clone()),
            None => volume.ephemeral.map(|_| format!("{}-{}", self.name(), volume.name)),
        })
    }

    /// True from its scheduling until its containers have ended for good.
    pub(crate) fn is_placed(&self) -> bool {
        !self.spec.node_name.is_empty() && !["Succeeded", "Failed"].contains(&&*self.status.phase)
    }
}

impl Volume {
    /// The id of its volume; `None` for that of another driver.
    pub(crate) fn id(&self) -> Option<&str> {
        (self.spec.csi.driver == DRIVER).then_some(&self.spec.csi.volume_handle)
    }
}
