//! Looks up a cluster's names for shell completion. The user is waiting at a prompt, so a lookup that is slow or fails
//! gives no names and prints no error.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use blkrepl_api::{Request, client, request};
use blkrepl_host::hanging;
use serde_json::Value;

/// Timeout of a lookup. A status takes more than half a second if any other node does not answer the asked node.
const LOOKUP_TIMEOUT: Duration = Duration::from_millis(1500);

/// A kind of names.
#[derive(Clone, Copy)]
pub(super) enum Names {
    Volumes,
    Nodes,
    Pools,
    Services,
    Mirrors,
    /// Clients that have a certificate.
    Clients,
    /// Client hosts that a volume is attached to.
    Attached,
    /// Volumes that are mapped on this machine, and their devices.
    Mapped,
    /// Snapshots and bookmarks, as `db@monday`.
    Points,
}

impl Names {
    /// The names of this kind that the node at `socket` knows.
    pub(super) fn look_up(self, socket: &Path) -> BTreeSet<String> {
        let socket = socket.to_owned();
        // `connect` blocks without a timeout while the node's listen queue is full.
        let names = hanging::within(LOOKUP_TIMEOUT, move || self.ask(&socket)).unwrap_or_default();
        names.into_iter().flatten().filter(|name| is_plain(name)).collect()
    }

    fn ask(self, socket: &Path) -> Vec<String> {
        let rest = || client::partial_status(socket, &[], LOOKUP_TIMEOUT).into_iter();
        let (request, list, key) = match self {
            Self::Volumes => (Request::Status(request::Status {}), "/volumes", "name"),
            Self::Attached => (Request::Status(request::Status {}), "/volumes", "attached"),
            Self::Clients => (Request::Clients(request::Clients {}), "", "name"),
            Self::Nodes => return rest().flat_map(|status| status.nodes).map(|node| node.name).collect(),
            Self::Services => return rest().flat_map(|status| status.services).map(|one| one.name).collect(),
            Self::Mirrors => return rest().flat_map(|status| status.mirrors).map(|one| one.name).collect(),
            Self::Pools => {
                let storage = rest().flat_map(|status| status.nodes).flat_map(|node| node.storage);
                return storage.filter_map(|storage| storage.pool).collect();
            }
            Self::Points => {
                let listed = client::ask(socket, &request::SnapshotList { volume: None }, LOOKUP_TIMEOUT);
                let mut names = Vec::new();
                for of in listed.unwrap_or_default().volumes {
                    names.extend(of.points.iter().map(|point| format!("{}@{}", of.volume, point.name)));
                }
                return names;
            }
            Self::Mapped => {
                let all = blkrepl_device::mapped().unwrap_or_default().into_iter();
                return all.flat_map(|one| [one.volume, one.device.display().to_string()]).collect();
            }
        };
        let answer: Value = client::ask_as(socket, &request, LOOKUP_TIMEOUT).unwrap_or_default();
        let entries = answer.pointer(list).and_then(Value::as_array).into_iter().flatten();
        entries.filter_map(|entry| entry[key].as_str().map(str::to_owned)).collect()
    }
}

/// Whether a name is safe without quoting: bash does not quote the completions that it inserts.
fn is_plain(name: &str) -> bool {
    !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.:/@".contains(&byte))
}
