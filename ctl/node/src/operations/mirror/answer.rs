//! A primary's side of the calls that a mirror makes beyond those about snapshots.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use blkrepl_api::{Refusal, RefusalKind};
use blkrepl_core::types::LineageId;
use blkrepl_host::sync::lock;
use blkrepl_host::task;
use blkrepl_membership::cluster::calls::{self, Handler};
use blkrepl_snapshots::{Answer, ChangeSet, Command, Inventory};

use crate::operations::Operations;
use crate::operations::snapshot::{command, own_inventory};

/// How long a committed change may take to show on this node.
const APPLY_TIMEOUT: Duration = Duration::from_secs(10);

/// About the most bytes of a change set in one answer.
const PAGES_LEN: usize = 256 << 10;

/// The change set that a caller is fetching piece by piece, with that caller's random number.
#[derive(Default)]
pub(crate) struct PagedChanges(Mutex<Option<(u128, Arc<ChangeSet>)>>);

impl Handler<calls::MirrorPoints> for Operations {
    async fn handle(
        self: &Arc<Self>,
        call: calls::MirrorPoints,
    ) -> Result<(LineageId, u64, Inventory), Refusal> {
        let late =
            || RefusalKind::Unreachable.with(format!("{} has no current cluster state", self.config.name));
        if !self.cluster.applied(call.known, APPLY_TIMEOUT / 2).await {
            return Err(late());
        }
        self.attachments.follow_all(&self.state(), &BTreeSet::new());
        let inventory = Arc::unwrap_or_clone(own_inventory(self, call.volume).await?);
        let state = self.state();
        let volume =
            state.volumes.get(&call.volume).filter(|volume| volume.primary == Some(self.cluster.me()));
        volume.map(|volume| (volume.lineage, volume.geometry.size(), inventory)).ok_or_else(late)
    }
}

impl Handler<calls::MirrorChanges> for Operations {
    async fn handle(self: &Arc<Self>, call: calls::MirrorChanges) -> Result<(String, Option<u64>), Refusal> {
        let calls::MirrorChanges { volume, asker, since, until, from } = call;
        // A set that is read again may have more blocks, which does no harm.
        let kept = lock(&self.paged_changes.0).take_if(|(whose, _)| *whose == asker);
        let changes = match kept {
            Some((_, changes)) => changes,
            None => match command(self, volume, Command::Changes { since, until }).await? {
                Answer::Changes(changes) => changes,
                _ => return Err(Refusal::failed("the volume has not answered with its changes")),
            },
        };
        let set = Arc::clone(&changes);
        let encoded = task::spawn_blocking(move || {
            let (pages, next) = set.encode_pages(from..u64::MAX, PAGES_LEN);
            (BASE64_STANDARD.encode(pages), next)
        });
        let (pages, next) = encoded.await.map_err(Refusal::failed)?;
        if next.is_some() {
            *lock(&self.paged_changes.0) = Some((asker, changes));
        }
        Ok((pages, next))
    }
}
