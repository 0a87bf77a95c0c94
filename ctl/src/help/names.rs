//! The names that a cluster has, for completions. Somebody waits at a prompt: without a quick answer there are none,
//! and nothing is said.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::mpsc;
use std::time::Duration;

use serde_json::Value;

use crate::admin::{Request, client};
use crate::map;

/// Longest wait. A node takes more than half a second when another one does not answer it.
const PATIENCE: Duration = Duration::from_millis(1500);

/// A kind of names.
#[derive(Clone, Copy)]
pub(super) enum Names {
    Volumes,
    Nodes,
    Services,
    /// Clients that have a certificate.
    Clients,
    /// Client hosts that a volume is attached to.
    Attached,
    /// Volumes that are mapped on this machine, and their devices.
    Mapped,
}

impl Names {
    /// Those that the node at `socket` knows.
    pub(super) fn look_up(self, socket: &Path) -> BTreeSet<String> {
        let ((tell, told), socket) = (mpsc::channel(), socket.to_owned());
        // Connecting has no limit where the node's queue is full. The thread ends with the process.
        let _without_one_no_answer = std::thread::Builder::new().spawn(move || tell.send(self.ask(&socket)));
        told.recv_timeout(PATIENCE).unwrap_or_default().into_iter().filter(|name| is_plain(name)).collect()
    }

    fn ask(self, socket: &Path) -> Vec<String> {
        let (request, list, key) = match self {
            Self::Volumes => (Request::Status {}, "/volumes", "name"),
            Self::Nodes => (Request::Status {}, "/nodes", "name"),
            Self::Attached => (Request::Status {}, "/volumes", "attached"),
            Self::Services => (Request::Status {}, "/services", "name"),
            Self::Clients => (Request::Clients {}, "", "name"),
            Self::Mapped => {
                let all = map::mapped().unwrap_or_default().into_iter();
                return all.flat_map(|one| [one.volume, one.device.display().to_string()]).collect();
            }
        };
        let answer: Value = client::ask(socket, &request, PATIENCE).unwrap_or_default();
        let entries = answer.pointer(list).and_then(Value::as_array).into_iter().flatten();
        entries.filter_map(|entry| entry[key].as_str().map(str::to_owned)).collect()
    }
}

/// A shell takes the word as it is: bash does not quote what it inserts.
fn is_plain(name: &str) -> bool {
    !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.:/@".contains(&byte))
}
