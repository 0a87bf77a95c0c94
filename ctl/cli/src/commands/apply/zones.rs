//! Plans the steps for the table `[zones]`. A node that the file does not name keeps its zone.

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
}
