//! Tracks the latest generation of each client session, in order to reject connections that the client has replaced.
//!
//! A client that keeps its device across the loss of a connection replays its unanswered requests on a new connection.
//! The original requests may still be in transit, or lie unread in a socket here, and would undo what the client wrote
//! after the replay. A client session prevents that. Its connections share an id and each states its generation. The
//! client uses a new generation only after it has abandoned the earlier ones, and once the volume has accepted a
//! connection of one generation, no request of an earlier generation starts. This needs no clock, and holds however
//! late the original request arrives.
//!
//! Does no I/O, and never closes a connection.

use crate::client::ClientSession;

/// Most client sessions that are remembered, in order to recognize a connection of an earlier generation that reaches
/// the volume late. This assumes that fewer than this many other sessions connect while one connection is being
/// negotiated.
const SESSIONS_MAX: usize = 64;

/// The client sessions of a volume.
#[derive(Debug, Default)]
pub(super) struct ClientSessions {
    /// The latest generation of each session. The most recently joined session is at the end.
    latest: Vec<ClientSession>,
}

impl ClientSessions {
    /// Records a new connection. False if a later generation of its session has already connected, which means that the
    /// client has abandoned this connection.
    pub(super) fn join(&mut self, session: ClientSession) -> bool {
        let known = self.latest.iter().position(|known| known.id == session.id);
        if let Some(at) = known {
            if self.latest[at].generation > session.generation {
                return false;
            }
            self.latest.remove(at);
        } else if self.latest.len() >= SESSIONS_MAX {
            self.latest.remove(0);
        }
        self.latest.push(session);
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn session(id: u128, generation: u64) -> ClientSession {
        ClientSession { id, generation }
    }

    #[test]
    fn an_earlier_generation_is_given_up() {
        let mut sessions = ClientSessions::default();
        assert!(sessions.join(session(1, 5)));
        assert!(sessions.join(session(1, 5)), "connections of one generation stand side by side");
        assert!(sessions.join(session(2, 1)), "another client");
        assert!(sessions.join(session(1, 6)));
        assert!(!sessions.join(session(1, 5)));
        assert!(sessions.join(session(1, 6)));
    }

    #[test]
    fn what_is_remembered_is_bounded() {
        let mut sessions = ClientSessions::default();
        for id in 0..1000 {
            assert!(sessions.join(session(id, 9)));
            assert!(sessions.join(session(0, 9)), "one that comes back stays");
        }
        assert_eq!(sessions.latest.len(), SESSIONS_MAX);
        assert!(!sessions.join(session(0, 8)));
        assert!(!sessions.join(session(999, 8)));
    }
}
