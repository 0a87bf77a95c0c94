//! Plans the steps for the table `[zones]`. A node that the file does not name keeps its zone.

use std::collections::{BTreeMap, BTreeSet};

use blkrepl_api::request::NodeSet;
use blkrepl_cluster::Level;

use super::draft::Draft;
use super::step::Step;

pub(super) fn plan(draft: &mut Draft<'_>) {
    draft.target.zones.clone_from(&draft.present.setup.zones);
    for (node, zone) in &draft.wanted.zones {
        draft.need_node(&["zones", node], node);
        draft.need_level(&["zones", node], Level::FLEET);
        if draft.target.zones.insert(node.clone(), zone.clone()).as_deref().unwrap_or("none") != zone {
            draft.step(Step::Change(NodeSet { nodes: vec![node.clone()], zone: zone.clone() }.into()));
        }
    }
    draft.target.zones.retain(|_, zone| zone != "none");
    for (name, volume) in &draft.present.setup.volumes {
        foretell(draft, name, &volume.replicas, &volume.replicas);
    }
}

/// Tells if the file puts the copies of a volume into one zone, where a better layout exists. They lie on the nodes
/// `before` and `after` it is applied.
pub(super) fn foretell(draft: &mut Draft<'_>, name: &str, before: &[String], after: &[String]) {
    let count = |zones: &BTreeMap<String, String>, nodes: &[String]| {
        BTreeSet::from_iter(nodes.iter().map(|node| zones.get(node))).len()
    };
    let present = &draft.present.setup.zones;
    let has_zones = BTreeSet::from_iter(draft.target.zones.values()).len() > 1;
    let was_spread = count(present, before) > 1 || present.is_empty() && has_zones && after.len() > 1;
    if was_spread && count(&draft.target.zones, after) == 1 && !draft.target.zones.is_empty() {
        let wish = draft.wishes.get(name).copied();
        let may_move = before == after && wish.is_some_and(|wish| !wish.names(before));
        let then = if may_move { ", until the cluster has copied one to another zone" } else { "" };
        draft.plan.report.remark("volume", name, format!("puts all its copies into one zone{then}"));
    }
}
