//! Words the answer of `why`, from the engine's forecast ([`Scene`]) and from what `promote` would allow.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use blkrepl_api::Refusal;
use blkrepl_api::checksums::blocks;
use blkrepl_api::size::bytes;
use blkrepl_api::snapshots::text;
use blkrepl_api::why::{CandidateView, OutcomeView, PromoteWord, ServiceOutcome, WhyView};
use blkrepl_cluster::failover::eligible_restarted;
use blkrepl_cluster::forecast::{Forecast, Scene};
use blkrepl_cluster::service::Service;
use blkrepl_cluster::{ClusterState, NodeKind, VolumeRecord, VolumeReport};
use blkrepl_core::types::{Member, NodeId, PeerStatus, ReplicaState, ReplicaStatus, VolumeId};
use blkrepl_membership::cluster::calls::payload::NodeStanding;
use blkrepl_membership::cluster::reports::OwnReplica;

use super::super::status::foresight::{Sight, report_of};
use super::super::volume::ways::{Way, continues};

/// The input of an explanation: the cluster as the asked node sees it, and each node's report.
pub(super) struct Case {
    scene: Scene,
    asked: NodeId,
    answers: BTreeMap<NodeId, NodeStanding>,
    /// Which voters are missing, and what helps.
    pub(super) lost_quorum: Option<String>,
}

impl Case {
    pub(super) fn new(
        state: &ClusterState,
        voters: BTreeSet<NodeId>,
        asked: NodeId,
        answers: BTreeMap<NodeId, NodeStanding>,
    ) -> Self {
        let said: Vec<_> =
            answers.iter().map(|(node, said)| (*node, said.run, said.has_lease, &said.own)).collect();
        let scene = Sight::new(Arc::new(state.clone()), voters, &said).scene();
        Self { scene, asked, answers, lost_quorum: None }
    }

    /// Forgets the volumes that have no bearing on this one, so that the forecasts need not simulate them.
    pub(super) fn narrow_to(&mut self, volume: VolumeId) {
        self.scene = self.scene.only([volume]);
    }

    pub(super) fn has_quorum(&self) -> bool {
        self.scene.has_quorum()
    }

    /// Explains the volume's state and each node's chance to become primary; `None` if there is no such volume.
    pub(super) fn explain(&self, volume: VolumeId, only: Option<NodeId>) -> Option<WhyView> {
        let state = &self.scene.state;
        let volume = state.volumes.get(&volume)?;
        let primary = self.primary_status(volume);
        let own = primary.and(volume.primary).and_then(|primary| self.own(volume, primary.node));
        let rollback =
            if self.has_quorum() { own.and_then(|own| own.points.as_ref()?.rollback.as_ref()) } else { None };
        let is_serving = primary.is_some_and(|status| status.serving);
        let unfinished = || match volume.check_finished() {
            Err(why) if is_serving => Some(Refusal::from(why).text),
            _ => None,
        };
        let closed = rollback.map(|to| text::rollback(&volume.name, to)).or_else(unfinished);
        let served = is_serving && closed.is_none();
        let nodes = state.nodes.keys().copied().filter(|node| only.is_none_or(|only| only == *node));
        let mut zones = state.nodes_by_zone();
        zones.retain(|_, all| {
            !all.is_disjoint(&self.scene.present) && only.is_none_or(|only| all.contains(&only))
        });
        Some(WhyView {
            volume: volume.name.clone(),
            asked: self.name(self.asked),
            served,
            primary: volume.primary.map(|primary| self.name(primary.node)),
            reason: closed.unwrap_or_else(|| self.reason(volume, served)),
            mirror: self.mirror(volume),
            attached: volume.holder().map(Into::into),
            grants: volume.grants.clone(),
            waits: self.answers.values().find_map(|standing| standing.own.waits_of(volume.id)).cloned(),
            quorum: self.has_quorum(),
            nodes: nodes.map(|node| self.candidate(volume, node)).collect(),
            if_zone_dies: zones
                .into_iter()
                .map(|(zone, all)| (zone.into(), self.death(volume, &all)))
                .collect(),
        })
    }

    /// What the volume's mirror means for it.
    fn mirror(&self, volume: &VolumeRecord) -> Option<String> {
        let state = &self.scene.state;
        let (name, mirror) = state.mirror_of(volume.id)?;
        let of_source = || format!("{}; see `blkrepl mirror show {name}`", mirror.role.sentence(name));
        Some(state.mirror_bars(volume.id).unwrap_or_else(of_source))
    }

    fn name(&self, node: NodeId) -> String {
        self.scene.state.node_label(node)
    }

    fn run(&self, node: NodeId) -> Option<Member> {
        Some(Member { node, incarnation: self.answers.get(&node)?.run.or(self.scene.state.newest(node))? })
    }

    fn own(&self, volume: &VolumeRecord, node: NodeId) -> Option<&OwnReplica> {
        self.answers.get(&node)?.own.of(volume.id)
    }

    fn primary_status(&self, volume: &VolumeRecord) -> Option<&ReplicaStatus> {
        let primary = volume.primary.filter(|primary| self.run(primary.node) == Some(*primary))?;
        self.own(volume, primary.node)?.status.as_ref()
    }

    /// The primary's view of the replica on `node`.
    fn seen(&self, volume: &VolumeRecord, node: NodeId) -> Option<&PeerStatus> {
        self.primary_status(volume)?.peers.iter().find(|peer| peer.node == node)
    }

    fn reason(&self, volume: &VolumeRecord, served: bool) -> String {
        let scene = &self.scene;
        let name = &volume.name;
        let votes = format!("{} of {} voters answer", scene.votes(), scene.voters.len());
        if !self.has_quorum() {
            let why = self.lost_quorum.clone().unwrap_or_else(|| format!("only {votes}; start the others"));
            let asked = self.name(self.asked);
            let ends = if served { "only until its lease ends" } else { "no quorum" };
            return format!(
                "{ends}: {why}. If only {asked} is cut off, this is out of date: ask another node"
            );
        }
        let Some(primary) = volume.primary else {
            return format!(
                "an operator demoted it; `blkrepl promote {name}` on a node in sync gives it a primary"
            );
        };
        let who = self.name(primary.node);
        let end = scene.forecast();
        if served {
            return format!("{who} is primary and has a lease; {votes}; {}", self.copies(volume));
        }
        let state = if self.run(primary.node).is_some_and(|run| run != primary) {
            Err(blkrepl_cluster::Refused::NotInSync("has restarted".into()))
        } else {
            scene.may_take_over(volume, primary.node)
        };
        match (state, end.blocked.get(&volume.id), end.server(volume.id)) {
            (_, Some(why), _) => format!("no replica may take over from {who}: {why}"),
            (Err(why), _, Some(next)) if end.state.volumes[&volume.id].reign != volume.reign => {
                format!(
                    "its primary {who} {why}; {} is about to take over. Wait some seconds",
                    self.name(next)
                )
            }
            (Err(why), ..) => format!("its primary {who} {why}; `blkrepl events --local` there tells more"),
            _ if self.answers.get(&primary.node).is_some_and(|said| said.has_lease == Some(false)) => {
                format!("its primary {who} waits for a lease; if no leader comes soon, see `blkrepl doctor`")
            }
            _ => format!(
                "its primary {who} hands its role over, or waits for the other members to follow it; if that \
                 lasts, see `blkrepl events --local` there"
            ),
        }
    }

    fn copies(&self, volume: &VolumeRecord) -> String {
        let names: Vec<String> = volume.in_sync.iter().map(|member| self.name(member.node)).collect();
        let degraded = if names.len() < volume.replicas.len() { "degraded, " } else { "" };
        format!(
            "{degraded}{} of {} replicas in sync ({})",
            names.len(),
            volume.replicas.len(),
            names.join(", ")
        )
    }

    fn copies_differ(&self, volume: &VolumeRecord) -> bool {
        let all = self.answers.values().flat_map(|standing| &standing.own.verified);
        let newest = all.filter(|(id, ..)| *id == volume.id).max_by_key(|(_, version, _)| version);
        newest.is_some_and(|(.., summary)| summary.copies_differ())
    }

    fn candidate(&self, volume: &VolumeRecord, node: NodeId) -> CandidateView {
        let promote = self.promote(volume, node);
        let verdict = self.verdict(volume, node);
        let may_take_over = verdict.is_ok();
        let mut reason = verdict.unwrap_or_else(|why| why.text);
        let name = &volume.name;
        let status = self.own(volume, node).and_then(|own| own.status.as_ref());
        let bad = status.and_then(|status| status.checksums.as_ref()).map_or(0, |sums| sums.bad);
        match promote {
            _ if self.scene.state.has_lost_file(volume.id, node) => {
                reason +=
                    "; BUT ITS FILE WAS DELETED, so this copy ends when the node stops; see `blkrepl health`";
            }
            PromoteWord::Works if bad > 0 => {
                reason += &format!("; but it has no good copy of {}, see `blkrepl health`", blocks(bad));
            }
            PromoteWord::Works if self.copies_differ(volume) => {
                reason += &format!("; but the copies differ, see `blkrepl volume verify {name} --status`");
            }
            PromoteWord::Works => reason += &format!("; `blkrepl promote {name}` there loses nothing"),
            PromoteWord::NeedsForce if self.own(volume, node).is_some_and(OwnReplica::is_blank) => {
                reason += "; its files are new, and hold nothing";
            }
            PromoteWord::NeedsForce if status.is_some_and(|status| status.report.inconsistent) => {
                reason +=
                    "; a resync into it has not ended, so it is no whole copy: prefer any other replica";
            }
            // Do not suggest `--force` while the volume is served, or is about to be.
            PromoteWord::NeedsForce if self.scene.forecast().server(volume.id).is_none() => {
                reason += &format!("; `blkrepl promote {name} --force` there gives up what it lacks");
            }
            _ => {}
        }
        let if_it_dies = self.scene.present.contains(&node).then(|| self.death(volume, &[node].into()));
        CandidateView { node: self.name(node), may_take_over, reason, promote, if_it_dies }
    }

    /// Why a node may take over, or why not.
    fn verdict(&self, volume: &VolumeRecord, node: NodeId) -> Result<String, Refusal> {
        let scene = &self.scene;
        let state = &self.scene.state;
        if volume.replica(node).is_none() {
            let is_witness = state.nodes.get(&node).is_some_and(|node| node.kind == NodeKind::Witness);
            return Err(Refusal::failed(if is_witness { "is a witness" } else { "holds no replica" }));
        }
        if volume.primary.is_some() && volume.primary == self.run(node) {
            return Err(Refusal::failed("is primary"));
        }
        scene
            .may_take_over(volume, node)
            .map_err(|why| Refusal::failed(format!("{why}{}", self.progress(volume, node))))?;
        let fit = "is in sync and healthy";
        let Some(primary) = volume.primary else {
            return Err(Refusal::failed(format!("{fit}, but nothing takes over a demoted volume by itself")));
        };
        if !self.has_quorum() {
            return Err(Refusal::failed(format!("{fit}, but nothing is promoted without a quorum")));
        }
        if self.run(primary.node) == Some(primary) && !scene.without(primary.node).has_quorum() {
            return Err(Refusal::failed(format!(
                "{fit}, but without {} there is no quorum to promote it",
                self.name(primary.node)
            )));
        }
        Ok(if state.does_full_part(node) {
            fit.into()
        } else {
            format!("{fit}, but drained: the last choice")
        })
    }

    /// Describes the progress of a replica that is not a member.
    fn progress(&self, volume: &VolumeRecord, node: NodeId) -> String {
        if volume.member(node).is_some() {
            return String::new();
        }
        let own = self.own(volume, node);
        let failure =
            own.and_then(|own| own.failure.as_ref().or_else(|| own.status.as_ref()?.failure.as_ref()));
        let seen = self.seen(volume, node);
        if let Some(why) = failure {
            format!("; it has failed: {why}")
        } else if let Some(waits) = seen.and_then(|seen| seen.resync_waits.as_ref()) {
            format!("; its resync waits: {}", waits.reason)
        } else if let Some(resync) = seen.and_then(|seen| seen.resync) {
            format!("; its resync is at {} of {}", bytes(resync.done_bytes), bytes(resync.total_bytes))
        } else if !self.answers.contains_key(&node) {
            "; it does not answer: start it, and a resync follows".into()
        } else if seen.is_some_and(|seen| !seen.connected) {
            "; the primary has no connection to it: see `blkrepl doctor`".into()
        } else {
            String::new()
        }
    }

    fn promote(&self, volume: &VolumeRecord, node: NodeId) -> PromoteWord {
        let Some(run) = self.run(node) else { return PromoteWord::Refused };
        let said = self.own(volume, node).filter(|own| own.status.is_some()).and_then(report_of);
        let is_eligible = |(_, said): &(VolumeId, VolumeReport)| {
            let named = volume.member(node);
            continues(volume, node, &said.report)
                && named.is_some_and(|named| eligible_restarted(volume, named, said).is_ok())
        };
        let hands_over = self.primary_status(volume).is_some_and(|primary| primary.serving)
            && self.seen(volume, node).is_some_and(|seen| seen.state == ReplicaState::InSync);
        let has_failed = self.own(volume, node).is_some_and(|own| {
            own.failure.is_some() || own.status.as_ref().is_some_and(|status| status.failure.is_some())
        });
        match Way::of(&self.scene.state, volume, run) {
            Way::Already => PromoteWord::Nothing,
            Way::NoReplica => PromoteWord::Refused,
            _ if !self.has_quorum() => PromoteWord::Refused,
            Way::Vacant => PromoteWord::Works,
            Way::Move(_) if hands_over => PromoteWord::Works,
            Way::Move(_) => PromoteWord::Refused,
            Way::Restarted if said.as_ref().is_some_and(is_eligible) => PromoteWord::Works,
            // The reason of the failure says whether its files can be tried.
            Way::Restarted | Way::Force if has_failed => PromoteWord::Refused,
            Way::Restarted | Way::Force => PromoteWord::NeedsForce,
        }
    }

    fn death(&self, volume: &VolumeRecord, dead: &BTreeSet<NodeId>) -> OutcomeView {
        let scene = self.scene.without_all(dead);
        let end = scene.forecast();
        let after = &end.state.volumes[&volume.id];
        let server = end.server(volume.id);
        let text = match server {
            Some(server) if after.reign == volume.reign => {
                format!("{} goes on serving; {}", self.name(server), self.copies(after))
            }
            Some(server) => format!(
                "{} takes over when the lease of {:.1} s is over; {}",
                self.name(server),
                end.state.lease.as_secs_f64(),
                self.copies(after)
            ),
            None if !end.has_quorum => {
                format!("NOT served: no quorum with {} of {} voters", scene.votes(), scene.voters.len())
            }
            None => format!("NOT served: {}", end.blocked.get(&volume.id).map_or("it is demoted", |why| why)),
        };
        let is_last = end.has_quorum && scene.voters.iter().any(|voter| !scene.without(*voter).has_quorum());
        let text =
            if is_last && server.is_some() { format!("{text}; no further voter may fail") } else { text };
        let is_concerned = |service: &Service| {
            service.enabled && service.spec.volumes.iter().any(|used| used.name == volume.name)
                || service.only_on.is_none() && service.runs().any(|run| dead.contains(&run.node))
        };
        let services = scene.state.services.by_name.iter().filter(|(_, service)| is_concerned(service));
        OutcomeView {
            quorum: end.has_quorum,
            served_by: server.map(|server| self.name(server)),
            in_sync: after.in_sync.iter().map(|member| self.name(member.node)).collect(),
            degraded: after.in_sync.len() < after.replicas.len(),
            text,
            services: services.map(|(name, before)| self.service(name, before, &end)).collect(),
        }
    }

    fn service(&self, name: &str, before: &Service, end: &Forecast) -> ServiceOutcome {
        let after = &end.state.services.by_name[name];
        let run = if end.has_quorum { after.run.as_ref() } else { None };
        let idle = end.state.volumes_of(after).find(|volume| end.server(volume.id).is_none());
        let idle = idle.map(|volume| format!("volume {} is not served", volume.name));
        let text = match run {
            None if !end.has_quorum => "does not run: it needs a quorum".into(),
            None => {
                let held = end.state.held_back_by(name).map(|(mirror, held)| held.role.sentence(mirror));
                let why =
                    held.or(idle).or_else(|| end.state.starts_on(name).err().map(|why| why.to_string()));
                let otherwise = || match end.state.barred_nodes(after).join(" and ") {
                    barred if barred.is_empty() => "no live node may run it".to_owned(),
                    barred => format!("it failed too often on {barred}, and no other live node may run it"),
                };
                format!("does not run: {}", why.unwrap_or_else(otherwise))
            }
            Some(run) => {
                let stays = before.runs().any(|old| old.id == run.id);
                let but = idle.map(|idle| format!(", but {idle}")).unwrap_or_default();
                format!("{} on {}{but}", if stays { "goes on" } else { "starts anew" }, self.name(run.node))
            }
        };
        ServiceOutcome { name: name.into(), node: run.map(|run| self.name(run.node)), text }
    }
}

#[cfg(test)]
mod tests {
    use blkrepl_api::fixture::mirror_record;
    use blkrepl_api::why::render;
    use blkrepl_cluster::mirrors::Role;
    use blkrepl_membership::cluster::fixture::{VOLUME, cluster};

    use super::*;

    #[test]
    fn the_answer_says_what_a_mirror_means_for_the_volume() {
        let told = |role: Option<Role>| {
            let mut state = cluster(&[1, 2]);
            state.mirrors.extend(role.map(|role| ("shop".into(), mirror_record(VOLUME, role))));
            let case = Case::new(&state, state.nodes.keys().copied().collect(), NodeId(1), BTreeMap::new());
            render(&case.explain(VOLUME, None).unwrap())
        };
        assert!(!told(None).contains("Mirror"));
        for (role, line) in [
            (Role::Source, "\nMirror: this site is the source of mirror shop"),
            (Role::Standby { has_handed: false }, "\nMirror: volume vol0 admits no client"),
            (Role::Superseded, "\nMirror: volume vol0 admits no new writer"),
        ] {
            assert!(told(Some(role)).contains(line), "{role:?}");
        }
    }
}
