//! Looks on the other replicas for what a new copier has found damaged in its own store [P14].
//!
//! Without checksums, only the copier can tell that a block is damaged, so it has the core fetch the block from one
//! member after the other. With checksums, the core has asked all connected replicas before it returns an error, so
//! only a replica that is away can still help.

use std::time::Duration;

use blkrepl_core::mutation::{Mutation, mutated};
use blkrepl_core::types::{ByteRange, Nanos};

use crate::state::{Action, Reply};
use crate::tasks::Shared;

/// How long a new copier waits for replicas that are away, in all. The clients' writes wait meanwhile.
pub(crate) const AWAY_TIMEOUT: Duration = Duration::from_secs(30);
/// The time between two reads during that wait.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// The search for one damaged part of the store.
#[derive(Debug)]
pub(crate) struct Search {
    /// The number of members that have been tried.
    tried: usize,
    /// A replica was away at the last look, so it may have come back after the last read.
    was_one_away: bool,
    until: Nanos,
}

impl Search {
    /// A search that waits for no replica after the time `until`.
    pub(crate) fn new(until: Nanos) -> Self {
        Self { tried: 0, was_one_away: true, until }
    }
}

impl Shared {
    /// Called when `ranges` were read as damaged, or `is_unreadable`. True if it is worth reading them again.
    pub(crate) async fn try_elsewhere(
        &self,
        search: &mut Search,
        ranges: &[ByteRange],
        is_unreadable: bool,
    ) -> bool {
        if mutated(Mutation::DamageIsFinal) {
            return false;
        }
        let (mut has_member, mut is_away) = (false, false);
        for bytes in ranges {
            let asked = self.act(|cookie| Action::Refetch(cookie, *bytes, search.tried));
            if let Ok(Reply::Others { members, is_one_away }) = self.reply(asked).await {
                (has_member, is_away) = (search.tried < members, is_one_away);
            }
        }
        if has_member {
            search.tried += 1;
            return true;
        }
        let may_return = is_unreadable && self.now() < search.until;
        if may_return && is_away {
            self.until_or(self.now().after(RETRY_INTERVAL), |_| None::<()>).await;
        }
        may_return && (std::mem::replace(&mut search.was_one_away, is_away) || is_away)
    }
}
