//! Shows the findings of `blkrepl health` as Events on claims and machines, and volumes that only one side knows.

use std::collections::BTreeMap;

use anyhow::Result;
use blkrepl_api::StatusView;
use blkrepl_api::health::Finding;
use blkrepl_cluster::health::{About as Subject, FindingKind, Severity};
use blkrepl_host::sync::lock;

use super::claims::{CLUSTER_LABEL, name_for, waits};
use super::tasks::{Context, Tasks};
use super::world::World;
use crate::kubernetes::events::About;
use crate::kubernetes::objects::Object;
use crate::names;

/// So many volumes are named in one Event.
const NAMED_MAX: usize = 5;

pub(super) fn plan(tasks: &Tasks) {
    tasks.every(10, "Health", report);
}

fn report(context: &Context) -> Result<()> {
    let status = context.storage.admin.status()?;
    let hosts = context.hosts()?;
    let events = events(&lock(&context.world), &status, hosts.has_quorum);
    events.iter().for_each(|(about, reason, text)| context.kube.warn(about, reason, text));
    Ok(())
}

/// `one_copy` becomes `OneCopy`.
fn reason(kind: &str) -> String {
    kind.split('_')
        .filter_map(|word| word.split_at_checked(1))
        .map(|(first, rest)| first.to_uppercase() + rest)
        .collect()
}

/// The chart does some things that the usual advice leaves to the administrator.
fn advice(finding: &Finding) -> &str {
    if finding.is(FindingKind::HostSilent) {
        "see that this machine and its pod blkrepl-agent run"
    } else if finding.is(FindingKind::NoWitness) {
        "give a third machine the label blkrepl.io/storage=witness"
    } else {
        &finding.advice
    }
}

fn events(world: &World, status: &StatusView, has_quorum: bool) -> Vec<(About, String, String)> {
    let ids = BTreeMap::from_iter(status.volumes.iter().map(|it| (&it.name, it.id.as_str())));
    let known =
        BTreeMap::from_iter(world.volumes.iter().filter_map(|it| Some((it.id()?, &it.spec.claim_ref))));
    let claim_of = |id: &str| {
        known.get(id).and_then(|it| {
            world.claims.get(&it.namespace, &it.name).filter(|claim| claim.metadata.uid == it.uid)
        })
    };
    let machines = || world.machines.iter().filter(|it| it.role().is_some());
    let mut all = Vec::new();
    let health = status.judged();
    let event = |about, it: &Finding| (about, reason(&it.kind), format!("{}. Next: {}", it.text, advice(it)));
    let storage = if has_quorum { world.storage.as_ref() } else { None };
    let Some(stored) = storage else {
        // This node may be the one that is cut off, so it judges no other.
        let own = machines().filter(|it| names::node(it.name()) == status.asked).map(|it| About::of(&**it));
        let places = own.chain(world.claims.iter().filter(|it| waits(it)).map(|it| About::of(&**it)));
        let finding = health.open().find(|it| it.is(FindingKind::NoQuorum));
        return places.filter_map(|about| Some(event(about, finding?))).collect();
    };
    for finding in health.open().filter(|it| it.severity >= Severity::Warn) {
        let volume = finding.subject.as_ref().filter(|name| finding.is_about(Subject::Volume, name));
        let claim = volume.and_then(|name| claim_of(ids.get(name)?));
        let machine = machines().find(|it| finding.is_about(Subject::Node, &names::node(it.name())));
        let places = match (claim, machine) {
            (Some(claim), _) => vec![About::of(&**claim)],
            (_, Some(machine)) => vec![About::of(&**machine)],
            _ => machines().map(|it| About::of(&**it)).collect(),
        };
        all.extend(places.into_iter().map(|about| event(about, finding)));
    }
    let coming = Vec::from_iter(
        world.claims.iter().filter(|it| it.spec.volume_name.is_empty()).map(|it| name_for(it)),
    );
    let ours =
        stored.values().filter(|it| it.labels.contains_key(CLUSTER_LABEL) && it.life.retired.is_none());
    let orphans = Vec::from_iter(
        ours.filter(|it| !known.contains_key(&*it.id) && !coming.contains(&it.name)).map(|it| &*it.name),
    );
    if !orphans.is_empty() {
        let count = orphans.len();
        let named = orphans[..orphans.len().min(NAMED_MAX)].join(", ");
        let text = format!(
            "volumes without a PersistentVolume: {count}, such as {named}. They stay; see docs/how-to/kubernetes.md"
        );
        all.extend(machines().map(|it| (About::of(&**it), "OrphanedVolumes".into(), text.clone())));
    }
    for id in known.keys().filter(|id| stored.get(**id).is_none_or(|it| it.life.retired.is_some())) {
        let text =
            format!("blkrepl has no volume with the id {id}; restore it from a backup, or delete the claim");
        all.extend(claim_of(id).map(|claim| (About::of(&**claim), "VolumeMissing".into(), text)));
    }
    all
}
