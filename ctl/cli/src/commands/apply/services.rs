//! Plans the steps for the tables `[service.NAME]`: stop what has to stop, change the descriptions, start what is to
//! run. The file says whether a service is to run, so a repeated command starts what an interrupted one has stopped.

use std::collections::{BTreeMap, BTreeSet};

use blkrepl_api::services::{ServiceAction, ServiceView};
use blkrepl_api::{Refusal, request};
use blkrepl_cluster::service::{ServiceOp, ServiceSpec};
use blkrepl_cluster::{Level, Mistake, Refused};
use blkrepl_raft::names::known_ips;

use super::draft::Draft;
use super::model::Model;
use super::report::Interruption;
use super::step::Step;
use crate::commands::cluster_file::Service;

type Services = BTreeMap<String, Service>;

/// Checks that everything exists that the services name.
pub(super) fn check(draft: &mut Draft<'_>) {
    let ordered = start_order(&draft.target.services);
    for (name, Service { spec, .. }) in &draft.wanted.services {
        let volume_key = if draft.places.has(&["service", name, "volumes"]) { "volumes" } else { "volume" };
        spec.volumes.iter().for_each(|used| draft.need_volume(&["service", name, volume_key], &used.name));
        for (key, others) in [("after", &spec.after), ("with", &spec.with)] {
            for other in others.iter().filter(|other| !draft.target.services.contains_key(*other)) {
                let why = format!("the file has no [service.{other}]; add it, or correct the name");
                draft.places.wrong(&["service", name, key], why);
            }
        }
        if !ordered.contains(name) {
            draft
                .places
                .wrong(&["service", name, "after"], "the services start after each other in a circle");
        }
        // A description that stays as it is may name a node that was removed.
        if draft.present.setup.services.get(name).is_some_and(|old| old.spec == *spec) {
            continue;
        }
        spec.nodes.iter().for_each(|node| draft.need_node(&["service", name, "nodes"], node));
        for node in &draft.present.status.nodes {
            let second = node.second.as_ref().map(|host| known_ips(&format!("{host}:0"))).unwrap_or_default();
            let own = [known_ips(&node.control), known_ips(&node.peer), second].concat();
            for address in spec.addresses.iter().filter(|address| own.contains(&address.ip)) {
                let why =
                    format!("{} is the address of {}; a service needs one of its own", address.ip, node.name);
                draft.places.wrong(&["service", name, "address"], why);
            }
        }
    }
}

/// The services, each behind those that it starts after. Leaves out those that wait for each other.
fn start_order(services: &Services) -> Vec<String> {
    let mut ordered: Vec<String> = Vec::new();
    while let Some((name, _)) = services.iter().find(|(name, service)| {
        let has_place = |other: &String| ordered.contains(other) || !services.contains_key(other);
        !ordered.contains(name) && service.spec.after.iter().all(has_place)
    }) {
        ordered.push(name.clone());
    }
    ordered
}

pub(super) fn plan(draft: &mut Draft<'_>) -> Result<(), Refusal> {
    let now = &draft.present.setup.services;
    let target = draft.target.services.clone();
    let times_change = draft.present.status.feature_level >= u32::from(Level::REJOINING);
    let mut stops = Vec::new();
    let mut starts = BTreeSet::new();
    let mut resets = Vec::new();
    for view in &draft.present.status.services {
        let name = &view.name;
        let new = target.get(&view.name);
        let Some(old) = now.get(name) else { continue };
        let is_rewritten = new.is_none_or(|new| !changes_while_running(&old.spec, &new.spec, times_change));
        let is_to_run = new.is_some_and(|new| !new.stopped);
        // A service that is already told to stop may still be stopping, and is then waited for.
        let stop = (!old.stopped && !is_to_run) || (is_rewritten && (!old.stopped || view.place().is_some()));
        let start = is_to_run && (stop || old.stopped);
        if view.paused && (stop || start) {
            draft.hold_back(format!(
                "service {name} is paused for maintenance, and would have to stop or start; \
                 `blkrepl maintenance off {name}` ends that"
            ))?;
        }
        stops.extend(stop.then(|| name.clone()));
        starts.extend(start.then(|| name.clone()));
        // Another description deserves another try on the nodes where the old one failed.
        if is_rewritten && new.is_some() && view.failures.iter().any(|failures| failures.barred) {
            resets.push(name.clone());
        }
        foretell(draft, view, new, stop);
    }
    starts.extend(
        target.iter().filter(|(name, new)| !new.stopped && !now.contains_key(*name)).map(|s| s.0.clone()),
    );
    if let Some(name) = stops.iter().chain(&starts).next()
        && draft.present.status.maintenance.is_some()
    {
        draft.hold_back(format!(
            "maintenance mode is on, and service {name} would have to stop or start; `blkrepl maintenance off` ends \
             the mode"
))?;
    }
    if !stops.is_empty() {
        let back =
            stops.iter().filter(|name| starts.contains(*name) && !now[*name].stopped).cloned().collect();
        draft.step(Step::Stop { services: stops, back });
    }
    describe(draft, now, &target);
    resets.into_iter().for_each(|name| draft.step(action(name, ServiceAction::Reset)));
    start(draft, &target, &starts);
    Ok(())
}

/// True if the cluster takes the new description without a stop.
fn changes_while_running(old: &ServiceSpec, new: &ServiceSpec, times_change: bool) -> bool {
    let mut same = ServiceSpec { nodes: new.nodes.clone(), restarts: new.restarts, ..old.clone() };
    same.snapshot.clone_from(&new.snapshot);
    if times_change {
        same.start_timeout_ms = new.start_timeout_ms;
        same.stop_timeout_ms = new.stop_timeout_ms;
    }
    same == *new
}

/// Reports what happens to a running service, and to those that start after it.
fn foretell(draft: &mut Draft<'_>, view: &ServiceView, new: Option<&Service>, stops: bool) {
    let nodes = view.nodes();
    if nodes.is_empty() {
        return;
    }
    let leaves =
        |allowed: &[String]| !allowed.is_empty() && nodes.iter().any(|n| allowed.iter().all(|a| a != n));
    let what = match new {
        Some(new) if stops && !new.stopped => Interruption::Restart,
        _ if stops => Interruption::Stop,
        Some(new) if new.spec.every_node && leaves(&new.spec.nodes) => Interruption::Leave,
        Some(new) if leaves(&new.spec.nodes) => Interruption::Move,
        _ => return,
    };
    let now = &draft.present.setup.services;
    let runs =
        |name: &str| draft.present.status.services.iter().any(|s| s.name == name && s.place().is_some());
    let mut hit = vec![view.name.clone()];
    for other in start_order(now) {
        if runs(&other) && now[&other].spec.after.iter().any(|first| hit.contains(first)) {
            hit.push(other);
        }
    }
    draft.plan.report.interrupt(what, hit);
}

fn action(name: String, action: ServiceAction) -> Step {
    Step::Change(request::Service { name, action }.into())
}

/// Creates, updates and deletes the services, in an order that the model accepts.
fn describe(draft: &mut Draft<'_>, now: &Services, target: &Services) {
    let specs = |all: &Services| all.iter().map(|(name, one)| (name.clone(), one.spec.clone())).collect();
    let mut have: BTreeMap<String, ServiceSpec> = specs(now);
    let want: BTreeMap<_, _> = specs(target);
    let mut parted = BTreeSet::new();
    loop {
        let names: BTreeSet<String> = have.keys().chain(want.keys()).cloned().collect();
        let open: Vec<String> = names.into_iter().filter(|name| have.get(name) != want.get(name)).collect();
        let refusals: Vec<_> = open
            .iter()
            .filter_map(|name| {
                Some((name, try_change(draft, &mut have, name, want.get(name).cloned()).err()?))
            })
            .collect();
        if refusals.len() < open.len() {
            continue;
        }
        // Services may name each other in `with`. One of them then has to do without that key for a moment.
        let is_parted = open.iter().any(|name| {
            let whole = match (have.get(name), want.get(name)) {
                (Some(spec), None) | (None, Some(spec)) if !spec.with.is_empty() => spec.clone(),
                _ => return false,
            };
            let alone = ServiceSpec { with: Vec::new(), ..whole };
            !parted.contains(name)
                && try_change(draft, &mut have, name, Some(alone)).is_ok()
                && parted.insert(name.clone())
        });
        if !is_parted {
            for (name, why) in refusals {
                let keys = want.get(name).map(|spec| blamed_keys(&draft.model, &have, name, spec, &why));
                draft.places.wrong_in(&["service", name], &Mistake::new(keys.unwrap_or_default(), why));
            }
            return;
        }
    }
}

/// The keys of the first part of `spec` without which the model no longer answers with `refusal`.
fn blamed_keys(
    model: &Model,
    have: &BTreeMap<String, ServiceSpec>,
    name: &str,
    spec: &ServiceSpec,
    refusal: &Refused,
) -> &'static [&'static str] {
    let whole = || spec.clone();
    // The volumes come last, because many other keys need them.
    let reduced: [(&[&str], ServiceSpec); 7] = [
        (&["after"], ServiceSpec { after: Vec::new(), ..whole() }),
        (&["with"], ServiceSpec { with: Vec::new(), ..whole() }),
        (&["nodes"], ServiceSpec { nodes: Vec::new(), ..whole() }),
        (&["start"], ServiceSpec { start: Vec::new(), ..whole() }),
        (&["address", "addresses"], ServiceSpec { addresses: Vec::new(), interface: None, ..whole() }),
        (&["domain"], ServiceSpec { domain: None, migrate: None, ..whole() }),
        (&["volume", "volumes"], ServiceSpec { volumes: Vec::new(), ..whole() }),
    ];
    for (keys, reduced) in reduced {
        let (op, _) = change_to(have, name, Some(reduced));
        if model.clone().change(op).as_ref() != Err(refusal) {
            return keys;
        }
    }
    &[]
}

/// The operation and the request that give a service the description `spec`, or delete the service.
fn change_to(
    have: &BTreeMap<String, ServiceSpec>,
    name: &str,
    spec: Option<ServiceSpec>,
) -> (ServiceOp, ServiceAction) {
    match spec.map(Box::new) {
        None => (ServiceOp::Delete { name: name.into() }, ServiceAction::Delete),
        Some(spec) if have.contains_key(name) => {
            (ServiceOp::Update { name: name.into(), spec: spec.clone() }, ServiceAction::Update(spec))
        }
        Some(spec) => (
            ServiceOp::Create { name: name.into(), spec: spec.clone(), enabled: false },
            ServiceAction::Create { spec, stopped: true },
        ),
    }
}

/// Gives a service the description `spec`, or deletes it, if the model accepts that.
fn try_change(
    draft: &mut Draft<'_>,
    have: &mut BTreeMap<String, ServiceSpec>,
    name: &str,
    spec: Option<ServiceSpec>,
) -> Result<(), Refused> {
    let (op, asked) = change_to(have, name, spec.clone());
    draft.model.change(op)?;
    draft.step(action(name.into(), asked));
    have.remove(name);
    have.extend(spec.map(|spec| (name.to_owned(), spec)));
    Ok(())
}

fn start(draft: &mut Draft<'_>, target: &Services, starts: &BTreeSet<String>) {
    let mut services = Vec::new();
    let mut awaited = Vec::new();
    let mut down = BTreeSet::new();
    for name in start_order(target) {
        let service = &target[&name];
        let missing = service.spec.after.iter().find(|first| down.contains(*first));
        if starts.contains(&name) {
            services.push(name.clone());
            match missing {
                Some(first) => {
                    draft.plan.report.notes.push(format!("service {name} starts only once {first} runs"))
                }
                None => awaited.extend(draft.options.waits.then(|| name.clone())),
            }
        }
        if service.stopped || missing.is_some() {
            down.insert(name);
        }
    }
    if !services.is_empty() {
        draft.step(Step::Start { services, awaited });
    }
}
