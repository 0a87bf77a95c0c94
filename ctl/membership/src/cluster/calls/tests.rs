//! The lines that nodes of release 0.3.0 send and read, byte for byte. A line here is never changed.

use blkrepl_api::RefusalKind;
use blkrepl_core::types::Reign;
use serde::de::DeserializeOwned;

use super::*;
use crate::cluster::rpc::{CallError, decode, encode};

const VOLUME: VolumeId = VolumeId(u128::MAX);
const NODE: NodeId = NodeId(2);

/// The values that stand in the lines as `$NAME`. A value may use the ones below it.
const VALUES: &[(&str, &str)] = &[
    ("$LOCATION", r#"{"new":$NEW,"data":"/dev/sdb"}"#),
    ("$NEW", r#"{"id":$VOLUME,"name":"db","geometry":$GEOMETRY,"replicas":[1,2],"lineage":7}"#),
    ("$GEOMETRY", r#"{"size":1048576,"block_size":4096,"region_size":1048576}"#),
    (
        "$OWN",
        concat!(
            r#"{"replicas":[{"volume":$VOLUME,"status":null,"failure":"full","traffic":null}],"verified":[],"#,
            r#""blocked":[[$VOLUME,"no lease"]],"refused":{"3":"too old"},"clients":{"served":4},"flush_ms":5,"#,
            r#""tls":null,"refusals":{"foreign":6}}"#
        ),
    ),
    (
        "$FACTS",
        concat!(
            r#"{"node":"n2","version":"0.3.0","holds_data":true,"kernel":{"release":"6.1","boot_id":"b","#,
            r#""io_uring_refused":null,"nbd":"loaded","tls":"missing"},"process":null,"config":null,"#,
            r#""storage":{"disks":[],"stuck_at":null},"links":[],"clock":null}"#
        ),
    ),
    (
        "$FINDINGS",
        r#"{"device":"/dev/sdb","content":"ext4","refusal":null,"warning":null,"drbd":$SIDE,"is_unnamed":false}"#,
    ),
    (
        "$SIDE",
        concat!(
            r#"{"version":9,"current":8,"left_behind":[6],"history":[4],"consistent":true,"up_to_date":true,"#,
            r#""crashed":false}"#
        ),
    ),
    (
        "$RECORD",
        concat!(
            r#"{"volume":$VOLUME,"version":[3,4],"run":{"state":"running","note":null,"repair_from":null,"#,
            r#""by_majority":false,"started":10,"updated":11,"done_bytes":4096,"total_bytes":8192,$FOUND,"#,
            r#""ranges":[],"more_ranges":false},"last":{"time":9,$FOUND}}"#
        ),
    ),
    ("$FOUND", r#""differing_bytes":1,"unreadable_bytes":2,"repaired_bytes":3"#),
    ("$WANTED", r#"{"volume":"db","repair":true,"from":"n1","restart":false,"max_age_s":null}"#),
    ("$PARTING", r#"{"generation":768,"reign":4,"nodes":[1,2]}"#),
    ("$ADDRS", r#"{"control":"n2:1","peer":"n2:2","nbd":"n2:3"}"#),
    ("$MEMBER", r#"{"node":2,"incarnation":{"boot":3,"nonce":4}}"#),
    ("$REFUSAL", r#"{"kind":"in_use","text":"no"}"#),
    ("$KEY", r#""0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef""#),
    ("$VOLUME", "340282366920938463463374607431768211455"),
];

fn expand(line: &str) -> String {
    VALUES.iter().fold(line.to_owned(), |line, (name, value)| line.replace(name, value))
}

fn value<T: DeserializeOwned>(line: &str) -> T {
    serde_json::from_str(&expand(line)).unwrap_or_else(|error| panic!("{line}: {error}"))
}

/// Checks that the call is sent as `sent`, and that `answered` is both written and understood as its answer.
#[track_caller]
fn check<C: Call>(call: C, sent: &str, answered: &str) -> C::Answer {
    assert_eq!(String::from_utf8(encode(call).unwrap()).unwrap(), expand(sent));
    assert_eq!(serde_json::to_string(&value::<NodeCall>(sent)).unwrap(), expand(sent));
    assert_eq!(serde_json::to_string(&value::<NodeAnswer>(answered)).unwrap(), expand(answered));
    decode::<C>(expand(answered).as_bytes(), "n2").unwrap()
}

#[test]
fn the_call_about_resyncs_keeps_its_lines() {
    assert_eq!(check(ResyncRoom { source: NODE }, r#"{"ResyncRoom":{"source":2}}"#, r#"{"Shares":32}"#), 32);
}

#[test]
fn calls_about_backups_keep_their_lines() {
    let sent = r#"{"BackupJob":{"plan":"db","starts":true}}"#;
    check(BackupJob { plan: "db".into(), starts: true }, sent, r#"{"Job":{"Ended":{"failed":"full"}}}"#);
    let renew = Renew { volume: VolumeId(7), discards: false, step: Renewal::Lead };
    check(renew, r#"{"Renew":{"volume":7,"discards":false,"step":"Lead"}}"#, r#""Ok""#);
    check(FindTarget { plan: "db".into() }, r#"{"FindTarget":"db"}"#, r#""Ok""#);
}

#[test]
fn calls_about_pools_keep_their_lines() {
    let room = r#"{"size_bytes":9,"free_bytes":8,"promised_bytes":7,"metadata_percent":null}"#;
    let backing = Backing::Lvm { group: "vg0".into(), thin: Some("thin".into()) };
    let sent = r#"{"AcceptPool":{"lvm":{"group":"vg0","thin":"thin"}}}"#;
    check(AcceptPool { backing }, sent, &format!(r#"{{"Room":{room}}}"#));
    let storage =
        format!(r#"{{"Storage":[{{"pool":"p","kind":"dir","path":"/srv","room":{room},"error":null}}]}}"#);
    check(Measure { known: LogIndex(5) }, r#"{"Measure":5}"#, &storage);
    let new = expand("$NEW").replace("7}", r#"7,"sites":{"2":{"disk":"/dev/sdb"}},"known":5}"#);
    check(ZeroFirst { new: value(&new) }, &format!(r#"{{"ZeroFirst":{new}}}"#), r#"{"Zeroed":4096}"#);
}

#[test]
fn calls_about_snapshots_keep_their_lines() {
    let volume = VOLUME;
    let id = format!(r#""{:032x}""#, 9);
    let point = format!(r#""id":{id},"name":"a","time":3,"origin":"manual","group":2"#);
    let sent = |call: &str| format!(r#"{{"Snapshot":[$VOLUME,{call}]}}"#);
    let answered = |answer: &str| format!(r#"{{"Snapshot":{{"Ok":{answer}}}}}"#);
    let inventory = concat!(
        r#"{"Inventory":{"points":[{"point":{POINT,"kind":"evicted","size":4},"own_bytes":5,"kept_bytes":6,"#,
        r#""changed_bytes":7}],"used_bytes":1,"room_bytes":2,"chunk_bytes":3,"#,
        r#""rollback":{"name":"a","done_bytes":1,"total_bytes":2,"is_stuck":false}}}"#
    );
    check(
        SnapshotInventory { volume },
        &sent(r#""Inventory""#),
        &answered(&inventory.replace("POINT", &point)),
    );
    let changes = SnapshotChanges { volume, since: PointId(9) };
    check(changes, &sent(&format!(r#"{{"Changes":{id}}}"#)), &answered(r#"{"Bytes":4096}"#));
    let checked = SnapshotCheck { volume, id: PointId(9), from: 2 };
    check(checked, &sent(&format!(r#"{{"Check":[{id},2]}}"#)), &answered(r#"{"Checked":[4096,3]}"#));
    for step in [
        r#"{"Create":{POINT,"keeps_content":true}}"#,
        r#"{"Hold":{"point":{POINT,"keeps_content":true},"attempt":$VOLUME}}"#,
        r#"{"Cut":{"id":ID,"attempt":1}}"#,
        r#"{"Release":{"id":ID,"attempt":1}}"#,
        r#"{"Delete":{"id":ID,"keep_bookmark":true}}"#,
        r#"{"Pin":{"id":ID,"is_pinned":true}}"#,
        r#"{"Mark":[{"start":1,"end":2}]}"#,
        r#""CheckUnused""#,
        r#"{"Rollback":ID}"#,
    ] {
        let step = step.replace("POINT", &point).replace("ID", &id);
        let line = sent(&format!(r#"{{"Change":{step}}}"#));
        check(SnapshotChange { volume, step: value(&step) }, &line, &answered(r#""Done""#));
    }
}

#[test]
fn the_steps_of_a_freeze_keep_their_lines() {
    let prepare =
        FreezeStep::Prepare { run: LogIndex(5), snapshot: "mon".into(), volumes: vec!["db".into()] };
    for (step, word) in [
        (prepare, r#"{"Prepare":{"run":5,"snapshot":"mon","volumes":["db"]}}"#),
        (FreezeStep::Freeze, r#""Freeze""#),
        (FreezeStep::Thaw, r#""Thaw""#),
    ] {
        let answer = r#"{"Frozen":{"failure":null,"after_failure":"no"}}"#;
        check(Freeze { id: 7, step }, &format!(r#"{{"Freeze":[7,{word}]}}"#), answer);
    }
}

#[test]
fn calls_about_a_node_keep_their_lines() {
    check(Replicas {}, r#""Replicas""#, r#"{"Replicas":$OWN}"#);
    check(ReplicasOf { of: NODE }, r#"{"ReplicasOf":2}"#, r#"{"Replicas":$OWN}"#);
    let page = ReportPage { of: NODE, volumes: vec![VOLUME] };
    check(page, r#"{"ReportPage":{"of":2,"volumes":[$VOLUME]}}"#, r#"{"Replicas":$OWN}"#);
    check(
        Standing {},
        r#""Standing""#,
        r#"{"Standing":{"run":{"boot":3,"nonce":4},"has_lease":true,"own":$OWN}}"#,
    );
    let facts = |answered| check(DoctorFacts {}, r#"{"Doctor":"Facts"}"#, answered);
    assert!(facts(r#"{"Doctor":{"Facts":{"Ok":$FACTS}}}"#).is_ok());
    assert!(facts(r#"{"Doctor":{"Facts":{"Err":"no thread"}}}"#).is_err());
    check(
        DoctorTime { echo: "x".into() },
        r#"{"Doctor":{"Time":"x"}}"#,
        r#"{"Doctor":{"Time":[{"date_us":1,"boot_us":2},"x"]}}"#,
    );
    check(
        Admit { node: NODE, secret: 5, database: DatabaseId(6), addrs: value("$ADDRS") },
        r#"{"Admit":{"node":2,"secret":5,"store":6,"addrs":$ADDRS}}"#,
        r#"{"Admitted":"it votes"}"#,
    );
    check(
        RecentEvents {},
        r#""Events""#,
        r#"{"Events":[{"seq":1,"time_ms":2,"node":"n2","volume":null,"kind":"serving","text":"t","data":{}}]}"#,
    );
    check(ShowKeys {}, r#""Keys""#, r#"{"Keys":{"own":$KEY,"authority":$KEY,"next":null}}"#);
    check(Enrol { from: NODE, index: LogIndex(9) }, r#"{"Enrol":{"from":2,"index":9}}"#, r#""Ok""#);
}

#[test]
fn calls_about_a_volume_keep_their_lines() {
    let volume = VOLUME;
    check(Move { volume, to: NODE }, r#"{"Move":{"volume":$VOLUME,"to":2}}"#, r#""Ok""#);
    check(Demote { volume }, r#"{"Demote":{"volume":$VOLUME}}"#, r#""Ok""#);
    check(DropReplica { volume, node: NODE }, r#"{"Drop":{"volume":$VOLUME,"node":2}}"#, r#""Ok""#);
    check(
        Examine { new: value("$NEW"), overwrite: true },
        r#"{"Examine":{"new":$NEW,"overwrite":true}}"#,
        r#"{"Found":$FINDINGS}"#,
    );
    check(Prepare { new: value("$NEW") }, r#"{"Prepare":$NEW}"#, r#"{"Prepared":$MEMBER}"#);
    check(Discard { new: value("$NEW") }, r#"{"Discard":$NEW}"#, r#""Ok""#);
    check(Serves { volume }, r#"{"Serves":$VOLUME}"#, r#"{"Serves":true}"#);
    check(LeadersIndex {}, r#""LeadersIndex""#, r#"{"Index":7}"#);
    check(Writers { volume }, r#"{"Writers":{"volume":$VOLUME}}"#, r#"{"Writers":["app"]}"#);
    check(Heartbeats { hosts: ["a".into()].into() }, r#"{"Heartbeats":["a"]}"#, r#"{"Silent":{"b":7}}"#);
    check(
        BeatSenders { hosts: value(r#"{"a":[["10.0.0.7:9",5]]}"#) },
        r#"{"BeatSenders":{"a":[["10.0.0.7:9",5]]}}"#,
        r#"{"SharedHosts":{"a":["10.0.0.7","10.0.0.8"]}}"#,
    );
    check(Enforce { index: LogIndex(7) }, r#"{"Enforce":7}"#, r#"{"Enforced":true}"#);
    check(Vacate { volume }, r#"{"Vacate":{"volume":$VOLUME}}"#, r#""Ok""#);
    check(
        Readers { volume, only: None },
        r#"{"Readers":{"volume":$VOLUME,"only":null}}"#,
        r#"{"Readers":{"all":["a","n1"],"of_snapshots":["n1"],"is_complete":true}}"#,
    );
    check(Deactivate { volume, only: None }, r#"{"Deactivate":{"volume":$VOLUME,"only":null}}"#, r#""Ok""#);
    check(Fence { volume, index: LogIndex(9) }, r#"{"Fence":{"volume":$VOLUME,"index":9}}"#, r#""Ok""#);
    check(
        Dismiss { volume, client: "app".into() },
        r#"{"Dismiss":{"volume":$VOLUME,"client":"app"}}"#,
        r#""Ok""#,
    );
    check(HowStored { volume }, r#"{"Stored":$VOLUME}"#, r#"{"Stored":{"on_device":true,"written":8}}"#);
    let growing = concat!(
        r#"{"Growing":{"member":$MEMBER,"obstacle":{"Room":"full"},"warning":null,"#,
        r#""growth":{"size":1,"ready":2,"done":3,"total":4,"failure":null}}}"#
    );
    for (task, word) in [
        (ResizeStep::Look, "Look"),
        (ResizeStep::Begin, "Begin"),
        (ResizeStep::GoOn, "GoOn"),
        (ResizeStep::GiveUp, "GiveUp"),
    ] {
        let sent = r#"{"Grow":{"volume":$VOLUME,"size":9,"task":"$TASK"}}"#.replace("$TASK", word);
        check(Grow { volume, size: 9, task }, &sent, growing);
    }
}

#[test]
fn calls_of_a_reservation_keep_their_lines() {
    let report = concat!(
        r#"{"Space":{"member":$MEMBER,"obstacle":null,"room":{"path":"/s","most":3,"spare":2,"modest":1,"#,
        r#""advice":"free some","remark":null},"pending":9,"growth":null}}"#
    );
    let store = r#"{"id":1,"size":9}"#;
    let steps = [r#""Look""#, r#"{"Begin":$S}"#, r#"{"GoOn":$S}"#, r#"{"Cancel":9}"#];
    for step in steps.map(|step| step.replace("$S", store)) {
        let sent = r#"{"Reserve":{"volume":$VOLUME,"known":5,"step":$STEP}}"#.replace("$STEP", &step);
        check(Reserve { volume: value("$VOLUME"), known: value("5"), step: value(&step) }, &sent, report);
    }
}

#[test]
fn calls_of_an_adoption_keep_their_lines() {
    check(
        AdoptMeasure { file_stem: "db".into(), data: "/dev/sdb".into() },
        r#"{"Adopt":{"Measure":["db","/dev/sdb"]}}"#,
        r#"{"Adopted":{"Measured":[{"size":8192,"left_out":512,"block_size":4096},"/db.meta"]}}"#,
    );
    check(
        AdoptLook { location: value("$LOCATION") },
        r#"{"Adopt":{"Look":$LOCATION}}"#,
        r#"{"Adopted":{"Found":$FINDINGS}}"#,
    );
    check(
        AdoptHash { location: value("$LOCATION"), from: 1, len: 2, piece: 3 },
        r#"{"Adopt":{"Hash":[$LOCATION,1,2,3]}}"#,
        r#"{"Adopted":{"Hashes":["ab"]}}"#,
    );
    check(
        AdoptTake { location: value("$LOCATION"), side: value("$SIDE"), overwrite: true },
        r#"{"Adopt":{"Take":[$LOCATION,$SIDE,true]}}"#,
        r#"{"Adopted":"Done"}"#,
    );
    check(AdoptUndo { new: value("$NEW") }, r#"{"Adopt":{"Undo":$NEW}}"#, r#"{"Adopted":"Done"}"#);
}

#[test]
fn calls_of_a_release_keep_their_lines() {
    let volume = VOLUME;
    check(Clients { volume }, r#"{"Release":{"Clients":$VOLUME}}"#, r#"{"Released":{"Clients":["app"]}}"#);
    check(ReleaseLook { volume }, r#"{"Release":{"Look":$VOLUME}}"#, r#"{"Released":"Done"}"#);
    check(
        ReleaseLeave { volume, parting: value("$PARTING") },
        r#"{"Release":{"Leave":[$VOLUME,$PARTING]}}"#,
        r#"{"Released":"Done"}"#,
    );
    let remains = check(
        ReleaseRemains { name: "db".into() },
        r#"{"Release":{"Remains":"db"}}"#,
        r#"{"Released":{"Remains":{"volume":$VOLUME,"stage":{"Leaving":$PARTING},"reign":4}}}"#,
    );
    assert_eq!(remains.unwrap().reign, Some(Reign(4)));
    assert!(check(
        ReleaseReturn { name: "db".into(), volume, known: LogIndex(9) },
        r#"{"Release":{"Return":["db",$VOLUME,9]}}"#,
        r#"{"Released":{"Replica":{"returns":true}}}"#,
    ));
}

#[test]
fn calls_of_a_verification_keep_their_lines() {
    let volume = VOLUME;
    let record = r#"{"Verify":{"Ok":{"Record":$RECORD}}}"#;
    let none = r#"{"Verify":{"Ok":{"Record":null}}}"#;
    check(
        VerifyBegin { volume, wanted: value("$WANTED") },
        r#"{"Verify":[$VOLUME,{"Begin":$WANTED}]}"#,
        record,
    );
    check(VerifyStop { volume }, r#"{"Verify":[$VOLUME,"Stop"]}"#, record);
    check(VerifyShow { volume }, r#"{"Verify":[$VOLUME,"Show"]}"#, none);
    check(
        VerifyAccept { volume },
        r#"{"Verify":[$VOLUME,"Accept"]}"#,
        r#"{"Verify":{"Ok":{"Accepted":[{"offset":8192,"length":4096}]}}}"#,
    );
    check(VerifyKeep { volume, record: value("$RECORD") }, r#"{"Verify":[$VOLUME,{"Keep":$RECORD}]}"#, none);
    check(
        VerifyAllocation { volume, from: 5 },
        r#"{"Verify":[$VOLUME,{"Allocation":5}]}"#,
        r#"{"Verify":{"Ok":{"Allocation":{"data":[[5,7]],"until":9}}}}"#,
    );
}

#[test]
fn the_calls_about_turns_and_room_keep_their_lines() {
    let wanted = r#"{"volume":"db","size":4096,"replicas":[],"durability":"flush","sharing":"shared"}"#;
    let wish = format!(r#"{{"wanted":{wanted},"by":$MEMBER,"ticket":$VOLUME,"resumes":false}}"#);
    let granted = r#"{"Turn":{"replicas":["n1"],"known":5}}"#;
    check(AskTurn { wish: value(&wish) }, &format!(r#"{{"AskTurn":{wish}}}"#), granted);
    check(EndTurn { ticket: 7, pauses: true }, r#"{"EndTurn":{"ticket":7,"pauses":true}}"#, r#""Ok""#);
    let claim = ClaimRoom { volume: "db".into(), pool: None, size: 10, bytes: 9 };
    check(claim, r#"{"ClaimRoom":{"volume":"db","pool":null,"size":10,"bytes":9}}"#, r#""Ok""#);
}

#[test]
fn refusals_keep_their_lines() {
    #[track_caller]
    fn refuses<C: Call>(line: &str) {
        let refusal = RefusalKind::InUse.with("no");
        assert_eq!(serde_json::to_string(&C::REFUSAL.answer(refusal.clone())).unwrap(), expand(line));
        assert_eq!(decode::<C>(expand(line).as_bytes(), "n2").err(), Some(CallError::Refused(refusal)));
    }
    refuses::<Move>(r#"{"Refused":$REFUSAL}"#);
    refuses::<AdoptTake>(r#"{"Adopted":{"Refused":$REFUSAL}}"#);
    refuses::<ReleaseLook>(r#"{"Released":{"Refused":$REFUSAL}}"#);
    refuses::<VerifyShow>(r#"{"Verify":{"Err":$REFUSAL}}"#);
}

#[test]
fn an_unknown_call_is_told_apart_from_a_refused_and_an_unanswered_one() {
    let without_kind = br#"{"Refused":"no"}"#;
    assert!(matches!(decode::<Move>(without_kind, "n2"), Err(CallError::Refused(_))));
    assert!(matches!(decode::<Examine>(without_kind, "n2"), Err(CallError::Unknown(_))));
    assert!(matches!(decode::<VerifyShow>(without_kind, "n2"), Err(CallError::Unknown(_))));
    assert!(matches!(decode::<Prepare>(br#""Ok""#, "n2"), Err(CallError::Unknown(_))));
    assert!(matches!(decode::<Move>(b"", "n2"), Err(CallError::Unanswered(_))));
}
