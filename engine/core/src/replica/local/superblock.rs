//! What the superblock records of the config, and which content this copy may claim to hold [R6, R16, R17].

use super::Local;
use super::stop_phase::Stop;
use crate::meta::{CleanMark, Superblock};
use crate::types::{CHANGE_SLOT, ConfigView, Epoch, Incarnation, SuperblockTrust};
use crate::wire::{BaseContent, PeerReport};

impl Local {
    /// True if an in-sync set that names this incarnation means this copy: the copy was a member when it was opened, or
    /// has been resynced or forcibly promoted since. Otherwise the set means an earlier copy that this incarnation has
    /// recreated [R10]. For a copy that was never a member, a forced promotion counts only if its fork records no
    /// shared content, because such a copy shares nothing with the old lineage [R17].
    pub(crate) fn belongs_to(&self, config: &ConfigView) -> bool {
        self.belongs || self.begins_from_nothing(config)
    }

    /// True if this copy does not hold the lineage of the config yet.
    pub(super) fn begins_lineage(&self, config: &ConfigView) -> bool {
        config.lineage != self.metadata.superblock().lineage
    }

    /// True if this copy does not hold the config's lineage yet, and that lineage began with the forced promotion of a
    /// copy that shares no content with earlier lineages.
    fn begins_from_nothing(&self, config: &ConfigView) -> bool {
        let shares = config.history.last().is_some_and(|fork| fork.fork_epoch > Epoch(0));
        self.begins_lineage(config) && !shares
    }

    /// Marks the union of all dirty bitmaps in each dirty bitmap, because a new lineage begins from this copy. In the
    /// old lineage, any copy may have become equal to any other (by a resync, or by being recreated), without learning
    /// what this replica knows about that other copy's differences. The marks are durable before anything happens in
    /// the new lineage, and therefore before any bit is cleared [R17].
    fn doubt_all_copies(&mut self) {
        let runs = self.metadata.dirty_for_anyone();
        for slot in self.metadata.slots() {
            let is_replica = slot != CHANGE_SLOT || self.snapshot_store().is_none();
            let Some(bitmap) = self.metadata.dirty_mut(slot) else { continue };
            if !is_replica {
                continue;
            }
            for run in &runs {
                bitmap.set_range(run.start, run.count);
            }
            self.suspects.suspect_all(slot);
        }
        let tickets = self.metadata.save_all();
        self.metadata.hold_superblock_until(tickets);
    }

    /// Records the config in the superblock if this incarnation is a member. Otherwise only resolves a doubtful
    /// superblock.
    pub(crate) fn record_config(&mut self, config: &ConfigView) {
        let me = self.me.incarnation;
        if !config.in_sync.contains(&self.me) {
            return self.settle_doubt(config);
        }
        if config.in_sync == [self.me] && self.begins_lineage(config) {
            self.doubt_all_copies();
        }
        // From now on, an in-sync set that names this incarnation means this copy. A copy that was promoted by force
        // needs the flag too, because the next config may name it together with other members.
        self.belongs = true;
        let os_boot = self.os_boot;
        let slot = self.slot;
        let doubtful = self.metadata.trust != SuperblockTrust::Sound;
        // A config may arrive after a stop has set the clean mark. No data is written any more, so the mark stays.
        let stays_clean =
            !doubtful && self.failure.is_none() && matches!(self.stop, Stop::Marking { .. } | Stop::Done);
        self.config_version = self.metadata.change_superblock(|sb| {
            sb.cluster = config.cluster;
            sb.epoch = config.epoch;
            sb.reign = config.reign;
            sb.lineage = config.lineage;
            sb.member = Some(me);
            sb.chain.clear();
            sb.current = me;
            sb.os_boot = os_boot;
            sb.slot = slot;
            sb.inconsistent = None;
            sb.base = BaseContent::Member;
            sb.clean = sb
                .clean
                .filter(|mark| stays_clean && mark.incarnation == me)
                .map(|mark| CleanMark { epoch: config.epoch, ..mark });
        });
        if doubtful {
            self.metadata.trust = SuperblockTrust::Sound;
            self.config_version = self.metadata.rewrite_superblock();
        }
    }

    /// Records a new size of the volume or of its store. The change is not used before the superblock is durable.
    pub(crate) fn change_sizes(&mut self, change: impl FnOnce(&mut Superblock)) {
        let doubtful = self.metadata.trust != SuperblockTrust::Sound;
        self.config_version = self.metadata.change_superblock(|sb| {
            change(sb);
            if doubtful {
                // The doubtful superblock looks sound once it is rewritten. So erase what it records about the content,
                // because that was never matched against the config [R16].
                sb.member = None;
                sb.clean = None;
                sb.epoch = Epoch(0);
                sb.base = BaseContent::Unknown;
                sb.chain.clear();
            }
        });
        if doubtful {
            self.metadata.trust = SuperblockTrust::Sound;
            self.config_version = self.metadata.rewrite_superblock();
        }
    }

    /// Trusts a doubtful superblock again if its epoch, reign, lineage and member incarnation match the committed
    /// config [R16].
    fn settle_doubt(&mut self, config: &ConfigView) {
        if self.metadata.trust != SuperblockTrust::Doubtful {
            return;
        }
        let superblock = self.metadata.superblock();
        let last = config.replica(self.me.node).and_then(|r| r.last_member);
        let matches = superblock.epoch == config.epoch
            && superblock.reign == config.reign
            && superblock.lineage == config.lineage
            && last.is_some_and(|run| continues(superblock, run));
        if matches {
            self.metadata.trust = SuperblockTrust::Sound;
            self.config_version = self.metadata.rewrite_superblock();
        }
    }

    /// The incarnation under which this replica was last a member. If the superblock names several incarnations for its
    /// content, the incarnation that the config refers to is preferred.
    pub(crate) fn claimed_member(&self) -> Option<Incarnation> {
        let superblock = self.metadata.superblock();
        let config = self.config.as_ref();
        let named = config.and_then(|c| c.member(self.me.node)).map(|m| m.incarnation);
        let last = config.and_then(|c| c.replica(self.me.node)).and_then(|r| r.last_member);
        let meant = [named, last].into_iter().flatten().find(|run| continues(superblock, *run));
        // Even a copy that was never a member claims the incarnation that the config names, if that incarnation opened
        // the copy, was promoted by force, and ended before it recorded the promotion.
        let from_nothing = config.is_some_and(|c| self.begins_from_nothing(c));
        let forced = named.filter(|run| from_nothing && superblock.chain.contains(run));
        meant.or(forced).or(superblock.member)
    }

    pub(crate) fn peer_report(&self) -> PeerReport {
        let superblock = self.metadata.superblock();
        PeerReport {
            trust: self.metadata.trust,
            epoch: superblock.epoch,
            lineage: superblock.lineage,
            member: self.claimed_member(),
            base: superblock.base,
            inconsistent: superblock.inconsistent,
            damaged_pages: self.metadata.damaged_pages,
        }
    }
}

/// True if the copy still holds the content that it had as a member under incarnation `run`: only later incarnations of
/// this node have opened the copy since [R6].
fn continues(superblock: &Superblock, run: Incarnation) -> bool {
    superblock.member.is_some_and(|member| member == run || superblock.chain.contains(&run))
}
