//! Tests of the notices that commands cause, and of the outbox.

use blkrepl_core::types::{NodeId, ProposalKind};

use super::*;
use crate::codec;
use crate::command::ClusterOp;
use crate::fixture::{Cluster, member};
use crate::level::Level;
use crate::service::{Progress, ServiceOp, ServiceSpec, Step};
use crate::state::notices::settings::SETTINGS_BYTES_MAX;
use crate::state::{ClusterState, NODES_MAX};

fn set(json: &str) -> ClusterOp {
    ClusterOp::Notice(NoticeOp::Set(serde_json::from_str(json).unwrap()))
}

fn configured(mut c: Cluster) -> Cluster {
    c.must(ClusterOp::RaiseLevel(Level::SERVICES));
    c.must(set(r#"{"mail": ["root"], "command": "true"}"#));
    c
}

fn outbox(c: &Cluster) -> &Outbox {
    c.state.outbox.as_ref().unwrap()
}

fn texts(c: &Cluster) -> Vec<&str> {
    outbox(c).notices.values().map(|notice| notice.text.as_str()).collect()
}

fn post(serial: u64, kind: NoticeKind, name: &str, text: &str) -> ClusterOp {
    let notice = Notice { kind, name: name.into(), text: text.into(), time: None, finding: None };
    ClusterOp::Notice(NoticeOp::Post { by: member(1, 1), serial, notice })
}

fn claim(c: &Cluster, channel: NotifyChannel, node: u64) -> ClusterOp {
    let turn = outbox(c).queues[&channel].turn;
    ClusterOp::Notice(NoticeOp::Claim { channel, turn, by: NodeId(node), seen: [(1, 100 * node)].into() })
}

fn release(c: &Cluster, channel: NotifyChannel, result: Result<u64, String>) -> ClusterOp {
    ClusterOp::Notice(NoticeOp::Release { channel, turn: outbox(c).queues[&channel].turn, result })
}

#[test]
fn nothing_is_stored_while_notifications_are_off() {
    let mut c = Cluster::pair();
    assert_eq!(c.refused(set(r#"{"mail": ["root"]}"#)), crate::Refused::NeedsLevel.to_string());
    let mut c = configured(c);
    c.must(ClusterOp::Notice(NoticeOp::Off));
    c.must(c.promote(member(2, 1), false));
    c.refused(post(1, NoticeKind::DiskFailing, "vol0", ""));
    assert!(!serde_json::to_string(&c.state).unwrap().contains("outbox"));
}

#[test]
fn a_volume_tells_of_what_nobody_planned() {
    let one = member(1, 1);
    let two = member(2, 1);
    let mut c = configured(Cluster::new(&[1, 2]));
    c.propose_ok(one, ProposalKind::Join(two));
    c.propose_ok(one, ProposalKind::Move(two));
    c.refused(c.promote(two, false));
    c.must(c.promote(one, false));
    c.propose_ok(one, ProposalKind::HandOver(two));
    c.propose_ok(two, ProposalKind::Join(one));
    c.propose_ok(two, ProposalKind::Drop(one));
    let expected = [
        "volume vol0 failed over from n2 to n1: the lease ended",
        "volume vol0 failed over from n1 to n2: the disk failed or hung",
        "volume vol0 is degraded: n1 is out; replicas in sync: 1 of 2",
        "volume vol0 is in sync on n1; replicas in sync: 2 of 2",
    ];
    assert_eq!(texts(&c), expected);
    assert_eq!(codec::decode::<ClusterState>(&codec::encode(&c.state).unwrap()).unwrap(), c.state);
}

#[test]
fn a_service_tells_of_each_failure_and_move_once() {
    let mut c = configured(Cluster::pair());
    let mut must = |op| {
        c.must(ClusterOp::Service(op));
        c.state.applied
    };
    let name = || "db".to_owned();
    let spec = ServiceSpec { start: vec![Step::Exec("true".into())], restarts: 1, ..ServiceSpec::default() };
    must(ServiceOp::Create { name: name(), spec: Box::new(spec), enabled: true });
    for node in [1, 2] {
        must(ServiceOp::Offer { by: member(node, 1), offers: true });
    }
    let run = must(ServiceOp::Assign { name: name(), node: NodeId(1) });
    must(ServiceOp::Lapse { name: name(), run });
    for node in [1, 1, 2, 2] {
        let run = must(ServiceOp::Assign { name: name(), node: NodeId(node) });
        let failed = Progress::Failed("exit 1".into());
        for progress in [Progress::Started, failed.clone(), failed, Progress::Stopped] {
            must(ServiceOp::Report { name: name(), run, by: member(node, 1), time: 0, progress });
        }
    }
    must(ServiceOp::Pause { name: name(), paused: true });
    must(ServiceOp::Reset { name: name() });
    let expected = [
        "service db is down: n1 was lost",
        "service db failed on n1 and is restarted (failure 1): exit 1",
        "service db failed on n1 and is barred from that node (failure 2): exit 1",
        "service db moved from n1 to n2: exit 1",
        "service db failed on n2 and is restarted (failure 1): exit 1",
        "service db failed on n2 and is barred from that node (failure 2): exit 1",
        "service db is given up: no node is left for it, and it is tried again only slowly; mend the cause, then \
         `blkrepl service reset db`",
    ];
    assert_eq!(texts(&c), expected);
}

#[test]
fn one_node_has_the_turn_and_a_notice_stays_until_every_channel_has_sent_it() {
    let mut c = configured(Cluster::pair());
    (0..2).for_each(|_| c.must(post(1, NoticeKind::DiskFailing, "vol0", "two\nlines")));
    let rival = claim(&c, NotifyChannel::Mail, 2);
    c.must(claim(&c, NotifyChannel::Mail, 1));
    c.refused(rival);
    let late = release(&c, NotifyChannel::Mail, Ok(1));
    c.must(claim(&c, NotifyChannel::Mail, 2));
    c.refused(late);
    c.must(release(&c, NotifyChannel::Mail, Err("no route".into())));
    c.must(release(&c, NotifyChannel::Command, Ok(u64::MAX)));
    assert_eq!((texts(&c), outbox(&c).notices[&1].time), (vec!["two lines"], Some(100)));
    c.must(set(r#"{"mail": ["ops"], "command": "true", "webhook": "http://localhost"}"#));
    assert_eq!(NotifyChannel::ALL.map(|channel| outbox(&c).queues[&channel].sent), [1, 1, 0]);
    c.must(release(&c, NotifyChannel::Mail, Ok(1)));
    assert!(texts(&c).is_empty());
}

#[test]
fn a_flood_stays_small_and_pushes_out_repetitions_then_mild_notices() {
    let mut c = configured(Cluster::pair());
    let long = "\"".repeat(2000);
    c.must(post(1, NoticeKind::ServiceGivenUp, "db", "grave"));
    c.must(post(2, NoticeKind::InSync, "vol0", "mild"));
    (3..200).for_each(|serial| c.must(post(serial, NoticeKind::Failover, &long, &long)));
    assert_eq!(texts(&c)[..2], ["grave", "mild"]);
    (200..400)
        .for_each(|serial| c.must(post(serial, NoticeKind::Degraded, &format!("{serial}{long}"), &long)));
    assert!(texts(&c).contains(&"grave") && !texts(&c).contains(&"mild"));
    let mut full = outbox(&c).clone();
    full.notices.values_mut().for_each(|notice| notice.time = Some(u64::MAX));
    full.posted.extend((0..NODES_MAX as u64).map(|node| (NodeId(u64::MAX - node), (u64::MAX, u64::MAX))));
    for channel in NotifyChannel::ALL {
        full.queues.entry(channel).or_default().release(Err(long.clone()));
    }
    let bytes = codec::named_len(&full).unwrap() + SETTINGS_BYTES_MAX;
    assert!(bytes < 100_000, "{bytes}");
}

#[test]
fn bad_settings_are_refused_without_quoting_a_secret() {
    let mut c = configured(Cluster::pair());
    let long = format!(r#""command": "{}""#, "x".repeat(SETTINGS_BYTES_MAX));
    for (keys, words) in [
        ("", "at least one"),
        (long.as_str(), "larger than"),
        (r#""command": " ""#, "`command`"),
        (r#""command": "true", "interval": 0"#, "`interval`"),
        (r#""webhook": "file://localhost/s3cret""#, "`webhook`"),
        (r#""webhook": "http://user:s3cret/x@localhost/""#, "`webhook`"),
        (r#""webhook": "http://localhost/s3cret\nx""#, "`webhook`"),
        (r#""webhook": "http://[::1]", "webhook_token": "s3cret\nx""#, "one line"),
        (r#""mail": ["-v"]"#, "no mail address"),
        (r#""mail": ["a|b"]"#, "no mail address"),
        (r#""mail": ["root"], "from": "a@b\nCc: c""#, "no mail address"),
        (r#""mail": ["root"], "smtp": "http://localhost""#, "`smtp` takes"),
        (r#""mail": ["root"], "smtp": "smtp://user:s3cret@localhost""#, "`smtp` takes"),
        (r#""mail": ["root"], "smtp": "smtps://[::1]:465", "smtp_password": "s3cret""#, "both"),
    ] {
        let why = c.refused(set(&format!("{{{keys}}}")));
        assert!(why.contains(words) && !why.contains("s3cret"), "{keys}: {why}");
    }
}
