//! Decides whether another node may open a session to a replica here, and hands the session to its reactor.

use blkrepl_core::types::{ClusterId, Incarnation, NodeId};
use blkrepl_core::wire::{Established, Hello, LocalEnd, SessionRefusal};
use blkrepl_membership::peers::session::{PeerGate, check_incarnation, local_end};
use blkrepl_tls::Channel;

use super::Volumes;

impl PeerGate for Volumes {
    fn local_end(&self, hello: &Hello) -> Result<LocalEnd, (SessionRefusal, String)> {
        let state = self.cluster.state();
        let not_ready = |text: &str| {
            (SessionRefusal::NotReady, format!("{}: {text}; try again", self.cluster.config.name))
        };
        if self.cluster.is_stopping() {
            return Err(not_ready("the node is stopping"));
        }
        let Some(record) = state.volumes.get(&hello.volume) else {
            return Err((
                SessionRefusal::Volume,
                format!(
                    "{} does not know volume {}: look at `blkrepl volume list`",
                    self.cluster.config.name, hello.volume
                ),
            ));
        };
        if record.replica(hello.node).is_none() {
            return Err((
                SessionRefusal::Sender,
                format!("{} holds no replica of volume {} by the committed config", hello.node, record.name),
            ));
        }
        check_incarnation(&state, hello.node, hello.incarnation)
            .map_err(|why| (SessionRefusal::Incarnation, why.text))?;
        if let Some(reason) = self.failure(hello.volume) {
            return Err(not_ready(&format!("its replica failed: {reason}")));
        }
        if self.handle(hello.volume).is_none_or(|h| h.is_stopped()) {
            return Err(not_ready("its replica is not open yet"));
        }
        local_end(self.cluster.me(), &state, hello.volume)
            .ok_or_else(|| not_ready("the cluster is not formed"))
    }

    fn identity(&self) -> (ClusterId, NodeId, Incarnation) {
        let me = self.cluster.me();
        (self.cluster.state().cluster.unwrap_or_default(), me.node, me.incarnation)
    }

    fn connected(&self, hello: &Hello, peer: Established, socket: Channel) {
        // Without a reactor the socket is dropped here, and the dialer tries again.
        match self.handle(hello.volume) {
            Some(handle) if hello.is_link => handle.link_connected(peer, socket),
            Some(handle) => handle.peer_connected(peer, socket),
            None => {}
        }
    }
}
