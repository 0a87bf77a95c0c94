//! Asks a node what the cluster has now.

use std::time::UNIX_EPOCH;

use blkrepl_api::intent::IntentView;
use blkrepl_api::jobs::WishView;
use blkrepl_api::mirrors::{MirrorRole, MirrorView};
use blkrepl_api::security::ClientView;
use blkrepl_api::{Refusal, RefusalKind, SharingWord, StatusView, VolumeView, request};
use blkrepl_cluster::health::FindingKind;

use super::{Client, Mirror, Schedule, Service, Setup, Volume};
use crate::run::Invocation;

/// The cluster as the asked node knows it.
pub(crate) struct Present {
    pub(crate) setup: Setup,
    pub(crate) status: StatusView,
    /// Why the node's knowledge may be out of date.
    pub(crate) no_quorum: Option<String>,
}

impl Present {
    /// Asks the node. Fails without a quorum, because another part of the cluster may have gone on meanwhile.
    pub(crate) fn certain(invocation: &Invocation) -> Result<Self, Refusal> {
        let present = Self::ask(invocation)?;
        let Some(why) = &present.no_quorum else { return Ok(present) };
        Err(RefusalKind::NoQuorum
            .with(format!("what {} knows may be out of date: {why}", present.status.asked)))
    }

    /// Asks the node, with or without a quorum.
    pub(crate) fn ask(invocation: &Invocation) -> Result<Self, Refusal> {
        let intent = invocation.ask(&request::Intent {})?;
        Self::of(intent, invocation.status()?, invocation.ask(&request::Clients {})?)
    }

    /// As [`Self::ask`], but the setup may lack other volumes than these, and has neither clients nor risks.
    pub(crate) fn with_volumes(invocation: &Invocation, volumes: &[&str]) -> Result<Self, Refusal> {
        Self::of(invocation.ask(&request::Intent {})?, invocation.partial_status(volumes)?, Vec::new())
    }

    /// The setup with what was wanted of each volume, in place of where its replicas happen to lie.
    pub(crate) fn wished(mut self) -> Setup {
        for view in &self.status.volumes {
            if let (Some(wish), Some(volume)) = (&view.wish, self.setup.volumes.get_mut(&view.name)) {
                follow_wish(volume, wish);
            }
        }
        self.setup
    }

    fn of(intent: IntentView, status: StatusView, clients: Vec<ClientView>) -> Result<Self, Refusal> {
        let volumes = status.volumes.iter().filter(|view| view.life.retired.is_none());
        let volumes: std::collections::BTreeMap<_, _> =
            volumes.map(|view| (view.name.clone(), volume(view, &intent))).collect();
        let services = status.services.iter().map(|view| {
            let spec = view.spec.clone().ok_or_else(|| RefusalKind::Denied.with("ask as an operator"))?;
            Ok((view.name.clone(), Service { spec, stopped: intent.stopped.contains(&view.name) }))
        });
        let services = services.collect::<Result<_, Refusal>>()?;
        let clients = clients.into_iter().map(|mut view| {
            view.volumes.retain(|name, _| volumes.contains_key(name));
            let expires = view.certificate_ends.as_deref().and_then(parse_date);
            let owned = status.volumes.iter().filter(|it| it.life.owner.as_ref() == Some(&view.name));
            let owns = owned.map(|it| it.name.clone()).filter(|name| volumes.contains_key(name)).collect();
            (view.name, Client { volumes: view.volumes, expires, role: view.role, owns })
        });
        let clients = clients.collect();
        let risks = status.health.iter().flat_map(|health| &health.accepted);
        let accepted = risks
            .filter_map(|risk| Some((FindingKind::from_word(&risk.kind)?, risk.subject.clone())))
            .collect();
        let schedules = intent.schedules.iter().filter_map(|view| {
            let (first, with) = view.volumes.split_first()?;
            let with = if view.service.is_some() { Vec::new() } else { with.to_vec() };
            Some((
                first.clone(),
                Schedule {
                    service: view.service.clone(),
                    with,
                    keep: Some(view.keep.clone()),
                    freeze: view.freeze,
                },
            ))
        });
        let schedules = schedules.collect();
        let mirrors = status.mirrors.iter().map(|view| (view.name.clone(), mirror(view, &intent))).collect();
        let IntentView { pools, pool_limits, plans, notify, no_quorum, .. } = intent;
        let setup = Setup {
            zones: status
                .nodes
                .iter()
                .filter_map(|node| Some((node.name.clone(), node.zone.clone()?)))
                .collect(),
            pools,
            pool_limits,
            volumes,
            services,
            schedules,
            plans,
            mirrors,
            requires_backups: status.requires_backups.then_some(true),
            clients,
            notify,
            accepted,
        };
        Ok(Self { setup, status, no_quorum })
    }
}

/// A file names either all nodes of a volume or none. A replica on a disk of its own needs its node to be named.
fn follow_wish(volume: &mut Volume, wish: &WishView) {
    if wish.names(&wish.nodes) {
        let place = |node: &String| volume.place(node).or(wish.pool.as_ref()).cloned();
        let replicas = wish.nodes.iter().map(|node| (node.clone(), place(node))).collect();
        *volume = volume.clone().with_replicas(replicas);
    } else if !volume.storage.values().any(|place| place.starts_with('/')) {
        volume.replicas.clear();
        volume.storage.clear();
        volume.copies = wish.copies.try_into().ok();
        volume.pool.clone_from(&wish.pool);
    }
}

fn mirror(view: &MirrorView, intent: &IntentView) -> Mirror {
    Mirror {
        service: view.service.clone(),
        volumes: if view.service.is_some() { Vec::new() } else { view.volumes.clone() },
        is_standby: view.role != MirrorRole::Source,
        every_s: Some(view.every_s).filter(|every| *every != Mirror::EVERY_S),
        alert_after_s: intent.mirror_alerts.get(&view.name).copied(),
        rate: view.rate.unwrap_or(0),
    }
}

fn volume(view: &VolumeView, intent: &IntentView) -> Volume {
    let place = |node: &String| intent.places.get(&view.name)?.get(node).cloned();
    let replicas = view.replicas.iter().map(|replica| (replica.node.clone(), place(&replica.node)));
    let mut options = view.options;
    if intent.shared_for_migration.contains(&view.name) {
        options.sharing = SharingWord::Exclusive;
    }
    let volume = Volume {
        size: view.size,
        options,
        snapshot_space: intent.snapshot_space.get(&view.name).copied(),
        snapshot_limit: intent.snapshot_limit.get(&view.name).copied(),
        durability: view.durability,
        checksums: Some(view.checksums),
        settings: view.settings.unwrap_or_else(|| Volume::default().settings),
        labels: view.labels.clone(),
        ..Volume::default()
    };
    volume.with_replicas(replicas.collect())
}

/// Reads a date in UTC, with or without a time of day, as seconds since 1970.
pub(super) fn parse_date(text: &str) -> Option<u64> {
    let parse = |rest| humantime::parse_rfc3339_weak(&format!("{}{rest}", text.trim())).ok();
    Some(parse("").or_else(|| parse(" 00:00:00"))?.duration_since(UNIX_EPOCH).ok()?.as_secs())
}
