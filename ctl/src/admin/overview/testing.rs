//! Clusters for the tests of both views.

use serde_json::{Map, Value, json};

use crate::admin::events::EventRecord;
use crate::admin::verify::{Found, Last, RunState, Summary};
use crate::admin::{ResyncView, StatusView, VolumeView};

/// n1 serves the volumes v00, v01 and so on, n2 is in sync and was asked, the witness n3 leads.
pub(crate) fn cluster(volumes: usize) -> StatusView {
    let node = |id: u64| {
        json!({"id": id, "name": format!("n{id}"), "kind": if id == 3 { "witness" } else { "data" },
            "reachable": true, "leader": id == 3, "votes": true, "boot": 1, "control": "", "peer": "", "nbd": ""})
    };
    let replica = |node, role| json!({"node": node, "role": role, "state": "in_sync", "dirty_bytes": 0});
    let volume = |n| {
        json!({"name": format!("v{n:02}"), "id": format!("{n:032x}"), "size": 1 << 30, "block_size": 4096,
            "durability": "flush", "epoch": 1, "reign": 1, "lineage": "", "primary": "n1", "demoted": false,
            "serving": true, "degraded": false, "in_sync": ["n1", "n2"],
            "replicas": [replica("n1", "primary"), replica("n2", "secondary")]})
    };
    let volumes: Vec<Value> = (0..volumes).map(volume).collect();
    let nodes = [1, 2, 3].map(node);
    let status = json!({"cluster": "c", "asked": "n2", "leader": "n3", "nodes": nodes, "volumes": volumes});
    serde_json::from_value(status).unwrap()
}

/// n1 is gone, and n2 serves.
pub(crate) fn fail_over(status: &mut StatusView) {
    status.nodes[0].reachable = false;
    for volume in &mut status.volumes {
        (volume.primary, volume.in_sync, volume.degraded) = (Some("n2".into()), vec!["n2".into()], true);
        (volume.replicas[0].state, volume.replicas[0].dirty_bytes) = ("disconnected".into(), Some(5 << 20));
        volume.reign += 1;
    }
}

/// n2 has a quarter of its resync behind it.
pub(crate) fn resync(volume: &mut VolumeView) {
    (volume.in_sync, volume.degraded) = (vec!["n1".into()], true);
    let (replica, mib) = (&mut volume.replicas[1], 1 << 20);
    (replica.state, replica.dirty_bytes) = ("resyncing".into(), Some(3 * mib));
    replica.resync = Some(ResyncView {
        done_bytes: mib,
        total_bytes: 4 * mib,
        moved_bytes: mib,
        bytes_per_s: mib,
        eta_s: Some(3),
    });
}

pub(crate) fn event(kind: &str, volume: Option<&str>, text: &str) -> EventRecord {
    let (volume, kind, text) = (volume.map(Into::into), kind.into(), text.into());
    EventRecord { seq: 1, time_ms: 0, node: "n2".into(), volume, kind, text, data: Map::new() }
}

/// A verification that has found a difference.
pub(crate) fn flawed() -> Summary {
    let found = Found { differing_bytes: 4096, ..Found::default() };
    Summary { state: RunState::Finished, done_bytes: 4096, found, last: Some(Last { time: 1, found }) }
}
