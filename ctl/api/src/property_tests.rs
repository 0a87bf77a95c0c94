//! Properties of what crosses the admin socket: every request, reply, status and event is one line that reads
//! back as it was, and no line, however wrong, panics.

use std::collections::BTreeMap;
use std::fmt::Debug;

use proptest::collection::{btree_map, vec};
use proptest::option;
use proptest::prelude::*;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::*;
use crate::events::EventRecord;
use crate::request;

fn durability() -> impl Strategy<Value = Durability> {
    prop_oneof![Just(Durability::Flush), Just(Durability::Always)]
}

fn with_sharing(sharing: Option<SharingWord>) -> OptionsChange {
    OptionsChange { sharing, ..Default::default() }
}

fn sharing() -> impl Strategy<Value = SharingWord> {
    prop_oneof![Just(SharingWord::Exclusive), Just(SharingWord::Shared)]
}

fn request() -> impl Strategy<Value = Request> {
    let create = (any::<String>(), any::<u64>(), vec(any::<String>(), 0..4), durability(), sharing());
    let create = (create, vec(any::<String>(), 0..3));
    prop_oneof![
        Just(Request::Status(request::Status {})),
        any::<u64>().prop_map(|wait_ms| Request::PatientStatus(request::PatientStatus { wait_ms })),
        any::<u64>().prop_map(|after| Request::History(request::History { after })),
        any::<(u64, bool)>().prop_map(|(after, follow)| Request::Events(request::Events { after, follow })),
        create.prop_map(|((volume, size, replicas, durability, sharing), overwrite)| Request::VolumeCreate(
            request::VolumeCreate {
                volume,
                size,
                replicas,
                durability,
                checksums: overwrite.first().map(String::is_empty),
                spec: VolumeSpec { options: with_sharing(Some(sharing)), ..Default::default() },
                pool: overwrite.first().cloned(),
                copies: size.try_into().ok(),
                overwrite,
                ..Default::default()
            }
        )),
        adoption().prop_map(Request::VolumeAdopt),
        any::<(String, bool)>()
            .prop_map(|(volume, to_drbd)| Request::VolumeRelease(request::VolumeRelease { volume, to_drbd })),
        (any::<String>(), change(), option::of(sharing()), option::of(grants())).prop_map(
            |(volume, change, sharing, allow)| Request::VolumeSet(request::VolumeSet {
                spec: VolumeSpec {
                    labels: [(volume.clone(), sharing.map(|_| volume.clone()))].into(),
                    change,
                    options: with_sharing(sharing),
                    owner: None,
                    allow
                },
                dry_run: sharing.is_some(),
                volume
            })
        ),
        any::<(String, bool, bool)>().prop_map(|(volume, discard_data, compare)| Request::VolumeRecreate(
            request::VolumeRecreate { volume, discard_data, discard_differing: compare, compare }
        )),
        any::<(String, bool, bool)>().prop_map(|(volume, force, discard_inconsistent)| Request::Promote(
            request::Promote { volume, force, discard_inconsistent }
        )),
        any::<(String, u64, bool)>().prop_map(|(volume, size, dry_run)| Request::SnapshotSpace(
            request::SnapshotSpace { volume, size, dry_run }
        )),
        any::<String>().prop_map(|volume| Request::Demote(request::Demote { volume })),
        any::<(String, String, bool)>().prop_map(|(volume, to, moves)| {
            if moves {
                Request::Move(request::Move { volume, to })
            } else {
                Request::VolumeRename(request::VolumeRename { volume, to })
            }
        }),
        any::<(String, String)>()
            .prop_map(|(volume, client)| Request::Detach(request::Detach { volume, client })),
        any::<(String, u64, Option<String>, Option<u64>)>().prop_map(|(volume, time, failure, due)| {
            let place = volume.clone();
            let due_within = due.map(std::time::Duration::from_secs);
            Request::BackupRecord(request::BackupRecord { volume, time, place, failure, due_within })
        }),
        any::<u64>().prop_map(|ms| Request::SetLease(request::SetLease { ms })),
    ]
}

prop_compose! {
    fn node_path()(text in "[a-z0-9]{1,9}:/[^\\p{Cc}]{0,20}") -> NodePath {
        text.parse().unwrap()
    }
}

prop_compose! {
    fn adoption()(
        (volume, size) in any::<(String, u64)>(),
        adopt in node_path(),
        disks in vec(node_path(), 0..3),
        (replicas, overwrite) in (vec(any::<String>(), 0..3), vec(any::<String>(), 0..3)),
        (durability, sharing) in (durability(), sharing()),
    ) -> request::VolumeAdopt {
        let spec = VolumeSpec { options: with_sharing(Some(sharing)), ..Default::default() };
        let new = request::VolumeCreate { volume, disks, size, replicas, durability, spec, overwrite,
            ..Default::default() };
        request::VolumeAdopt { adopt, new }
    }
}

fn change() -> impl Strategy<Value = SettingsChange> {
    let times = any::<(Option<u64>, Option<u64>, Option<u64>)>();
    (times, any::<(Option<u32>, Option<u32>)>()).prop_map(|((peer, disk, latency), (regions, window))| {
        SettingsChange {
            checksums: None,
            peer_timeout_ms: peer,
            disk_timeout_ms: disk,
            intent_regions_max: regions,
            resync_window_bytes: window,
            resync_latency_ms: latency,
        }
    })
}

prop_compose! {
    fn settings()(
        (peer_timeout_ms, disk_timeout_ms, resync_latency_ms) in any::<(u64, u64, u64)>(),
        (intent_regions_max, resync_window_bytes) in any::<(u32, u32)>(),
    ) -> SettingsView {
        SettingsView {
            peer_timeout_ms, disk_timeout_ms, intent_regions_max, resync_window_bytes, resync_latency_ms,
        }
    }
}

fn value() -> impl Strategy<Value = Value> {
    let leaf = prop_oneof![
        Just(Value::Null),
        any::<bool>().prop_map(Value::from),
        any::<u64>().prop_map(Value::from),
        any::<i64>().prop_map(Value::from),
        any::<String>().prop_map(Value::from),
    ];
    leaf.prop_recursive(3, 16, 4, |inner| {
        prop_oneof![
            vec(inner.clone(), 0..4).prop_map(Value::from),
            btree_map(any::<String>(), inner, 0..4).prop_map(|map| map.into_iter().collect()),
        ]
    })
}

fn reply() -> impl Strategy<Value = Reply> {
    let refusal = (refusal_kind(), any::<String>()).prop_map(|(kind, text)| Refusal { kind, text }.into());
    prop_oneof![
        value().prop_map(Reply::Ok),
        refusal.prop_map(Reply::Error),
        any::<String>().prop_map(|text| Reply::Error(RefusalBody::Text(text))),
    ]
}

fn refusal_kind() -> impl Strategy<Value = RefusalKind> {
    use RefusalKind::*;
    let kinds = [
        NotFound,
        Exists,
        Invalid,
        InUse,
        NotInSync,
        NoQuorum,
        Unreachable,
        Unsupported,
        Uncertain,
        Denied,
        Failed,
    ];
    prop::sample::select(kinds.to_vec())
}

prop_compose! {
    fn event()(
        (seq, time_ms) in any::<(u64, u64)>(),
        (node, volume, kind, text) in any::<(String, Option<String>, String, String)>(),
        data in btree_map(any::<String>(), value(), 0..3),
    ) -> EventRecord {
        EventRecord { seq, time_ms, node, volume, kind: kind.into(), text, data: data.into_iter().collect() }
    }
}

fn grants() -> impl Strategy<Value = BTreeMap<String, security::Access>> {
    let access = prop_oneof![Just(security::Access::ReadOnly), Just(security::Access::ReadWrite)];
    btree_map(any::<String>(), access, 0..3)
}

prop_compose! {
    fn node()(
        (id, boot) in any::<(u64, u64)>(),
        (reachable, leader, votes, vote_only) in any::<(bool, bool, bool, bool)>(),
        (name, control, peer, nbd) in any::<(String, String, String, String)>(),
        kind in prop::sample::select(vec![NodeKind::Data, NodeKind::Witness]),
        clients in option::of(btree_map(any::<String>(), any::<u64>(), 0..3)),
        control_flush_ms in any::<Option<u64>>(),
        refused in any::<Option<String>>(),
        duty in option::of(prop::sample::select(vec![Duty::Drained, Duty::Leaving])),
        tls in any::<Option<(Option<String>, Option<String>, Vec<String>, u64)>>(),
        refusals in btree_map(any::<String>(), any::<u64>(), 0..3),
    ) -> NodeView {
        let tls = tls.map(|(key, certificate_ends, insecure, kernel_sessions)| {
            security::NodeTlsView { key, certificate_ends, insecure, kernel_sessions }
        });
        NodeView {
            storage: Vec::new(),
            id, name, kind, reachable, leader, boot, control, peer, nbd, clients, control_flush_ms, refused, duty,
            second: None, routes: Vec::new(), lacks_sentry: false, troubled_devices: Vec::new(), zone: None,
            closed: false, dir_fault: None,
            votes, vote_only, tls, refusals,
        }
    }
}

prop_compose! {
    fn resync()(
        (done_bytes, total_bytes, moved_bytes, bytes_per_s) in any::<(u64, u64, u64, u64)>(),
        eta_s in any::<Option<u64>>(),
    ) -> ResyncView {
        ResyncView { done_bytes, total_bytes, moved_bytes, bytes_per_s, eta_s }
    }
}

prop_compose! {
    fn replica()(
        (node, failure) in any::<(String, Option<String>)>(),
        role in prop::sample::select(vec![Role::Primary, Role::Secondary]),
        state in prop::sample::select(vec![
            ReplicaState::InSync, ReplicaState::Resyncing, ReplicaState::Disconnected, ReplicaState::Failed,
        ]),
        (dirty_bytes, epoch) in any::<(Option<u64>, Option<u64>)>(),
        [writes_acked, intent_regions, intent_hits, intent_misses] in any::<[Option<u64>; 4]>(),
        resync in option::of(resync()),
        (waits, growth) in any::<(Option<(String, Option<u64>)>, Option<(u64, u64)>)>(),
    ) -> ReplicaView {
        let growth = growth.map(|(done_bytes, total_bytes)| GrowthView { done_bytes, total_bytes });
        let resync_waits = waits.map(|(reason, n)| ResyncWaitView { reason, seconds_left: n, ahead: n });
        ReplicaView {
            node, role, state, dirty_bytes, resync, resync_waits, growth, epoch, writes_acked,
            intent_regions, intent_hits, intent_misses, traffic: None, place: None, checksums: None, failure,
            write_trouble: None,
is_blank: false,
        }
    }
}

prop_compose! {
    fn volume()(
        (name, id, lineage) in any::<(String, String, String)>(),
        (size, block_size, epoch, reign) in any::<(u64, u32, u64, u64)>(),
        (durability, settings) in (durability(), option::of(settings())),
        (primary, note, attached) in any::<(Option<String>, Option<String>, Option<String>)>(),
        sharing in sharing(),
        (demoted, serving, degraded) in any::<(bool, bool, bool)>(),
        in_sync in vec(any::<String>(), 0..3),
        replicas in vec(replica(), 0..3),
        allow in grants(),
    ) -> VolumeView {
        VolumeView {
            fill: None, grants: None, relocation: None, life: Default::default(),
            tenure: None, wish: None, waits: None,
            name, id, size, block_size, durability, settings, attached, epoch, reign, lineage, primary,
            demoted, serving, degraded, in_sync, note, replicas, allow, verify: None,
            options: OptionsView { sharing, ..Default::default() },
            snapshots: None, schedule: None, backup: None, checksums: false, labels: Default::default(),
            lost_protection: Default::default(),
        }
    }
}

prop_compose! {
    fn missing()((node, control, why) in any::<(String, String, String)>()) -> MissingView {
        MissingView { node, control, why }
    }
}

prop_compose! {
    fn status()(
        (cluster, asked, leader, feature_level) in any::<(Option<String>, String, Option<String>, u32)>(),
        nodes in vec(node(), 0..3),
        volumes in vec(volume(), 0..2),
        missing in vec(missing(), 0..2),
        (on, authority, digest) in any::<(bool, Option<String>, Option<String>)>(),
    ) -> StatusView {
        let tls = security::TlsView { on, next_authority: digest.clone(), authority, digest, checks_local_users: on,
            ..security::TlsView::default() };
        StatusView { cluster, asked, leader, feature_level, tls, nodes, volumes, services: Vec::new(), missing,
            requires_backups: false, empty_plans: Default::default(), hosts: Vec::new(), lease_ms: Some(1500),
            health: None, maintenance: None, mirrors: Vec::new(), jobs: Vec::new() }
    }
}

prop_compose! {
    fn done()(
        (volume, epoch, primary, text) in any::<(Option<String>, Option<u64>, Option<String>, String)>(),
        (size, again) in any::<(Option<u64>, bool)>(),
    ) -> Done {
        Done { volume, epoch, primary, size, text, again, job: None }
    }
}

/// Sends a value as the result of a request, and takes it out of the line at the other end.
fn crosses<T: Serialize + DeserializeOwned + PartialEq + Debug>(sent: &T) -> Result<(), TestCaseError> {
    let line = serde_json::to_string(&Reply::Ok(serde_json::to_value(sent).unwrap())).unwrap();
    prop_assert!(!line.contains('\n'), "{}", line);
    let Ok(Reply::Ok(value)) = serde_json::from_str::<Reply>(&line) else {
        return Err(TestCaseError::fail(line));
    };
    prop_assert_eq!(&serde_json::from_value::<T>(value).unwrap(), sent);
    Ok(())
}

proptest! {
    #[test]
    fn any_request_is_one_line_that_reads_back(request in request()) {
        let line = serde_json::to_string(&request).unwrap();
        prop_assert!(!line.contains('\n'), "{}", line);
        prop_assert_eq!(serde_json::from_str::<Request>(&line).unwrap(), request);
    }

    #[test]
    fn a_request_with_a_field_of_another_version_is_refused(request in request(), key in "[a-z]{1,6}_x") {
        let mut value = serde_json::to_value(&request).unwrap();
        value.as_object_mut().unwrap().insert(key.clone(), Value::Bool(true));
        let error = serde_json::from_value::<Request>(value).unwrap_err().to_string();
        prop_assert!(error.contains(&key), "{}", error);
    }

    #[test]
    fn a_request_that_was_cut_off_is_refused(request in request(), at in any::<prop::sample::Index>()) {
        let line = serde_json::to_vec(&request).unwrap();
        prop_assert!(serde_json::from_slice::<Request>(&line[..at.index(line.len())]).is_err());
    }

    #[test]
    fn any_reply_is_one_line_that_reads_back(reply in reply()) {
        let line = serde_json::to_string(&reply).unwrap();
        prop_assert!(!line.contains('\n'), "{}", line);
        prop_assert_eq!(serde_json::from_str::<Reply>(&line).unwrap(), reply);
    }

    #[test]
    fn any_status_crosses(status in status()) {
        crosses(&status)?;
    }

    #[test]
    fn any_event_crosses(event in event()) {
        crosses(&event)?;
    }

    #[test]
    fn any_outcome_crosses(done in done()) {
        crosses(&done)?;
    }

    #[test]
    fn other_bytes_are_no_request_and_no_reply(bytes in vec(any::<u8>(), 0..200)) {
        prop_assert!(serde_json::from_slice::<Request>(&bytes).is_err());
        prop_assert!(serde_json::from_slice::<Reply>(&bytes).is_err());
    }
}
