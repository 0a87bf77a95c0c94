//! Tests of the forecast, the record of findings, the history and the outbox in a cluster with many volumes.

use std::time::Duration;

use blkrepl_core::types::{Health, Incarnation, LogIndex, Nanos, NodeId, VolumeId};

use super::*;
use crate::command::{ClusterOp, Command, RequestId};
use crate::failover::NodeReport;
use crate::fixture::{Cluster, member};
use crate::forecast::Scene;
use crate::level::Level;
use crate::notify::NoticeOp;
use crate::state::{ClusterState, VolumeRecord};
use crate::{apply, codec};

/// A pair with notifications, whose n1 serves the volumes v1, v2 and so on.
fn pair(volumes: u128) -> Cluster {
    let mut c = Cluster::pair();
    c.must(ClusterOp::RaiseLevel(Level::NEWEST));
    c.must(ClusterOp::Notice(NoticeOp::Set(serde_json::from_str(r#"{"mail": ["root"]}"#).unwrap())));
    let model = c.vol().clone();
    let volume = |n| (VolumeId(n), VolumeRecord { id: VolumeId(n), name: format!("v{n}"), ..model.clone() });
    c.state.volumes = (1..=volumes).map(volume).collect();
    c
}

fn commit(state: &mut ClusterState, time_ms: u64, op: ClusterOp) {
    let number = state.applied.0 + 1;
    let request = RequestId { node: NodeId(3), incarnation: Incarnation::default(), volume: None, number };
    let command = Command::new(request, op).timed(Level::NEWEST, time_ms);
    assert!(apply(state, LogIndex(number), command).is_done());
}

fn fail_over(state: &mut ClusterState, ms_apart: u64) {
    for (at, volume) in (0..).zip(state.clone().volumes.values()) {
        let expected_epoch = volume.epoch;
        let volume = volume.id;
        let promote = ClusterOp::Promote { volume, expected_epoch, to: member(2, 1), operator: false };
        commit(state, at * ms_apart, promote);
    }
}

fn notices(state: &ClusterState) -> Vec<&str> {
    state.outbox.as_ref().unwrap().notices.values().map(|notice| notice.text.as_str()).collect()
}

fn failovers(state: &ClusterState) -> Vec<&str> {
    let texts = state.history.after(0).map(|(_, entry)| entry.text.as_str());
    texts.filter(|text| text.starts_with("failover")).collect()
}

#[test]
fn the_failover_of_many_volumes_is_a_few_entries_and_notices_and_that_of_few_is_told_in_full() {
    let mut state = pair(100).state;
    fail_over(&mut state, 1);
    assert_eq!([failovers(&state).len(), notices(&state).len()], [ALIKE_MAX; 2]);
    assert_eq!(codec::decode::<ClusterState>(&codec::encode(&state).unwrap()).unwrap(), state);
    assert!(!state.burst.is_due(5000) && state.burst.is_due(5100));
    commit(&mut state, 5100, ClusterOp::Health(HealthOp::Record { begun: vec![], ended: vec![] }));
    for told in [failovers(&state), notices(&state)] {
        assert!(matches!(told[ALIKE_MAX..], [last] if last.ends_with("; 94 more such events")), "{told:?}");
    }
    assert!(state.burst.is_empty());

    let mut endless = pair(70).state;
    fail_over(&mut endless, 1000);
    assert!(failovers(&endless)[ALIKE_MAX].ends_with("55 more such events"), "told after a minute");

    let mut few = pair(FEW_VOLUMES_MAX as u128).state;
    fail_over(&mut few, 1);
    assert_eq!([failovers(&few).len(), notices(&few).len()], [FEW_VOLUMES_MAX; 2]);
}

#[test]
fn many_findings_of_one_kind_are_one_on_record_until_few_are_left() {
    let mut state = pair(4096).state;
    let lead = |state: &mut ClusterState, degraded: usize| {
        let finding = |volume: &VolumeRecord| {
            let key =
                FindingKey { kind: FindingKind::Degraded, subject: Subject::Replica(volume.id, NodeId(2)) };
            OpenFinding::new(key, volume.name.clone(), &format!("{} is degraded", volume.name), "")
        };
        let present: Vec<_> = state.volumes.values().take(degraded).map(finding).collect();
        let mut settling = Settling::default();
        for second in [0, 5, 10] {
            if let Some(op) = settling.decide(state, &present, Nanos(0).after(Duration::from_secs(second))) {
                commit(state, second * 1000, ClusterOp::Health(op));
            }
        }
        assert!(settling.is_settled());
        state.findings.open.iter().map(|open| open.text.clone()).collect::<Vec<_>>()
    };
    assert_eq!(lead(&mut state, 4096), ["degraded: 4096 volumes, for example: v1 is degraded"]);
    assert_eq!(lead(&mut state, 6), ["degraded: 6 volumes, for example: v1 is degraded"]);
    assert_eq!(notices(&state).len(), 1, "a new number is no news");
    assert_eq!(lead(&mut state, 2), ["v1 is degraded", "v2 is degraded"]);
    assert_eq!(lead(&mut state, 900)[2..], ["degraded: 898 more volumes, for example: v3 is degraded"]);
    state.volumes.retain(|id, _| id.0 <= 60);
    assert_eq!(lead(&mut state, 60)[2..], ["degraded: 58 more volumes, for example: v3 is degraded"]);
    assert_eq!(lead(&mut state, 0), [""; 0]);
}

#[test]
fn a_forecast_of_the_volumes_that_differ_equals_that_of_each_volume() {
    let report = Cluster::pair().report(member(1, 1).incarnation);
    let scene = |volumes| {
        let mut state = pair(volumes).state;
        let mut reports =
            [1, 2, 3].map(|node| NodeReport { member: member(node, 1), volumes: Default::default() });
        for id in (1..=volumes).map(VolumeId) {
            let volume = state.volumes.get_mut(&id).unwrap();
            volume.primary = Some(member(1 + id.0 as u64 % 2, 1));
            if id.0 % 3 == 0 {
                volume.in_sync.retain(|member| Some(*member) == volume.primary);
            }
            reports[0].volumes.insert(id, report.clone());
            let health = if id.0 % 5 == 0 { Health::Unhealthy("hangs".into()) } else { Health::Healthy };
            if id.0 % 7 != 0 {
                reports[1].volumes.insert(id, crate::VolumeReport { health, ..report.clone() });
            }
        }
        let reports = reports.into_iter().map(|report| (report.member.node, report)).collect();
        Scene { state, voters: [1, 2, 3].map(NodeId).into(), present: [1, 2, 3].map(NodeId).into(), reports }
    };
    let small = scene(42);
    let before = small.forecast();
    let losses = small.losses();
    for node in [1, 2] {
        let after = small.without(NodeId(node)).forecast();
        let stops =
            |volume: &&VolumeRecord| before.server(volume.id).is_some() && after.server(volume.id).is_none();
        let mut names: Vec<_> = small.state.volumes.values().filter(stops).map(|v| v.name.clone()).collect();
        names.sort();
        assert!(names.len() > 3);
        assert_eq!(losses[&format!("n{node}")].volumes, names);
    }
    let large = scene(4096);
    assert!(large.alike().len() <= 12);
    assert!(large.losses()["n1"].volumes.contains(&"v4092".into()));
}
