//! The state of the model: each node's memory and disk for the one block, the committed config, and what clients were
//! told.
//!
//! All fields are small, so that a state hashes quickly. The block's content is the number of the write that stored it,
//! counted in the order of issue; 0 is the initial content. Epochs and runs (incarnations) are renumbered after each
//! step ([`State::renumber`]), because only their order matters and equivalent states then become equal.
//!
//! Left out because another model or test has it: time, Raft (a commit is one step), leases (a promotion ends
//! the old primary's at once; `engine/cluster/src/model` shows that), superblock copies, identity of disks.

/// The most nodes that the model supports.
pub(super) const NODES_MAX: usize = 3;

/// The set that holds only `node`.
pub(super) fn bit(node: u8) -> u8 {
    1 << node
}

/// The nodes of a set, ascending.
pub(super) fn nodes_of(set: u8) -> impl Iterator<Item = u8> {
    (0..8).filter(move |n| set & bit(*n) != 0)
}

/// A committed config (`types/config.rs::ConfigView`).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Config {
    /// The config's epoch; 0 if the node knows no config.
    pub(super) epoch: u8,
    pub(super) reign: u8,
    pub(super) primary: u8,
    /// For each node, the incarnation that is in the in-sync set; 0 if the node is not a member.
    pub(super) named: [u8; NODES_MAX],
}

impl Config {
    pub(super) fn members(&self) -> u8 {
        (0..).zip(self.named).filter(|(_, run)| *run > 0).fold(0, |set, (n, _)| set | bit(n))
    }

    pub(super) fn names(&self, node: u8, run: u8) -> bool {
        run > 0 && self.named[usize::from(node)] == run
    }
}

/// A client's write under way at the primary (`primary/mod.rs`: `Op` and its `WritePart`).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Write {
    /// The number of the write; 0 if no write is in flight.
    pub(super) id: u8,
    pub(super) local_done: bool,
    /// The write was issued as durable, or the primary has flushed since.
    pub(super) durable: bool,
    /// A replica of the ack set has the write only in its volatile cache.
    pub(super) volatile: bool,
    /// The replicas of the ack set that have not committed the write, one bit per node.
    pub(super) waits: u8,
    /// The resync targets that were sent the write and have not answered.
    pub(super) live: u8,
    /// The missing replicas that the write's message names, and the epoch of the sender's config.
    pub(super) missing: u8,
    pub(super) epoch: u8,
}

/// A flush of the ack set (`primary/mod.rs::FlushRound`).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Round {
    pub(super) on: bool,
    pub(super) waits: u8,
    /// The newest write that had been acknowledged when the round began.
    pub(super) through: u8,
    /// The members were equal when the round began, and no volatile write was committed since.
    pub(super) covers_all: bool,
}

/// The phase of a primary's takeover (`primary/mod.rs::TakeoverPhase`).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) enum Phase {
    /// Not primary.
    #[default]
    Secondary,
    TakingOver,
    /// Taking over, and has flushed what it acknowledged as a secondary.
    Flushed,
    Serving,
}

/// The phase of a resync target (`primary/resync/mod.rs::TargetPhase`).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) enum Target {
    #[default]
    None,
    Copying,
    /// The target is in the ack set.
    Entered,
    /// The target has flushed its data and saved the dirty bitmaps.
    Ready,
    Proposed,
}

/// A primary's proposal whose outcome is not known yet (`primary/mod.rs::PendingProposal`).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) enum Pending {
    #[default]
    None,
    Remove(u8),
    Join(u8),
}

/// A primary's memory; lives for one reign (`primary/mod.rs::Primary`).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Primary {
    pub(super) phase: Phase,
    /// The nodes that have confirmed this reign on a session that is up (`primary/answers.rs::reported_session`).
    pub(super) links: u8,
    /// Members that may differ since the take-over.
    pub(super) unequal: u8,
    pub(super) write: Write,
    pub(super) round: Round,
    /// No flush round has run in this reign, or something was written or copied to a member since the last round began.
    pub(super) unstable: bool,
    /// A client's flush needs a round (`primary/flush.rs::is_all_stable`).
    pub(super) volatile: bool,
    /// The bit of the member whose removal is being prepared; 0 if there is none.
    pub(super) removal: u8,
    /// The proposal whose outcome this primary does not know yet.
    pub(super) pending: Pending,
    pub(super) targets: [Target; NODES_MAX],
    /// For each resync target, the newest write that was acknowledged to the client before the target had it; 0 if
    /// there is none (`primary/resync/mod.rs::ResyncTarget`: `unanswered`).
    pub(super) owed: [u8; NODES_MAX],
}

/// A proposal that is submitted but not committed. It can still commit after its proposer has died.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) enum Proposal {
    #[default]
    None,
    Remove {
        node: u8,
        run: u8,
        by_run: u8,
        epoch: u8,
    },
    Join {
        node: u8,
        run: u8,
        by_run: u8,
        epoch: u8,
    },
}

impl Proposal {
    pub(super) fn epoch(&self) -> Option<u8> {
        match self {
            Self::None => None,
            Self::Remove { epoch, .. } | Self::Join { epoch, .. } => Some(*epoch),
        }
    }
}

/// One node: its disk, its process, and its proposal.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Node {
    pub(super) up: bool,
    /// The node's newest incarnation, which is registered as soon as it starts.
    pub(super) run: u8,
    // On disk.
    /// What a read of the block returns.
    pub(super) data: u8,
    /// The contents that the block may have after a power loss, one bit per write number.
    pub(super) kept: u8,
    pub(super) intent: bool,
    pub(super) dirty_disk: u8,
    pub(super) inconsistent: bool,
    /// This node has lost power since it last became a member.
    pub(super) power_lost: bool,
    // In memory.
    pub(super) config: Config,
    pub(super) dirty: u8,
    /// The missing replicas' dirty bitmaps are saved, so the intent bit may be cleared (`local/intent.rs`: `clearing`).
    pub(super) clearing: bool,
    pub(super) primary: Primary,
    // Submitted to the control plane.
    pub(super) proposal: Proposal,
}

impl Node {
    /// Targets that a write is on its way to (`primary/resync/mod.rs::ResyncTarget`: `live`).
    pub(super) fn live(&self) -> u8 {
        let owed = (0..).zip(self.primary.owed).filter(|(_, id)| *id > 0);
        owed.fold(self.primary.write.live, |set, (f, _)| set | bit(f))
    }

    /// A write to the block completes.
    pub(super) fn put(&mut self, content: u8, durable: bool) {
        self.data = content;
        self.kept = if durable { bit(content) } else { self.kept | bit(content) };
    }

    /// A flush completes.
    pub(super) fn flush(&mut self) {
        self.kept = bit(self.data);
    }
}

/// An invariant of docs/internals/rules.md that a step broke.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Broken {
    /// Invariant 1: an acknowledged write is missing on a member.
    LostOnMember,
    /// Invariant 3: a read returned older content than an earlier read.
    ReadWentBack,
    /// Invariant 4: an acknowledged write is lost after a single failure.
    AckedLost,
    /// Invariant 4: a flushed write is lost.
    FlushedLost,
    /// Invariant 6: replicas differ, but no intent bit or dirty bit records that.
    UnknownDifference,
}

/// What clients did and saw, and how many more faults of each kind may be injected.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct World {
    /// Writes that clients have issued.
    pub(super) issued: u8,
    /// The newest write that was acknowledged and must not be lost.
    pub(super) acked: u8,
    /// The newest content that a client has read or been told of.
    pub(super) seen: u8,
    /// The newest write that a flush covered.
    pub(super) flushed: u8,
    /// The only member was promoted after a restart and has not flushed since.
    pub(super) restarted: bool,
    pub(super) powers_left: u8,
    pub(super) kills_left: u8,
    pub(super) removals_left: u8,
    pub(super) lapses_left: u8,
    pub(super) broken: Option<Broken>,
}

/// The whole state of the model.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct State {
    pub(super) nodes: [Node; NODES_MAX],
    pub(super) committed: Config,
    pub(super) world: World,
}

impl State {
    pub(super) fn node(&self, n: u8) -> &Node {
        &self.nodes[usize::from(n)]
    }

    pub(super) fn node_mut(&mut self, n: u8) -> &mut Node {
        &mut self.nodes[usize::from(n)]
    }

    /// True if the run that `config` names on `n` is alive.
    pub(super) fn alive(&self, config: &Config, n: u8) -> bool {
        self.node(n).up && config.names(n, self.node(n).run)
    }

    /// Replaces each epoch and incarnation by its rank, so that equivalent states become equal.
    pub(super) fn renumber(&mut self) {
        let mut epochs = 1u32; // bit 0 is always set, so that epoch 0 keeps rank 0
        let mut see = |e: u8| epochs |= 1 << e;
        for config in self.nodes.iter().map(|n| &n.config).chain([&self.committed]) {
            see(config.epoch);
            see(config.reign);
        }
        for node in &self.nodes {
            node.proposal.epoch().into_iter().for_each(&mut see);
            see(node.primary.write.epoch);
        }
        let rank = |e: u8| ranked(epochs, e);
        for config in self.nodes.iter_mut().map(|n| &mut n.config).chain([&mut self.committed]) {
            config.epoch = rank(config.epoch);
            config.reign = rank(config.reign);
        }
        for node in &mut self.nodes {
            node.primary.write.epoch = rank(node.primary.write.epoch);
            if let Proposal::Remove { epoch, .. } | Proposal::Join { epoch, .. } = &mut node.proposal {
                *epoch = rank(*epoch);
            }
        }
        for n in 0..NODES_MAX {
            self.renumber_runs(n);
        }
    }

    fn renumber_runs(&mut self, n: usize) {
        let mut runs = 1u32 | 1 << self.nodes[n].run | 1 << self.committed.named[n];
        for (at, node) in self.nodes.iter().enumerate() {
            runs |= 1 << node.config.named[n];
            match node.proposal {
                Proposal::Remove { node: who, run, by_run, .. }
                | Proposal::Join { node: who, run, by_run, .. } => {
                    if usize::from(who) == n {
                        runs |= 1 << run;
                    }
                    if at == n {
                        runs |= 1 << by_run;
                    }
                }
                Proposal::None => {}
            }
        }
        let rank = |r: u8| ranked(runs, r);
        self.committed.named[n] = rank(self.committed.named[n]);
        for (at, node) in self.nodes.iter_mut().enumerate() {
            node.config.named[n] = rank(node.config.named[n]);
            if at == n {
                node.run = rank(node.run);
            }
            match &mut node.proposal {
                Proposal::Remove { node: who, run, by_run, .. }
                | Proposal::Join { node: who, run, by_run, .. } => {
                    if usize::from(*who) == n {
                        *run = rank(*run);
                    }
                    if at == n {
                        *by_run = rank(*by_run);
                    }
                }
                Proposal::None => {}
            }
        }
    }
}

/// How many numbers of the set lie below `number`.
fn ranked(set: u32, number: u8) -> u8 {
    let below = set & ((1u32 << number) - 1);
    u8::try_from(below.count_ones()).expect("at most 32 bits are set")
}
