//! Each fault in the facts of a sound cluster gives its finding, and no other.

use blkrepl_api::facts::{self, DeviceContent, Facts, Module, Survey, Unexamined};
use blkrepl_api::fixture;
use blkrepl_api::health::{self, samples};
use serde_json::json;

use super::cluster::judge;
use super::finding::Severity::{self, Note, Problem, Warning};
use super::finding::Subject;
use super::finding::Subject::*;

const NAMES: [&str; 3] = ["n1", "n2", "n3"];

/// The survey of a healthy cluster with two data nodes and a witness.
fn sound() -> Survey {
    let view = |name: &str| {
        json!({"id": 1, "name": name, "kind": "data", "reachable": true, "leader": false, "boot": 1, "control": "",
               "peer": "", "nbd": "", "votes": true, "tls": {}})
    };
    let facts = |name: &str| {
        let link = |to| json!({"to": to, "round_trip_us": 200, "mtu": 1500});
        json!({
            "node": name, "version": "1.0.0", "holds_data": name != "n3", "clock": {},
            "kernel": {"release": "6.1.0-9-amd64", "boot_id": name, "nbd": "installed", "tls": "loaded"},
            "process": {"open_files": 40, "open_files_max": 65536, "open_files_wanted": 4864, "memory_locked": true},
            "config": {"renew_ms": 400, "election_min_ms": 400, "kernel_tls": true,
                       "settings": {"timing.heartbeat_ms": "100", "admin.group": "a"}},
            "storage": {"disks": [{"control_store": true, "free_bytes": 1 << 30, "flush_us": 900},
                                  {"volumes": ["db"], "flush_us": 900}]},
            "links": NAMES.into_iter().filter(|to| *to != name).map(link).collect::<Vec<_>>(),
        })
    };
    let status = json!({"cluster": "c", "asked": "n1", "leader": "n1", "tls": {"on": true, "checks_local_users": true},
               "nodes": NAMES.map(view), "volumes": []});
    let survey = json!({"status": status, "lease_ms": 1500, "nodes": NAMES.map(facts), "unexamined": {}});
    serde_json::from_value(survey).unwrap()
}

fn found(fault: impl FnOnce(&mut Survey)) -> Vec<(Severity, Subject)> {
    let mut survey = sound();
    fault(&mut survey);
    judge(&survey).into_sorted().iter().map(|finding| (finding.severity, finding.check)).collect()
}

fn process(facts: &mut Facts) -> &mut facts::Process {
    facts.process.as_mut().unwrap()
}

fn config(facts: &mut Facts) -> &mut facts::Config {
    facts.config.as_mut().unwrap()
}

fn clock(facts: &mut Facts) -> &mut facts::Clock {
    facts.clock.as_mut().unwrap()
}

fn content(facts: &mut Facts, hidden: bool, blkid_asks_udev: bool) -> &mut DeviceContent {
    facts.storage.disks[1].content.insert(DeviceContent {
        hidden,
        blkid_asks_udev,
        ..DeviceContent::default()
    })
}

type Fault = fn(&mut Facts);

#[test]
fn each_fault_of_a_machine_is_found() {
    let cases: &[(Severity, Subject, Fault)] = &[
        (Problem, IoUring, |n| n.kernel.io_uring_refused = Some("no".into())),
        (Warning, Kernel, |n| n.kernel.release = "5.13.19".into()),
        (Note, Kernel, |n| n.kernel.release = "5.14.0".into()),
        (Note, Kernel, |n| n.kernel.release = "6.17.1".into()),
        (Note, Modules, |n| n.kernel.nbd = Module::Missing),
        (Note, Modules, |n| n.kernel.tls = Module::Missing),
        (Note, Modules, |n| n.kernel.tls = Module::Installed),
        (Warning, OpenFiles, |n| process(n).open_files_max = Some(4863)),
        (Problem, OpenFiles, |n| process(n).open_files = 60000),
        (Note, LockedMemory, |n| process(n).memory_locked = false),
        (Note, Versions, |n| process(n).program_replaced = true),
        (Warning, Versions, |n| n.version = "1.1.0".into()),
        (Problem, Config, |n| config(n).refused = Some("line 1".into())),
        (Note, Config, |n| config(n).changed = true),
        (Problem, Config, |n| config(n).renew_ms = 751),
        (Warning, Config, |n| drop(config(n).settings.insert("timing.heartbeat_ms".into(), "9".into()))),
        (Note, Config, |n| drop(config(n).settings.insert("admin.group".into(), "b".into()))),
        (Warning, Watchdog, |n| config(n).services = true),
        (Problem, Watchdog, |n| {
            config(n).watchdog = Some("/w".into());
            config(n).watchdog_refused = Some("gone".into());
        }),
        (Problem, DiskRoom, |n| n.storage.disks[0].free_bytes = Some(1 << 20)),
        (Warning, DiskRoom, |n| n.storage.disks[0].promised_bytes = 2 << 30),
        (Warning, Disk, |n| n.storage.disks[0].in_memory = true),
        (Problem, Disk, |n| n.storage.disks[1].error = Some("gone".into())),
        (Problem, Disk, |n| n.storage.stuck_at = Some("/d".into())),
        (Warning, BootMount, |n| n.storage.early_mounts.push(("/etc/fstab".into(), "/dev/blkrepl/a".into()))),
        (Warning, DiskFlush, |n| n.storage.disks[1].flush_us = Some(100_000)),
        (Warning, DiskFlush, |n| process(n).store_flush_us = 100_000),
        (Problem, DiskFlush, |n| n.storage.disks[0].flush_us = Some(400_000)),
        (Warning, RawReplica, |n| content(n, false, true).fstab = None),
        (Note, RawReplica, |n| content(n, true, false).fstab = None),
        (Problem, RawReplica, |n| content(n, true, true).fstab = Some("line".into())),
        (Warning, ClockOffset, |n| clock(n).offset_ms = -2000.0),
        (Problem, ClockOffset, |n| clock(n).offset_ms = 4e6),
        (Warning, ClockDrift, |n| clock(n).drift_percent = 0.3),
        (Problem, ClockDrift, |n| clock(n).drift_percent = -1.0),
        (Problem, Network, |n| n.links[0].error = Some("refused".into())),
        (Problem, Mtu, |n| n.links[0].loses_large_packets = true),
        (Warning, Mtu, |n| n.links[0].mtu = Some(9000)),
        (Warning, Witness, |n| n.kernel.boot_id = "n3".into()),
    ];
    for (index, (severity, check, fault)) in cases.iter().enumerate() {
        assert_eq!(found(|survey| fault(&mut survey.nodes[1])), [(*severity, *check)], "case {index}");
    }
}

#[test]
fn what_is_not_certain_or_does_no_harm_is_no_finding() {
    let cases: &[(usize, Fault)] = &[
        (0, |_| {}),
        (1, |n| {
            clock(n).drift_percent = 5.0;
            clock(n).drift_error_percent = 4.9;
        }),
        (1, |n| n.links[0].round_trip_us = Some(900_000)),
        (1, |n| n.kernel.nbd = Module::Unknown),
        (1, |n| content(n, true, true).fstab = None),
        (2, |n| {
            n.kernel.io_uring_refused = Some("no".into());
            process(n).memory_locked = false;
        }),
    ];
    for (index, (node, change)) in cases.iter().enumerate() {
        assert_eq!(found(|survey| change(&mut survey.nodes[*node])), [], "case {index}");
    }
}

#[test]
fn each_fault_between_nodes_is_found_once() {
    let far =
        |us| move |s: &mut Survey| s.nodes[..2].iter_mut().for_each(|n| n.links[0].round_trip_us = Some(us));
    assert_eq!(found(far(5000)), [(Note, Latency)]);
    assert_eq!(found(far(100_000)), [(Warning, Latency)]);
    let apart = |s: &mut Survey| {
        clock(&mut s.nodes[1]).drift_percent = 0.6;
        clock(&mut s.nodes[2]).drift_percent = -0.6;
    };
    assert_eq!(found(apart), [(Problem, ClockDrift)]);
    assert_eq!(found(|s| s.status.tls.on = false), [(Warning, Tls)]);
    assert_eq!(found(|s| s.status.tls.checks_local_users = false), [(Warning, Tls)]);
    let open = |key: &'static str| {
        move |s: &mut Survey| {
            s.status.nodes.iter_mut().for_each(|n| n.tls.as_mut().unwrap().insecure.push(key.into()))
        }
    };
    assert_eq!(found(open("listen.nbd_tcp")), [(Warning, Tls)]);
    assert_eq!(found(open("listen.http")), [(Note, Tls)]);
    let differ = |s: &mut Survey| {
        s.status.volumes = fixture::cluster(1).volumes;
        s.status.volumes[0].verify = Some(fixture::flawed());
    };
    assert_eq!(found(differ), [(Warning, Volumes)]);
    let behind = samples::with(Some(health::FindingKind::MirrorBehind)).mirrors;
    assert_eq!(found(|s| s.status.mirrors = behind), [(Warning, Mirrors)]);
    assert_eq!(found(|s| s.status.nodes[1..].iter_mut().for_each(|n| n.votes = false)), [(Warning, Witness)]);
    let lose = |s: &mut Survey, why| {
        let name = s.nodes.pop().unwrap().node;
        s.unexamined.insert(name, why);
    };
    assert_eq!(found(|s| lose(s, Unexamined::Earlier)), [(Warning, Versions)]);
    let two_down = |s: &mut Survey| {
        ["a", "b"].into_iter().for_each(|why| lose(s, Unexamined::Silent(why.into())));
        s.nodes[0].links[0].error = Some("refused".into());
        s.status.nodes[1..].iter_mut().for_each(|n| n.reachable = false);
    };
    assert_eq!(found(two_down), [(Problem, Nodes); 3], "each of them, and the quorum");
}

#[test]
fn each_finding_of_the_clusters_health_is_one_of_doctor() {
    for (kind, status, _) in samples::all() {
        let told = status.judged().findings.iter().find(|finding| finding.is(kind)).unwrap().text.clone();
        let found = judge(&Survey { status, nodes: Vec::new(), ..sound() }).into_sorted();
        let severity = match kind.severity() {
            health::Severity::Bad => Problem,
            health::Severity::Warn => Warning,
            _ => Note,
        };
        assert!(
            found.iter().any(|one| (one.severity, &one.text) == (severity, &told)),
            "{kind:?}: {found:?}"
        );
    }
}
