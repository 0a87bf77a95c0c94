//! The two ends of an ailment [R36]: the replica fails when the volume no longer needs it, or it recovers.

use super::Replica;
use super::io::Output;

impl Replica {
    pub(super) fn pump_ailment(&mut self) {
        let Some(ailment) = &self.local.ailment else { return };
        if !self.local.must_hold_out() {
            return self.fail(ailment.reason.clone());
        }
        let has_refused = self.primary.as_mut().is_some_and(|primary| primary.pump_refused(&mut self.local));
        if has_refused || !self.local.has_recovered() {
            return;
        }
        self.local.ailment = None;
        // A peer takes this replica for failed as long as the session lasts.
        for session in self.local.sessions() {
            self.session_down(session);
            self.local.out.push_back(Output::CloseSession(session, "it goes on after a disk error".into()));
        }
    }
}
