//! `mirror verify`: begins or stops a comparison of the sites. The source's session carries it out.

use std::sync::Arc;

use blkrepl_api::mirrors::MirrorRole;
use blkrepl_api::request::MirrorVerify;
use blkrepl_api::{Done, Refusal, RefusalKind};
use blkrepl_cluster::Level;
use blkrepl_cluster::mirrors::{Change, Comparison};
use blkrepl_membership::cluster::lookup::check_level;
use blkrepl_membership::events::wall_seconds;

use super::find;
use super::roles::{already, carry_out, view_of, wrong_role};
use crate::operations::Operations;

pub(crate) async fn verify(ops: &Arc<Operations>, request: &MirrorVerify) -> Result<Done, Refusal> {
    let state = ops.state();
    let name = &request.mirror;
    let mirror = find(&state, name)?;
    check_level(&state, Level::MIRROR_CARE, "compare the sites of a mirror")?;
    if request.stop && !mirror.comparison.as_ref().is_some_and(Comparison::is_running) {
        return already(ops, format!("no comparison of mirror {name} is running")).await;
    } else if request.stop {
        let text = format!("the comparison of mirror {name} is stopped");
        return carry_out(ops, mirror, Change::StopComparing, false, text).await;
    }
    let view = view_of(ops, name).await?;
    if !matches!(view.role, MirrorRole::Source | MirrorRole::Standby) {
        return Err(wrong_role(name, mirror.role, &format!("see `blkrepl mirror show {name}`")));
    }
    let unsupported =
        || (RefusalKind::Unsupported, "the far site is below feature level 12; upgrade it".into());
    if let Some((kind, why)) = view.obstacle().or_else(|| view.far_findings.is_none().then(unsupported)) {
        return Err(kind.with(format!("the sites of mirror {name} cannot be compared now: {why}")));
    }
    let change = Change::Compare { repairs: request.repair, time: wall_seconds() };
    let text =
        format!("the sites of mirror {name} are being compared; `blkrepl mirror show {name}` shows how far");
    carry_out(ops, mirror, change, false, text).await
}
