//! The devices that are mapped on this machine. It needs no node.

use super::{Findings, Subject};

pub(super) fn judge(found: &mut Findings) {
    for mapped in blkrepl_device::mapped().unwrap_or_default().into_iter().filter(|it| !it.ended) {
        let device = format!("{} of volume {}", mapped.device.display(), mapped.volume);
        if mapped.keeper.is_none() {
            let text = format!("{device} has no keeper, so it stops at the next failover, or has stopped");
            found.warning(Subject::Volumes, text, "start `blkrepl map` again; you need not unmount");
        } else if let Some(why) = mapped.record.waiting.or(mapped.record.warning) {
            found.warning(Subject::Volumes, format!("{device}: {why}"), "see `blkrepl mapped`");
        }
    }
}
