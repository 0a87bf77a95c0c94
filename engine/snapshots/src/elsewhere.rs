//! Looks further for what this replica cannot supply, before a snapshot is given up for it [P14].
//!
//! Another replica may have a good copy, a replica that is away may come back, and an error of the disk may pass. The
//! clients' writes wait meanwhile, so the search has a time limit.

use std::time::Duration;

use blkrepl_core::mutation::{Mutation, mutated};
use blkrepl_core::replica::Holder;

use crate::repeats::REPEAT_TIMEOUT;
use crate::state::{Action, Others, Reply};
use crate::tasks::{Asked, Shared};

/// How long a new copier waits for replicas that are away, in all.
pub(crate) const AWAY_TIMEOUT: Duration = Duration::from_secs(30);
/// The time between two reads during a wait.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// After a wait in vain, the writes are not held up again for so long.
const REST_TIME: Duration = Duration::from_secs(300);

impl Shared {
    /// The other replicas as they are now. A replica that comes back later counts as away, and so gets another look.
    pub(crate) async fn others(&self) -> Others {
        match self.reply(self.act(Action::ListOthers)).await {
            Ok(Reply::Others(others)) if !mutated(Mutation::DamageIsFinal) => others,
            _ => Others::default(),
        }
    }

    /// Begins to read what one replica has. Without a `holder` it is an ordinary read, which the core checks.
    pub(crate) fn ask_copy(&self, holder: Option<Holder>, offset: u64, len: u64) -> Asked {
        self.act(|cookie| Action::ReadCopy { cookie, holder, offset, len })
    }

    pub(crate) async fn read_copy(&self, holder: Option<Holder>, offset: u64, len: u64) -> Option<Vec<u8>> {
        self.bytes(self.ask_copy(holder, offset, len)).await
    }

    /// Called when a new copier has found no good copy. Pauses, and returns true, if another look may find one.
    pub(crate) async fn look_again(&self, others: &Others, has_read_failed: bool) -> bool {
        if others.is_one_away {
            self.pause_within(AWAY_TIMEOUT).await
        } else {
            has_read_failed && self.pause_within(REPEAT_TIMEOUT).await
        }
    }

    /// Pauses, unless the present wait has lasted for `timeout`. True if it has paused.
    pub(crate) async fn pause_within(&self, timeout: Duration) -> bool {
        let now = self.now();
        let began = self.with(|state| {
            state.searching_since.take_if(|began| now.since(*began) >= REST_TIME);
            *state.searching_since.get_or_insert(now)
        });
        let may_wait = now.since(began) < timeout && !mutated(Mutation::DamageIsFinal);
        if may_wait {
            self.until_or(now.after(RETRY_INTERVAL), |_| None::<()>).await;
        }
        may_wait
    }
}
