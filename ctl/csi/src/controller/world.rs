//! What the watches have told of Kubernetes and of blkrepl. It may be out of date, so a task asks again before it
//! destroys anything.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use blkrepl_api::changes::{VolumeBrief, VolumeChange};
use blkrepl_host::sync::lock;
use kube::api::DynamicObject;
use kube::runtime::watcher::Event;

use crate::kubernetes::Kube;
use crate::kubernetes::admission::SIGNER;
use crate::kubernetes::objects::{Claim, Machine, Object, Pod, SigningRequest, SnapshotContent, Volume};
use crate::names::DRIVER;
use crate::storage::Storage;

const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// The label of a pod that holds up a drain.
pub(super) const GUARD_LABEL: &str = "blkrepl.io/guard";
/// The taint of a machine whose pods were failed over.
pub(super) const TAINT: &str = "blkrepl.io/lost";

/// The objects of one kind, by namespace and name.
#[derive(Default)]
pub(super) struct Cache<T> {
    all: BTreeMap<(String, String), Arc<T>>,
    /// What a new watch has listed so far.
    next: BTreeMap<(String, String), Arc<T>>,
    is_current: bool,
}

impl<T: Object> Cache<T> {
    pub(super) fn get(&self, namespace: &str, name: &str) -> Option<&Arc<T>> {
        self.all.get(&(namespace.into(), name.into()))
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Arc<T>> {
        self.all.values()
    }

    /// False if nothing has changed.
    fn take(&mut self, event: Event<DynamicObject>, is_wanted: fn(&T) -> bool) -> bool {
        let (into, object, exists) = match event {
            Event::Init | Event::InitDone => {
                let listed = std::mem::take(&mut self.next);
                self.is_current = matches!(event, Event::InitDone);
                if self.is_current {
                    self.all = listed;
                }
                return self.is_current;
            }
            Event::InitApply(object) => (&mut self.next, object, true),
            Event::Apply(object) => (&mut self.all, object, true),
            Event::Delete(object) => (&mut self.all, object, false),
        };
        let read = serde_json::to_vec(&object).and_then(|text| serde_json::from_slice::<T>(&text));
        let key = (object.metadata.namespace.unwrap_or_default(), object.metadata.name.unwrap_or_default());
        match read {
            Ok(object) if exists && is_wanted(&object) => drop(into.insert(key, Arc::new(object))),
            Ok(_) => return into.remove(&key).is_some(),
            Err(error) => tracing::warn!("cannot read {} {}: {error}", T::KIND.name, key.1),
        }
        true
    }
}

#[derive(Default)]
pub(super) struct World {
    pub machines: Cache<Machine>,
    /// Only the guards, and the pods with claims.
    pub pods: Cache<Pod>,
    pub claims: Cache<Claim>,
    pub volumes: Cache<Volume>,
    pub contents: Cache<SnapshotContent>,
    pub requests: Cache<SigningRequest>,
    /// blkrepl's volumes by their ids; `None` while the node does not tell.
    pub storage: Option<BTreeMap<String, Arc<VolumeBrief>>>,
}

impl World {
    /// Each change unparks the calling thread.
    pub(super) fn watch(kube: &Kube, storage: Storage) -> Arc<Mutex<Self>> {
        let world = Arc::default();
        follow(kube, &world, |it| &mut it.machines, |_| true);
        follow(
            kube,
            &world,
            |it| &mut it.pods,
            |it| it.claims().next().is_some() || it.label(GUARD_LABEL).is_some(),
        );
        follow(kube, &world, |it| &mut it.claims, |_| true);
        follow(kube, &world, |it| &mut it.volumes, |_| true);
        follow(kube, &world, |it| &mut it.contents, |it| it.spec.driver == DRIVER);
        follow(kube, &world, |it| &mut it.requests, |it| it.spec.signer_name == SIGNER);
        let shared = Arc::clone(&world);
        let planner = std::thread::current();
        std::thread::spawn(move || {
            loop {
                let mut changes = storage.changes().ok();
                while let Some(batch) = changes.as_mut().and_then(|changes| changes.batch().ok()) {
                    lock(&shared).take(batch);
                    planner.unpark();
                }
                lock(&shared).storage = None;
                std::thread::sleep(RETRY_INTERVAL);
            }
        });
        world
    }

    fn take(&mut self, batch: Vec<VolumeChange>) {
        let all = self.storage.get_or_insert_default();
        for change in batch {
            match change {
                VolumeChange::Added(it) | VolumeChange::Changed(it) => {
                    all.insert(it.id.clone(), Arc::new(it))
                }
                VolumeChange::Gone(it) => all.remove(&it.id),
                VolumeChange::Current { .. } => None,
            };
        }
    }

    pub(super) fn knows_kubernetes(&self) -> bool {
        self.machines.is_current && self.pods.is_current && self.claims.is_current && self.volumes.is_current
    }

    /// The PersistentVolume that is bound to a claim.
    pub(super) fn bound(&self, namespace: &str, claim: &str) -> Option<&Arc<Volume>> {
        let claim = self.claims.get(namespace, claim)?;
        self.volumes.get("", &claim.spec.volume_name).filter(|it| it.spec.claim_ref.uid == claim.metadata.uid)
    }

    /// The PersistentVolumes of a pod, of all drivers.
    pub(super) fn volumes_of(&self, pod: &Pod) -> Vec<&Arc<Volume>> {
        pod.claims().filter_map(|claim| self.bound(&pod.metadata.namespace, &claim)).collect()
    }

    pub(super) fn stored(&self, volume: &Volume) -> Option<&Arc<VolumeBrief>> {
        self.storage.as_ref()?.get(volume.id()?).filter(|it| it.life.retired.is_none())
    }
}

fn follow<T: Object>(
    kube: &Kube,
    world: &Arc<Mutex<World>>,
    cache: fn(&mut World) -> &mut Cache<T>,
    is_wanted: fn(&T) -> bool,
) {
    let world = Arc::clone(world);
    let planner = std::thread::current();
    let tell = move |event| {
        if cache(&mut lock(&world)).take(event, is_wanted) {
            planner.unpark();
        }
    };
    kube.watch(T::KIND, Box::new(tell));
}

pub(super) fn is_tainted(machine: &Machine) -> bool {
    machine.spec.taints.iter().any(|taint| taint.get("key").is_some_and(|key| key == TAINT))
}
