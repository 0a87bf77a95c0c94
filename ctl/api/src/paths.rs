//! The two network paths to a node that has a second address, as other nodes find them.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::status::{NodeView, word};
use crate::table::table;

/// What a route carries.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Carries {
    /// Raft, leases and calls between nodes.
    Control,
    /// Writes and resync.
    Replication,
}

/// The state of one path.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PathState {
    /// The node answers on this path.
    Up,
    /// The node answers on this path again, but not yet for long enough.
    Returning,
    /// The node answers only on the other path.
    Down,
    /// The node answers on neither path.
    #[serde(other)]
    Silent,
}

/// One path to a listener of a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PathView {
    /// The listener's address on this path.
    pub address: String,
    /// Whether the path works.
    pub state: PathState,
}

/// Both paths from one node to a listener of another node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RouteView {
    /// Name of the other node.
    pub to: String,
    /// What the route carries.
    pub carries: Carries,
    /// The path that is used whenever it is up.
    pub preferred: PathView,
    /// The other path.
    pub fallback: PathView,
    /// The traffic takes the fallback path.
    pub uses_fallback: bool,
}

impl RouteView {
    /// Both paths, the preferred one first.
    pub fn paths(&self) -> [&PathView; 2] {
        [&self.preferred, &self.fallback]
    }

    /// The address that the traffic goes to.
    pub fn in_use(&self) -> &str {
        &self.paths()[usize::from(self.uses_fallback)].address
    }
}

/// The table of paths in `status`, with a row for each listener. Empty if no node has a second address.
pub fn list(nodes: &[NodeView]) -> String {
    let mut by_listener = BTreeMap::<_, Vec<(&str, &RouteView)>>::new();
    for node in nodes {
        for route in &node.routes {
            by_listener.entry((&route.to, route.carries)).or_default().push((&node.name, route));
        }
    }
    let row = |((to, carries), seen): ((&String, Carries), Vec<(&str, &RouteView)>)| {
        let detours: Vec<&str> =
            seen.iter().filter(|(_, r)| r.uses_fallback).map(|(from, _)| *from).collect();
        let used =
            if detours.is_empty() { String::new() } else { format!("; used by {}", detours.join(", ")) };
        vec![to.clone(), word(carries), cell(&seen, 0), cell(&seen, 1) + &used]
    };
    let rows: Vec<Vec<String>> = by_listener.into_iter().map(row).collect();
    if rows.is_empty() {
        return String::new();
    }
    format!("\n{}", table(&["PATHS TO", "CARRY", "PREFERRED", "FALLBACK"], &rows))
}

/// A path's address, with `up` or with the nodes from which it is not.
fn cell(seen: &[(&str, &RouteView)], path: usize) -> String {
    let mut troubled = BTreeMap::<PathState, Vec<&str>>::new();
    for (from, route) in seen.iter().filter(|(_, route)| route.paths()[path].state != PathState::Up) {
        troubled.entry(route.paths()[path].state).or_default().push(from);
    }
    let states: Vec<String> = troubled
        .into_iter()
        .map(|(state, from)| format!("{} from {}", word(state), from.join(", ")))
        .collect();
    let address = seen.first().map_or("", |(_, route)| &route.paths()[path].address);
    format!("{address} {}", if states.is_empty() { "up".into() } else { states.join("; ") })
}
