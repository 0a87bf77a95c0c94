//! Each kind of finding in the views of this crate, and what accepting a risk changes.

use super::*;
use crate::overview::Overview;
use crate::overview::load::Loads;
use crate::render;

#[test]
fn a_sound_cluster_has_no_finding_and_says_what_that_means() {
    let status = samples::with(None);
    assert_eq!(report(&status), "OK: v00 is served and in sync; any one node may fail\n");
    assert!(render::status(&status).starts_with("OK: v00 is served and in sync; any one node may fail\n"));
}

#[test]
fn each_kind_is_in_the_first_line_of_status_in_health_in_the_overview_and_in_the_manual() {
    let manual = include_str!("../../../../docs/how-to/health.md");
    for (kind, status, phrase) in samples::all() {
        let health = status.judged();
        let overview = Overview::of(&status, &Loads::new());
        let finding = health.findings.iter().find(|finding| finding.is(kind)).unwrap();
        assert_eq!((health.level, overview.level), (kind.severity(), kind.severity()), "{kind:?}");
        assert_eq!(finding.subject.is_none(), kind.about() == About::Cluster, "{kind:?}");
        assert_eq!(finding.node.is_some(), kind.about() == About::Replica, "{kind:?}");
        assert!(overview.findings.contains(&phrase), "{kind:?}: {overview:?}");
        let text = render::status(&status);
        let told = report(&status);
        let first = text.lines().next().unwrap();
        assert!(first.starts_with(level_word(kind.severity())) && first.contains(&phrase), "{first}");
        assert!(told.contains(&finding.text) && told.contains(&finding.advice), "{told}");
        assert!(!told.contains("s3cret"), "a finding quotes a program: {told}");
        assert_eq!(told.contains("health accept"), kind.nature() == Nature::Risk, "{told}");
        assert!(manual.contains(&format!("\n| `{}` |", kind.word())), "health.md has no row for {kind:?}");
    }
}

#[test]
fn a_volume_that_a_job_fills_is_unfinished_only_when_that_job_is_stuck() {
    let mut status = samples::with(Some(FindingKind::Unfinished));
    for (state, is_told) in [("running", false), ("stuck", true)] {
        let job = serde_json::json!({"id": 1, "parts": 100, "parts_done": 0, "command": "restore", "by": "root",
            "begun": 0, "state": state, "text": "", "volumes": ["v00"]});
        status.jobs = vec![serde_json::from_value(job).unwrap()];
        let findings = judge(&status, None, Vec::new()).findings;
        assert_eq!(findings.iter().any(|finding| finding.is(FindingKind::Unfinished)), is_told, "{state}");
    }
}

#[test]
fn a_restore_that_was_killed_is_rolled_back_only_if_it_has_made_its_snapshot() {
    use crate::fixture::{inventory, snapshots};
    let advises_rollback = |kinds: Option<&[_]>| {
        let mut status = samples::with(Some(FindingKind::Unfinished));
        let volume = status.volumes.iter_mut().find(|volume| volume.fill.is_some()).unwrap();
        volume.fill.as_mut().unwrap().before = Some("p2".into());
        volume.snapshots = kinds.map(|kinds| snapshots(&inventory(kinds, 0)));
        judge(&status, None, Vec::new()).findings.iter().any(|it| it.advice.contains("snapshot rollback"))
    };
    let all = [blkrepl_snapshots::PointKind::Snapshot; 3];
    assert_eq!([None, Some(&all[..1]), Some(&all[..])].map(advises_rollback), [false, false, true]);
}

#[test]
fn an_operator_need_not_repair_a_deleted_file_whose_replica_is_being_moved() {
    let mut status = samples::with(Some(FindingKind::FileDeleted));
    for (from, remedy) in [("n1", "troubleshooting.md"), ("n2", "is moving that replica to n3")] {
        status.volumes[0].relocation = Some([from.into(), "n3".into()]);
        let findings = judge(&status, None, Vec::new()).findings;
        let advice = &findings.iter().find(|finding| finding.is(FindingKind::FileDeleted)).unwrap().advice;
        assert!(advice.starts_with("stop no node") && advice.ends_with(remedy), "{advice}");
    }
}

#[test]
fn a_first_copy_says_what_it_waits_for() {
    let mut status = samples::with(Some(FindingKind::FirstSync));
    status.volumes[0].waits = Some("no other data node can take a replica".into());
    let findings = judge(&status, None, Vec::new()).findings;
    let text = &findings.iter().find(|finding| finding.is(FindingKind::FirstSync)).unwrap().text;
    assert!(text.ends_with("; no other data node can take a replica"), "{text}");
}

#[test]
fn an_accepted_risk_is_shown_but_does_not_count_and_covers_no_other_subject() {
    let mut status = crate::fixture::cluster(2);
    status.volumes.iter_mut().for_each(|volume| volume.replicas.truncate(1));
    let loss = Loss { volumes: vec!["v00".into(), "v01".into()], ..Loss::default() };
    let mut line = |names: &[&str]| {
        let risk = |name: &&str| Risk { kind: "one_copy".into(), subject: Some((*name).into()) };
        let losses = Some([("n1".into(), loss.clone())].into());
        status.health = Some(judge(&status, losses, names.iter().map(risk).collect()));
        status.health_line()
    };
    assert_eq!(line(&["v00"]), "WARNING: one copy: v01; one copy (accepted): v00; see `blkrepl health`");
    assert_eq!(
        line(&["v00", "v01"]),
        "OK: v00 and v01 are served and in sync; one copy (accepted): v00, v01"
    );
    assert!(report(&status).ends_with("Without n1, this would stop: volumes v00, v01\n"));
}

#[test]
fn the_status_of_an_earlier_release_is_judged_without_a_promise() {
    let mut status = samples::with(None);
    status.health = None;
    assert_eq!(status.health_line(), "OK: v00 is served and in sync");
    assert!(report(&status).contains("n2 makes no forecast"));
    status.volumes[0].serving = false;
    assert_eq!(status.health_line(), "CRITICAL: not served: v00; see `blkrepl health`");
}

#[test]
fn a_kind_of_a_later_release_is_shown_by_its_word() {
    let mut status = samples::with(Some(FindingKind::OneCopy));
    status.health.as_mut().unwrap().findings[0].kind = "too_hot".into();
    let read: StatusView = serde_json::from_str(&serde_json::to_string(&status).unwrap()).unwrap();
    assert!(read.health_line().starts_with("WARNING: too_hot: v00"));
}

#[test]
fn a_service_on_every_node_is_judged_by_its_instances_on_the_nodes_that_answer() {
    let judged = |states: &[&str], down: Option<usize>| {
        let mut status = crate::fixture::cluster(0);
        let instance = |(node, state)| serde_json::json!({"node": node, "state": state, "forced": false});
        let instances: Vec<_> = ["n1", "n2"].into_iter().zip(states).map(instance).collect();
        let service = serde_json::json!({"name": "log", "state": states[0], "paused": false, "failures": [],
            "history": [], "possible_nodes": ["n1", "n2"], "instances": instances});
        status.services.push(serde_json::from_value(service).unwrap());
        down.into_iter().for_each(|at| status.nodes[at].reachable = false);
        let health = judge(&status, None, Vec::new());
        let found = health.findings.iter().filter(|finding| finding.is_about(About::Service, "log"));
        found.map(|finding| finding.risk().to_string()).collect::<Vec<_>>().join(", ")
    };
    assert_eq!(judged(&["running", "running"], None), "");
    assert_eq!(judged(&["running", "waiting"], Some(1)), "");
    assert_eq!(judged(&["running", "failed"], None), "service_given_up log@n2");
    assert_eq!(judged(&["starting", "running"], None), "service_not_ready log@n1");
    assert_eq!(judged(&["running"], None), "service_down log", "n2 has no instance");
    assert_eq!(judged(&["stopped"], Some(0)), "");
}

#[test]
fn maintenance_mode_is_one_warning_in_place_of_one_for_each_service() {
    let mut status = samples::with(Some(FindingKind::NoStandby));
    status.maintenance = Some(1);
    let health = judge(&status, status.health.clone().unwrap().if_it_dies, Vec::new());
    assert_eq!(health.phrases(), ["maintenance mode is on, so no service is restarted or moved"]);
    assert_eq!(health.level, Severity::Warn);
}

#[test]
fn low_snapshot_space_names_the_next_snapshot_to_go_and_a_size_that_the_command_takes() {
    let mut status = samples::with(Some(FindingKind::SnapshotSpaceLow));
    assert!(
        status.judged().findings[0].text.contains("85% of their room of 100 MiB; when it is full, v00@p0 is")
    );
    for (space_bytes, size) in [(8 << 20, "16MiB"), (700 << 20, "2GiB"), (50 << 30, "100GiB")] {
        status.volumes[0].snapshots.as_mut().unwrap().space_bytes = space_bytes;
        let advice = judge(&status, None, Vec::new()).findings.remove(0).advice;
        assert!(advice.starts_with(&format!("`blkrepl volume set v00 --snapshot-space {size}`")), "{advice}");
        assert!(crate::size::parse_size(size).unwrap() >= 2 * space_bytes);
    }
}

#[test]
fn a_finding_about_snapshots_lasts_while_they_are_unknown_and_no_longer() {
    use blkrepl_cluster::health::{FindingKey, OpenFinding, Subject};
    for &kind in FindingKind::ALL.iter().filter(|kind| kind.about() == About::Volume) {
        let key = FindingKey { kind, subject: Subject::Volume(blkrepl_core::types::VolumeId(0)) };
        let open = OpenFinding::new(key, "v00".into(), "it is bad", "mend it");
        let lasts = |status: &StatusView| {
            judge_with_record(status, None, Vec::new(), &[("v00", &open)]).findings.iter().any(|f| f.is(kind))
        };
        let mut status = samples::with(None);
        assert!(!lasts(&status), "{kind:?} without snapshot space");
        crate::fixture::protect(&mut status.volumes[0]);
        assert!(!lasts(&status), "{kind:?} with sound snapshots");
        status.volumes[0].snapshots.as_mut().unwrap().points = None;
        assert_eq!(lasts(&status), kind.needs_inventory(), "{kind:?}");
    }
}

#[test]
fn an_eviction_is_a_finding_even_after_the_schedule_has_deleted_the_snapshot() {
    let mut status = samples::with(None);
    crate::fixture::protect(&mut status.volumes[0]);
    for (age_s, found) in [(None, &[][..]), (Some(600), &["snapshot evicted: v00"][..])] {
        status.volumes[0].schedule.insert(crate::fixture::schedule()).evicted_age_s = age_s;
        assert_eq!(judge(&status, None, Vec::new()).phrases(), found);
    }
}

#[test]
fn two_writers_are_only_a_note_until_they_are_on_record() {
    let status = samples::with(Some(FindingKind::TwoWriters));
    assert_eq!(
        (judge(&status, None, Vec::new()).level, status.judged().level),
        (Severity::Busy, Severity::Warn)
    );
}

#[test]
fn each_device_gets_its_own_advice() {
    let mut status = samples::with(Some(FindingKind::NoKeeper));
    let devices = &mut status.nodes[0].troubled_devices;
    for (volume, advice) in [("a", "unmap a"), ("b", "map it"), ("c", "unmap c"), ("d", "unmap d")] {
        let mut next = devices[0].clone();
        next.volume = volume.into();
        next.text = format!("{volume} is lost");
        next.advice = advice.into();
        devices.push(next);
    }
    let found = judge(&status, None, Vec::new()).findings.remove(0);
    assert_eq!(
        found.text,
        "on n1, v00 is unwell (also: b); a is lost; c is lost; `blkrepl mapped` shows 1 more"
    );
    assert_eq!(found.advice, "on n1, for v00, b: map it; for a: unmap a; for c: unmap c");
}

#[test]
fn a_restore_stops_with_the_node_on_which_its_command_runs() {
    let mut status = samples::with(None);
    let job = serde_json::json!({"id": 4, "parts": 100, "parts_done": 1, "command": "restore", "by": "root", "begun": 0,
        "state": "running", "text": "writes", "volumes": ["v00"], "runs_on": "n2"});
    status.jobs.push(serde_json::from_value(job).unwrap());
    assert_eq!(
        ["n1", "n2"].map(|node| what_stops(&status, node)),
        [None, Some("job 4, which fills v00".into())]
    );
    assert!(status.health_line().ends_with("; job 4 needs n2"), "{}", status.health_line());
}
