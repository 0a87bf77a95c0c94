//! An operator moves the volume's grant among the clients, as `ctl/node/src/operations/volume/grant.rs` does it. Each
//! client is a host. Once the command has returned, the history treats a former holder's open writes as ended [R37].

use std::collections::BTreeMap;

use blkrepl_cluster::ClusterOp;
use blkrepl_cluster::grants::GrantOp;
use blkrepl_core::replica::ClientInput;
use blkrepl_core::types::{LogIndex, NodeId};

use crate::clock::{MS, US};
use crate::world::{Event, Stage, World};

/// The clients that had no grant when a command returned, each with the log entry that the command has waited for.
pub(crate) type Fenced = BTreeMap<usize, LogIndex>;

fn host(client: usize) -> String {
    format!("10.0.0.{client}")
}

impl World {
    /// Grants end with the faults, so that every client can finish its work.
    fn has_grants(&self) -> bool {
        self.options.grants && matches!(self.stage, Stage::Faults { .. })
    }

    /// Ends the last command if the primary has caught up, and then sometimes types the next one.
    pub(crate) fn use_grants(&mut self) {
        if !self.has_grants() {
            return;
        }
        let pause = self.rng.skewed(100 * US, 30 * MS);
        self.schedule(pause, Event::Grants);
        let (Some(volume), index) = (self.volume().cloned(), self.committed.applied) else { return };
        if let Some(id) = volume.primary.map(|primary| primary.node) {
            if !self.answers(id) || self.node_ref(id).state.as_ref().is_none_or(|seen| seen.applied < index) {
                return;
            }
            self.close_ungranted(id);
        }
        let lacks = |client: &usize| volume.grants.is_some() && volume.grant_of(&host(*client)).is_none();
        for client in (0..self.clients.len()).filter(lacks) {
            if self.fenced.insert(client, index).is_none() && self.history.fence(client, self.now) {
                self.stats.saw("grant moved during a write");
            }
        }
        if self.rng.chance(100) {
            let to = host(self.rng.below(self.clients.len() as u64) as usize);
            let from = volume.grants.into_iter().flat_map(|it| it.writers).find(|other| *other != to);
            let op = if self.rng.chance(300) { GrantOp::Also(to) } else { GrantOp::Give { to, from } };
            self.submit_anywhere("grant", ClusterOp::Grant { volume: self.volume_id, op });
        }
    }

    /// Whether a node admits a client, by the cluster state that it has applied.
    pub(crate) fn admits(&mut self, id: NodeId, client: usize) -> bool {
        let Some(state) = self.node_ref(id).state.clone() else {
            self.fenced.remove(&client);
            return true;
        };
        if !self.has_grants() {
            self.fenced.remove(&client);
            return true;
        }
        let volume = state.volumes.get(&self.volume_id);
        let host = host(client);
        if volume.is_some_and(|volume| volume.grant_of(&host).is_some()) {
            self.fenced.retain(|fenced, index| *fenced != client || state.applied <= *index);
        }
        let reign = self.node_ref(id).replica.as_ref().and_then(|replica| Some(replica.config()?.reign));
        volume.is_some_and(|volume| Some(volume.reign) >= reign && volume.grant_bars(&host).is_none())
    }

    pub(crate) fn close_ungranted(&mut self, id: NodeId) {
        if !self.has_grants() {
            return;
        }
        for (conn, client) in self.node_ref(id).clients.clone() {
            if !self.admits(id, client) && self.node(id).clients.remove(&conn).is_some() {
                self.client_input(id, ClientInput::Closed(conn));
                self.tell_closed(id, conn, client, MS);
            }
        }
    }
}
