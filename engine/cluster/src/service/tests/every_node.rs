//! Tests of services that run on every node. In the rig's log, `+log@n1@1` is the start of the instance `log@n1`.

use super::*;
use crate::state::Duty;

const EVERYWHERE: &str = r#"{"every_node": true, "restarts": 1}"#;

fn offer(node: u64, offers: bool) -> ServiceOp {
    ServiceOp::Offer { by: member(node, 1), offers }
}

fn enable(enabled: bool) -> ServiceOp {
    ServiceOp::Enable { name: "log".into(), enabled }
}

fn update(json: &str) -> ServiceOp {
    ServiceOp::Update { name: "log".into(), spec: spec(json) }
}

fn names(rig: &Rig) -> Vec<&str> {
    rig.c.state.services.by_name.keys().map(String::as_str).collect()
}

#[test]
fn instances_follow_the_nodes_and_never_move() {
    let mut rig = Rig::at(Level::HEALTH, &[]);
    assert_eq!(rig.after(create("log", EVERYWHERE)), "+log@n1@1 +log@n2@2");
    rig.alive.insert(3);
    assert_eq!(rig.after(offer(3, true)), "+log@n3@3", "a node that comes later");
    rig.alive.remove(&1);
    assert_eq!((rig.settle().as_str(), &rig.service("log@n1").run), ("", &None));
    rig.refuses(ServiceOp::Assign { name: "log@n1".into(), node: NodeId(2) }, "cannot start on");
    rig.alive.insert(1);
    assert_eq!(rig.settle(), "+log@n1@1");
    assert_eq!(rig.after(offer(2, false)), "-log@n2@2");
    assert_eq!(rig.after(update(r#"{"every_node": true, "nodes": ["n1", "n2"]}"#)), "-log@n3@3");
    assert_eq!(names(&rig), ["log@n1"]);
    assert_eq!(rig.after(offer(2, true)), "+log@n2@2");
    assert_eq!(rig.after(enable(false)), "-log@n1@1 -log@n2@2");
    rig.must(update("{}"));
    assert_eq!((rig.after(enable(true)).as_str(), names(&rig)), ("+log@1", vec!["log"]));
    rig.after(enable(false));
    rig.must(update(EVERYWHERE));
    assert_eq!(names(&rig), ["log@n1", "log@n2", "log@n3"]);
    rig.must(ServiceOp::Delete { name: "log".into() });
    assert_eq!(rig.c.state.services.count(), 0);
}

#[test]
fn an_instance_stays_on_a_drained_node_and_goes_with_one_that_leaves() {
    let mut rig = Rig::at(Level::HEALTH, &[("log", r#"{"every_node": true, "nodes": ["n1", "n3"]}"#)]);
    rig.alive.insert(3);
    rig.after(offer(3, true));
    for (duty, then) in [
        (Some(Duty::Drained), ""),
        (Some(Duty::Leaving), "-log@n3@3"),
        (None, "+log@n3@3"),
        (Some(Duty::Leaving), "-log@n3@3"),
    ] {
        rig.c.must(ClusterOp::SetDuty { node: NodeId(3), duty });
        assert_eq!(rig.settle(), then, "{duty:?}");
    }
    rig.alive.remove(&3);
    rig.c.must(ClusterOp::RemoveNode { node: NodeId(3) });
    assert_eq!(names(&rig), ["log@n1"]);
    assert_eq!(rig.c.state.services.every_node["log"].spec.nodes, ["n1"]);
}

#[test]
fn each_node_has_its_own_restarts() {
    let mut rig = Rig::at(Level::HEALTH, &[("log", EVERYWHERE)]);
    assert_eq!([rig.fail("log@n1"), rig.fail("log@n2")], ["-log@n1@1 +log@n1@1", "-log@n2@2 +log@n2@2"]);
    assert_eq!(rig.fail("log@n1"), "-log@n1@1");
    assert_eq!(rig.after(ServiceOp::ResetOn { name: "log".into(), node: NodeId(1) }), "+log@n1@1");
    assert_eq!(rig.fail("log@n2"), "-log@n2@2");
    let (_, forgive) = rig.next_op();
    assert_eq!(rig.after(forgive), "+log@n2@2", "it is tried again by itself");
}

#[test]
fn after_means_the_instance_on_the_same_node() {
    let mut rig = Rig::at(Level::HEALTH, &[("log", EVERYWHERE), ("db", r#"{"after": ["log"]}"#)]);
    assert_eq!(rig.fail("log@n2"), "-log@n2@2 +log@n2@2", "another node's instance is of no concern");
    assert_eq!(rig.fail("log@n1"), "-db@1 -log@n1@1 +log@n1@1 +db@1", "a restart moves nothing");
    assert_eq!(rig.fail("log@n1"), "-db@1 +db@2 -log@n1@1");
    rig.refuses(move_to("db", 1), "starts after log, which may not run on n1");
    assert_eq!(rig.fail("log@n2"), "-db@2 -log@n2@2");
    assert_eq!(rig.c.state.starts_on("db").unwrap_err().to_string(), "service log has to run on n1 first");
}

#[test]
fn every_instance_starts_after_a_service_on_one_node() {
    let mut rig =
        Rig::at(Level::HEALTH, &[("db", "{}"), ("log", r#"{"every_node": true, "after": ["db"]}"#)]);
    assert_eq!(rig.fail("db"), "-log@n1@1 -log@n2@2 -db@1 +db@1 +log@n1@1 +log@n2@2");
    rig.refuses(ServiceOp::Delete { name: "log".into() }, "service stop log");
    rig.after(ServiceOp::Enable { name: "db".into(), enabled: false });
    rig.refuses(
        ServiceOp::Update { name: "db".into(), spec: spec(r#"{"after": ["log"]}"#) },
        "cannot start after",
    );
    rig.refuses(ServiceOp::Delete { name: "db".into() }, "log names db");
}

#[test]
fn what_needs_one_node_is_refused() {
    let mut rig = Rig::at(Level::HEALTH, &[("log", r#"{"every_node": true, "start": ["u"]}"#), ("db", "{}")]);
    for (op, words) in [
        (create("x", r#"{"every_node": true, "volumes": [{"name": "vol0"}]}"#), "on one node at a time"),
        (create("x", r#"{"every_node": true, "addresses": ["10.0.0.9"]}"#), "on one node at a time"),
        (create("x", r#"{"every_node": true, "with": ["db"]}"#), "leave out `with`"),
        (create("x", r#"{"with": ["log"]}"#), "name it in `after`"),
        (create("x", r#"{"after": ["log@n1"]}"#), "no other service"),
        (create("x", r#"{"start": ["u"]}"#), "belongs to service log;"),
        (create("log", "{}"), "exists"),
        (move_to("log", 1), "runs on every node"),
        (move_to("log@n1", 2), "runs on every node"),
        (ServiceOp::Delete { name: "log@n1".into() }, "name must be"),
        (update("{}"), "service stop log"),
    ] {
        rig.refuses(op, words);
    }
}

#[test]
fn instances_count_against_the_limit_of_services() {
    let mut rig = Rig::at(Level::HEALTH, &[("log", EVERYWHERE)]);
    let stopped = |n: usize| ServiceOp::Create { name: format!("s{n}"), spec: spec("{}"), enabled: false };
    (5..FIRST_SERVICES_MAX).for_each(|n| rig.must(stopped(n)));
    rig.refuses(create("more", EVERYWHERE), "counts as 3");
    (0..2).for_each(|n| rig.must(stopped(n)));
    rig.alive.insert(3);
    assert_eq!(rig.after(offer(3, true)), "");
    assert_eq!(rig.after(ServiceOp::Delete { name: "s0".into() }), "+log@n3@3");
}
