//! An error of the disk that may pass, on a replica that the volume may need [R36].
//!
//! A replica that the in-sync set names cannot know that another member is well: equal disks fill on the same write. So
//! such an error does not fail the replica, but makes it *ail*. An ailing replica asks its peers to go on without it,
//! and fails only when a committed config has removed it. Until then it holds every write that it has acknowledged.
//!
//! | what has failed | what happens to the operation |
//! |---|---|
//! | a write of metadata or of sums, or a flush with nothing to lose | it is repeated until it succeeds |
//! | a secondary's write | it is not acknowledged, so the primary sends it again on the next session |
//! | the primary's write | it waits until a member takes over, or no other member is left (`primary/ailing.rs`) |

use std::time::Duration;

use super::Local;
use crate::mutation::{Mutation, mutated};
use crate::replica::io::{DiskErrorKind, Event, Failure};
use crate::replica::stall::CEILING_FACTOR;
use crate::types::{Member, Nanos};

/// A replica ails for so long after its last error. That leaves time to remove it, or to promote another member.
const AILS_FOR: Duration = Duration::from_secs(3);

/// For how long the status names the error of a write. That is long enough for the leader to record a finding.
const REFUSAL_SHOWN_FOR: Duration = Duration::from_secs(15);

/// A series of disk errors.
#[derive(Debug)]
pub(crate) struct Ailment {
    /// Describes the first error. It becomes the reason of the failure, if the replica is removed.
    pub(crate) reason: Failure,
    since: Nanos,
    /// The kind and the time of the last error.
    last: (DiskErrorKind, Nanos),
    is_reported: bool,
}

impl Local {
    /// True if this replica must outlast a disk error, because the in-sync set may name its node. An incarnation that
    /// has restarted counts too [R6].
    pub(crate) fn must_hold_out(&self) -> bool {
        let is_named = self.config.as_ref().is_none_or(|config| config.member(self.me.node).is_some());
        is_named && !self.stop.is_closing() && !mutated(Mutation::R36)
    }

    /// Records a disk error, and tells the peers. Unless the replica must hold out, it fails after this input.
    pub(crate) fn ail(&mut self, kind: DiskErrorKind, reason: Failure) {
        let last = (kind, self.now);
        if let Some(ailment) = &mut self.ailment {
            ailment.last = last;
        } else if self.failure.is_none() {
            if self.must_hold_out() {
                self.tell_failure(&reason.text);
            }
            self.ailment = Some(Ailment { reason, since: self.now, last, is_reported: false });
        }
    }

    /// Tells the operator, once, that operations are being repeated. A replica that is removed fails before that.
    pub(super) fn report_ailment(&mut self) {
        if let Some(ailment) = self.ailment.as_mut().filter(|ailment| !ailment.is_reported) {
            ailment.is_reported = true;
            let reason = ailment.reason.text.clone();
            self.event(Event::Ailing(reason));
        }
    }

    /// True if no operation waits to be repeated, and no other member needs time to take over.
    pub(crate) fn has_recovered(&self) -> bool {
        let is_over = |ailment: &Ailment| self.now.since(ailment.last.1) >= AILS_FOR;
        !self.disk.has_repeats() && (self.is_only_member() || self.ailment.as_ref().is_none_or(is_over))
    }

    /// The disk error for which clients' writes have lately failed, or wait.
    pub(crate) fn write_trouble(&self) -> Option<String> {
        let refused = self.refusal.filter(|(_, at)| self.now.since(*at) < REFUSAL_SHOWN_FOR);
        let ails =
            if self.is_only_member() { self.ailment.as_ref().map(|ailment| ailment.last) } else { None };
        refused.or(ails).map(|(kind, _)| kind.to_string())
    }

    /// True unless `member` has said that it has failed or ails.
    fn may_be_well(&self, member: Member) -> bool {
        self.peers.get(&member.node).is_some_and(|peer| peer.failed.is_none())
    }

    /// Why an ailing replica should neither hold a lease nor be promoted: another member may do better, or the disk has
    /// returned errors for longer than a request may hang. A disk that is only full can still be read, unless the
    /// superblock waits for room [R16].
    pub(crate) fn why_unfit(&self) -> Option<&str> {
        let Ailment { reason, since, last: (kind, _), .. } = self.ailment.as_ref()?;
        let can_serve = *kind == DiskErrorKind::NoSpace && self.config_usable();
        let is_broken = !can_serve && self.now.since(*since) > self.settings().disk_timeout;
        let may_do_better = self.other_members().into_iter().any(|member| self.may_be_well(member));
        (is_broken || may_do_better).then_some(reason.text.as_str())
    }

    /// True while an ailing primary must not remove `member`, because a failover may still make that member primary.
    pub(crate) fn counts_on(&self, member: Member) -> bool {
        let limit = self.settings().peer_timeout * CEILING_FACTOR;
        self.ailment.as_ref().is_some_and(|ailment| self.now.since(ailment.since) < limit)
            && self.may_be_well(member)
    }
}
