//! The rules that turn a status and a forecast into findings.
//!
//! There is no finding above [`Severity::Busy`] only if everything is served, and stays served whichever node dies.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use blkrepl_cluster::forecast::is_quorum;
use blkrepl_cluster::health::OpenFinding;

use super::listed;
use super::mirrors::{self, is_standby, mirror_of};
use super::{Finding, FindingKind as K, HealthView, Losses, Risk, Severity};
use crate::devices::DeviceTrouble;
use crate::groups::Groups;
use crate::jobs::{JobState, JobView};
use crate::paths::{PathState, PathView};
use crate::services::{InstanceView, ServiceState, ServiceView};
use crate::storage::StorageView;
use crate::{Duty, NodeView, ReplicaState, ReplicaView, SLOW_FLUSH_MS, StatusView, VolumeView};

/// The most different pieces of advice in one finding about devices.
const DEVICE_ADVICE_MAX: usize = 3;

/// Judges a cluster. `if_it_dies` is the forecast for the death of each node; `None` if there is none.
pub fn judge(status: &StatusView, if_it_dies: Option<Losses>, accepted: Vec<Risk>) -> HealthView {
    judge_with_record(status, if_it_dies.map(|nodes| (nodes, Losses::new())), accepted, &[])
}

/// As [`judge`]. While no primary says what a volume's snapshot space holds, the findings that are `recorded` about it
/// last, so that they do not end and begin again with a change of primary. Each comes with its volume's present name.
/// `losses` has the forecasts for the nodes and for the zones.
pub fn judge_with_record(
    status: &StatusView,
    losses: Option<(Losses, Losses)>,
    accepted: Vec<Risk>,
    recorded: &[(&str, &OpenFinding)],
) -> HealthView {
    let none = Losses::new();
    let (if_it_dies, of_zones) = losses.unzip();
    let if_zone_dies = of_zones.unwrap_or_default();
    let mut judge = Judge {
        status,
        groups: Groups::of(status),
        losses: if_it_dies.as_ref().unwrap_or(&none),
        found: Vec::new(),
    };
    judge.cluster();
    for (subject, (kind, text, advice)) in super::zones::of(status, judge.losses, &if_zone_dies) {
        judge.add(kind, &subject, text, advice);
    }
    for (name, open) in recorded.iter().filter(|(_, open)| open.key.kind.needs_inventory()) {
        let snapshots = status.volumes.iter().find(|v| v.name == *name).and_then(|v| v.snapshots.as_ref());
        if snapshots.is_some_and(|snapshots| snapshots.points.is_none()) {
            judge.add(open.key.kind, name, open.text.clone(), open.advice.as_str());
        }
    }
    let mut findings = judge.found;
    // Two writers are only a note until they are on record, which takes longer than a migration.
    for finding in findings.iter_mut().filter(|finding| finding.is(K::TwoWriters)) {
        let mut of_volume = recorded.iter().filter(|(name, _)| Some(*name) == finding.subject.as_deref());
        if of_volume.all(|(_, open)| open.key.kind != K::TwoWriters) {
            finding.severity = Severity::Busy;
        }
    }
    let risks: BTreeSet<_> = accepted.iter().collect();
    findings.iter_mut().for_each(|finding| finding.accepted = risks.contains(&finding.risk()));
    findings
        .sort_by_cached_key(|finding| (finding.accepted, Reverse(finding.severity), finding.known_kind()));
    let worst = findings.first().filter(|finding| !finding.accepted);
    let level = worst.map_or(Severity::Good, |finding| finding.severity);
    HealthView { level, findings, accepted, if_it_dies, if_zone_dies }
}

/// A remark, which begins with a semicolon, about what the cluster waits for. Empty if it does not say.
fn waits(volume: &VolumeView) -> String {
    volume.waits.as_ref().map_or_else(String::new, |waits| format!("; {waits}"))
}

struct Judge<'a> {
    status: &'a StatusView,
    groups: Groups<'a>,
    losses: &'a Losses,
    found: Vec<Finding>,
}

impl Judge<'_> {
    /// Adds a finding. `subject` is empty for the whole cluster.
    fn add(&mut self, kind: K, subject: &str, text: String, advice: impl Into<String>) -> &mut Finding {
        let at = self.found.len();
        self.found.push(Finding {
            kind: kind.word().into(),
            subject: (!subject.is_empty()).then(|| subject.into()),
            node: None,
            severity: kind.severity(),
            accepted: false,
            text,
            advice: advice.into(),
        });
        &mut self.found[at]
    }

    fn devices(&mut self, node: &NodeView, kind: K) {
        // A volume that is not served has a finding of its own.
        let is_told = |it: &DeviceTrouble| {
            let volume = it.volume.split('@').next().and_then(|name| self.status.volume(name));
            kind == K::DeviceWaits && volume.is_some_and(|volume| !volume.serving)
        };
        let mut rest =
            Vec::from_iter(node.troubled_devices.iter().filter(|it| it.kind == kind.word() && !is_told(it)));
        let mut texts = Vec::new();
        let mut advice = Vec::new();
        while let Some(&first) = rest.first()
            && texts.len() < DEVICE_ADVICE_MAX
        {
            let alike =
                Vec::from_iter(rest.extract_if(.., |it| it.advice == first.advice).map(|it| &it.volume));
            let is_all = texts.is_empty() && rest.is_empty();
            let scope = if is_all { String::new() } else { format!("for {}: ", listed(&alike)) };
            let more =
                if alike.len() == 1 { String::new() } else { format!(" (also: {})", listed(&alike[1..])) };
            texts.push(format!("{}{more}", first.text));
            advice.push(format!("{scope}{}", first.advice));
        }
        if !rest.is_empty() {
            texts.push(format!("`blkrepl mapped` shows {} more", rest.len()));
        }
        if !texts.is_empty() {
            let [text, advice] =
                [texts, advice].map(|parts| format!("on {}, {}", node.name, parts.join("; ")));
            self.add(kind, &node.name, text, advice);
        }
    }

    fn cluster(&mut self) {
        let status = self.status;
        if let Some(me) = status.unreached() {
            self.add(K::NotFormed, "", me.unreached(), crate::MissingView::UNREACHED_FIX);
            return;
        }
        if status.cluster.is_none() {
            let missing: Vec<_> = status.missing.iter().map(|missing| missing.node.as_str()).collect();
            let missing =
                if missing.is_empty() { String::new() } else { format!(", missing: {}", listed(&missing)) };
            let text = format!("the cluster is not formed yet{missing}");
            self.add(K::NotFormed, "", text, "`blkrepl status` tells what this node waits for");
            return;
        }
        self.quorum();
        status.nodes.iter().for_each(|node| self.node(node));
        status.volumes.iter().for_each(|volume| self.volume(volume));
        for service in &status.services {
            match &service.instances {
                Some(instances) => self.every_node(service, instances),
                None => self.service(service),
            }
            if let Some((kind, text, advice)) = super::backups::of_service(status, &self.groups, service) {
                self.add(kind, &service.name, text, advice);
            }
        }
        for mirror in &status.mirrors {
            for (kind, text, advice) in mirrors::of(mirror) {
                self.add(kind, &mirror.name, text, advice);
            }
        }
        if let Some((kind, text, advice)) = super::backups::of_empty_plans(status) {
            self.add(kind, "", text, advice);
        }
        for (kind, text, advice) in super::certificates::of_cluster(&status.tls) {
            self.add(kind, "", text, advice);
        }
        self.jobs(JobState::Stuck, K::JobStuck);
        self.jobs(JobState::Running, K::JobRuns);
        if status.maintenance.is_some() {
            let text = "maintenance mode is on, so no service is restarted or moved".into();
            self.add(K::Maintenance, "", text, "`blkrepl maintenance off` ends that");
        }
    }

    /// One finding for all jobs in a state, with the first of them in full.
    fn jobs(&mut self, state: JobState, kind: K) {
        // Clones and restores are everyday work. Only one that is stuck deserves a finding.
        let counts =
            |job: &&JobView| job.state == state && (state == JobState::Stuck || job.volumes.is_empty());
        let mut jobs = self.status.jobs.iter().filter(counts);
        let Some(first) = jobs.next() else { return };
        let id = first.progress.id;
        let (mut text, advice) = if state == JobState::Stuck {
            let advice =
                format!("it goes on by itself once that is mended; `blkrepl job cancel {id}` ends it");
            (format!("{}, is stuck: {}", first.title(), first.text), advice)
        } else {
            (
                format!("{}, is running", first.title()),
                format!("`blkrepl job watch {id}` tells how far it is"),
            )
        };
        let others = Vec::from_iter(jobs.map(|job| format!("job {}", job.progress.id)));
        text.extend((!others.is_empty()).then(|| format!(" (also: {})", listed(&others))));
        self.add(kind, "", text, advice);
    }

    fn quorum(&mut self) {
        let status = self.status;
        let voters = || status.nodes.iter().filter(|node| node.votes);
        let here: Vec<_> = voters()
            .filter(|node| node.reachable && node.dir_fault.is_none())
            .map(|node| node.name.as_str())
            .collect();
        let all = voters().count();
        let reached = here.len();
        // A served volume proves a quorum, whichever nodes the asked node reaches. The first release names no voters.
        if all > 0 && !is_quorum(reached, all) && !status.volumes.iter().any(|volume| volume.serving) {
            let text = format!("no quorum: {} reaches {reached} of {all} voters", status.asked);
            let advice = "start the others; if they are lost for good, see docs/how-to/operations.md";
            self.add(K::NoQuorum, "", text, advice);
            return;
        }
        if status.leader.is_none() {
            let advice = "wait some seconds for the election; if that does not help, run `blkrepl doctor`";
            self.add(K::NoLeader, "", "no leader is known".into(), advice);
        }
        if status.nodes.len() == 1 {
            let text = "the cluster has one node, so nothing is replicated".into();
            self.add(K::NoWitness, "", text, "add a data node and a witness: `blkrepl node add`");
        } else if all > 0 && !is_quorum(all - 1, all) {
            let names = voters().map(|node| node.name.as_str()).collect::<Vec<_>>().join(" or ");
            let text = format!("there is no witness: without {names} nothing is served");
            let flag = if status.tls.on { "--vote-only" } else { "--witness" };
            self.add(K::NoWitness, "", text, format!("for a third machine: `blkrepl node add NAME {flag}`"));
        } else if all > 0 && !is_quorum(reached.saturating_sub(1), all) {
            let text = format!("quorum at risk: everything stops if {} fails too", here.join(" or "));
            self.add(K::QuorumAtRisk, "", text, "stop no node until the missing voters are back");
        }
    }

    fn node(&mut self, node: &NodeView) {
        let name = &node.name;
        if let Some(why) = &node.refused {
            self.add(K::NodeRefused, name, why.clone(), "see docs/how-to/upgrading.md");
        } else if !node.reachable {
            let advice = "start it, or repair the network; `blkrepl doctor` on its machine tells more";
            self.add(K::NodeDown, name, format!("node {name} does not answer"), advice);
        } else if let Some(why) = &node.dir_fault {
            let text = format!("node {name} can neither vote nor take a volume over: {why}");
            self.add(K::NodeDown, name, text, "mend that disk, or replace the node");
        }
        // A node with one address may well be on only one of the two networks.
        let on_both = self.status.nodes.iter().filter(|from| from.second.is_some());
        let routes = on_both.flat_map(|from| &from.routes).filter(|route| route.to == *name);
        let is_down = |path: &&PathView| matches!(path.state, PathState::Down | PathState::Returning);
        if let Some(path) = routes.flat_map(|route| route.paths()).find(is_down) {
            let text = format!("node {name} is reached on one path only: that to {} is down", path.address);
            self.add(K::PathDown, name, text, "repair that network; `blkrepl status` shows all paths");
        }
        if let Some(ms) = node.control_flush_ms.filter(|ms| *ms >= SLOW_FLUSH_MS) {
            let text =
                format!("a flush of the cluster state of {name} takes {ms} ms, which slows a failover");
            self.add(K::SlowStore, name, text, "give its `dir` a faster disk");
        }
        DeviceTrouble::KINDS.into_iter().for_each(|kind| self.devices(node, kind));
        if node.lacks_sentry {
            let text = format!(
                "{name} has no sentry, so a failover after a crash of its process waits for the lease"
            );
            self.add(K::NoSentry, name, text, "the log of that node tells why the sentry does not run");
        }
        let pools = node.storage.iter().filter(|storage| storage.pool.is_some());
        let broken: Vec<_> =
            pools.filter_map(|pool| Some(format!("{}: {}", pool.label(), pool.error.as_ref()?))).collect();
        if !broken.is_empty() {
            let text = format!("{name} cannot use {}", broken.join("; "));
            let advice = "mend it, or forget it with `blkrepl pool remove`. Remove its replicas before that, and add \
                          them in another pool afterwards";
            self.add(K::PoolUnusable, name, text, advice);
        }
        let full: Vec<_> = node.storage.iter().filter_map(StorageView::fullness).collect();
        if !full.is_empty() {
            let text = format!("on {name}, {}", full.join("; "));
            self.add(
                K::PoolFull,
                name,
                text,
                "enlarge it, move replicas to other nodes, or delete snapshots",
            );
        }
        let short: Vec<_> = node.storage.iter().filter_map(StorageView::shortage).collect();
        if !short.is_empty() {
            let text = format!("thin volumes may overfill a disk of {name}: {}", short.join("; "));
            self.add(K::Overfill, name, text, "enlarge it, or move replicas to other nodes");
        }
        if let Some(duty) = node.duty {
            let state = if duty == Duty::Leaving { "leaving" } else { "drained" };
            let replicas = || self.status.volumes.iter().flat_map(|volume| &volume.replicas);
            let advice = match self.status.jobs.iter().find(|job| job.node.as_ref() == Some(name)) {
                Some(job) => format!("{}, is not done yet; see `blkrepl job list`", job.title()),
                None if node.closed && replicas().any(|replica| replica.node == *name) => format!(
                    "it still has replicas; repeat `blkrepl node empty {name}`, or type `blkrepl node undrain {name}`"
                ),
                None if node.closed => {
                    format!(
                        "it was emptied; remove it, or let it have replicas again: `blkrepl node undrain {name}`"
                    )
                }
                None => format!("`blkrepl node undrain {name}` ends that"),
            };
            self.add(K::Drained, name, format!("node {name} is {state}"), advice);
        }
    }

    fn volume(&mut self, volume: &VolumeView) {
        let name = &volume.name;
        let why = format!("see `blkrepl why {name}`");
        for replica in volume.replicas.iter().filter(|replica| replica.state == ReplicaState::Failed) {
            let node = &replica.node;
            let failure = replica.failure.as_deref().unwrap_or("it has failed");
            let text = format!("the replica of volume {name} on {node} has failed: {failure}");
            self.add(K::ReplicaFailed, name, text, &why).node = Some(node.clone());
        }
        for replica in &volume.replicas {
            if replica.place.as_ref().is_some_and(|place| place.deleted) {
                let node = &replica.node;
                let text = format!(
                    "a file of volume {name} on {node} was deleted, replaced or truncated, so that copy ends when \
                     {node} stops"
                );
                let remedy = match &volume.relocation {
                    Some([from, to]) if from == node => format!("The cluster is moving that replica to {to}"),
                    _ => "If the file was moved, move it back; otherwise see \"A replica's file was deleted\" in \
                          docs/how-to/troubleshooting.md"
                        .into(),
                };
                let advice =
                    format!("stop no node, and back up now: `blkrepl backup {name} --to DIR`. {remedy}");
                self.add(K::FileDeleted, name, text, advice).node = Some(node.clone());
            }
            if let Some((kind, text, advice)) = super::checksums::of_disk(name, replica) {
                self.add(kind, name, text, advice).node = Some(replica.node.clone());
            }
        }
        if let Some((node, error)) =
            volume.replicas.iter().find_map(|r| Some((&r.node, r.write_trouble.as_ref()?)))
        {
            let text =
                format!("writes to volume {name} fail or wait, because its disk on {node} reports: {error}");
            self.add(
                K::WritesFail,
                name,
                text,
                format!("free space on {node} first, or mend its disk; no restart is needed"),
            );
        }
        // The command is attached only while it writes. If its node dies with it, its attachment lasts another minute.
        let has_ended = || {
            let has_jobs = self.status.feature_level >= blkrepl_cluster::Level::JOBS.into();
            let is_in_place = volume.fill.as_ref().is_some_and(|fill| fill.before.is_some());
            match self.status.jobs.iter().find(|job| job.volumes.contains(name)) {
                Some(job) => job.state != JobState::Running && volume.attached.is_none(),
                None => volume.attached.is_none() || has_jobs && is_in_place,
            }
        };
        if let Some(fill) = volume.fill.as_ref().filter(|fill| !fill.is_finished && has_ended())
            && fill.job.as_ref().is_none_or(|job| job.failure.is_some())
        {
            let text =
                format!("volume {name} is not finished, and admits no client: it is to hold {}", fill.what);
            // The volumes of one restore in place go back together.
            let is_with =
                |other: &&VolumeView| other.fill.as_ref().is_some_and(|its| its.before == fill.before);
            let all =
                || Vec::from_iter(self.status.volumes.iter().filter(is_with).map(|it| &*it.name)).join(",");
            let way_out = if fill.before.is_some() { fill.way_out(&all()) } else { fill.way_out(name) };
            // A restore in place closes the volume before it makes its snapshot, and no other one can follow.
            let lacks =
                |before: &String| volume.snapshots.as_ref().is_none_or(|it| it.has_other_newest(before));
            let advice = if fill.before.as_ref().is_some_and(lacks) {
                "if that command has ended, repeat it. There is no snapshot of the former content to return to".into()
            } else {
                format!("if that command has ended, repeat it, or type `{way_out}`")
            };
            let failure = fill.job.iter().flat_map(|job| &job.failure).map(|why| format!(", but {why}"));
            self.add(K::Unfinished, name, text + &failure.collect::<String>(), advice);
        }
        self.writer(volume);
        if volume.copies_differ() {
            let advice = format!("`blkrepl volume verify {name} --status` tells where, and what to do");
            self.add(K::CopiesDiffer, name, format!("the copies of volume {name} differ"), advice);
        }
        if let Some(wish) = volume.wish.as_ref().filter(|wish| wish.copies > volume.replicas.len()) {
            let text = format!(
                "volume {name} has {} of its {} copies{}",
                volume.replicas.len(),
                wish.copies,
                waits(volume)
            );
            let when = if volume.demoted { "the volume is promoted" } else { "a data node can take it" };
            let advice = format!(
                "the cluster adds a copy as soon as {when}; to do without, type `blkrepl volume set {name} --copies \
                 {}`",
                volume.replicas.len()
            );
            self.add(K::CopiesMissing, name, text, advice);
        } else if let [only] = &volume.replicas[..] {
            let text = format!("volume {name} has one copy, so it stops if {} fails", only.node);
            self.add(
                K::OneCopy,
                name,
                text,
                format!("`blkrepl volume add-replica {name} --on NODE` adds one"),
            );
        }
        let mirror = mirror_of(self.status, name);
        let has_recovery_point = mirror.is_some_and(|mirror| is_standby(mirror) && mirror.recovery.is_some());
        for (kind, text, advice) in super::protection::of(volume, has_recovery_point)
            .into_iter()
            .chain(super::backups::of_volume(self.status, &self.groups, volume))
            .chain(super::checksums::of(volume, mirror))
        {
            self.add(kind, name, text, advice);
        }
        // A rollback has a finding of its own, and its primary keeps the copies in sync.
        let rolls_back = volume.snapshots.as_ref().is_some_and(|snapshots| snapshots.rollback().is_some());
        if volume.demoted {
            let advice = format!("`blkrepl promote {name}` on a node in sync serves it again");
            let mut text = format!("volume {name} was demoted by an operator");
            // Without a primary, a dead replica stays in the in-sync set.
            let is_down =
                |node: &&String| self.status.nodes.iter().any(|it| it.name == **node && !it.reachable);
            let down = Vec::from_iter(volume.replicas.iter().map(|it| &it.node).filter(is_down));
            if !down.is_empty() {
                text +=
                    &format!("; it lacks its copy on {}, and is not repaired while demoted", listed(&down));
            }
            self.add(K::Demoted, name, text, advice);
        } else if !volume.serving && !rolls_back {
            let note = volume.note.as_deref().unwrap_or("it has no primary");
            let advice = crate::recovery::way_back(self.status, &self.groups, volume)
                .map_or(why.clone(), |way| format!("{way}; {why}"));
            self.add(K::NotServed, name, format!("volume {name} is not served: {note}"), advice);
        } else if volume.replicas.len() > 1 {
            self.copies(volume, &why);
        }
    }

    /// Judges a volume that is served and has several replicas.
    fn writer(&mut self, volume: &VolumeView) {
        let name = &volume.name;
        let hosts = &self.status.hosts;
        let granted = volume.grants.iter().flat_map(|grants| &grants.writers);
        let is_silent = |writer: &&String| {
            hosts.binary_search_by(|host| host.name.cmp(writer)).is_ok_and(|at| hosts[at].silent_s.is_some())
        };
        if let Some([first, second]) = volume.grants.as_ref().map(|grants| &grants.writers[..]) {
            let text = format!("both {first} and {second} may write to volume {name}");
            let advice = format!(
                "unless a guest is migrating, type `blkrepl volume grant {name} --release HOST` for the host without it"
            );
            self.add(K::TwoWriters, name, text, advice);
        }
        if let Some((kind, text, advice)) = super::certificates::of_volume(&self.status.tls, name) {
            self.add(kind, name, text, advice);
        }
        if let Some(host) = granted.chain(&volume.attached).find(is_silent) {
            let advice = format!(
                "see that `blkrepl client heartbeat` runs there, and what it says. If the host is gone, type `blkrepl \
                 detach {name} --client {host}`"
            );
            self.add(
                K::HostSilent,
                name,
                format!("host {host} has volume {name}, and sends no heartbeat"),
                advice,
            );
        }
    }

    fn copies(&mut self, volume: &VolumeView, why: &str) {
        let name = &volume.name;
        let all = volume.replicas.len();
        // The replica's state counts too: a dead member stays in the in-sync set until its removal is committed.
        let is_out = |r: &&ReplicaView| r.state != ReplicaState::InSync || !volume.in_sync.contains(&r.node);
        let mut out: Vec<_> =
            volume.replicas.iter().filter(is_out).map(|replica| replica.node.as_str()).collect();
        if let Some([from, to]) = &volume.relocation {
            // The new replica is one more than the volume needs.
            out.retain(|node| node != to);
            let text = format!("a replica of volume {name} moves from {from} to {to}");
            self.add(K::Relocating, name, text, format!("`blkrepl volume show {name}` tells how far it is"));
        }
        if out.is_empty() {
            if let Some((node, _)) =
                self.losses.iter().find(|(_, loss)| loss.volumes.binary_search(name).is_ok())
            {
                let text = format!("volume {name} stops if {node} fails: no other replica can take over");
                self.add(K::NoTakeover, name, text, why);
            }
        } else if volume.epoch == volume.in_sync.len() as u64 && volume.degraded {
            // Every epoch so far has added a member, so the volume is new.
            let text =
                format!("volume {name} is new, and not yet copied to {}{}", listed(&out), waits(volume));
            self.add(K::FirstSync, name, text, format!("`blkrepl volume show {name}` tells how far it is"));
        } else {
            for node in &out {
                let count = format!(
                    "replicas in sync: {} of {all}",
                    all - volume.replicas.iter().filter(is_out).count()
                );
                let text = format!("volume {name} is degraded: {node} is out; {count}{}", waits(volume));
                self.add(K::Degraded, name, text, why).node = Some((*node).into());
            }
        }
    }

    /// Judges a service that runs on every node by its instances. A node that is down has a finding of its own, so its
    /// instance is left out.
    fn every_node(&mut self, service: &ServiceView, instances: &[InstanceView]) {
        let status = self.status;
        let answers = |one: &&InstanceView| status.nodes.iter().any(|n| n.name == one.node && n.reachable);
        let live: Vec<_> = instances.iter().filter(answers).collect();
        live.iter().for_each(|one| self.service(&service.part(one)));
        let lacking =
            service.possible_nodes.iter().find(|node| instances.iter().all(|one| one.node != **node));
        let trouble = match lacking {
            _ if service.state == ServiceState::Stopped => None,
            Some(node) => Some(format!("does not run on {node}: the cluster has its maximum of services")),
            None => {
                live.is_empty().then(|| "runs nowhere: none of its nodes answers and runs services".into())
            }
        };
        if let Some(text) = trouble {
            let name = &service.name;
            let show = format!("see `blkrepl service show {name}`");
            self.add(K::ServiceDown, name, format!("service {name} {text}"), show);
        }
        self.outlook(service);
    }

    fn service(&mut self, service: &ServiceView) {
        let name = &service.name;
        let node = service.node.as_deref().unwrap_or_default();
        let show = format!("see `blkrepl service show {name}`");
        let reason = service.reason.as_deref();
        let is_up = matches!(service.state, ServiceState::Running | ServiceState::Migrating);
        let uses = |volume: &&VolumeView| {
            service.spec.iter().flat_map(|spec| &spec.volumes).any(|used| used.name == volume.name)
        };
        let demoted = self.status.volumes.iter().filter(|volume| volume.demoted).find(uses);
        let trouble = match (service.state, demoted) {
            (ServiceState::Stopped, _) => None,
            (ServiceState::Stopping, _) if reason == Some("stopped by an operator") => None,
            // The mirror has a finding of its own.
            (ServiceState::Stopping, _) if mirrors::stops(self.status, service) => None,
            (ServiceState::Failed, _) => {
                Some((K::ServiceGivenUp, "is given up: no node is left for it".into()))
            }
            (ServiceState::Waiting, _) => {
                Some((K::ServiceDown, format!("runs nowhere: {}", reason.unwrap_or("no node can take it"))))
            }
            (_, Some(volume)) => {
                Some((K::ServiceDown, format!("waits for the demoted volume {}", volume.name)))
            }
            (ServiceState::Starting, _) => {
                Some((K::ServiceNotReady, format!("has not passed its check on {node} yet")))
            }
            // The reason is left out, because it may quote a program.
            (ServiceState::Stopping, _) => {
                Some((K::ServiceNotReady, format!("is stopping on {node}, to start anew")))
            }
            _ => None,
        };
        if let Some((kind, text)) = trouble {
            self.add(kind, name, format!("service {name} {text}"), &show);
        }
        if let Some(run) = service.history.first().filter(|run| run.forced && !is_up) {
            self.add(
                K::ServiceForced,
                name,
                format!("service {name} was ended by force on {}", run.node),
                &show,
            );
        }
        self.outlook(service);
    }

    /// Judges what would become of a service after a failure.
    fn outlook(&mut self, service: &ServiceView) {
        let name = &service.name;
        let losses = self.losses;
        let loss = losses.iter().find_map(|(node, loss)| Some((node, loss.services.get(name)?)));
        // In maintenance mode no service has a standby, and one finding says so for all.
        if let Some((node, why)) = loss
            && self.status.maintenance.is_none()
        {
            let show = format!("see `blkrepl service show {name}`");
            self.add(K::NoStandby, name, format!("service {name} stops if {node} fails: {why}"), show);
        }
        if service.paused {
            let advice = format!("`blkrepl maintenance off {name}` ends that");
            self.add(K::ServicePaused, name, format!("service {name} is paused for maintenance"), advice);
        }
    }
}
