//! The preconditions and the effect of each step. Steps are deterministic, and return `None` if a precondition does not
//! hold.

use super::action::{Action, Without};
use super::state::{
    Config, Node, Pending, Phase, Primary, Proposal, Round, State, Target, Write, bit, nodes_of,
};

/// The bounds of one model check, and the rule that it disables.
#[derive(Clone, Copy, Debug)]
pub(super) struct Bounds {
    /// Data nodes, all in sync at first; node 0 is primary.
    pub(super) nodes: u8,
    /// Writes that clients issue.
    pub(super) writes: u8,
    /// The most power losses. Each hits one node, and two in a row model a simultaneous loss.
    pub(super) powers: u8,
    /// The most process crashes.
    pub(super) kills: u8,
    /// The most removals of a live member. Removals of a dead or restarted member are not limited.
    pub(super) removals: u8,
    /// How often the lease of a live primary may expire.
    pub(super) lapses: u8,
    /// The primary answers a flush at once if it may [R32], and these nodes make every write stable. `None`: every
    /// flush takes a round, which needs fewer states.
    pub(super) writes_through: Option<u8>,
    pub(super) without: Option<Without>,
    /// Do not check invariant 6, to see whether a disabled rule also leads to an error that a client can observe.
    pub(super) visible_only: bool,
}

fn ensure(holds: bool) -> Option<()> {
    holds.then_some(())
}

impl Bounds {
    pub(super) fn lacks(&self, rule: Without) -> bool {
        self.without == Some(rule)
    }

    pub(super) fn answers_early(&self) -> bool {
        self.writes_through.is_some()
    }

    /// True if `write` is stable once node `n` has written it (`local/disk.rs::writes_through`).
    fn is_stable_on(&self, write: Write, n: u8) -> bool {
        write.durable || self.writes_through.is_some_and(|nodes| nodes & bit(n) != 0)
    }

    fn all(&self) -> u8 {
        bit(self.nodes) - 1
    }

    /// A volume with all replicas in sync and equal; its primary serves.
    pub(super) fn initial(&self) -> State {
        let mut committed = Config { epoch: 1, reign: 1, primary: 0, ..Config::default() };
        (0..usize::from(self.nodes)).for_each(|n| committed.named[n] = 1);
        let mut s = State { nodes: Default::default(), committed, world: Default::default() };
        for n in 0..self.nodes {
            *s.node_mut(n) = Node { up: true, run: 1, kept: bit(0), config: committed, ..Node::default() };
        }
        let others = self.all() & !bit(0);
        s.node_mut(0).primary = Primary { phase: Phase::Serving, links: others, ..Primary::default() };
        s.world.powers_left = self.powers;
        s.world.kills_left = self.kills;
        s.world.removals_left = self.removals;
        s.world.lapses_left = self.lapses;
        s
    }

    /// Lists the candidate steps in state `s`. [`Bounds::next`] checks their preconditions.
    pub(super) fn candidates(&self, s: &State, out: &mut Vec<Action>) {
        if s.world.broken.is_some() {
            return;
        }
        for n in 0..self.nodes {
            let node = s.node(n);
            if node.up {
                out.extend([Action::Learn { n }, Action::Kill { n }, Action::PromoteRestarted { n }]);
                out.push(Action::Promote { n });
                if node.primary.phase > Phase::Secondary {
                    self.candidates_of_primary(n, out);
                }
            } else {
                out.push(Action::Start { n });
            }
            if node.proposal != Proposal::None {
                out.push(Action::Commit { n });
            }
            if s.world.powers_left > 0 {
                out.extend(nodes_of(node.kept).map(|content| Action::PowerLoss { n, content }));
            }
        }
    }

    fn candidates_of_primary(&self, p: u8, out: &mut Vec<Action>) {
        out.extend([
            Action::Write { p },
            Action::WriteHere { p },
            Action::FlushAlone { p },
            Action::Flush { p },
        ]);
        out.extend([Action::Save { p, n: p }, Action::Clear { p, n: p }]);
        out.extend([Action::ProposeRemoval { p }, Action::TakeoverFlush { p }]);
        for f in nodes_of(self.all() & !bit(p)) {
            out.extend([
                Action::WriteThere { p, f },
                Action::LiveThere { p, f },
                Action::FlushThere { p, f },
            ]);
            out.extend([Action::Save { p, n: f }, Action::Clear { p, n: f }]);
            out.extend([Action::Suspect { p, f }, Action::Connect { p, f }, Action::BeginResync { p, f }]);
            out.extend([Action::Copy { p, f }, Action::JoinFlush { p, f }, Action::ProposeJoin { p, f }]);
            out.extend([Action::Follow { p, f }, Action::Reconcile { p, f }, Action::Hear { p, f }]);
        }
    }

    /// The state after `action`, settled and renumbered; `None` if it cannot be taken.
    pub(super) fn next(&self, state: &State, action: Action) -> Option<State> {
        let mut s = *state;
        match action {
            Action::Write { p } => self.write(&mut s, p),
            Action::WriteHere { p } => self.write_here(&mut s, p),
            Action::WriteThere { p, f } => self.write_there(&mut s, p, f),
            Action::LiveThere { p, f } => self.live_there(&mut s, p, f),
            Action::FlushAlone { p } => self.flush_alone(&mut s, p),
            Action::Flush { p } => self.flush(&mut s, p),
            Action::FlushThere { p, f } => flush_there(&mut s, p, f),
            Action::Save { p, n } => self.save(&mut s, p, n),
            Action::Clear { p, n } => self.clear(&mut s, p, n),
            Action::Suspect { p, f } => self.suspect(&mut s, p, f),
            Action::ProposeRemoval { p } => self.propose_removal(&mut s, p),
            Action::Connect { p, f } => self.connect(&mut s, p, f),
            Action::BeginResync { p, f } => self.begin_resync(&mut s, p, f),
            Action::Copy { p, f } => self.copy(&mut s, p, f),
            Action::JoinFlush { p, f } => self.join_flush(&mut s, p, f),
            Action::ProposeJoin { p, f } => self.propose_join(&mut s, p, f),
            Action::Commit { n } => commit(&mut s, n),
            Action::Learn { n } => self.learn(&mut s, n),
            Action::Hear { p, f } => self.hear_config(&mut s, p, f),
            Action::Promote { n } => self.promote(&mut s, n),
            Action::PromoteRestarted { n } => self.promote_restarted(&mut s, n),
            Action::TakeoverFlush { p } => takeover_flush(&mut s, p),
            Action::Follow { p, f } => self.follow(&mut s, p, f),
            Action::Reconcile { p, f } => self.reconcile(&mut s, p, f),
            Action::Kill { n } => self.kill(&mut s, n),
            Action::PowerLoss { n, content } => self.power_loss(&mut s, n, content),
            Action::Start { n } => self.start(&mut s, n),
        }?;
        self.settle(&mut s);
        s.renumber();
        Some(s)
    }

    /// The ack set without the primary `p`, one bit per node (`primary/membership.rs::refresh_acks`) [R4].
    pub(super) fn acks(&self, node: &Node, p: u8) -> u8 {
        let members = node.config.members() & !bit(p);
        if self.lacks(Without::R4Entering) {
            return members;
        }
        let mut acks = members;
        for (f, target) in (0..).zip(node.primary.targets) {
            if target >= Target::Entered {
                acks |= bit(f);
            }
        }
        if let Pending::Join(f) = node.primary.pending {
            acks |= bit(f);
        }
        acks
    }

    /// True if every other member holds what this primary holds (`primary/takeover.rs::may_differ`) [R11].
    pub(super) fn equal(&self, node: &Node) -> bool {
        node.primary.unequal == 0 || self.lacks(Without::R11)
    }

    /// Stops the write and the flush from waiting for replicas outside the ack set
    /// (`primary/write.rs::retain_waiting`).
    pub(super) fn retain_waiting(&self, node: &mut Node, p: u8) {
        let acks = self.acks(node, p);
        node.primary.write.waits &= acks;
        node.primary.round.waits &= acks;
    }

    // The write path.

    fn write(&self, s: &mut State, p: u8) -> Option<()> {
        ensure(has_lease(s, p) && s.world.issued < self.writes)?;
        let all = self.all();
        let node = s.node(p);
        ensure(node.primary.phase == Phase::Serving && node.primary.write.id == 0)?;
        let acks = self.acks(node, p);
        let missing = all & !node.config.members();
        let durable = !self.lacks(Without::R14) && may_be_alone(node, p);
        s.world.issued += 1;
        let id = s.world.issued;
        let node = s.node_mut(p);
        let targets = nodes_of(all).filter(|f| node.primary.targets[usize::from(*f)] > Target::None);
        let live = targets.fold(0, |set, f| set | bit(f)) & node.primary.links;
        node.intent = true;
        node.clearing = false;
        node.dirty |= missing;
        node.primary.unstable = true;
        let epoch = node.config.epoch;
        node.primary.write = Write { id, durable, waits: acks, live, missing, epoch, ..Write::default() };
        Some(())
    }

    fn write_here(&self, s: &mut State, p: u8) -> Option<()> {
        let node = s.node_mut(p);
        let write = node.primary.write;
        ensure(write.id > 0 && !write.local_done)?;
        let stable = self.is_stable_on(write, p);
        node.put(write.id, stable);
        node.primary.write.local_done = true;
        node.primary.write.volatile |= self.answers_early() && !stable;
        Some(())
    }

    fn write_there(&self, s: &mut State, p: u8, f: u8) -> Option<()> {
        ensure(follows(s, p, f))?;
        let write = s.node(p).primary.write;
        ensure(write.id > 0 && (write.waits | write.live) & bit(f) != 0)?;
        if s.node(f).config.epoch < write.epoch {
            // The config went out before the write, on the same session.
            self.hear(s, p, f)?;
        }
        let all = self.all();
        let waited = write.waits & bit(f) != 0;
        if s.node(p).primary.owed[usize::from(f)] > 0 {
            self.live_there(s, p, f)?; // the session delivers the older write first
        }
        let node = s.node_mut(f);
        if !self.lacks(Without::R12Receiver) {
            node.dirty |= write.missing & !bit(f);
            if node.config.epoch > write.epoch {
                node.dirty |= all & !node.config.members() & !bit(f);
            }
        }
        node.intent = true;
        node.clearing = false;
        let stable = self.is_stable_on(write, f);
        node.put(write.id, stable && waited);
        let primary = s.node_mut(p);
        let is_volatile = waited && !stable && !self.lacks(Without::R32Member);
        primary.primary.write.volatile |= self.answers_early() && is_volatile;
        if write.live & bit(f) != 0 {
            unmark(primary, bit(f));
        }
        primary.primary.write.waits &= !bit(f);
        primary.primary.write.live &= !bit(f);
        // The write makes this member equal to the primary: `primary/resync/mod.rs::live_acked`.
        primary.primary.unequal &= !bit(f);
        Some(())
    }

    fn live_there(&self, s: &mut State, p: u8, f: u8) -> Option<()> {
        ensure(follows(s, p, f))?;
        let id = s.node(p).primary.owed[usize::from(f)];
        ensure(id > 0)?;
        let missing = self.all() & !s.node(p).config.members() & !bit(f);
        let node = s.node_mut(f);
        if !self.lacks(Without::R12Receiver) {
            node.dirty |= missing;
        }
        node.intent = true;
        node.clearing = false;
        node.put(id, false);
        let primary = s.node_mut(p);
        primary.primary.owed[usize::from(f)] = 0;
        // Clear the dirty bit only if no newer write to this target is in flight [R21].
        if primary.primary.write.live & bit(f) == 0 {
            unmark(primary, bit(f));
        }
        Some(())
    }

    fn flush_alone(&self, s: &mut State, p: u8) -> Option<()> {
        let node = s.node_mut(p);
        let write = node.primary.write;
        ensure(write.id > 0 && write.local_done && write.waits == 0 && !write.durable)?;
        ensure(may_be_alone(node, p) && !self.lacks(Without::R14))?;
        node.flush();
        node.primary.write.durable = true;
        Some(())
    }

    fn flush(&self, s: &mut State, p: u8) -> Option<()> {
        let acked = s.world.acked;
        let node = s.node_mut(p);
        ensure(node.primary.phase == Phase::Serving && !node.primary.round.on && node.primary.unstable)?;
        node.flush();
        node.primary.unstable = node.primary.write.id > 0;
        let waits = self.acks(node, p);
        let covers_all = self.answers_early() && self.equal(node);
        node.primary.round = Round { on: true, waits, through: acked, covers_all };
        Some(())
    }

    /// The preconditions for node `n` to clear its intent bit: all writes are stable on the whole ack set, and `n` is a
    /// member. A secondary first adopts the primary's config, which precedes `Stable` on the session.
    fn may_clear(&self, s: &mut State, p: u8, n: u8) -> Option<()> {
        if n != p {
            ensure(follows(s, p, n))?;
            self.hear(s, p, n)?;
        }
        let primary = &s.node(p).primary;
        ensure(primary.phase == Phase::Serving && primary.write.id == 0 && s.node(n).intent)?;
        ensure(self.lacks(Without::R5Flush) || !(primary.unstable || primary.round.on))?;
        ensure(self.lacks(Without::R11Clear) || self.equal(s.node(p)))?;
        ensure(s.node(n).config.names(n, s.node(n).run) || self.lacks(Without::R5Outside))
    }

    /// The dirty bits for missing replicas that are set in memory but not on disk.
    fn unsaved(&self, node: &Node) -> u8 {
        node.dirty & !node.dirty_disk & self.all() & !node.config.members()
    }

    fn save(&self, s: &mut State, p: u8, n: u8) -> Option<()> {
        self.may_clear(s, p, n)?;
        ensure(!s.node(n).clearing && self.unsaved(s.node(n)) != 0 && !self.lacks(Without::R5Bitmaps))?;
        let node = s.node_mut(n);
        node.dirty_disk = node.dirty;
        node.clearing = true;
        Some(())
    }

    fn clear(&self, s: &mut State, p: u8, n: u8) -> Option<()> {
        self.may_clear(s, p, n)?;
        let saved = s.node(n).clearing || self.unsaved(s.node(n)) == 0;
        ensure(saved || self.lacks(Without::R5Bitmaps))?;
        let node = s.node_mut(n);
        node.intent = false;
        node.clearing = false;
        Some(())
    }

    // Membership and resync.

    fn propose_removal(&self, s: &mut State, p: u8) -> Option<()> {
        let node = s.node_mut(p);
        let primary = &mut node.primary;
        ensure(primary.removal != 0 && primary.pending == Pending::None)?;
        let f = nodes_of(primary.removal).next()?;
        primary.removal = 0;
        primary.pending = Pending::Remove(f);
        let run = node.config.named[usize::from(f)];
        node.proposal = Proposal::Remove { node: f, run, by_run: node.run, epoch: node.config.epoch };
        if !self.lacks(Without::R9Flush) {
            node.flush();
        }
        Some(())
    }

    /// True if the running incarnation of `f` counts as the member that `config` names.
    fn counts(&self, s: &State, config: &Config, f: u8) -> bool {
        s.alive(config, f) || (self.lacks(Without::R10) && s.node(f).up && config.members() & bit(f) != 0)
    }

    /// `f` adopts the config of `p`. Returns `None` if `f` does not accept `p` as its primary afterwards.
    fn hear(&self, s: &mut State, p: u8, f: u8) -> Option<()> {
        let config = s.node(p).config;
        self.adopt(s, f, config);
        ensure(obeys(s, p, f))
    }

    fn connect(&self, s: &mut State, p: u8, f: u8) -> Option<()> {
        let node = s.node(p);
        ensure(node.primary.phase == Phase::Serving && node.primary.links & bit(f) == 0)?;
        ensure(node.primary.removal & bit(f) == 0 && self.counts(s, &node.config, f))?;
        self.hear(s, p, f)?;
        s.node_mut(p).primary.links |= bit(f);
        Some(())
    }

    fn begin_resync(&self, s: &mut State, p: u8, f: u8) -> Option<()> {
        let node = s.node(p);
        let primary = &node.primary;
        ensure(primary.phase == Phase::Serving && s.node(f).up && node.config.members() & bit(f) == 0)?;
        ensure(self.equal(node))?;
        ensure(primary.targets[usize::from(f)] == Target::None && primary.pending != Pending::Join(f))?;
        self.hear(s, p, f)?;
        ensure(!s.node(f).config.names(f, s.node(f).run))?;
        s.node_mut(f).inconsistent = true;
        let intents = s.node(p).intent || s.node(f).intent;
        let node = s.node_mut(p);
        if intents {
            node.dirty |= bit(f);
        }
        node.primary.links |= bit(f);
        node.primary.targets[usize::from(f)] = Target::Copying;
        Some(())
    }

    fn copy(&self, s: &mut State, p: u8, f: u8) -> Option<()> {
        ensure(follows(s, p, f))?;
        self.hear(s, p, f)?;
        let node = s.node(p);
        let target = node.primary.targets[usize::from(f)];
        ensure(matches!(target, Target::Copying | Target::Entered))?;
        ensure(node.dirty & !node.live() & bit(f) != 0 && node.primary.write.id == 0)?;
        bring(s, p, f);
        Some(())
    }

    fn join_flush(&self, s: &mut State, p: u8, f: u8) -> Option<()> {
        ensure(follows(s, p, f))?;
        self.hear(s, p, f)?;
        let all = self.all();
        let node = s.node(p);
        let entered = if self.lacks(Without::R4Entering) { Target::Copying } else { Target::Entered };
        ensure(node.primary.targets[usize::from(f)] == entered)?;
        let write = node.primary.write;
        let lacking = node.dirty & bit(f) != 0;
        // `newer`: the write in flight was sent after the target entered the ack set, and delivers the block.
        let newer = write.id > 0 && write.live & write.waits & bit(f) != 0;
        let owed = node.primary.owed[usize::from(f)] > 0;
        let older = owed || (write.id > 0 && write.live & !write.waits & bit(f) != 0);
        ensure(self.lacks(Without::R4Set) || (!older && (!lacking || newer)))?;
        let bitmaps = node.dirty & all & !node.config.members() & !bit(f);
        s.node_mut(p).primary.targets[usize::from(f)] = Target::Ready;
        let joiner = s.node_mut(f);
        if !self.lacks(Without::R12Join) {
            joiner.dirty |= bitmaps;
        }
        joiner.dirty_disk = joiner.dirty;
        if !self.lacks(Without::R4Flush) {
            joiner.flush();
        }
        Some(())
    }

    fn propose_join(&self, s: &mut State, p: u8, f: u8) -> Option<()> {
        let run = s.node(f).run;
        let node = s.node_mut(p);
        let primary = &mut node.primary;
        ensure(primary.phase == Phase::Serving && primary.targets[usize::from(f)] == Target::Ready)?;
        ensure(primary.pending == Pending::None && primary.removal == 0)?;
        primary.targets[usize::from(f)] = Target::Proposed;
        primary.pending = Pending::Join(f);
        node.proposal = Proposal::Join { node: f, run, by_run: node.run, epoch: node.config.epoch };
        Some(())
    }

    // Configs and roles.

    fn learn(&self, s: &mut State, n: u8) -> Option<()> {
        ensure(s.node(n).config.epoch < s.committed.epoch)?;
        // A primary sends each config to its connected secondaries before the next config. So let it learn a new config
        // only after they have its current config; the opposite order has the same result.
        let behind = |f: u8| s.node(f).config.epoch < s.node(n).config.epoch && follows(s, n, f);
        ensure(s.node(n).primary.phase == Phase::Secondary || !(0..self.nodes).any(behind))?;
        let config = s.committed;
        self.adopt(s, n, config);
        Some(())
    }

    fn hear_config(&self, s: &mut State, p: u8, f: u8) -> Option<()> {
        ensure(follows(s, p, f) && s.node(f).config.epoch < s.node(p).config.epoch)?;
        self.hear(s, p, f)
    }

    /// Node `n` adopts the config `new`, if that is newer than its own.
    fn adopt(&self, s: &mut State, n: u8, new: Config) {
        let old = s.node(n).config;
        if old.epoch >= new.epoch {
            return;
        }
        let all = self.all();
        let r12_removal = !self.lacks(Without::R12Removal);
        let node = s.node_mut(n);
        node.config = new;
        let new_reign = old.reign != new.reign;
        if new_reign {
            node.primary = Primary::default();
            node.clearing = false;
        }
        let is = new.names(n, node.run);
        let others = new.members() & !bit(n);
        let changed = |a: &Config, b: &Config| {
            let gone =
                |f: &u8| a.named[usize::from(*f)] > 0 && a.named[usize::from(*f)] != b.named[usize::from(*f)];
            nodes_of(all & !bit(n)).filter(gone).fold(0, |set, f| set | bit(f))
        };
        if old.epoch == 0 {
            if is {
                unmark(node, others);
            }
        } else {
            if node.intent && r12_removal {
                let left = changed(&old, &new);
                node.dirty |= left;
                node.clearing &= left == 0;
            }
            match (old.names(n, node.run), is) {
                (true, true) => unmark(node, changed(&new, &old)),
                (false, true) => unmark(node, others),
                _ => {}
            }
        }
        if is {
            node.inconsistent = false;
        }
        if is && new.primary == n && node.primary.phase == Phase::Secondary {
            node.primary.phase = Phase::TakingOver;
            node.primary.unequal = others;
            if node.intent && !self.lacks(Without::R3) {
                node.dirty |= all & !bit(n);
            }
        } else if node.primary.phase > Phase::Secondary {
            self.config_changed(node, n);
        }
        if new_reign {
            // From here on, `n` refuses the messages of primaries of other reigns.
            for q in nodes_of(all & !bit(n))
                .filter(|q| s.nodes[usize::from(*q)].config.reign != new.reign)
                .collect::<Vec<_>>()
            {
                s.node_mut(q).primary.links &= !bit(n);
            }
        }
    }

    fn promote(&self, s: &mut State, n: u8) -> Option<()> {
        let old = s.committed;
        ensure(n != old.primary && self.counts(s, &old, n))?;
        if s.alive(&old, old.primary) {
            ensure(s.world.lapses_left > 0)?;
            s.world.lapses_left -= 1;
        }
        take_over(s, n);
        if self.lacks(Without::R10) {
            s.committed.named[usize::from(n)] = s.node(n).run;
        }
        if self.lacks(Without::R9Promotion) {
            s.committed.named[usize::from(old.primary)] = 0;
        }
        Some(())
    }

    fn promote_restarted(&self, s: &mut State, n: u8) -> Option<()> {
        let old = s.committed;
        let restarted = |f: u8| s.node(f).run > old.named[usize::from(f)];
        if self.lacks(Without::R6) {
            ensure(!s.alive(&old, old.primary) && !s.alive(&old, n))?;
        } else {
            ensure(nodes_of(old.members()).all(restarted))?;
            ensure(old.members() & bit(n) != 0 && !s.node(n).inconsistent)?;
        }
        take_over(s, n);
        s.committed.named = Default::default();
        s.committed.named[usize::from(n)] = s.node(n).run;
        s.node_mut(n).power_lost = false;
        s.world.restarted = true;
        Some(())
    }

    fn follow(&self, s: &mut State, p: u8, f: u8) -> Option<()> {
        let node = s.node(p);
        ensure(node.primary.phase == Phase::Flushed && node.primary.links & bit(f) == 0)?;
        ensure(node.primary.removal & bit(f) == 0 && self.counts(s, &node.config, f))?;
        self.hear(s, p, f)?;
        s.node_mut(p).primary.links |= bit(f);
        Some(())
    }

    fn reconcile(&self, s: &mut State, p: u8, f: u8) -> Option<()> {
        ensure(follows(s, p, f) && !self.lacks(Without::R11))?;
        let node = s.node(p);
        // The comparison needs the range lock, so it waits while a write is in flight.
        ensure(node.primary.unequal & bit(f) != 0 && node.primary.write.id == 0)?;
        self.hear(s, p, f)?;
        if s.node(p).intent || s.node(f).intent || s.node(p).dirty & bit(f) != 0 {
            bring(s, p, f);
            let missing = self.all() & !s.node(f).config.members();
            if !self.lacks(Without::R12Copy) {
                s.node_mut(f).dirty |= missing; // `secondary/mod.rs::mark_copied`
            }
        }
        let node = s.node_mut(p);
        node.primary.unstable = true;
        node.primary.unequal &= !bit(f);
        Some(())
    }

    fn start(&self, s: &mut State, n: u8) -> Option<()> {
        let all = self.all();
        let node = s.node_mut(n);
        ensure(!node.up)?;
        node.up = true;
        node.run += 1;
        if node.intent && !self.lacks(Without::R3) {
            node.dirty |= all & !bit(n);
        }
        Some(())
    }

    fn suspect(&self, s: &mut State, p: u8, f: u8) -> Option<()> {
        let node = s.node(p);
        let primary = &node.primary;
        ensure(primary.removal == 0 && primary.pending == Pending::None)?;
        ensure(node.config.members() & bit(f) != 0)?;
        if s.alive(&node.config, f) {
            ensure(s.world.removals_left > 0)?;
            s.world.removals_left -= 1;
        }
        self.end_session(s.node_mut(p), p, f);
        s.node_mut(p).primary.removal = bit(f);
        Some(())
    }

    /// The session from `p` to `f` is over (`messages.rs::session_down`).
    fn end_session(&self, node: &mut Node, p: u8, f: u8) {
        node.primary.links &= !bit(f);
        node.primary.targets[usize::from(f)] = Target::None;
        node.primary.write.live &= !bit(f);
        node.primary.owed[usize::from(f)] = 0;
        self.retain_waiting(node, p);
    }

    /// Still primary in the same reign under a newer config (`primary/membership.rs::config_changed_as_primary`).
    fn config_changed(&self, node: &mut Node, p: u8) {
        let members = node.config.members();
        node.primary.pending = Pending::None;
        node.primary.removal &= members;
        for (f, target) in (0..).zip(&mut node.primary.targets) {
            if members & bit(f) != 0 {
                *target = Target::None;
            } else if *target == Target::Proposed {
                *target = Target::Ready;
            }
        }
        node.primary.unequal &= members;
        self.retain_waiting(node, p);
    }

    fn kill(&self, s: &mut State, n: u8) -> Option<()> {
        ensure(s.world.kills_left > 0)?;
        s.world.kills_left -= 1;
        self.end(s, n);
        Some(())
    }

    fn power_loss(&self, s: &mut State, n: u8, content: u8) -> Option<()> {
        ensure(s.world.powers_left > 0)?;
        s.world.powers_left -= 1;
        let node = s.node_mut(n);
        node.data = content;
        node.kept = bit(content);
        node.power_lost = true;
        self.end(s, n);
        Some(())
    }

    /// Ends the process on `n`, which loses its memory and its sessions.
    fn end(&self, s: &mut State, n: u8) {
        let node = s.node_mut(n);
        node.up = false;
        node.config = Config::default();
        node.dirty = node.dirty_disk;
        node.clearing = false;
        node.primary = Primary::default();
        for (q, node) in (0..).zip(&mut s.nodes) {
            if node.primary.phase > Phase::Secondary {
                self.end_session(node, q, n);
            }
        }
    }
}

/// True if the lease of `p` covers the volume: no other node has been promoted in its place.
pub(super) fn has_lease(s: &State, p: u8) -> bool {
    s.committed.primary == p && s.alive(&s.committed, p) && s.node(p).config.primary == p
}

/// True if `p` is the only member, or will be if its pending removal commits (`primary/write.rs::may_be_alone`) [R14].
pub(super) fn may_be_alone(node: &Node, p: u8) -> bool {
    let leaving = match node.primary.pending {
        Pending::Remove(f) => bit(f),
        _ => node.primary.removal,
    };
    node.config.members() & !bit(p) & !leaving == 0
}

/// True if `f` accepts `p` as its primary (`messages.rs::obeys`).
fn obeys(s: &State, p: u8, f: u8) -> bool {
    let primary = s.node(p);
    let node = s.node(f);
    node.up
        && node.primary.phase == Phase::Secondary
        && node.config.reign == primary.config.reign
        && node.config.primary == p
        && node.config.names(p, primary.run)
}

/// True if a message of `p` reaches `f` and is obeyed.
fn follows(s: &State, p: u8, f: u8) -> bool {
    s.node(p).primary.links & bit(f) != 0 && obeys(s, p, f)
}

/// Clears the dirty bits in `set`, in memory and on disk at once. That is the worst case for a later crash.
fn unmark(node: &mut Node, set: u8) {
    node.dirty &= !set;
    node.dirty_disk &= !set;
}

/// Copies the block from `p` to `f` if it differs, and clears the dirty bit for `f`.
fn bring(s: &mut State, p: u8, f: u8) {
    let content = s.node(p).data;
    let node = s.node_mut(f);
    if node.data != content {
        node.intent = true;
        node.clearing = false;
        node.put(content, false);
    }
    unmark(s.node_mut(p), bit(f));
}

fn flush_there(s: &mut State, p: u8, f: u8) -> Option<()> {
    ensure(follows(s, p, f))?;
    let round = &mut s.node_mut(p).primary.round;
    ensure(round.on && round.waits & bit(f) != 0)?;
    round.waits &= !bit(f);
    s.node_mut(f).flush();
    Some(())
}

fn commit(s: &mut State, n: u8) -> Option<()> {
    let proposal = std::mem::take(&mut s.node_mut(n).proposal);
    match proposal {
        Proposal::None => return None,
        Proposal::Remove { node, .. } => s.committed.named[usize::from(node)] = 0,
        Proposal::Join { node, run, .. } => {
            s.committed.named[usize::from(node)] = run;
            s.node_mut(node).power_lost = false;
        }
    }
    s.committed.epoch += 1;
    Some(())
}

fn take_over(s: &mut State, n: u8) {
    s.committed.epoch += 1;
    s.committed.reign = s.committed.epoch;
    s.committed.primary = n;
}

fn takeover_flush(s: &mut State, p: u8) -> Option<()> {
    let named = s.committed.primary == p && s.alive(&s.committed, p);
    let node = s.node_mut(p);
    ensure(node.primary.phase == Phase::TakingOver)?;
    node.primary.phase = Phase::Flushed;
    node.flush();
    s.world.restarted &= !named;
    Some(())
}
