//! Tests of the entries that commands cause, and of the limits of the history.

use blkrepl_core::types::{LogIndex, NodeId, ProposalKind, Store};

use super::*;
use crate::codec;
use crate::command::ClusterOp;
use crate::fixture::{Cluster, VOL, member};
use crate::health::{FindingKey, FindingKind, HealthOp, OpenFinding, Subject};
use crate::level::Level;
use crate::notify::NoticeOp;
use crate::service::{Progress, ServiceOp, ServiceSpec, Step};
use crate::state::{ClusterState, Duty};

/// A pair at the level that has a history. Each command gets the next time.
fn timed() -> Cluster {
    let mut c = Cluster { time_ms: Some(1000), ..Cluster::pair() };
    c.must(ClusterOp::RaiseLevel(Level::HEALTH));
    c
}

/// The entries after the first, which tells of the level.
fn told(c: &Cluster) -> Vec<String> {
    let line =
        |e: &Entry| format!("{:?} {} {}: {}", e.kind, e.node, e.name.as_deref().unwrap_or("-"), e.text);
    c.state.history.after(1).map(|(_, entry)| line(entry)).collect()
}

fn entry(text: &str) -> Entry {
    Entry { time_ms: u64::MAX, kind: EntryKind::Command, node: "any".into(), name: None, text: text.into() }
}

fn report(node: u64, boot: u64, serials: &[u64]) -> ClusterOp {
    let entries = serials.iter().map(|serial| (*serial, entry(&format!("{boot}.{serial}")))).collect();
    ClusterOp::History(Report { by: member(node, boot), entries })
}

#[test]
fn nothing_is_recorded_below_the_level() {
    let mut c = Cluster { time_ms: Some(1000), ..Cluster::pair() };
    c.must(ClusterOp::RaiseLevel(Level::REJOINING));
    c.must(c.promote(member(2, 1), false));
    assert_eq!(c.refused(report(1, 1, &[1])), crate::Refused::NeedsLevel.to_string());
    assert_eq!(c.state.history, History::default());
}

#[test]
fn volumes_and_nodes_are_told_in_order_with_the_times_of_their_commands() {
    let one = member(1, 1);
    let two = member(2, 1);
    let mut c = timed();
    c.propose_ok(one, ProposalKind::Move(two));
    c.refused(c.promote(two, false));
    c.must(c.promote(one, false));
    c.propose_ok(one, ProposalKind::Remove(two));
    c.register(2, 2);
    c.propose_ok(one, ProposalKind::Join(member(2, 2)));
    c.propose_ok(one, ProposalKind::Demote);
    c.must(c.promote(one, true));
    c.must(ClusterOp::SetDuty { node: NodeId(2), duty: Some(Duty::Drained) });
    c.propose_ok(one, ProposalKind::Drop(member(2, 2)));
    c.must(ClusterOp::RemoveNode { node: NodeId(2) });
    c.must(ClusterOp::RenameVolume { volume: VOL, from: "vol0".into(), to: "db".into() });
    let expected = [
        "Moved n2 vol0: move: n2 is primary in place of n1",
        "Failover n1 vol0: failover: n1 is primary in place of n2: the lease ended",
        "Degraded n2 vol0: n2 is out of sync; replicas in sync: 1 of 2",
        "Started n2 -: n2 has started",
        "InSync n2 vol0: n2 is in sync; replicas in sync: 2 of 2",
        "Demoted n1 vol0: n1 is demoted; there is no primary",
        "Promoted n1 vol0: n1 is primary again",
        "NodeDrained n2 -: n2 is drained",
        "ReplicaRemoved n2 vol0: the replica on n2 is removed; replicas in sync: 1 of 1",
        "NodeRemoved n2 -: n2 is removed from the cluster",
        "Renamed n1 db: is the new name of vol0",
    ];
    assert_eq!(told(&c), expected);
    let times: Vec<_> = c.state.history.after(0).take(3).map(|(seq, entry)| (seq, entry.time_ms)).collect();
    assert_eq!(times, [(1, 1001), (2, 1002), (3, 1004)]);
}

#[test]
fn a_service_is_told_from_its_creation_to_the_loss_of_its_node() {
    let mut c = timed();
    let name = || "db".to_owned();
    let spec = ServiceSpec { start: vec![Step::Exec("true".into())], restarts: 0, ..ServiceSpec::default() };
    c.must(ClusterOp::Service(ServiceOp::Create { name: name(), spec: Box::new(spec), enabled: true }));
    let start = |c: &mut Cluster, node, more: Vec<Progress>| -> LogIndex {
        let by = member(node, 1);
        c.must(ClusterOp::Service(ServiceOp::Offer { by, offers: true }));
        c.must(ClusterOp::Service(ServiceOp::Assign { name: name(), node: by.node }));
        let run = c.state.applied;
        for progress in [Progress::Started, Progress::Started].into_iter().chain(more) {
            c.must(ClusterOp::Service(ServiceOp::Report { name: name(), run, by, time: 5, progress }));
        }
        run
    };
    start(&mut c, 1, vec![Progress::Failed("exit 1".into()), Progress::Stopped]);
    let run = start(&mut c, 2, Vec::new());
    c.must(ClusterOp::Service(ServiceOp::Lapse { name: name(), run }));
    c.must(ClusterOp::Service(ServiceOp::Delete { name: name() }));
    let told: Vec<_> = told(&c).into_iter().filter(|line| line.starts_with("Service")).collect();
    let expected = [
        "ServiceChanged n1 db: service db is created",
        "ServiceStarted n1 db: service db runs on n1",
        "ServiceFailed n1 db: service db has failed on n1, and is barred from that node: exit 1",
        "ServiceStopped n1 db: service db has stopped on n1: exit 1",
        "ServiceStarted n2 db: service db runs on n2",
        "ServiceFailed n2 db: service db is down on n2, because that node was lost",
        "ServiceChanged n1 db: service db is deleted",
    ];
    assert_eq!(told, expected);
}

#[test]
fn a_finding_is_told_once_when_it_begins_and_once_when_it_ends() {
    let down = FindingKey { kind: FindingKind::NodeDown, subject: Subject::Node(NodeId(3)) };
    let risk = FindingKey { kind: FindingKind::OneCopy, subject: Subject::Volume(VOL) };
    let open = |key: &FindingKey, text| OpenFinding::new(key.clone(), String::new(), text, "advice");
    let mut c = timed();
    for op in [
        HealthOp::Record { begun: vec![open(&down, "n3 is down"), open(&risk, "one copy")], ended: vec![] },
        HealthOp::Record { begun: vec![open(&down, "n3 is still down")], ended: vec![] },
        HealthOp::Record { begun: vec![], ended: vec![down.clone()] },
        HealthOp::Accept { risk: risk.clone(), accepted: true },
    ] {
        c.must(ClusterOp::Health(op));
    }
    let expected = [
        "FindingBegun(NodeDown) n3 -: warning: n3 is down",
        "FindingBegun(OneCopy) n1 vol0: warning: one copy",
        "FindingEnded(NodeDown) n3 -: resolved: n3 is still down",
        "FindingEnded(OneCopy) n1 vol0: accepted by an operator: one copy",
    ];
    assert_eq!(told(&c), expected);
}

#[test]
fn a_report_that_is_repeated_adds_only_what_is_new() {
    let mut c = timed();
    for op in [report(2, 1, &[3, 4]), report(2, 1, &[3, 4, 7]), report(2, 2, &[1]), report(2, 1, &[9])] {
        c.must(op);
    }
    c.refused(report(9, 1, &[1]));
    assert_eq!(told(&c), ["1.3", "1.4", "1.7", "2.1"].map(|text| format!("Command n2 -: {text}")));
}

#[test]
fn the_oldest_entries_go_at_either_limit() {
    for (text, kept) in
        [("x".to_owned(), ENTRIES_MAX), ("\"\n".repeat(999), BYTES_MAX / (TEXT_BYTES_MAX + 3))]
    {
        let mut state = ClusterState::default();
        (0..3000).for_each(|_| state.history.push(entry(&text)));
        let numbers: Vec<u64> = state.history.after(0).map(|(seq, _)| seq).collect();
        assert_eq!(numbers, (3001 - kept as u64..=3000).collect::<Vec<_>>());
        assert_eq!([2998, 3000, u64::MAX].map(|after| state.history.after(after).count()), [2, 0, 0]);
        assert!(state.history.after(0).all(|(_, entry)| !entry.text.contains('\n')));
        let bytes = codec::encode(&state).unwrap();
        assert!(bytes.len() < 2 * BYTES_MAX + 100 * ENTRIES_MAX, "{} bytes", bytes.len());
        assert!(codec::decode::<ClusterState>(&bytes) == Ok(state));
    }
}

#[test]
fn the_life_of_a_store_is_told_and_only_its_loss_is_notified() {
    let mut c = Cluster { time_ms: Some(1000), ..Cluster::pair() };
    c.must(ClusterOp::RaiseLevel(Level::SNAPSHOTS));
    c.must(ClusterOp::Notice(NoticeOp::Set(serde_json::from_str(r#"{"mail": ["root"]}"#).unwrap())));
    for store in [Some((1, 8)), Some((1, 16)), None, Some((2, 8))] {
        let store = store.map(|(id, mib): (u64, u64)| Store { id, size: mib << 20 });
        let prepared = c.vol().in_sync.clone();
        c.must(ClusterOp::SetStore { volume: VOL, expected_epoch: c.epoch(), store, prepared });
    }
    c.propose_ok(member(1, 1), ProposalKind::DropStore(2));
    let lost = "has lost all snapshots and bookmarks, because n1 cannot make or write its snapshot space";
    let told = told(&c);
    assert_eq!(
        told[..4],
        [
            "SnapshotSpaceChanged n1 vol0: has 8 MiB of snapshot space now",
            "SnapshotSpaceChanged n1 vol0: has 16 MiB of snapshot space now",
            "SnapshotSpaceChanged n1 vol0: has no snapshot space any more; its snapshots and bookmarks are gone",
            "SnapshotSpaceChanged n1 vol0: has 8 MiB of snapshot space now",
        ]
    );
    assert!(told.len() == 5 && told[4].starts_with(&format!("SnapshotsLost n1 vol0: {lost}")), "{told:?}");
    let notices: Vec<_> = c.state.outbox.as_ref().unwrap().notices.values().collect();
    assert!(notices.len() == 1 && notices[0].text.starts_with(&format!("volume vol0 {lost}")), "{notices:?}");
}
