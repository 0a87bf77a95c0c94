//! Tests of maintenance mode for the whole cluster.

use super::*;

const ON: ServiceOp = ServiceOp::Maintenance { since: Some(7) };
const OFF: ServiceOp = ServiceOp::Maintenance { since: None };

#[test]
fn nothing_starts_stops_or_counts_until_the_mode_ends() {
    let mut rig = Rig::at(Level::HEALTH, &[("db", "{}"), ("web", WEB)]);
    rig.must(ON);
    rig.must(ServiceOp::Maintenance { since: Some(9) });
    assert_eq!(rig.c.state.services.maintenance, Some(7));
    assert_eq!(rig.fail("web"), "");
    assert_eq!(rig.after(create("log", r#"{"every_node": true, "nodes": ["n2"]}"#)), "");
    // A node that is restarted withdraws its offer for a moment.
    for offers in [false, true] {
        assert_eq!(rig.after(ServiceOp::Offer { by: member(1, 1), offers }), "");
    }
    for op in [
        move_to("db", 2),
        ServiceOp::Enable { name: "db".into(), enabled: false },
        ServiceOp::Assign { name: "log@n2".into(), node: NodeId(2) },
    ] {
        rig.refuses(op, "`blkrepl maintenance off`");
    }
    assert_eq!(rig.after(OFF), "+log@n2@2 -web@1 +web@1");
    assert!(rig.service("web").failures.is_empty());
}

#[test]
fn r28_the_run_of_a_lost_node_lapses_as_ever_and_starts_nowhere() {
    let mut rig = Rig::at(Level::HEALTH, &[("db", "{}")]);
    rig.must(ON);
    rig.alive.remove(&1);
    let (waited, lapse) = rig.next_op();
    assert!(waited >= with_drift(rig.c.state.lease + GRACE + FENCE_TIME), "{waited:?}");
    assert!(rig.grant(1).is_err());
    assert_eq!((rig.after(lapse).as_str(), &rig.service("db").run), ("", &None));
    assert_eq!(rig.after(OFF), "+db@2");
}

#[test]
fn a_move_that_was_under_way_goes_on_afterwards_and_a_pause_stays() {
    let mut rig = Rig::at(Level::HEALTH, &[("db", "{}"), ("web", WEB), ("x", "{}")]);
    rig.must(ServiceOp::Pause { name: "x".into(), paused: true });
    rig.must(move_to("db", 2));
    assert_eq!(rig.after(ON), "-web@1");
    assert_eq!(rig.after(OFF), "-db@1 +db@2 +web@2");
    assert!(rig.service("x").paused);
}
