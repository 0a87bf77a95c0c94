//! Tests of a cluster with more volumes than earlier releases allow.

use blkrepl_core::types::{Epoch, LineageId, NodeId, Proposal, ProposalId, ProposalKind, VolumeId, Written};

use crate::codec;
use crate::command::{Applied, ClusterOp, Command, RequestId};
use crate::fixture::{Cluster, VOL, member};
use crate::health::{FindingKey, FindingKind, HealthOp, Subject};
use crate::level::Level;
use crate::service::{SERVICES_MAX, Service, ServiceOp};
use crate::state::services::FIRST_SERVICES_MAX;
use crate::state::{ClusterState, FIRST_VOLUMES_MAX, PROPOSALS_REMEMBERED_MAX, VOLUMES_MAX};

fn id(number: usize) -> VolumeId {
    VolumeId(1000 + number as u128)
}

fn create(c: &Cluster, number: usize) -> ClusterOp {
    ClusterOp::CreateVolume {
        id: id(number),
        name: format!("v{number}"),
        geometry: c.vol().geometry,
        settings: c.vol().settings,
        replicas: vec![NodeId(1), NodeId(2)],
        first: member(1, 1),
        lineage: LineageId(1),
        home: None,
    }
}

/// Applies the proposal `number` of a volume's primary.
fn propose(c: &mut Cluster, volume: VolumeId, number: u64, kind: ProposalKind) -> (Proposal, Applied) {
    let record = &c.state.volumes[&volume];
    let expected_epoch = record.epoch;
    let by = record.primary.unwrap();
    let proposal = Proposal { id: ProposalId(number), volume, expected_epoch, by, kind };
    (proposal, retry(c, proposal))
}

fn retry(c: &mut Cluster, proposal: Proposal) -> Applied {
    c.apply_as(RequestId::of_proposal(&proposal), ClusterOp::Propose(proposal))
}

/// A pair with `count` more volumes, all in sync.
fn many(count: usize) -> Cluster {
    let mut c = Cluster::pair();
    c.must(ClusterOp::RaiseLevel(Level::MANY_VOLUMES));
    for number in 0..count {
        c.must(create(&c, number));
        assert!(propose(&mut c, id(number), 1, ProposalKind::Join(member(2, 1))).1.is_done());
    }
    c
}

fn fail_over(c: &mut Cluster, number: usize) {
    c.must(ClusterOp::Promote {
        volume: id(number),
        expected_epoch: Epoch(2),
        to: member(2, 1),
        operator: false,
    });
}

#[test]
fn the_limit_on_volumes_rises_with_the_level_and_such_a_state_fits_no_message() {
    let mut c = Cluster::pair();
    c.must(ClusterOp::RaiseLevel(Level::SENTRIES));
    (1..FIRST_VOLUMES_MAX).for_each(|number| c.must(create(&c, number)));
    assert!(c.refused(create(&c, 0)).contains("maximum of 64 volumes"));
    c.must(ClusterOp::RaiseLevel(Level::MANY_VOLUMES));
    for number in FIRST_VOLUMES_MAX..VOLUMES_MAX {
        c.must(create(&c, number));
        propose(&mut c, id(number), 1, ProposalKind::Join(member(2, 1)));
    }
    assert!(c.refused(create(&c, 0)).contains("maximum of 4096 volumes"));
    let bytes = codec::encode_state(&c.state).unwrap();
    assert!(matches!(codec::decode::<ClusterState>(&bytes), Err(codec::CodecError::TooLong(_))));
    assert!(codec::decode_state::<ClusterState>(&bytes) == Ok(c.state));
}

#[test]
fn the_limit_on_services_rises_with_the_level() {
    let mut c = Cluster::pair();
    let spec = Box::default();
    let create = ClusterOp::Service(ServiceOp::Create { name: "last".into(), spec, enabled: false });
    for (level, max) in [(Level::SENTRIES, FIRST_SERVICES_MAX), (Level::MANY_VOLUMES, SERVICES_MAX)] {
        c.must(ClusterOp::RaiseLevel(level));
        let mut full = c.state.clone();
        full.services.by_name.extend((0..max).map(|number| (format!("s{number}"), Service::default())));
        let refusal = super::apply_op(&mut full, c.state.applied, NodeId(1), create.clone()).unwrap_err();
        assert!(refusal.to_string().contains(&format!("maximum of {max} services")), "{refusal}");
    }
}

#[test]
fn a_command_about_one_volume_copies_no_other_volume_and_no_service() {
    let mut c = many(100);
    c.time_ms = Some(1);
    let before = c.state.clone();
    fail_over(&mut c, 5);
    assert!(c.state.volumes_changed_since(&before).into_iter().eq([id(5)]));
    let copied = c.state.volumes.iter().filter(|(id, now)| !std::ptr::eq(*now, &before.volumes[*id]));
    assert_eq!(copied.count(), 1);
    assert!(c.state.services.by_name.is_copy_of(&before.services.by_name));
    assert!(c.state.schedules.is_copy_of(&before.schedules) && c.state.recent == before.recent);
}

#[test]
fn volumes_are_found_by_name_whether_or_not_the_index_is_current() {
    let mut c = many(70);
    let found = |state: &ClusterState, name| state.volume_by_name(name).map(|volume| volume.id);
    c.must(ClusterOp::RenameVolume { volume: id(1), from: "v1".into(), to: "db".into() });
    c.must(ClusterOp::RenameVolume { volume: id(2), from: "v2".into(), to: "v1".into() });
    c.must(ClusterOp::DeleteVolume { volume: id(3), expected_epoch: Epoch(2), clears: false });
    let decoded = codec::decode_state(&codec::encode_state(&c.state).unwrap()).unwrap();
    for state in [&c.state, &decoded] {
        assert_eq!(
            ["db", "v1", "v2", "v3"].map(|name| found(state, name)),
            [Some(id(1)), Some(id(2)), None, None]
        );
        assert_eq!(
            ["v1", "v2", "v3"].map(|name| state.new_home(name)),
            [Some("v1-2".into()), Some("v2-2".into()), None]
        );
    }
    c.state.volumes.get_mut(&id(4)).unwrap().name = "other".into();
    assert_eq!((found(&c.state, "other"), found(&c.state, "v4")), (Some(id(4)), None));
}

#[test]
fn r18_the_result_of_a_proposal_outlasts_the_rise_of_the_level_and_all_other_requests() {
    let mut c = Cluster::pair();
    let (proposal, first) = propose(&mut c, VOL, 77, ProposalKind::Bump);
    assert!(first.is_done());
    c.must(ClusterOp::RaiseLevel(Level::MANY_VOLUMES));
    for _ in 0..=c.state.requests_remembered() {
        c.apply(c.promote(member(1, 1), false));
        c.must(ClusterOp::Share { volume: VOL, shared: false });
    }
    assert_eq!(retry(&mut c, proposal), first);
    (100..110).for_each(|number| drop(propose(&mut c, VOL, number, ProposalKind::Bump)));
    assert_eq!(c.state.proposed[&VOL].len(), 2 * PROPOSALS_REMEMBERED_MAX);
    assert_eq!(c.state.recent[&NodeId(1)].len(), c.state.requests_remembered());
}

#[test]
fn results_and_write_counts_go_with_their_replica_and_their_volume() {
    let mut c = many(1);
    for node in [1, 2] {
        let replicas = vec![(id(0), Written { boot: 1, epoch: Epoch(2), writes: 9 })];
        c.must(ClusterOp::Wrote { by: member(node, 1), replicas });
    }
    propose(&mut c, id(0), 2, ProposalKind::Move(member(2, 1)));
    propose(&mut c, id(0), 1, ProposalKind::Drop(member(1, 1)));
    assert!(c.state.written[&id(0)].keys().eq([&NodeId(2)]));
    assert!(c.state.proposed[&id(0)].iter().map(|(request, _)| request.node).eq([NodeId(2)]));
    c.must(ClusterOp::DeleteVolume { volume: id(0), expected_epoch: Epoch(4), clears: false });
    assert!(c.state.written.is_empty() && c.state.proposed.is_empty());
}

#[test]
fn a_batch_waits_for_the_level_and_is_no_part_of_a_batch() {
    let mut c = many(0);
    let request =
        RequestId { node: NodeId(1), incarnation: member(1, 1).incarnation, volume: None, number: 1 };
    let batch = ClusterOp::Batch(vec![Command::new(request, create(&c, 0))]);
    assert!(Command::new(request, batch.clone()).unfit(Level::SENTRIES).is_some());
    assert!(!batch.may_share_entry());
    c.refused(batch);
}

#[test]
fn a_risk_goes_with_its_volume_also_if_a_recovery_has_dropped_that() {
    let mut c = many(2);
    for number in 0..2 {
        let risk = FindingKey { kind: FindingKind::OneCopy, subject: Subject::Volume(id(number)) };
        c.must(ClusterOp::Health(HealthOp::Accept { risk, accepted: true }));
    }
    c.must(ClusterOp::DeleteVolume { volume: id(0), expected_epoch: Epoch(2), clears: false });
    assert_eq!(c.state.findings.accepted.len(), 1);
    c.state.volumes.remove(&id(1));
    c.register(1, 2);
    assert!(c.state.findings.accepted.is_empty());
}
