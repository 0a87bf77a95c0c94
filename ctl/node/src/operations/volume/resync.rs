//! Tells another node how much its resyncs to this node may have in flight.

use std::sync::Arc;

use blkrepl_api::Refusal;
use blkrepl_membership::cluster::calls::{self, Handler};

use crate::operations::Operations;

impl Handler<calls::ResyncRoom> for Operations {
    async fn handle(self: &Arc<Self>, call: calls::ResyncRoom) -> Result<u32, Refusal> {
        if !self.state().nodes.contains_key(&call.source) {
            return Err(Refusal::failed(format!(
                "{} does not know the node {}",
                self.config.name, call.source
            )));
        }
        Ok(self.volumes.resyncs.room_for(call.source))
    }
}
