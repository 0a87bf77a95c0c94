//! Tests of services on the state machine, with a real placer and simulated nodes that start and stop services at once.

mod every_node;
mod maintenance;

use std::collections::BTreeSet;
use std::time::Duration;

use blkrepl_core::types::{LogIndex, NodeId};

use super::*;
use crate::command::{ClusterOp, Leadership};
use crate::fixture::{Cluster, VOL, member};
use crate::lease::{LeaseTable, with_drift};
use crate::level::Level;
use crate::refused::Refused;
use crate::state::services::FIRST_SERVICES_MAX;
use crate::state::services::record::REASON_BYTES_MAX;
use crate::state::services::spec::{RESTARTS_MAX, SPEC_BYTES_MAX};
use crate::state::{NAME_LEN_MAX, NODES_MAX};
use crate::{LeaseGrant, codec};

const LEADERSHIP: Leadership = Leadership { term: 1, node: NodeId(3) };
const TICK: Duration = Duration::from_millis(100);

struct Rig {
    c: Cluster,
    table: LeaseTable,
    placer: Placer,
    now: Nanos,
    alive: BTreeSet<u64>,
    /// The starts and stops so far: `+db@1` means that db started on node 1, `-` is a stop, and `~` a prepared
    /// migration.
    log: Vec<String>,
}

fn spec(json: &str) -> Box<ServiceSpec> {
    let mut spec: ServiceSpec = serde_json::from_str(json).unwrap();
    if spec.domain.is_none() {
        spec.start.push(Step::Exec("true".into()));
    }
    Box::new(spec)
}

fn create(name: &str, json: &str) -> ServiceOp {
    ServiceOp::Create { name: name.into(), spec: spec(json), enabled: true }
}

fn move_to(name: &str, to: u64) -> ServiceOp {
    ServiceOp::Move { name: name.into(), to: NodeId(to) }
}

impl Rig {
    fn with(services: &[(&str, &str)]) -> Self {
        Self::at(Level::SERVICES, services)
    }

    fn at(level: Level, services: &[(&str, &str)]) -> Self {
        let mut rig = Self {
            c: Cluster::pair(),
            table: Default::default(),
            placer: Default::default(),
            now: Default::default(),
            alive: [1, 2].into(),
            log: Default::default(),
        };
        rig.c.must(ClusterOp::RaiseLevel(level));
        rig.table.became_leader(LEADERSHIP, rig.now, LogIndex(0));
        [1, 2].into_iter().for_each(|node| rig.must(ServiceOp::Offer { by: member(node, 1), offers: true }));
        services.iter().for_each(|(name, json)| rig.must(create(name, json)));
        rig.settle();
        rig
    }

    fn must(&mut self, op: ServiceOp) {
        self.c.must(ClusterOp::Service(op));
    }

    fn refuses(&mut self, op: ServiceOp, words: &str) {
        let why = self.c.refused(ClusterOp::Service(op));
        assert!(why.contains(words), "{why}");
    }

    fn service(&self, name: &str) -> &Service {
        &self.c.state.services.by_name[name]
    }

    fn run(&self, name: &str) -> Run {
        self.service(name).run.clone().unwrap()
    }

    fn grant(&mut self, node: u64) -> Result<LeaseGrant, Refused> {
        let state = &self.c.state;
        let now = self.now;
        let by = member(node, state.newest(NodeId(node)).unwrap().boot);
        self.placer
            .grant(state, by.node, now, || self.table.grant(state, LEADERSHIP, LogIndex(0), by, 0, now))
    }

    fn tick(&mut self) -> Vec<ServiceOp> {
        self.now = self.now.after(TICK);
        self.alive.clone().into_iter().for_each(|node| drop(self.grant(node)));
        self.placer.decide(&self.c.state, &self.table, self.now)
    }

    fn report_of(&self, name: &str, run: &Run, progress: Progress) -> ServiceOp {
        let by = member(run.node.0, 1);
        let time = self.now.0 / 1_000_000_000;
        ServiceOp::Report { name: name.into(), run: run.id, by, time, progress }
    }

    fn report(&mut self, name: &str, progress: Progress) {
        self.must(self.report_of(name, &self.run(name), progress));
    }

    /// Simulates ten seconds, and returns the starts and stops that happened.
    fn settle(&mut self) -> String {
        for _ in 0..100 {
            self.tick().into_iter().for_each(|op| drop(self.c.apply(ClusterOp::Service(op))));
            let services = self.c.state.services.clone();
            let alive = self.alive.clone();
            for (name, service, run) in services.runs().filter(|(_, _, run)| alive.contains(&run.node.0)) {
                let (sign, progress) = match run.phase {
                    Phase::Stopping => ('-', Progress::Stopped),
                    Phase::Starting if service.run.as_ref() != Some(run) => ('~', Progress::Prepared),
                    Phase::Starting | Phase::Prepared if service.incoming.is_none() => {
                        ('+', Progress::Started)
                    }
                    _ => continue,
                };
                self.log.push(format!("{sign}{name}@{}", run.node.0));
                self.must(self.report_of(name, run, progress));
            }
        }
        assert_eq!(self.tick(), [], "the placer has come to rest");
        std::mem::take(&mut self.log).join(" ")
    }

    fn after(&mut self, op: ServiceOp) -> String {
        self.must(op);
        self.settle()
    }

    fn fail(&mut self, name: &str) -> String {
        // A failure that is reported twice counts once.
        (0..2).for_each(|_| self.report(name, Progress::Failed("it broke".into())));
        self.settle()
    }

    /// Advances time until the leader proposes a command. Returns the time waited and the command.
    fn next_op(&mut self) -> (Duration, ServiceOp) {
        let begun = self.now;
        let op = (0..1000).find_map(|_| self.tick().pop()).unwrap();
        (self.now.since(begun), op)
    }

    fn attach(&mut self, client: &str) {
        let client = client.into();
        let by = member(1, 1);
        self.c.must(ClusterOp::Attach { volume: VOL, client, by, tenure: None, writes: true });
    }
}

const ON_VOLUME: &str = r#"{"volumes": [{"name": "vol0"}]}"#;
const WEB: &str = r#"{"after": ["db"], "with": ["db"], "restarts": 0}"#;
const DOMAIN: &str =
    r#"{"volumes": [{"name": "vol0"}], "domain": "vm", "migrate": "qemu+ssh://{node}/system"}"#;

#[test]
fn r28_a_run_lapses_only_when_its_node_has_had_the_time_to_end_it() {
    for case in ["silent", "restarted", "new leader"] {
        let mut rig = Rig::with(&[("db", "{}")]);
        rig.alive.remove(&1);
        if case == "restarted" {
            rig.c.register(1, 2);
        } else if case == "new leader" {
            (rig.table, rig.placer) = Default::default();
            rig.table.became_leader(LEADERSHIP, rig.now, LogIndex(0));
        }
        let (waited, op) = rig.next_op();
        let least = with_drift(rig.c.state.lease + GRACE + FENCE_TIME);
        assert!((least..least + TICK).contains(&waited), "{case}: {waited:?}");
        assert_eq!(rig.after(op), "+db@2");
        rig.alive.insert(1);
        assert_eq!(rig.settle(), "", "nothing fails back");
        assert_eq!(rig.fail("db"), "-db@2 +db@2");
    }
}

#[test]
fn r28_a_node_gets_no_lease_while_its_run_is_about_to_lapse() {
    let mut rig = Rig::with(&[("db", "{}")]);
    rig.alive.remove(&1);
    let (_, lapse) = rig.next_op();
    // With this longer lease the run would not have lapsed yet, but the leader's decision must stand.
    rig.c.must(ClusterOp::SetLease { lease: Duration::from_secs(60) });
    rig.tick();
    assert!(rig.grant(1).is_err());
    rig.must(lapse);
    assert_eq!(rig.grant(1).unwrap().applied, rig.c.state.applied);
}

#[test]
fn r28_a_service_starts_elsewhere_only_when_its_node_has_said_that_it_stopped() {
    let mut rig = Rig::with(&[("db", "{}")]);
    let run = rig.run("db");
    rig.must(move_to("db", 2));
    assert_eq!(rig.tick(), []);
    rig.refuses(ServiceOp::Assign { name: "db".into(), node: NodeId(2) }, "not to be started");
    rig.refuses(rig.report_of("db", &Run { node: NodeId(2), ..run.clone() }, Progress::Stopped), "is not on");
    rig.c.register(1, 2);
    rig.refuses(rig.report_of("db", &run, Progress::Stopped), "node 1 runs as 2.");
}

#[test]
fn ten_failures_restart_with_growing_pauses_then_move_then_give_up() {
    let mut rig = Rig::with(&[("db", r#"{"restarts": 4}"#)]);
    let mut runs = Vec::new();
    for _ in 0..10 {
        runs.push((rig.run("db").node.0, rig.run("db").pause_ms / 1000));
        rig.fail("db");
    }
    assert_eq!(runs, [(1, 0), (1, 1), (1, 2), (1, 4), (1, 8), (2, 0), (2, 1), (2, 2), (2, 4), (2, 8)]);
    assert!(rig.c.state.has_given_up(rig.service("db")));
    assert_eq!(rig.service("db").failures[&NodeId(1)], Failures { count: 5, barred: true });
    rig.refuses(move_to("db", 1), "service reset db");
    assert_eq!(rig.after(ServiceOp::Reset { name: "db".into() }), "+db@2");
}

#[test]
fn a_service_for_which_no_node_is_left_is_tried_again_slowly_and_failures_age_out() {
    let mut rig = Rig::with(&[("db", r#"{"restarts": 0}"#)]);
    rig.c.must(ClusterOp::RaiseLevel(Level::REJOINING));
    assert_eq!(rig.fail("db"), "-db@1 +db@2");
    // Node 1 is barred, and node 2 is gone.
    rig.must(ServiceOp::Offer { by: member(2, 1), offers: false });
    assert_eq!(rig.settle(), "-db@2");
    assert_eq!([rig.settle(), rig.settle()].concat(), "+db@1");
    assert_eq!(rig.fail("db"), "-db@1");
    let (waited, forgive) = rig.next_op();
    assert_eq!(waited.as_secs(), 50, "a minute after the failure");
    assert_eq!(rig.after(forgive), "+db@1");
    assert_eq!(rig.service("db").failures[&NodeId(1)], Failures { count: 2, barred: false });
    (0..360).for_each(|_| assert_eq!(rig.settle(), ""));
    assert!(rig.service("db").failures.is_empty() && rig.service("db").recent.is_empty());
}

#[test]
fn a_reset_for_one_node_leaves_the_other_barred() {
    let mut rig = Rig::at(Level::HEALTH, &[("db", r#"{"restarts": 0}"#)]);
    assert_eq!([rig.fail("db"), rig.fail("db")], ["-db@1 +db@2", "-db@2"]);
    assert_eq!(rig.after(ServiceOp::ResetOn { name: "db".into(), node: NodeId(1) }), "+db@1");
    let db = rig.service("db");
    assert_eq!(Vec::from_iter(&db.failures), [(&NodeId(2), &Failures { count: 1, barred: true })]);
    assert!(db.recent.iter().map(|(node, _)| node.0).eq([2]));
}

#[test]
fn what_earlier_releases_cannot_read_waits_for_the_level() {
    let mut rig = Rig::at(Level::REJOINING, &[("db", "{}")]);
    let ops = [
        create("a", r#"{"every_node": true}"#),
        create("b", r#"{"start": ["ocf:heartbeat:Dummy state=/run/b"]}"#),
        ServiceOp::ResetOn { name: "db".into(), node: NodeId(1) },
        ServiceOp::Maintenance { since: Some(1) },
    ];
    ops.iter().for_each(|op| rig.refuses(op.clone(), "every node"));
    // An earlier release has stored this step as a unit, and it stays one.
    rig.must(create("unit", r#"{"start": ["ocf:heartbeat:Dummy.service"]}"#));
    let stored = serde_json::to_string(&rig.c.state.services).unwrap();
    assert!(["every_node", "only_on", "maintenance"].iter().all(|key| !stored.contains(key)), "{stored}");
    rig.c.must(ClusterOp::RaiseLevel(Level::HEALTH));
    for op in ops {
        let whole = ClusterOp::Service(op.clone());
        assert_eq!(codec::decode(&codec::encode(&whole).unwrap()), Ok(whole));
        rig.must(op);
    }
    assert_eq!(codec::decode(&codec::encode(&rig.c.state).unwrap()), Ok(rig.c.state));
}

#[test]
fn r28_a_run_lapses_later_on_a_node_whose_watchdog_is_slow() {
    let lapses_after = |seconds| {
        let mut rig = Rig::with(&[("db", "{}")]);
        rig.must(ServiceOp::SlowFence { by: member(1, 1), seconds });
        rig.alive.remove(&1);
        rig.next_op().0
    };
    assert_eq!((lapses_after(4) - lapses_after(0)).as_secs(), 4);
}

#[test]
fn a_stop_that_was_forced_is_remembered_as_one() {
    let mut rig = Rig::with(&[("db", "{}")]);
    rig.c.must(ClusterOp::RaiseLevel(Level::REJOINING));
    rig.must(ServiceOp::Enable { name: "db".into(), enabled: false });
    rig.report("db", Progress::Aborted("it hangs".into()));
    let past = &rig.service("db").history[0];
    assert_eq!((past.forced, past.reason.as_str()), (true, "stopped by an operator; it hangs"));
}

#[test]
fn the_largest_group_starts_on_one_node() {
    let names: Vec<String> = (0..FIRST_SERVICES_MAX).map(|n| format!("s{n}")).collect();
    let specs: Vec<String> =
        (0..FIRST_SERVICES_MAX).map(|n| format!(r#"{{"with": {:?}}}"#, &names[n.max(1) - 1..n])).collect();
    let services: Vec<_> =
        names.iter().zip(&specs).map(|(name, spec)| (name.as_str(), spec.as_str())).collect();
    let rig = Rig::with(&services);
    assert_eq!(rig.c.state.services.runs_on(rig.run("s0").node).count(), FIRST_SERVICES_MAX);
}

#[test]
fn failures_that_are_an_hour_apart_bar_no_node() {
    let mut service = Service { spec: *spec(r#"{"restarts": 1}"#), ..Service::default() };
    (0..5).for_each(|hour| service.count_failure(NodeId(1), hour * 3600));
    assert!(!service.is_barred(NodeId(1)));
    service.count_failure(NodeId(1), 5 * 3600 - 1);
    assert!(service.is_barred(NodeId(1)));
}

#[test]
fn a_group_stops_backwards_and_moves_together() {
    let mut rig = Rig::with(&[("db", "{}"), ("web", WEB)]);
    assert_eq!(rig.fail("db"), "-web@1 -db@1 +db@1 +web@1");
    assert_eq!(rig.after(move_to("web", 2)), "-web@1 -db@1 +db@2 +web@2");
    assert_eq!(rig.fail("web"), "-web@2 -db@2 +db@1 +web@1");
    assert_eq!(rig.service("db").history[0].reason, "moved to n1 with service web");
    assert_eq!(rig.fail("web"), "-web@1", "the database stays");
}

#[test]
fn a_group_does_not_leave_for_a_dead_node() {
    let mut rig = Rig::with(&[("db", "{}"), ("web", WEB)]);
    rig.alive.remove(&2);
    rig.settle();
    assert_eq!(rig.fail("web"), "-web@1");
    assert_eq!(rig.fail("db"), "-db@1 +db@1");
    rig.alive.insert(2);
    assert_eq!(rig.settle(), "", "nor for one that returns");
    assert!(rig.c.state.has_given_up(rig.service("web")));
    assert_eq!(rig.after(move_to("db", 2)), "-db@1 +db@2 +web@2");
}

#[test]
fn starts_that_hang_for_an_hour_each_bar_the_node() {
    let mut rig = Rig::with(&[("db", "{}")]);
    for _ in 0..4 {
        rig.report("db", Progress::Failed("too slow".into()));
        rig.report("db", Progress::Stopped);
        rig.now = rig.now.after(Duration::from_secs(3600));
        let (_, assign) = rig.next_op();
        rig.must(assign);
    }
    assert_eq!(rig.run("db").node, NodeId(2));
}

#[test]
fn a_run_that_found_the_volume_in_use_leaves_it_to_that_client() {
    let mut rig = Rig::with(&[("db", r#"{"volumes": [{"name": "vol0"}], "restarts": 0}"#)]);
    rig.attach("n1");
    rig.report("db", Progress::Failed("it is mapped here already".into()));
    rig.report("db", Progress::Unstarted);
    assert_eq!((rig.settle().as_str(), rig.c.vol().holder()), ("", Some("n1")));
}

#[test]
fn services_spread_over_the_nodes_and_leave_one_that_stops() {
    let mut rig = Rig::with(&[("a", "{}"), ("b", "{}"), ("c", "{}"), ("d", r#"{"nodes": ["n2"]}"#)]);
    assert_eq!(rig.after(ServiceOp::Offer { by: member(2, 1), offers: false }), "-b@2 -d@2 +b@1");
    assert_eq!(rig.after(ServiceOp::Offer { by: member(2, 1), offers: true }), "+d@2");
}

#[test]
fn a_paused_service_is_not_touched() {
    let mut rig = Rig::with(&[("db", "{}"), ("web", WEB)]);
    let pause = |paused| ServiceOp::Pause { name: "web".into(), paused };
    rig.must(pause(true));
    assert_eq!(rig.fail("db"), "-db@1 +db@1");
    rig.refuses(move_to("db", 2), "web is paused");
    rig.alive.remove(&1);
    assert_eq!(rig.settle(), "+db@2");
    assert_eq!(rig.after(pause(false)), "+web@2");
}

#[test]
fn a_lost_node_loses_the_volume_and_another_client_keeps_it() {
    let mut rig = Rig::with(&[("db", ON_VOLUME)]);
    rig.attach("n1");
    assert_eq!(rig.after(move_to("db", 2)), "-db@1 +db@2");
    rig.attach("n2");
    rig.alive.remove(&2);
    assert_eq!(rig.settle(), "+db@1");
    assert_eq!((rig.c.vol().holder(), rig.c.vol().evicted.as_deref()), (None, Some("n2")));
    let enable = |enabled| ServiceOp::Enable { name: "db".into(), enabled };
    assert_eq!(rig.after(enable(false)), "-db@1");
    rig.attach("10.0.0.9");
    assert_eq!(rig.after(enable(true)), "");
    assert!(rig.c.state.starts_on("db").unwrap_err().to_string().contains("attached by 10.0.0.9"));
}

#[test]
fn a_live_migration_admits_both_nodes_until_it_ends_in_any_way() {
    let ends = [
        ("done", "+vm@2", 2),
        ("fails", "-vm@2", 1),
        ("cancelled", "-vm@2", 1),
        ("source", "+vm@2 -app@2 +app@2", 2),
    ];
    for ((end, then, node), has_tls) in ends.into_iter().flat_map(|end| [(end, false), (end, true)]) {
        let mut rig = Rig::with(&[("vm", DOMAIN), ("app", r#"{"after": ["vm"]}"#)]);
        if has_tls {
            rig.c.secure();
        }
        assert_eq!(rig.after(move_to("vm", 2)), "~vm@2");
        assert_eq!(["n1", "n2", "n3"].map(|host| rig.c.vol().lets_in(host)), [true, true, !has_tls]);
        let tenures = ["n1", "n2"].map(|host| (host, rig.c.vol().tenure_of(host).unwrap()));
        let incoming = rig.service("vm").incoming.as_ref().unwrap().id;
        match end {
            "cancelled" => rig.must(move_to("vm", 1)),
            "done" => rig.report("vm", Progress::Migrated),
            "fails" => rig.report("vm", Progress::NotMigrated(incoming, "no route".into())),
            _ => drop(rig.alive.remove(&1)),
        }
        let words = |text: &str| text.split(' ').map(String::from).collect::<BTreeSet<_>>();
        assert_eq!(words(&rig.settle()), words(then), "{end}");
        assert_eq!((rig.run("vm").node.0, rig.c.vol().shared), (node, false), "{end}");
        assert_eq!(rig.c.vol().grants, None);
        let may_return = tenures.map(|(host, tenure)| rig.c.vol().outlived(host, tenure).is_none());
        assert!(!has_tls || may_return == [node == 1, node == 2], "{end}");
    }
}

#[test]
fn what_does_not_fit_is_refused_with_the_reason() {
    let mut rig = Rig::with(&[("db", ON_VOLUME), ("web", WEB), ("far", "{}")]);
    for (json, words) in [
        (ON_VOLUME, "belongs to service db"),
        (r#"{"volumes": [{"name": "v"}]}"#, "no volume is named"),
        (r#"{"volumes": [{"name": "v", "mount": "/"}]}"#, "whole path"),
        (r#"{"nodes": ["n9"]}"#, "no node is named"),
        (r#"{"after": ["new"]}"#, "no other service"),
        (r#"{"with": ["db", "far"]}"#, "several nodes"),
        (r#"{"start": ["a", "a.service"]}"#, "named twice"),
        (r#"{"check": {"every_ms": 0}}"#, "`check.every` must"),
        (r#"{"migrate": "x"}"#, "needs a `domain`"),
    ] {
        rig.refuses(create("new", json), words);
    }
    let update = ServiceOp::Update { name: "db".into(), spec: spec(r#"{"after": ["web"]}"#) };
    rig.refuses(update.clone(), "service stop db");
    rig.refuses(ServiceOp::Delete { name: "db".into() }, "service stop db");
    rig.after(ServiceOp::Enable { name: "db".into(), enabled: false });
    rig.refuses(update, "cannot start after it");
    rig.refuses(ServiceOp::Delete { name: "db".into() }, "web names db");
    let delete = ClusterOp::DeleteVolume { volume: VOL, expected_epoch: rig.c.epoch(), clears: false };
    for op in [delete, ClusterOp::RenameVolume { volume: VOL, from: "vol0".into(), to: "v".into() }] {
        assert!(rig.c.refused(op).contains("service db uses"));
    }
    assert!(Cluster::pair().refused(ClusterOp::Service(create("a", "{}"))).contains("every node"));
}

/// Services must fit into less than half of a message, because the rest of the cluster state may take the other half.
#[test]
fn the_largest_services_fit_beside_the_largest_state() {
    let mut run = Run::new(LogIndex(u64::MAX), NodeId(1000), 0);
    run.end(Level::NEWEST, Author::Supervisor, &"\u{1}\u{e4}".repeat(REASON_BYTES_MAX));
    let node = "n".repeat(NAME_LEN_MAX);
    let reason = run.ending.clone().unwrap();
    let past = PastRun {
        node,
        started: Some(1 << 32),
        ended: Some(1 << 32),
        reason,
        forced: true,
        author: run.author,
    };
    let mut service = Service { run: Some(run.clone()), incoming: Some(run), ..Service::default() };
    (0..2 * HISTORY_MAX).for_each(|_| service.remember(past.clone()));
    (0..NODES_MAX as u64).for_each(|node| service.count_failure(NodeId(1000 + node), 1 << 32));
    assert_eq!(service.recent.len(), RESTARTS_MAX as usize + 1);
    let bytes = (codec::named_len(&service).unwrap() + SPEC_BYTES_MAX) * FIRST_SERVICES_MAX;
    assert!(bytes < codec::BODY_LEN_MAX / 16 * 7, "{bytes}");
}
