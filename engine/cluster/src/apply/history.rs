//! The command by which a node adds entries to the history.

use super::Effect;
use crate::level::Level;
use crate::refused::Refused;
use crate::state::ClusterState;
use crate::state::history::Report;

pub(super) fn add(state: &mut ClusterState, report: Report) -> Effect {
    if state.level < Level::HEALTH {
        return Err(Refused::NeedsLevel);
    }
    let Some(node) = state.nodes.get(&report.by.node) else {
        return Err(Refused::NoSuchNode(report.by.node));
    };
    state.history.add_report(&node.name, report);
    Ok(None)
}
