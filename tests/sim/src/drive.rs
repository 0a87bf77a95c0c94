//! The driver's side of the contract with the core, as `engine::reactor` and the node around it keep it:
//! inputs with the time read after they were reaped [R27], every output carried out at once, and what that
//! causes fed back before anything else happens.

use blkrepl_core::meta::{StoreMark, SumsMark, Superblock};
use blkrepl_core::mutation::{Mutation, mutated};
use blkrepl_core::replica::{
    Boot, ClientInput, DiskOp, Event as CoreEvent, Lease, Mismatch, Output, PeerInput, Replica, ReplyData,
    SumsCache, SumsContext,
};
use blkrepl_core::types::{
    Epoch, Geometry, Health, Incarnation, LineageId, Member, Nanos, NodeId, ProposalKind, ProposalOutcome,
    Reign, ReplicaReport, ReplicaSlot, SuperblockTrust,
};
use blkrepl_core::wire::{BaseContent, SessionId};
use blkrepl_snapshots::Copier;

use crate::clock::{MS, S, US};
use crate::content::at;
use crate::node::{Mail, Phase};
use crate::outcome::Invariant;
use crate::world::{Event, NodeEvent, Notice, World};

/// First pause before a redial; doubles up to the longest.
pub(crate) const REDIAL_MIN: u64 = 50 * MS;
pub(crate) const REDIAL_MAX: u64 = 500 * MS;

impl World {
    /// Gives the core one input, then carries out all that follows.
    pub(crate) fn input(&mut self, id: NodeId, give: impl FnOnce(&mut Replica, Nanos)) {
        let local = self.reads_time(id);
        let rested = self.is_idle(id);
        let Some(replica) = self.node(id).replica.as_mut() else { return };
        give(replica, local);
        self.after_input(id, rested);
    }

    /// The same for an input of a client, which goes through the copier.
    pub(crate) fn client_input(&mut self, id: NodeId, input: ClientInput) {
        let local = self.reads_time(id);
        let rested = self.is_idle(id);
        self.give_client(id, local, input);
        self.after_input(id, rested);
    }

    fn is_idle(&self, id: NodeId) -> bool {
        self.node_ref(id).replica.as_ref().is_some_and(Replica::is_idle)
    }

    fn after_input(&mut self, id: NodeId, rested: bool) {
        if rested && !self.is_idle(id) {
            self.stats.saw("rest ended");
        }
        if !self.node_ref(id).incarnation.nonce.is_multiple_of(2) {
            return self.settle(id);
        }
        // This process takes its inputs in batches, as a busy reactor does.
        self.perform_outputs(id);
        if !std::mem::replace(&mut self.node(id).is_batch_open, true) {
            let length = self.traits.skewed(US, 300 * US);
            self.at_node(length, id, NodeEvent::EndBatch);
        }
    }

    /// The time that goes with an input, read after the input was reaped [R27].
    pub(crate) fn reads_time(&mut self, id: NodeId) -> Nanos {
        let now = self.now;
        let n = self.node(id);
        let local = n.clock.local(now);
        let before = std::mem::replace(&mut n.time_read, local);
        if mutated(Mutation::R27) { before } else { local }
    }

    /// Carries out what follows from an input.
    pub(crate) fn settle(&mut self, id: NodeId) {
        self.perform_all(id);
        self.wake_copier(id);
    }

    /// Carries out everything that the core puts out, until nothing is left.
    pub(crate) fn perform_all(&mut self, id: NodeId) {
        self.node(id).is_batch_open = false;
        self.perform_outputs(id);
        while self.node(id).replica.as_mut().is_some_and(Replica::end_batch) {
            self.perform_outputs(id);
        }
    }

    fn perform_outputs(&mut self, id: NodeId) {
        while self.violation.is_none()
            && let Some(output) = self.node(id).replica.as_mut().and_then(Replica::poll_output)
        {
            self.perform(id, output);
        }
        self.plan_tick(id);
    }

    fn perform(&mut self, id: NodeId, output: Output) {
        if let Output::Reply { conn, cookie, result: Ok(ReplyData::Read { buf, .. }) } = &output
            && !self.node_ref(id).driver.checks_itself(*conn, *cookie)
        {
            self.check_served(id, *buf);
        }
        match output {
            Output::Disk(request) => self.disk_starts(id, request),
            Output::Send(session, msg) => self.send(id, session, &msg),
            Output::Reply { conn, cookie, result } if Copier::owns(conn) => {
                self.answer_copier(id, conn, cookie, result)
            }
            Output::Reply { conn, cookie, result } => self.answer_leaves(id, conn, cookie, result),
            Output::Release(buf) => self.node(id).release(buf),
            Output::Propose(proposal) => {
                self.note(
                    id,
                    format_args!("proposes {:?} at epoch {}", proposal.kind, proposal.expected_epoch),
                );
                self.stats.saw(proposal_name(&proposal.kind));
                let planned = matches!(proposal.kind, ProposalKind::Move(_) | ProposalKind::Demote);
                let n = self.node_ref(id);
                let asked = n.asked_to_give_up || n.replica.as_ref().is_some_and(Replica::stopping);
                if planned && !asked {
                    let text = format!("{id} proposes {:?}, which nobody asked for", proposal.kind);
                    self.broke(Invariant::NoFailback, text);
                }
                if matches!(proposal.kind, ProposalKind::DropStore(_)) {
                    self.check_drop_store(id);
                }
                self.control().propose(self.now, id, proposal);
            }
            Output::CloseSession(session, reason) => {
                self.note(id, format_args!("closes a session: {reason}"));
                self.close_session(id, session);
            }
            Output::CloseClients(reason) => {
                self.note(id, format_args!("closes its clients: {reason}"));
                self.close_clients(id);
                self.close_readers(id);
            }
            Output::Event(event) => self.core_event(id, &event),
            Output::Verified(verified) => {
                self.scrubbed(&verified);
                self.verified(id, &verified);
            }
            Output::Stopped => {
                self.note(id, format_args!("has stopped"));
                self.node(id).phase = Phase::Stopped;
                self.node(id).recent = None;
                let wait = self.rng.skewed(MS, 20 * MS);
                self.at_node(wait, id, NodeEvent::Exit);
            }
        }
    }

    /// Closes every connection to the live volume.
    pub(crate) fn close_clients(&mut self, id: NodeId) {
        for (conn, client) in std::mem::take(&mut self.node(id).clients) {
            let late = self.rng.skewed(5 * US, MS);
            self.tell_closed(id, conn, client, late);
            let local = self.reads_time(id);
            self.give_client(id, local, ClientInput::Closed(conn));
        }
    }

    fn core_event(&mut self, id: NodeId, event: &CoreEvent) {
        self.note(id, format_args!("{event:?}"));
        self.stats.saw(event_name(event));
        match event {
            CoreEvent::Serving { reign } => self.begins_to_serve(id, *reign),
            CoreEvent::Mismatch { blocks, outcome } => self.check_mismatch(id, *blocks, *outcome),
            CoreEvent::Failed(_) => {
                let n = self.node(id);
                n.failed_boot = n.incarnation.boot;
                self.report(id);
                self.copies_changed();
            }
            _ => {}
        }
    }

    // Time and the control plane.

    pub(crate) fn tick(&mut self, id: NodeId) {
        let local = self.node_ref(id).clock.local(self.now);
        let due = self.node_ref(id).replica.as_ref().and_then(Replica::poll_deadline);
        let Some(due) = due else { return };
        let n = self.node(id);
        n.tick_for = n.tick_for.filter(|planned| *planned > local);
        if due <= local {
            self.sums_age(id);
            self.input(id, |r, now| r.handle_tick(now));
            self.report(id);
        }
        self.plan_tick(id);
    }

    /// The deadline may have become earlier through any input.
    fn plan_tick(&mut self, id: NodeId) {
        let n = self.node(id);
        let Some(due) = n.replica.as_ref().and_then(Replica::poll_deadline) else { return };
        if n.tick_for.is_some_and(|planned| planned <= due) {
            return;
        }
        n.tick_for = Some(due);
        let n = self.node_ref(id);
        let at = n.clock.when(due).max(self.now);
        let late = self.rng.skewed(US, 200 * US);
        self.at_node(at + late - self.now, id, NodeEvent::Tick);
    }

    /// Tells the control plane how the replica is, if that changed.
    pub(crate) fn report(&mut self, id: NodeId) {
        let n = self.node(id);
        let (health, report) = match (&n.replica, &n.phase) {
            (Some(replica), Phase::Stopped) => (Health::Unhealthy("it stops".into()), replica.report()),
            (Some(replica), _) => (replica.health(), replica.report()),
            (None, Phase::Recreating) => {
                (Health::Unhealthy("it is being made anew".into()), ReplicaReport::of_nothing())
            }
            (None, Phase::Unusable(reason)) => {
                (Health::Unhealthy(reason.clone()), ReplicaReport::of_nothing())
            }
            _ => return,
        };
        let said = Some((health.clone(), report));
        if n.reported != said {
            n.reported = said;
            self.control().set_report(self.now, id, self.volume_id, health, report);
        }
    }

    pub(crate) fn read_mail(&mut self, id: NodeId) {
        let restores = self.options.restores;
        match self.node(id).mail.pop_front() {
            Some(Mail::Update(state, lease)) => {
                let here = state.volumes.get(&self.volume_id).is_some_and(|v| v.replica(id).is_some());
                let n = self.node(id);
                n.state = Some(state);
                n.lease = lease;
                if !here {
                    return self.leaves_volume(id);
                }
                // Only then does the state have the newest count of its writes [R29].
                let is_registered = n.state.as_ref().is_some_and(|state| state.is_newest(n.me()));
                if n.phase == Phase::Waiting && (is_registered || !restores) {
                    n.phase = Phase::Opening;
                    let wait = self.rng.skewed(MS, 80 * MS);
                    self.at_node(wait, id, NodeEvent::Open);
                }
                self.forward(id, true);
                self.dial_new(id);
            }
            Some(Mail::Ended(ended)) => self.input(id, |replica, now| replica.handle_end(now, ended)),
            Some(Mail::Outcome(proposal, outcome)) => {
                self.note(id, format_args!("hears of {:?}: {outcome:?}", proposal.kind));
                self.stats.saw(match outcome {
                    ProposalOutcome::Applied => "outcome applied",
                    ProposalOutcome::Refused(_) => "outcome refused",
                    ProposalOutcome::Unknown => "outcome unknown",
                });
                self.forward(id, false);
                self.input(id, |r, now| r.handle_proposal(now, proposal.id, outcome));
                self.report(id);
            }
            None => {}
        }
    }

    /// Config first, then the lease that was granted under it, always.
    fn forward(&mut self, id: NodeId, with_lease: bool) {
        self.close_ungranted(id);
        let n = self.node_ref(id);
        let Some(replica) = &n.replica else { return };
        let Some(view) = n.state.as_ref().and_then(|s| s.config_view(self.volume_id)) else { return };
        if replica.config().is_none_or(|c| c.index < view.index) {
            self.note(id, format_args!("is told epoch {} reign {}", view.epoch, view.reign));
            self.input(id, |r, now| r.handle_config(now, view));
            self.report(id);
        }
        let n = self.node_ref(id);
        if let Some(until) =
            n.lease.until(self.volume_id).filter(|until| with_lease && *until != n.lease_until)
        {
            self.node(id).lease_until = until;
            self.input(id, |r, now| r.handle_lease(now, Lease { until }));
            self.check_leases(id);
        }
    }

    // Opening.

    pub(crate) fn open(&mut self, id: NodeId) {
        // The disk has a volatile cache all the same: a wrong guess must break no promise.
        let writes_through = self.traits.chance(300);
        let n = self.node_ref(id);
        if n.phase != Phase::Opening {
            return;
        }
        let Some(view) = n.state.as_ref().and_then(|s| s.config_view(self.volume_id)) else { return };
        let Some(slot) = view.slot(id) else { return };
        self.node(id).slot = slot;
        let n = self.node_ref(id);
        let others = view.replicas.iter().filter(|r| r.node != id);
        let others: Vec<_> = others.map(|r| (r.slot, r.since)).collect();
        let slots: Vec<ReplicaSlot> = others.iter().map(|(slot, _)| *slot).collect();
        if !n.disk.has_files() {
            let made = self.superblock(id, view.geometry, view.lineage, None);
            self.node(id).disk.make_files(made, &others);
        }
        let local = self.node_ref(id).clock.local(self.now);
        let noted = self.node_ref(id).state.as_ref().and_then(|state| state.written(self.volume_id, id));
        let now = self.now;
        let may_hash = self.checksums.may_hash;
        let n = self.node(id);
        n.superblocks = n.disk.superblocks();
        match n.disk.image(&slots) {
            Ok(mut image) => {
                let went_back = noted.is_some_and(|noted| image.went_back(&noted));
                let data_replaced = went_back || image.superblock.identity != n.disk.identity;
                if data_replaced && !mutated(Mutation::R15) {
                    // As `engine::reactor::open` does it [R15].
                    image.superblock.identity = n.disk.identity;
                    image.superblock.base = BaseContent::Unknown;
                    image.superblock.member = None;
                    image.superblock.clean = None;
                }
                n.disk.read_store(&mut image);
                n.disk.read_sums(&mut image);
                // Every second node has no room for sums in memory, and reads them again and again.
                let cache = if id.0.is_multiple_of(2) { SumsCache::new(0) } else { SumsCache::default() };
                let me = n.me();
                let os_boot = n.os_boot;
                let failed = n.failed_before.clone();
                let is_remembered = n.recent.is_some() && image.trust == SuperblockTrust::Sound;
                let recent = Some(n.recent.get_or_insert_default().clone());
                n.replica = Some(Replica::new(Boot {
                    me,
                    os_boot,
                    image,
                    data_replaced,
                    failed,
                    writes_through,
                    // Mostly short, so that bits are cleared and set again often.
                    intent_keep: std::time::Duration::from_secs(
                        [1, 1, 1, 4, 60][at(me.incarnation.nonce % 5)],
                    ),
                    sums: SumsContext { cache, recent, unix_time: now / S },
                    now: local,
                }));
                if may_hash && let Some(replica) = &mut n.replica {
                    replica.allow_hashes(local);
                }
                n.phase = Phase::Running;
                n.time_read = local;
                n.tick_for = None;
                self.begin_doubt(id, is_remembered);
            }
            Err(reason) => {
                self.note(id, format_args!("cannot open its files: {reason}"));
                self.stats.saw("files unusable");
                self.node(id).phase = Phase::Unusable(reason);
                return self.report(id);
            }
        }
        self.settle(id);
        self.report(id);
        self.forward(id, true);
        self.plan_tick(id);
        self.dial_new(id);
    }

    /// What the metadata of a new replica says; `member`: it is the first member of a new volume.
    pub(crate) fn superblock(
        &self,
        id: NodeId,
        geometry: Geometry,
        lineage: LineageId,
        member: Option<Member>,
    ) -> Superblock {
        let n = self.node_ref(id);
        let (epoch, reign) = if member.is_some() { (Epoch(1), Reign(1)) } else { (Epoch(0), Reign(0)) };
        Superblock {
            cluster: self.committed.cluster.unwrap_or_default(),
            volume: self.volume_id,
            node: id,
            slot: n.slot,
            geometry: geometry.with_store(None),
            grown_from: None,
            store_mark: StoreMark::default(),
            sums: SumsMark::default(),
            seq: 0,
            epoch,
            reign,
            lineage,
            member: member.map(|m| m.incarnation),
            chain: Vec::new(),
            current: n.incarnation,
            os_boot: n.os_boot,
            inconsistent: None,
            base: BaseContent::Zero,
            identity: n.disk.identity,
            clean: None,
        }
    }

    // The end of a process.

    /// The process is gone, and with `power` the machine's power. Disk requests in flight land, or not, or in
    /// part.
    pub(crate) fn crash(&mut self, id: NodeId, power: bool) {
        if self.is_up(id) {
            self.control().crash(self.now, id);
            if id != self.witness() && !power && self.traits.chance(500) {
                let ended = self.node_ref(id).me();
                self.control().announce_end(ended);
                for other in (1..=self.shape.data).map(NodeId) {
                    if other != id && self.is_up(other) {
                        self.post(other, Mail::Ended(ended));
                    }
                }
            }
        }
        self.end_run(id, power);
        self.tell(Notice::Crashed(id, power));
    }

    /// What a crash means for this volume.
    pub(crate) fn end_run(&mut self, id: NodeId, power: bool) {
        if id == self.witness() {
            self.witness_up = false;
            return;
        }
        if let Some(services) = &mut self.services {
            services.crash(id, power);
        }
        let was_up = self.node_ref(id).is_up();
        if was_up {
            self.note(id, format_args!("{}", if power { "loses power" } else { "dies" }));
            self.trace.mix(&[5, id.0, u64::from(power)]);
            self.land_pending(id);
            self.drop_sessions(id, power);
            let clients = std::mem::take(&mut self.node(id).clients);
            for (conn, client) in clients {
                let late =
                    if power { self.rng.between(200 * MS, 2 * S) } else { self.rng.skewed(5 * US, MS) };
                self.tell_closed(id, conn, client, late);
            }
            let n = self.node(id);
            if n.replica.as_ref().is_some_and(|replica| replica.report().inconsistent) {
                n.unjoined_boots.insert(n.incarnation.boot);
            }
            n.forget();
        }
        if power {
            let now = self.now;
            let mut rng = self.rng.fork();
            let n = self.node(id);
            n.disk.lose_cache(&mut rng);
            n.lost_boot = n.incarnation.boot;
            n.os_boot += 1;
            n.recent = None;
            n.clock = n.clock.rebooted(now);
        }
        self.copies_changed();
    }

    pub(crate) fn land_pending(&mut self, id: NodeId) {
        let mut rng = self.rng.fork();
        let n = self.node(id);
        for pending in std::mem::take(&mut n.pending) {
            let fate = rng.below(3);
            match pending.request.op {
                DiskOp::MetaWrite { offset, bytes } => match fate {
                    0 => n.disk.write_meta(offset, &bytes),
                    1 => n.disk.write_some_meta(offset, &bytes, &mut rng),
                    _ => {}
                },
                DiskOp::Write { blocks, .. } | DiskOp::Zero { blocks, .. } => {
                    let tags = pending.tags.as_ref().map(|t| t.as_slice());
                    match fate {
                        0 => n.disk.write(blocks, tags, false),
                        1 => n.disk.write_some(blocks, tags, false, &mut rng),
                        _ => {}
                    }
                }
                DiskOp::Extend { to, .. } if fate == 0 => {
                    n.disk.extend(to);
                }
                DiskOp::ProvideStore { from, to } if fate == 0 => {
                    _ = n.disk.provide_store(from.is_none(), to)
                }
                DiskOp::Sums { part, op } => n.disk.land_sums_op(part, &op, &mut rng),
                DiskOp::RemoveStore if fate == 0 => _ = n.disk.remove_store(),
                _ => {}
            }
        }
    }

    /// A process that is down comes up some time.
    pub(crate) fn start_later(&mut self, id: NodeId, after: u64) {
        self.schedule(after, Event::Start(id));
    }

    /// The session that a node's process has closed, or has been told to close.
    pub(crate) fn close_session(&mut self, id: NodeId, session: SessionId) {
        let Some(end) = self.node(id).sessions.remove(&session) else { return };
        self.close_end(end.conn, end.side);
        let local = self.reads_time(id);
        if let Some(r) = self.node(id).replica.as_mut() {
            r.handle_peer(local, PeerInput::Down(session));
        }
        self.session_lost(id, end.peer);
    }

    /// The dialer of a session dials again.
    pub(crate) fn session_lost(&mut self, id: NodeId, peer: NodeId) {
        if let Some(pause) = self.node(id).dialing.get_mut(&peer) {
            *pause = REDIAL_MIN;
            self.dial_after(REDIAL_MIN, id, peer);
        }
    }

    /// True if the node would refuse this run of a peer: a newer one has registered [R2].
    pub(crate) fn is_ghost(&self, at: NodeId, peer: NodeId, given: Incarnation) -> bool {
        let newest = self.node_ref(at).state.as_ref().and_then(|s| s.newest(peer));
        newest.is_some_and(|n| given.boot < n.boot || (given.boot == n.boot && given != n))
    }
}

fn proposal_name(kind: &ProposalKind) -> &'static str {
    use blkrepl_core::types::ProposalKind as K;
    match kind {
        K::Remove(_) => "proposal remove",
        K::Join(_) => "proposal join",
        K::Move(_) => "proposal move",
        K::Demote => "proposal demote",
        K::HandOver(_) => "proposal hand-over",
        K::Bump => "proposal bump",
        K::Drop(_) => "proposal drop",
        K::DropStore(_) => "proposal drop store",
    }
}

fn event_name(event: &CoreEvent) -> &'static str {
    match event {
        CoreEvent::ConfigFollowed { .. } => "config followed",
        CoreEvent::TookOver { .. } => "took over",
        CoreEvent::Serving { .. } => "began to serve",
        CoreEvent::StoppedServing(_) => "stopped serving",
        CoreEvent::Session { up: true, .. } => "session up",
        CoreEvent::Session { .. } => "session down",
        CoreEvent::Removing { .. } => "removal begun",
        CoreEvent::ResyncStarted { .. } => "resync started",
        CoreEvent::Discarding { .. } => "foreign writes discarded",
        CoreEvent::ResyncFinished { .. } => "resync finished",
        CoreEvent::Refused { .. } => "peer refused",
        CoreEvent::Repaired { .. } => "block repaired",
        CoreEvent::Mismatch { outcome: Mismatch::Healed, .. } => "block healed",
        CoreEvent::Mismatch { outcome: Mismatch::Settled, .. } => "block settled",
        CoreEvent::Mismatch { outcome: Mismatch::Adopted, .. } => "block adopted",
        CoreEvent::Mismatch { outcome: Mismatch::Bad, .. } => "block bad",
        CoreEvent::Mismatch { outcome: Mismatch::Accepted, .. } => "block accepted",
        CoreEvent::Grown { .. } => "volume grown",
        CoreEvent::Failed(_) => "replica failed",
        CoreEvent::MetadataDamaged(_) => "damaged metadata found",
        _ => "other event",
    }
}
