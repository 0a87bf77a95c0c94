//! Tests of the losses, of the record of findings, and of its notices.

use std::time::Duration;

use blkrepl_core::types::{Nanos, NodeId, ProposalKind, VolumeId};

use super::settling::{MIGRATION_TIMEOUT, SETTLING_TIMEOUT, START_TIMEOUT};
use super::*;
use crate::codec;
use crate::command::ClusterOp;
use crate::failover::{NodeReport, Reports};
use crate::fixture::{Cluster, VOL, create_mirror, member, record};
use crate::forecast::Scene;
use crate::level::Level;
use crate::notify::{NoticeKind, NoticeOp};
use crate::service::{Progress, ServiceOp, ServiceSpec, Step};
use crate::state::{ClusterState, NAME_LEN_MAX, NODES_MAX, NodeKind, NodeRecord, VolumeRecord};

fn notify(c: &mut Cluster) {
    c.must(ClusterOp::Notice(NoticeOp::Set(serde_json::from_str(r#"{"mail": ["root"]}"#).unwrap())));
}

/// A pair whose `hosts` run services, with the service db running on n1.
fn with_service(hosts: &[u64]) -> Cluster {
    let mut c = Cluster::pair();
    c.must(ClusterOp::RaiseLevel(Level::NEWEST));
    let spec = ServiceSpec { start: vec![Step::Exec("true".into())], restarts: 0, ..ServiceSpec::default() };
    c.must(ClusterOp::Service(ServiceOp::Create { name: "db".into(), spec: Box::new(spec), enabled: true }));
    for node in hosts {
        c.must(ClusterOp::Service(ServiceOp::Offer { by: member(*node, 1), offers: true }));
    }
    run(&mut c, 1, Progress::Started);
    c
}

/// Reports the progress of db on a node, after assigning it there if it has no run.
fn run(c: &mut Cluster, node: u64, progress: Progress) {
    if c.state.services.by_name["db"].run.is_none() {
        c.must(ClusterOp::Service(ServiceOp::Assign { name: "db".into(), node: NodeId(node) }));
    }
    let run = c.state.services.by_name["db"].run.as_ref().unwrap().id;
    let by = member(node, 1);
    c.must(ClusterOp::Service(ServiceOp::Report { name: "db".into(), run, by, time: 0, progress }));
}

fn losses(c: &Cluster, nodes: &[u64]) -> Losses {
    let report = |&node: &u64| {
        let volumes = [(VOL, c.report(member(node, 1).incarnation))].into();
        (NodeId(node), NodeReport { member: member(node, 1), volumes })
    };
    let reports = nodes.iter().map(report).collect();
    let present = nodes.iter().copied().map(NodeId).collect();
    Scene { state: c.state.clone(), voters: [1, 2, 3].map(NodeId).into(), present, reports }.losses()
}

fn finding(c: &Cluster, kind: FindingKind) -> OpenFinding {
    let volume = &c.vol().name;
    let key =
        [volume, "n2", "db"].iter().find_map(|name| c.state.finding_key(kind, name, Some("n2"))).unwrap();
    let name = c.state.name_of(&key.subject).unwrap().to_owned();
    OpenFinding::new(key, name.clone(), &format!("{name} is bad"), "mend it")
}

/// Lets a new leader see these findings for so long, and commit what it decides.
fn lead(c: &mut Cluster, present: &[OpenFinding], time: Duration) {
    let mut settling = Settling::default();
    for second in 0..=time.as_secs() {
        if let Some(op) = settling.decide(&c.state, present, Nanos(0).after(Duration::from_secs(second))) {
            c.must(ClusterOp::Health(op.clone()));
            c.must(ClusterOp::Health(op));
        }
    }
}

fn notices(c: &Cluster) -> Vec<(NoticeKind, Option<FindingKind>)> {
    c.state.outbox.as_ref().unwrap().notices.values().map(|notice| (notice.kind, notice.finding)).collect()
}

#[test]
fn a_loss_names_what_stops_and_why_whether_or_not_the_quorum_goes_too() {
    let mut c = with_service(&[1, 2]);
    assert!(losses(&c, &[1, 2, 3]).values().eq([&Loss::default(); 3]));
    assert!(losses(&c, &[1, 2]).values().eq([&Loss { quorum: true, ..Loss::default() }; 2]));
    let alone = &losses(&c, &[1, 3])["n1"];
    assert_eq!(
        (&alone.volumes[..], &alone.services["db"][..]),
        (&["vol0".to_owned()][..], "n2 does not answer")
    );
    assert!(losses(&c, &[1]).is_empty());
    assert!(losses(&with_service(&[1]), &[1, 2, 3])["n1"].services["db"].starts_with("n2 has no [services]"));

    c.must(ClusterOp::Service(ServiceOp::Pause { name: "db".into(), paused: true }));
    assert_eq!(losses(&c, &[1, 2, 3])["n1"].services["db"], "it is paused");
    c.must(ClusterOp::Service(ServiceOp::Pause { name: "db".into(), paused: false }));
    run(&mut c, 1, Progress::Failed("exit 1".into()));
    run(&mut c, 1, Progress::Stopped);
    run(&mut c, 2, Progress::Started);
    let all = losses(&c, &[1, 2, 3]);
    assert!(all["n2"].services["db"].starts_with("n1 is barred") && all["n1"] == Loss::default(), "{all:?}");
}

#[test]
fn in_the_largest_cluster_only_the_volume_of_one_copy_is_a_loss() {
    let c = Cluster::pair();
    let state = c.state.clone();
    let nodes = 1..=NODES_MAX as u64;
    let voters = (1..=7).map(NodeId).collect();
    let present = nodes.clone().map(NodeId).collect();
    let mut scene = Scene { state, voters, present, reports: Reports::new() };
    scene.state.volumes.clear();
    for id in nodes.clone() {
        let me = member(id, 1);
        let record = NodeRecord { incarnation: Some(me.incarnation), ..record(id, NodeKind::Data) };
        scene.state.nodes.insert(me.node, record);
        scene.reports.insert(me.node, NodeReport { member: me, volumes: [].into() });
    }
    for id in nodes {
        let mut volume = VolumeRecord { id: VolumeId(id.into()), name: format!("v{id}"), ..c.vol().clone() };
        volume.in_sync = (id..=(id + 1).min(NODES_MAX as u64)).map(|node| member(node, 1)).collect();
        volume.primary = Some(member(id, 1));
        volume.replicas.truncate(volume.in_sync.len());
        for (replica, member) in volume.replicas.iter_mut().zip(&volume.in_sync) {
            replica.node = member.node;
            let report = scene.reports.get_mut(&member.node).unwrap();
            report.volumes.insert(volume.id, c.report(member.incarnation));
        }
        scene.state.volumes.insert(volume.id, volume);
    }
    let mut all = scene.losses();
    assert_eq!(all.remove("n64").unwrap().volumes, ["v64"]);
    assert!(all.values().eq([&Loss::default(); NODES_MAX - 1]));
}

#[test]
fn each_kind_is_one_notice_when_it_begins_and_one_when_it_ends_whoever_leads() {
    for &kind in FindingKind::ALL {
        let mut c = with_service(&[1, 2]);
        c.must(create_mirror("db"));
        notify(&mut c);
        let present = [finding(&c, kind)];
        lead(&mut c, &present, SETTLING_TIMEOUT - Duration::from_secs(1));
        assert_eq!(notices(&c), [], "{kind:?} has not settled");
        let each = usize::from(kind.nature() != Nature::Leaderless);
        let time = if kind == FindingKind::TwoWriters { MIGRATION_TIMEOUT } else { START_TIMEOUT };
        (0..2).for_each(|_| lead(&mut c, &present, time));
        lead(&mut c, &[], SETTLING_TIMEOUT - Duration::from_secs(1));
        assert_eq!((notices(&c).len(), c.state.findings.open.len()), (each, each), "{kind:?}");
        assert_eq!(codec::decode::<ClusterState>(&codec::encode(&c.state).unwrap()).unwrap(), c.state);
        (0..2).for_each(|_| lead(&mut c, &[], SETTLING_TIMEOUT));
        let sent = notices(&c);
        assert!(sent.len() == 2 * each && sent.iter().all(|(_, of)| *of == Some(kind)), "{kind:?}: {sent:?}");
        assert!(c.state.findings.is_empty());
    }
}

#[test]
fn what_a_command_has_told_the_leader_does_not_tell_again() {
    let mut c = with_service(&[1]);
    notify(&mut c);
    c.propose_ok(member(1, 1), ProposalKind::Remove(member(2, 1)));
    run(&mut c, 1, Progress::Aborted("s3cret".into()));
    let present = [FindingKind::Degraded, FindingKind::ServiceForced].map(|kind| finding(&c, kind));
    lead(&mut c, &present, START_TIMEOUT);
    c.propose_ok(member(1, 1), ProposalKind::Join(member(2, 1)));
    lead(&mut c, &[], START_TIMEOUT);
    let kinds = notices(&c).into_iter().map(|(kind, _)| kind);
    assert!(kinds.eq([NoticeKind::Degraded, NoticeKind::Warning, NoticeKind::InSync, NoticeKind::Resolved]));
    assert!(!format!("{:?}", c.state.outbox).contains("s3cret"));
}

#[test]
fn a_finding_outlasts_a_rename_and_what_hides_it_and_is_sent_when_notifications_begin() {
    let mut c = with_service(&[1]);
    let present = [finding(&c, FindingKind::CopiesDiffer)];
    lead(&mut c, &present, SETTLING_TIMEOUT);
    c.must(ClusterOp::RenameVolume { volume: VOL, from: "vol0".into(), to: "shop".into() });
    let present = [finding(&c, FindingKind::CopiesDiffer)];
    lead(&mut c, &present, START_TIMEOUT);
    (0..2).for_each(|_| notify(&mut c));
    let texts = c.state.outbox.as_ref().unwrap().notices.values().map(|notice| notice.text.as_str());
    assert!(texts.eq(["shop is bad; mend it"]));
    let present = [finding(&c, FindingKind::NotServed)];
    lead(&mut c, &present, START_TIMEOUT);
    assert_eq!((c.state.findings.open.len(), notices(&c).len()), (2, 2));
}

#[test]
fn only_a_risk_is_accepted_and_it_is_forgotten_with_its_subject() {
    let accept =
        |of: &OpenFinding, accepted| ClusterOp::Health(HealthOp::Accept { risk: of.key.clone(), accepted });
    let mut old = Cluster::pair();
    assert_eq!(
        old.refused(accept(&finding(&old, FindingKind::OneCopy), true)),
        crate::Refused::NeedsLevel.to_string()
    );
    let mut c = with_service(&[1]);
    notify(&mut c);
    assert!(c.refused(accept(&finding(&c, FindingKind::NotServed), true)).contains("no risk"));
    let present = [finding(&c, FindingKind::OneCopy)];
    for (accepted, sent) in [(false, 1), (true, 2), (true, 2), (false, 3), (true, 4)] {
        c.must(accept(&present[0], accepted));
        lead(&mut c, &present, START_TIMEOUT);
        assert_eq!((notices(&c).len(), c.state.findings.open.is_empty()), (sent, accepted));
    }
    let present = [finding(&c, FindingKind::NotServed)];
    lead(&mut c, &present, SETTLING_TIMEOUT);
    c.must(ClusterOp::DeleteVolume { volume: VOL, expected_epoch: c.epoch(), clears: false });
    assert!(c.state.findings.is_empty());
    assert_eq!(notices(&c)[5..], [(NoticeKind::Resolved, Some(FindingKind::NotServed))]);
}

#[test]
fn a_kind_that_an_earlier_release_cannot_read_waits_for_its_level() {
    let mut c = Cluster::pair();
    c.must(ClusterOp::RaiseLevel(Level::HEALTH));
    let low = finding(&c, FindingKind::SnapshotSpaceLow);
    for op in [
        HealthOp::Accept { risk: low.key.clone(), accepted: false },
        HealthOp::Record { begun: Vec::new(), ended: vec![low.key.clone()] },
        HealthOp::Record { begun: vec![finding(&c, FindingKind::OneCopy), low], ended: Vec::new() },
    ] {
        assert_eq!(op.level(), Level::SNAPSHOTS);
        assert_eq!(c.refused(ClusterOp::Health(op)), crate::Refused::NeedsLevel.to_string());
    }
    assert_eq!(FindingKind::ALL.iter().filter(|kind| kind.level() == Level::HEALTH).count(), 27);
}

#[test]
fn the_record_and_its_commands_stay_small() {
    let mut c = with_service(&[1]);
    let mut settling = Settling::default();
    let mut present = Vec::new();
    let service = c.state.services.by_name["db"].clone();
    let long = "\"".repeat(999);
    for name in (0..100).map(|number| format!("{number:x<NAME_LEN_MAX$}")) {
        c.state.services.by_name.insert(name.clone(), service.clone());
        for kind in [FindingKind::ServiceDown, FindingKind::NoStandby, FindingKind::ServicePaused] {
            let key = c.state.finding_key(kind, &name, None).unwrap();
            present.push(OpenFinding::new(key, name.clone(), &long, &long));
        }
    }
    let mut decide = |state: &ClusterState, second| {
        settling.decide(state, &present, Nanos(0).after(Duration::from_secs(second)))
    };
    for second in 0..20 {
        if let Some(op) = decide(&c.state, second) {
            assert!(codec::named_len(&op).unwrap() < 60_000);
            c.must(ClusterOp::Health(op));
        }
    }
    assert_eq!((c.state.findings.open.len(), decide(&c.state, 20)), (OPEN_MAX, None));
    assert!(codec::named_len(&c.state.findings).unwrap() < 400_000);
}

#[test]
fn an_instance_is_no_loss_with_its_node_unless_it_is_the_last_and_maintenance_mode_stops_takeovers() {
    let mut c = with_service(&[1, 2]);
    for (name, json) in [("log", r#"{"after": ["db"]}"#), ("lone", r#"{"nodes": ["n2"]}"#)] {
        let start = vec![Step::Exec("true".into())];
        let spec = Box::new(ServiceSpec { every_node: true, start, ..serde_json::from_str(json).unwrap() });
        c.must(ClusterOp::Service(ServiceOp::Create { name: name.into(), spec, enabled: true }));
    }
    let lost = |c: &Cluster, node: &str| {
        Vec::from_iter(losses(c, &[1, 2, 3])[node].services.keys().cloned()).join(" ")
    };
    assert_eq!([lost(&c, "n1"), lost(&c, "n2")], ["", "lone"]);
    c.must(ClusterOp::Service(ServiceOp::Maintenance { since: Some(1) }));
    assert_eq!(losses(&c, &[1, 2, 3])["n1"].services["db"], "maintenance mode is on");
    c.must(ClusterOp::Service(ServiceOp::Maintenance { since: None }));
    c.must(ClusterOp::Service(ServiceOp::Update {
        name: "db".into(),
        spec: Box::new(ServiceSpec {
            nodes: vec!["n1".into()],
            ..c.state.services.by_name["db"].spec.clone()
        }),
    }));
    assert_eq!(lost(&c, "n1"), "db log@n2");
}

#[test]
fn maintenance_mode_does_not_end_the_finding_of_a_missing_standby() {
    let mut c = with_service(&[1]);
    let standby = finding(&c, FindingKind::NoStandby);
    lead(&mut c, std::slice::from_ref(&standby), SETTLING_TIMEOUT);
    let mode = finding(&c, FindingKind::Maintenance);
    lead(&mut c, std::slice::from_ref(&mode), SETTLING_TIMEOUT);
    assert_eq!(c.state.findings.open, [standby, mode]);
}

#[test]
fn two_writers_are_recorded_only_after_the_time_of_a_migration() {
    let mut c = Cluster::pair();
    c.must(ClusterOp::RaiseLevel(Level::FLEET));
    let present = [finding(&c, FindingKind::TwoWriters)];
    for (time, recorded) in [(START_TIMEOUT, 0), (MIGRATION_TIMEOUT, 1)] {
        lead(&mut c, &present, time);
        assert_eq!(c.state.findings.open.len(), recorded);
    }
}
