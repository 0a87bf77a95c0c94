//! `maintenance on` and `maintenance off`.

use blkrepl_api::events::{EventKind, wall_ms};
use blkrepl_api::services::{ServiceState, ServiceView};
use blkrepl_api::{Done, Refusal};
use blkrepl_cluster::service::ServiceOp;
use blkrepl_cluster::{ClusterOp, Level};
use blkrepl_membership::cluster::lookup::check_level;
use blkrepl_membership::events::NewEvent;

use super::Operations;

pub(crate) async fn set(ops: &Operations, on: bool) -> Result<Done, Refusal> {
    check_level(&ops.state(), Level::HEALTH, "use maintenance mode")?;
    // Submit the command even if this node's state shows the wanted mode: that state may be out of date.
    let since = on.then(|| wall_ms() / 1000);
    ops.cluster.submit(ClusterOp::Service(ServiceOp::Maintenance { since })).await?;
    let mode = format!("maintenance mode is {}", if on { "on" } else { "off" });
    ops.events.record(None, NewEvent::new(EventKind::ServiceChanged, mode.clone()));
    if !on {
        let mut text = format!("{mode}: services are checked, restarted and moved again");
        for ServiceView { name, .. } in ServiceView::all(&ops.state()).iter().filter(|one| one.paused) {
            text += &format!(". Service {name} stays paused until `blkrepl maintenance off {name}`");
        }
        return Ok(Done::of_cluster(text));
    }
    let mut text = format!(
        "{mode}: no service is checked, started, stopped or moved until `blkrepl maintenance off`. Volumes still fail \
         over, but no lost copy is rebuilt. A node that is down or cut off for more than a few seconds still ends its \
         services by force"
    );
    let is_steady = |one: &ServiceView| matches!(one.state, ServiceState::Running | ServiceState::Stopped);
    for service in ServiceView::all(&ops.state()).iter().filter(|one| !is_steady(one)) {
        text += &format!(". Service {} is {}", service.name, service.word());
    }
    Ok(Done::of_cluster(text))
}
