//! The table of network paths in `status`.

use std::collections::BTreeMap;

use crate::paths::{Carries, PathState, RouteView};
use crate::status::NodeView;
use crate::table::{table, word};

/// The table of paths in `status`, with a row for each listener. Empty if no node has a second address.
pub(crate) fn list(nodes: &[NodeView]) -> String {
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
