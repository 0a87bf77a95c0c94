//! Following the committed config: the missing replicas, this replica's role, and the current reign.
//!
//! A replica adopts a config from the control plane or from a peer's message, whichever comes first. Both are
//! committed, and the Raft log index tells which of two configs is newer [R12]. A member records the config in both
//! superblock copies before it uses the new reign, epoch or lineage [R16].

use super::Replica;
use super::io::{Event, Failure, Output};
use super::peer::Peer;
use super::primary::Primary;
use crate::mutation::{Mutation, mutated};
use crate::types::{ConfigView, Geometry, Member, NodeId, ReplicaSlot};

impl Replica {
    pub(super) fn adopt_config(&mut self, config: ConfigView) {
        let superblock = self.local.metadata.superblock();
        if config.volume != superblock.volume || config.replica(self.local.me.node).is_none() {
            return self.not_ours(&config);
        }
        if self.local.config.as_ref().is_some_and(|old| old.index >= config.index) {
            return;
        }
        let old = self.local.config.replace(config.clone());
        self.local.last_active = self.local.now;
        let by_term = mutated(Mutation::FenceByTerm);
        let new_reign =
            old.as_ref().is_none_or(|o| o.reign != config.reign || (!by_term && o.primary != config.primary));
        if new_reign {
            self.leave_reign(&config);
        }
        self.follow_size(&config);
        self.follow_store(&config);
        self.follow_replicas(&config);
        if config.in_sync.contains(&self.local.me) && !self.local.belongs_to(&config) {
            let next = if self.local.is_only_member() {
                "no other copy is in sync: promote another replica by force, then restart the node"
            } else {
                "restart the node, it will be resynced"
            };
            return self.fail(Failure::of_content(format!(
                "the cluster lists this replica as in sync, but its copy was recreated after the node started; {next}"
            )));
        }
        if config.in_sync == [self.local.me] && self.local.changed_since_force(&config) {
            return self.fail(Failure::of_content(
                "it was promoted by force, but a resync into it has begun since, so its content is a mix of old and \
                 new. Promote another replica by force, or restart the node and add --discard-inconsistent",
            ));
        }
        self.follow_membership(old.as_ref(), &config);
        self.local.follow_sums(false);
        self.local.record_config(&config);
        self.local.event(Event::ConfigFollowed { epoch: config.epoch, reign: config.reign });
        if config.primary.is_some_and(|p| self.local.is_me(p)) && self.primary.is_none() {
            self.doubt_old_primary(old.as_ref());
            self.become_primary();
        } else if let Some(primary) = &mut self.primary {
            primary.config_changed_as_primary(&mut self.local, old.as_ref());
        }
    }

    fn not_ours(&mut self, config: &ConfigView) {
        let reason = if config.volume == self.local.metadata.superblock().volume {
            // This replica was removed from the volume, so it stops serving and following. Its data stays untouched.
            self.leave_reign(config);
            "this node holds no replica of the volume any more".into()
        } else {
            format!("volume {} of this config is not the one on this disk", config.volume)
        };
        self.local.event(Event::Refused { node: self.local.me.node, reason });
    }

    /// Ends this replica's part in the old reign: a primary drops its requests and closes their connections [R23], and
    /// a secondary drops the work that it has not begun.
    fn leave_reign(&mut self, config: &ConfigView) {
        if let Some(mut primary) = self.primary.take() {
            primary.drop_requests(&mut self.local);
            primary.drop_all_targets(&mut self.local);
            primary.end_pass(&mut self.local, Some("the primary has changed"));
            let reason = format!("this node's term as primary has ended: {}", primary_name(config));
            self.local.event(Event::StoppedServing(reason.clone()));
            if !mutated(Mutation::R23) {
                self.local.out.push_back(Output::CloseClients(reason));
            }
        }
        self.secondary.discard_all_incoming(&mut self.local);
        self.secondary.stable = None;
        self.secondary.confirmed = None;
        self.local.intents.enter_reign();
        for peer in self.local.peers.values_mut() {
            peer.forget_report();
        }
    }

    /// Keeps one `Peer` for each other replica of the config. A replica that was removed and added again gets a new
    /// `Peer`, even if this node saw no config in between.
    fn follow_replicas(&mut self, config: &ConfigView) {
        let stays = |node, peer: &Peer| config.replica(node).is_some_and(|r| peer.is(r));
        let gone: Vec<NodeId> = self
            .local
            .peers
            .iter()
            .filter(|(node, peer)| !stays(**node, peer))
            .map(|(node, _)| *node)
            .collect();
        for node in gone {
            if let Some(session) = self.local.peers.get(&node).and_then(|p| p.session) {
                self.session_down(session.id);
                self.local
                    .out
                    .push_back(Output::CloseSession(session.id, "no replica of this volume any more".into()));
            }
            self.local.peers.remove(&node);
        }
        let me = self.local.me.node;
        self.local.slot = config.slot(me).unwrap_or(self.local.slot);
        for replica in config.replicas.iter().filter(|r| r.node != me) {
            let now = self.local.now;
            if self.local.metadata.keep_dirty(replica.slot, replica.since) {
                self.local.suspects.suspect_all(replica.slot);
            }
            if !self.local.peers.contains_key(&replica.node) {
                self.local.peers.insert(replica.node, Peer::new(replica, now));
            }
        }
    }

    /// Updates the dirty bitmaps: marks the set intent regions as dirty for members that left the in-sync set, and
    /// clears the dirty bitmaps for replicas that joined it.
    fn follow_membership(&mut self, old: Option<&ConfigView>, config: &ConfigView) {
        let Some(old) = old else {
            if config.in_sync.contains(&self.local.me) {
                self.secondary.has_joined(&mut self.local, &config.in_sync);
            }
            return;
        };
        let slot = |m: &Member| config.slot(m.node);
        let others = |m: &&Member| m.node != self.local.me.node;
        let left = old.in_sync.iter().filter(others).filter(|m| !config.in_sync.contains(m));
        let left: Vec<Member> = left.copied().collect();
        let joined = config.in_sync.iter().filter(others).filter(|m| !old.in_sync.contains(m));
        let joined: Vec<ReplicaSlot> = joined.filter_map(slot).collect();
        // Mark the intent regions as dirty for each removed member, before any further write is acknowledged [R12].
        for member in left {
            if let Some(slot) = config.slot(member.node)
                && !mutated(Mutation::R12)
            {
                self.local.mark_intents_for(slot);
            }
            // No backoff across a change of reign: after a takeover, or a restart of all members, the removal is not
            // the member's fault.
            if old.reign == config.reign && self.local.stopping_for(member).is_none() {
                self.local.has_failed_clients(member, self.primary.is_some());
            }
        }
        let was = old.in_sync.contains(&self.local.me);
        let is = config.in_sync.contains(&self.local.me);
        if !was && is {
            self.secondary.has_joined(&mut self.local, &config.in_sync);
        }
        if was && is {
            for slot in joined {
                if let Some(bitmap) = self.local.metadata.dirty_mut(slot) {
                    bitmap.clear_all();
                    self.local.suspects.clear(slot);
                }
            }
        }
    }

    /// The volume's sizes as this replica currently uses them.
    #[must_use]
    pub fn geometry(&self) -> Geometry {
        self.local.geometry
    }

    fn become_primary(&mut self) {
        debug_assert!(self.primary.is_none(), "a reign begins before the last one has ended");
        let config = self.local.config.as_ref().expect("a primary has a config");
        let reign = config.reign;
        let others = self.local.other_members().iter().map(|member| member.node).collect();
        let primary = self.primary.insert(Box::new(Primary::new(reign, others, self.local.now)));
        self.secondary.discard_all_incoming(&mut self.local);
        primary.take_over(&mut self.local);
    }
}

fn primary_name(config: &ConfigView) -> String {
    match config.primary {
        Some(primary) => format!("{} is primary since epoch {}", primary.node, config.reign),
        None => format!("the volume was demoted at epoch {}", config.epoch),
    }
}
