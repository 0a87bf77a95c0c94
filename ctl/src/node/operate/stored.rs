//! What nodes tell each other of the files and disks of their replicas.

use std::sync::Arc;
use std::time::UNIX_EPOCH;

use blkrepl_engine::control::VolumeRecord;
use blkrepl_engine::reactor::holds_nothing;
use blkrepl_engine::types::{NodeId, VolumeId};
use serde::{Deserialize, Serialize};

use super::{NodeAnswer, NodeCall, STATUS_CALL_TIMEOUT, call};
use crate::admin::Refusal;
use crate::node::daemon::Node;
use crate::node::files::is_block_device;
use crate::process::task;

/// Of one replica.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Stored {
    /// It is on a block device.
    pub on_device: bool,
    /// When it was written last, in seconds since 1970; `None`: it holds nothing.
    pub written: Option<u64>,
}

/// Of the replicas in sync whose nodes answer.
pub(super) async fn of_members(node: &Arc<Node>, volume: &VolumeRecord) -> Vec<(NodeId, Stored)> {
    let mut all = Vec::new();
    for member in &volume.in_sync {
        let answer = call(node, member.node, NodeCall::Stored(volume.id), 4 * STATUS_CALL_TIMEOUT).await;
        if let Ok(NodeAnswer::Stored(stored)) = answer {
            all.push((member.node, stored));
        }
    }
    all
}

/// Of the replica on this node.
pub(super) async fn here(node: &Node, id: VolumeId) -> Result<Stored, Refusal> {
    let state = node.state();
    let paths = node.place(state.volumes.get(&id).ok_or("there is no such volume")?).paths().clone();
    let look = move || {
        let on_device = is_block_device(&paths.data);
        // A device tells no time, but its metadata is written when writes begin, and after they end.
        let file = if on_device { &paths.meta } else { &paths.data };
        let time = file.metadata()?.modified()?.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
        std::io::Result::Ok(Stored { on_device, written: (!holds_nothing(&paths.data)).then_some(time) })
    };
    let looked = task::spawn_blocking(look).await.map_err(|error| error.to_string())?;
    Ok(looked.map_err(|error| error.to_string())?)
}
