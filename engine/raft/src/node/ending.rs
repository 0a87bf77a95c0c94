//! The notice that a node's process has ended [R33]. The node prepares the notice while it runs. Another process of the
//! same machine, the node's *sentry*, delivers the notice when the kernel reports the end.

use std::io;

use blkrepl_cluster::level::Level;
use blkrepl_cluster::state::{DatabaseId, NodeRecord};
use blkrepl_core::types::{Member, NodeId};
use serde::{Deserialize, Serialize};
use tokio::sync::broadcast;

use super::Control;
use super::inner::Inner;
use crate::environment::Stream;
use crate::lock;
use crate::rpc::{self, ReplyBody, RequestBody, RpcReply, RpcRequest, Sender};

/// Says that one incarnation has ended, and which nodes have to know that.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EndNotice {
    from: Sender,
    /// The other nodes. Even one that only votes has to know, because it stands by a leader that may still run.
    pub receivers: Vec<NoticeReceiver>,
}

/// A node that an [`EndNotice`] goes to.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NoticeReceiver {
    /// The node.
    pub node: NodeId,
    #[serde(rename = "store")]
    database: DatabaseId,
    /// Its control addresses.
    pub addrs: Vec<String>,
}

impl EndNotice {
    /// Sends the notice over a new connection to `to`. Call this only when the kernel has reported that the process
    /// which prepared the notice has ended: the receiver gives that process's volumes to other nodes at once.
    ///
    /// # Errors
    /// The connection fails, or the receiver refuses the notice.
    pub async fn deliver(&self, to: &NoticeReceiver, mut stream: &mut dyn Stream) -> io::Result<()> {
        let request =
            RpcRequest { from: self.from, to: Some((to.node, to.database)), body: RequestBody::Ended };
        rpc::write_frame(&mut stream, &request).await?;
        let reply = rpc::read_frame::<RpcReply>(&mut stream).await?.ok_or(io::ErrorKind::UnexpectedEof)?;
        match reply.map_err(io::Error::other)?.body {
            ReplyBody::Identity => Ok(()),
            other => Err(io::Error::other(format!("it answers {other:?}"))),
        }
    }
}

impl Control {
    /// The other incarnations, as their sentries report their end. A receiver that falls behind misses some.
    #[must_use]
    pub fn ends(&self) -> broadcast::Receiver<Member> {
        self.inner().ends.subscribe()
    }

    /// The notice of this incarnation's end, as of the present cluster state. `None` if the incarnation is not
    /// registered, or there is no other node.
    #[must_use]
    pub fn end_notice(&self) -> Option<EndNotice> {
        let inner = self.inner();
        let state = self.inner().current();

        let receiver = |known: &NodeRecord| {
            let mut addrs = inner.peers.addrs(known.id);
            addrs.extend(known.addrs.other(&known.addrs.control));
            NoticeReceiver { node: known.id, database: known.database, addrs }
        };
        let receivers: Vec<_> =
            state.nodes.values().filter(|known| known.id != inner.me).map(receiver).collect();
        let is_registered = state.is_newest(Member { node: inner.me, incarnation: inner.incarnation });
        let is_useful = state.level >= Level::SENTRIES && is_registered && !receivers.is_empty();
        is_useful.then(|| EndNotice { from: inner.peers.me(), receivers })
    }
}

impl Inner {
    /// Handles a notice. Every node records it, because the node that has ended may have been the leader.
    pub(super) fn hear_of_end(&self, member: Member) {
        if !lock(&self.lead).table.note_end(member) {
            return;
        }
        let _has_no_receiver = self.ends.send(member);
        let state = self.current();
        tracing::info!(node = self.me.0, "the process of {} has ended", state.node_label(member.node));
        if *self.leader.borrow() == Some(member.node) {
            self.signs.leader_has_ended();
        }
    }
}
