//! Tests of the control plane's encoding: every value on disk or on the wire survives a round trip, any flipped bit is
//! detected, and the envelope has exactly the documented bytes.

use std::collections::{BTreeSet, VecDeque};
use std::fmt::Debug;
use std::io;
use std::time::Duration;

use blkrepl_cluster::codec::*;
use blkrepl_cluster::command::{Applied, ClusterOp, Command, Leadership, Prepared, RequestId};
use blkrepl_cluster::fixture::{Cluster, VOL};
use blkrepl_cluster::health::{FindingKey, FindingKind, HealthOp, OpenFinding, Subject};
use blkrepl_cluster::history;
use blkrepl_cluster::lease::LeaseGrant;
use blkrepl_cluster::level::{Level, Speaks};
use blkrepl_cluster::state::{
    Attachment, ClusterState, DatabaseId, FIRST_VOLUMES_MAX, NAME_LEN_MAX, NODES_MAX, NodeAddrs, NodeKind,
    NodeRecord, PROPOSALS_REMEMBERED_MAX, VolumeRecord,
};
use blkrepl_core::types::{
    ClusterId, Durability, Epoch, Geometry, Health, Incarnation, LineageFork, LineageId, LogIndex, Member,
    NodeId, Proposal, ProposalId, ProposalKind, REPLICAS_MAX, Reign, ReplicaReport, SuperblockTrust,
    VolumeId, VolumeSettings,
};
use openraft::raft::{AppendEntriesRequest, AppendEntriesResponse, VoteRequest, VoteResponse};
use openraft::{CommittedLeaderId, EntryPayload, Membership};
use proptest::collection::vec;
use proptest::option;
use proptest::prelude::*;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::io::AsyncWriteExt;

use crate::rpc::{
    Attempt, Changes, Renewal, ReplyBody, RequestBody, RpcReply, RpcRequest, Sender, read_frame, write_frame,
};
use crate::type_config::{Entry, LogId, RaftNode, Response, SnapshotMeta, StoredMembership, Vote};

fn run() -> impl Strategy<Value = Incarnation> {
    any::<(u64, u64)>().prop_map(|(boot, nonce)| Incarnation { boot, nonce })
}

fn member() -> impl Strategy<Value = Member> {
    (any::<u64>(), run()).prop_map(|(node, incarnation)| Member { node: NodeId(node), incarnation })
}

fn time() -> impl Strategy<Value = Duration> {
    (any::<u64>(), 0u32..1_000_000_000).prop_map(|(s, n)| Duration::new(s, n))
}

fn volume() -> impl Strategy<Value = VolumeId> {
    any::<u128>().prop_map(VolumeId)
}

fn volume_and_epoch() -> impl Strategy<Value = (VolumeId, Epoch)> {
    (volume(), any::<u64>().prop_map(Epoch))
}

fn settings() -> impl Strategy<Value = VolumeSettings> {
    (any::<(bool, u32, u32)>(), time(), time(), time()).prop_map(
        |((always, intent_regions_max, resync_window_bytes), peer_timeout, disk_timeout, budget)| {
            VolumeSettings {
                durability: if always { Durability::Always } else { Durability::Flush },
                peer_timeout,
                disk_timeout,
                intent_regions_max,
                resync_window_bytes,
                resync_latency_budget: budget,
                checksums: false,
            }
        },
    )
}

fn addrs() -> impl Strategy<Value = NodeAddrs> {
    (".{0,9}", ".{0,9}", ".{0,9}").prop_map(|(control, peer, nbd)| NodeAddrs {
        control,
        peer,
        nbd,
        second: String::new(),
    })
}

fn record() -> impl Strategy<Value = NodeRecord> {
    (any::<(u64, bool, u128, u128)>(), ".{0,9}", addrs(), option::of(run())).prop_map(
        |((id, data, database, os_boot), name, addrs, incarnation)| NodeRecord {
            id: NodeId(id),
            name,
            kind: if data { NodeKind::Data } else { NodeKind::Witness },
            addrs,
            database: DatabaseId(database),
            incarnation,
            os_boot,
        },
    )
}

fn proposal() -> impl Strategy<Value = Proposal> {
    let kind = (0u8..7, member()).prop_map(|(kind, m)| match kind {
        0 => ProposalKind::Remove(m),
        1 => ProposalKind::Join(m),
        2 => ProposalKind::Move(m),
        3 => ProposalKind::Demote,
        4 => ProposalKind::HandOver(m),
        5 => ProposalKind::Drop(m),
        _ => ProposalKind::Bump,
    });
    (any::<u64>(), volume_and_epoch(), member(), kind).prop_map(|(id, (volume, expected_epoch), by, kind)| {
        Proposal { id: ProposalId(id), volume, expected_epoch, by, kind }
    })
}

/// The commands about nodes and the cluster.
fn node_op() -> BoxedStrategy<ClusterOp> {
    prop_oneof![
        (any::<u128>(), time(), vec(record(), 0..4)).prop_map(|(cluster, lease, nodes)| {
            ClusterOp::InitCluster { cluster: ClusterId(cluster), lease, nodes }
        }),
        (member(), any::<u128>(), addrs()).prop_map(|(m, os_boot, addrs)| ClusterOp::Register {
            node: m.node,
            incarnation: m.incarnation,
            os_boot,
            addrs
        }),
        record().prop_map(ClusterOp::AddNode),
        (member(), any::<u64>(), option::of(".{0,9}"), ".{0,9}").prop_map(|(by, time_ms, name, text)| {
            let entry =
                history::Entry { time_ms, kind: history::EntryKind::Command, node: "n1".into(), name, text };
            ClusterOp::History(history::Report { by, entries: vec![(time_ms, entry)] })
        }),
        any::<u64>().prop_map(|node| ClusterOp::RemoveNode { node: NodeId(node) }),
        (volume(), ".{0,9}", option::of(".{0,9}")).prop_map(|(volume, name, thin)| {
            use blkrepl_cluster::pools::{Backing, Location, PoolOp};
            let pool =
                Location::Pool { name: name.clone(), backing: Backing::Lvm { group: name.clone(), thin } };
            let locations = [(NodeId(1), pool), (NodeId(2), Location::Disk(name.clone()))].into();
            ClusterOp::Pool(PoolOp::Reserve { volume, home: name, locations })
        }),
        (volume(), any::<(u64, Option<u64>)>(), ".{0,9}", option::of(".{0,9}")).prop_map(
            |(volume, (time, interval_s), place, failure)| {
                use blkrepl_cluster::state::backups::{BackupOp, BackupRun};
                ClusterOp::Backup(BackupOp::Record {
                    volume,
                    run: BackupRun { time, place },
                    failure,
                    interval_s,
                })
            }
        ),
        (volume(), ".{0,9}", option::of(".{0,9}")).prop_map(|(volume, key, value)| {
            ClusterOp::Label(blkrepl_cluster::labels::LabelOp { volume, change: [(key, value)].into() })
        }),
        time().prop_map(|lease| ClusterOp::SetLease { lease }),
        (0..=u32::from(Level::NEWEST))
            .prop_map(|level| ClusterOp::RaiseLevel(Level::try_from(level).unwrap())),
    ]
    .boxed()
}

/// The commands about health, which only a named body can hold.
fn health_op() -> impl Strategy<Value = ClusterOp> {
    (prop::sample::select(FindingKind::ALL), volume(), any::<(u64, bool)>(), ".{0,9}").prop_map(
        |(kind, volume, (node, accepted), text)| {
            let key = FindingKey { kind, subject: Subject::Replica(volume, NodeId(node)) };
            let begun = vec![OpenFinding::new(key.clone(), text.clone(), &text, &text)];
            ClusterOp::Health(match accepted {
                true => HealthOp::Accept { risk: key, accepted },
                false => HealthOp::Record { begun, ended: vec![key] },
            })
        },
    )
}

proptest! {
    #[test]
    fn commands_about_health_come_back(op in health_op()) {
        prop_assert_eq!(decode::<ClusterOp>(&encode(&op).unwrap()), Ok(op));
    }
}

#[test]
fn a_schedule_comes_back_in_its_command_and_in_the_state() {
    use blkrepl_cluster::{Schedule, ScheduleOp};
    let schedule = Schedule {
        service: None,
        volumes: vec![VOL],
        keep: "24x1h,3x1mo".parse().unwrap(),
        freeze: true,
        since: 9,
    };
    let mut c = Cluster::pair();
    c.must(ClusterOp::RaiseLevel(Level::SNAPSHOTS));
    for op in [ScheduleOp::Remove(vec![VOL]), ScheduleOp::Set(schedule)].map(ClusterOp::Schedule) {
        assert_eq!(decode::<ClusterOp>(&encode(&op).unwrap()), Ok(op.clone()));
        c.must(op);
    }
    assert_eq!(decode::<ClusterState>(&encode(&c.state).unwrap()), Ok(c.state));
}

/// The commands about volumes.
fn volume_op() -> BoxedStrategy<ClusterOp> {
    let geometry = (1u64..1 << 20, 16u32..=26)
        .prop_map(|(blocks, region)| Geometry::new(blocks * 4096, 4096, 1 << region).unwrap());
    let node = || any::<u64>().prop_map(NodeId);
    let prepared = (member(), any::<u64>()).prop_map(|(member, size)| Prepared { member, size });
    let role = (volume_and_epoch(), member(), any::<bool>());
    let names = (".{0,9}", option::of(".{0,9}"));
    prop_oneof![
        (volume(), names, geometry, settings(), vec(node(), 0..4), member(), any::<u128>()).prop_map(
            |(id, (name, home), geometry, settings, replicas, first, lineage)| ClusterOp::CreateVolume {
                id,
                name,
                geometry,
                settings,
                replicas,
                first,
                lineage: LineageId(lineage),
                home
            }
        ),
        (volume(), ".{0,9}", ".{0,9}").prop_map(|(volume, from, to)| ClusterOp::RenameVolume {
            volume,
            from,
            to
        }),
        volume_and_epoch().prop_map(|(volume, expected_epoch)| ClusterOp::DeleteVolume {
            volume,
            expected_epoch,
            clears: false
        }),
        (volume_and_epoch(), node(), any::<bool>()).prop_map(|((volume, expected_epoch), node, add)| {
            if add {
                ClusterOp::AddReplica { volume, expected_epoch, node }
            } else {
                ClusterOp::RemoveReplica { volume, expected_epoch, node }
            }
        }),
        proposal().prop_map(ClusterOp::Propose),
        (role, any::<bool>()).prop_map(|(((volume, expected_epoch), to, operator), restarted)| {
            if restarted {
                ClusterOp::PromoteRestarted { volume, expected_epoch, to, operator }
            } else {
                ClusterOp::Promote { volume, expected_epoch, to, operator }
            }
        }),
        (volume_and_epoch(), member(), any::<(u128, u64)>()).prop_map(
            |((volume, expected_epoch), to, (lineage, fork))| ClusterOp::ForcePromote {
                volume,
                expected_epoch,
                to,
                lineage: LineageId(lineage),
                fork_epoch: Epoch(fork)
            }
        ),
        (volume_and_epoch(), any::<u64>(), vec(prepared, 0..3)).prop_map(
            |((volume, expected_epoch), size, prepared)| ClusterOp::Resize {
                volume,
                expected_epoch,
                size,
                prepared
            }
        ),
        (volume_and_epoch(), settings()).prop_map(|((volume, expected_epoch), settings)| {
            ClusterOp::ChangeSettings { volume, expected_epoch, settings }
        }),
        client_op(),
    ]
    .boxed()
}

/// The commands about clients.
fn client_op() -> impl Strategy<Value = ClusterOp> {
    let fields = (volume(), ".{0,9}", member(), any::<u64>(), 0..4);
    fields.prop_map(|(volume, client, by, index, which)| match which {
        0 => {
            let tenure = (index % 3 > 0).then_some(index);
            let writes = index % 3 > 1;
            ClusterOp::Attach { volume, client, by, tenure, writes }
        }
        1 => ClusterOp::Evict { volume, client },
        2 => ClusterOp::Share { volume, shared: index % 2 == 0 },
        _ => {
            let attachment = Attachment { client, index: LogIndex(index) };
            ClusterOp::Detach { volume, attachment, by }
        }
    })
}

fn command() -> impl Strategy<Value = Command> {
    let request = (member(), option::of(volume()), any::<u64>()).prop_map(|(m, volume, number)| RequestId {
        node: m.node,
        incarnation: m.incarnation,
        volume,
        number,
    });
    let under = any::<(u64, u64)>().prop_map(|(term, node)| Leadership { term, node: NodeId(node) });
    (request, option::of(under), prop_oneof![node_op(), volume_op()], any::<Option<u64>>())
        .prop_map(|(request, only_under, op, time_ms)| Command { request, only_under, op, time_ms })
}

fn applied() -> impl Strategy<Value = Applied> {
    prop_oneof![
        any::<(u64, Option<u64>)>()
            .prop_map(|(index, epoch)| Applied::Done { index: LogIndex(index), epoch: epoch.map(Epoch) }),
        ".{0,30}".prop_map(|text| Applied::Refused(blkrepl_cluster::Refused::Sentence(text))),
    ]
}

fn log_id() -> impl Strategy<Value = LogId> {
    any::<(u64, u64, u64)>()
        .prop_map(|(term, node, index)| LogId::new(CommittedLeaderId::new(term, node), index))
}

fn vote() -> impl Strategy<Value = Vote> {
    any::<(u64, u64, bool)>().prop_map(|(term, node, sure)| {
        if sure { Vote::new_committed(term, node) } else { Vote::new(term, node) }
    })
}

fn membership() -> impl Strategy<Value = Membership<u64, RaftNode>> {
    (vec((1u64..9, any::<u128>(), ".{0,9}"), 1..5), any::<bool>()).prop_map(|(nodes, joint)| {
        let nodes: std::collections::BTreeMap<u64, RaftNode> = nodes
            .into_iter()
            .map(|(id, database, addr)| (id, RaftNode { database: DatabaseId(database), addr }))
            .collect();
        let all: BTreeSet<u64> = nodes.keys().copied().collect();
        let first: BTreeSet<u64> = all.iter().copied().take(1).collect();
        Membership::new(if joint { vec![first, all] } else { vec![all] }, nodes)
    })
}

fn entry() -> impl Strategy<Value = Entry> {
    let payload = prop_oneof![
        1 => Just(EntryPayload::Blank),
        3 => command().prop_map(EntryPayload::Normal),
        1 => (command(), vec(command(), 0..3))
            .prop_map(|(outer, all)| EntryPayload::Normal(Command { op: ClusterOp::Batch(all), ..outer })),
        1 => membership().prop_map(EntryPayload::Membership),
    ];
    (log_id(), payload).prop_map(|(log_id, payload)| Entry { log_id, payload })
}

fn snapshot_meta() -> impl Strategy<Value = SnapshotMeta> {
    (option::of(log_id()), option::of(log_id()), membership(), ".{0,9}").prop_map(
        |(last_log_id, at, membership, snapshot_id)| SnapshotMeta {
            last_log_id,
            last_membership: StoredMembership::new(at, membership),
            snapshot_id,
        },
    )
}

fn sender() -> impl Strategy<Value = Sender> {
    (any::<Option<u128>>(), member(), any::<u128>()).prop_map(|(cluster, m, database)| Sender {
        cluster: cluster.map(ClusterId),
        node: m.node,
        database: DatabaseId(database),
        incarnation: m.incarnation,
    })
}

fn replica_report() -> impl Strategy<Value = ReplicaReport> {
    let trust = [SuperblockTrust::Sound, SuperblockTrust::Doubtful, SuperblockTrust::None];
    let numbers = any::<(u64, u64, u128, bool, bool, bool)>();
    (prop::sample::select(trust.to_vec()), numbers, option::of(run())).prop_map(
        |(trust, (epoch, reign, lineage, inconsistent, clean, same_os_boot), member)| ReplicaReport {
            trust,
            epoch: Epoch(epoch),
            reign: Reign(reign),
            lineage: LineageId(lineage),
            member,
            inconsistent,
            clean,
            same_os_boot,
        },
    )
}

fn renewal() -> impl Strategy<Value = Renewal> {
    let health = prop_oneof![Just(Health::Healthy), ".{0,20}".prop_map(Health::Unhealthy)];
    (member(), any::<u64>(), vec((volume(), health, replica_report()), 0..4))
        .prop_map(|(member, nonce, volumes)| Renewal { member, nonce, volumes })
}

fn grant() -> impl Strategy<Value = LeaseGrant> {
    (member(), any::<(u64, u64)>(), time(), vec(volume(), 0..3)).prop_map(
        |(m, (nonce, applied), length, excluded)| LeaseGrant {
            node: m.node,
            incarnation: m.incarnation,
            nonce,
            length,
            excluded,
            applied: LogIndex(applied),
        },
    )
}

fn request() -> impl Strategy<Value = RpcRequest> {
    let append = (vote(), option::of(log_id()), vec(entry(), 0..3), option::of(log_id())).prop_map(
        |(vote, prev_log_id, entries, leader_commit)| {
            RequestBody::Append(AppendEntriesRequest { vote, prev_log_id, entries, leader_commit })
        },
    );
    let body = prop_oneof![
        any::<bool>().prop_map(|ended| if ended { RequestBody::Ended } else { RequestBody::Identify }),
        append,
        (vote(), option::of(log_id()))
            .prop_map(|(vote, last)| RequestBody::Vote(VoteRequest::new(vote, last))),
        (vote(), snapshot_meta(), vec(any::<u8>(), 0..99))
            .prop_map(|(vote, meta, data)| RequestBody::Snapshot { vote, meta, data }),
        command().prop_map(RequestBody::Submit),
        renewal().prop_map(RequestBody::Renew),
        vec(command(), 0..3).prop_map(RequestBody::SubmitAll),
        (renewal(), any::<u64>(), vec(volume(), 0..3))
            .prop_map(|(renewal, since, gone)| RequestBody::RenewChanged(renewal, Changes { since, gone })),
        (vote(), snapshot_meta(), any::<(u64, bool)>(), vec(any::<u8>(), 0..99)).prop_map(
            |(vote, meta, (offset, is_last), data)| RequestBody::SnapshotPiece {
                vote,
                meta,
                offset,
                is_last,
                data
            }
        ),
        vec(any::<u8>(), 0..99).prop_map(RequestBody::Admin),
    ];
    let to =
        option::of(any::<(u64, u128)>().prop_map(|(node, database)| (NodeId(node), DatabaseId(database))));
    (sender(), to, body).prop_map(|(from, to, body)| RpcRequest { from, to, body })
}

fn reply() -> impl Strategy<Value = RpcReply> {
    let appended = (0u8..4, option::of(log_id()), vote()).prop_map(|(kind, matching, vote)| match kind {
        0 => AppendEntriesResponse::Success,
        1 => AppendEntriesResponse::PartialSuccess(matching),
        2 => AppendEntriesResponse::Conflict,
        _ => AppendEntriesResponse::HigherVote(vote),
    });
    let voted = (vote(), any::<bool>(), option::of(log_id()))
        .prop_map(|(vote, vote_granted, last_log_id)| VoteResponse { vote, vote_granted, last_log_id });
    let text = || ".{0,30}";
    let body = prop_oneof![
        Just(()).prop_map(|()| ReplyBody::Identity),
        appended.prop_map(ReplyBody::Append),
        voted.prop_map(ReplyBody::Vote),
        vote().prop_map(ReplyBody::Snapshot),
        applied().prop_map(ReplyBody::Applied),
        text().prop_map(ReplyBody::Declined),
        grant().prop_map(ReplyBody::Grant),
        vec(any::<u8>(), 0..99).prop_map(ReplyBody::Admin),
        any::<Option<u64>>().prop_map(|leader| ReplyBody::NotLeader(leader.map(NodeId))),
        text().prop_map(ReplyBody::Refused),
        text().prop_map(ReplyBody::Failed),
        run().prop_map(ReplyBody::Outdated),
        (applied(), text()).prop_map(|(applied, why)| {
            ReplyBody::Attempts(vec![Attempt::Applied(applied), Attempt::Uncertain(why)])
        }),
        any::<bool>().prop_map(|all| if all { ReplyBody::ReportAll } else { ReplyBody::PieceTaken }),
        any::<(u32, u32)>().prop_map(|(oldest, newest)| ReplyBody::Speaks(Speaks { oldest, newest })),
    ];
    (sender(), body).prop_map(|(from, body)| RpcReply { from, body })
}

/// Checks that the value survives a round trip in the compact and the named format, and that a flipped bit, a
/// truncation and an extra byte are each detected.
fn survives<T: Serialize + DeserializeOwned + Debug>(value: &T, at: prop::sample::Index) {
    let bytes = encode(value).unwrap();
    let named = encode_as(NAMED, value).unwrap();
    assert!(bytes[0] == COMPACT || bytes == named);
    for bytes in [bytes, named] {
        survives_as(value, &bytes, at);
    }
}

fn survives_as<T: Serialize + DeserializeOwned + Debug>(value: &T, bytes: &[u8], at: prop::sample::Index) {
    let read: T = decode(bytes).unwrap();
    assert_eq!(format!("{read:?}"), format!("{value:?}"));
    assert_eq!(encode_as(bytes[0], &read).unwrap(), bytes);
    let bit = at.index(bytes.len() * 8);
    let mut bad = bytes.to_vec();
    bad[bit / 8] ^= 1 << (bit % 8);
    assert!(decode::<T>(&bad).is_err(), "bit {bit}");
    assert!(decode::<T>(&bytes[..bit / 8]).is_err(), "cut at {}", bit / 8);
    bad[bit / 8] ^= 1 << (bit % 8);
    bad.push(0);
    assert!(decode::<T>(&bad).is_err(), "a byte more");
}

/// Reads frames until the stream ends or one of them cannot be read.
async fn read_all(stream: &mut (impl tokio::io::AsyncRead + Unpin)) -> (Vec<Vec<u8>>, bool) {
    let mut frames = Vec::new();
    loop {
        match read_frame::<Vec<u8>>(stream).await {
            Ok(Some(Ok(frame))) => frames.push(frame),
            Ok(Some(Err(_))) => return (frames, false),
            Ok(None) => return (frames, true),
            Err(e) => panic!("{e}"),
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn commands_and_their_results_come_back(
        command in command(), applied in applied(), at in any::<prop::sample::Index>(),
    ) {
        survives(&command, at);
        prop_assert_eq!(decode(&encode(&command).unwrap()), Ok(command));
        survives(&Response::Applied(applied.clone()), at);
        prop_assert_eq!(decode(&encode(&applied).unwrap()), Ok(applied));
    }

    #[test]
    fn what_raft_keeps_comes_back(
        entry in entry(), meta in snapshot_meta(), vote in vote(), at in any::<prop::sample::Index>(),
    ) {
        survives(&entry, at);
        survives(&(meta, vec![1u8, 2, 3]), at);
        survives(&vote, at);
    }

    #[test]
    fn messages_come_back(request in request(), reply in reply(), at in any::<prop::sample::Index>()) {
        survives(&request, at);
        survives(&reply, at);
    }

    /// Builds the expected bytes by hand: the header, and the body in little-endian integers of fixed width.
    #[test]
    fn the_bytes_are_the_documented_ones(
        number in any::<u64>(), flag in any::<bool>(), maybe in any::<Option<u32>>(), text in ".{0,20}",
        list in vec(any::<u16>(), 0..9),
    ) {
        let mut body = number.to_le_bytes().to_vec();
        body.push(u8::from(flag));
        body.push(u8::from(maybe.is_some()));
        body.extend(maybe.iter().flat_map(|value| value.to_le_bytes()));
        body.extend((text.len() as u64).to_le_bytes());
        body.extend(text.as_bytes());
        body.extend((list.len() as u64).to_le_bytes());
        body.extend(list.iter().flat_map(|value| value.to_le_bytes()));
        let mut expected = vec![2];
        expected.extend(u32::try_from(body.len()).unwrap().to_le_bytes());
        let crc = crc32fast::hash(&[&expected[..], &body].concat());
        expected.extend(crc.to_le_bytes());
        expected.extend(&body);
        prop_assert_eq!(encode(&(number, flag, maybe, text, list)).unwrap(), expected);
    }

    /// A body with a valid checksum but arbitrary content must not cause a panic. If it decodes, the value must survive
    /// another round trip.
    #[test]
    fn forged_bodies_are_refused_or_can_be_written_again(
        command in command(), edits in vec((any::<prop::sample::Index>(), any::<u8>()), 0..5),
        len in option::of(0usize..300),
    ) {
        let mut bytes = encode(&command).unwrap();
        bytes.resize(len.map_or(bytes.len(), |len| HEADER_LEN + len), 0x5a);
        let body = bytes.len() - HEADER_LEN;
        if body > 0 {
            for (at, value) in edits {
                bytes[HEADER_LEN + at.index(body)] = value;
            }
        }
        bytes[1..5].copy_from_slice(&u32::try_from(body).unwrap().to_le_bytes());
        let crc = checksum(&bytes[..5], &bytes[HEADER_LEN..]);
        bytes[5..9].copy_from_slice(&crc.to_le_bytes());
        if let Ok(read) = decode::<Command>(&bytes) {
            prop_assert_eq!(decode(&encode(&read).unwrap()), Ok(read));
        }
    }

    /// Frames arrive in pieces of any size, and the connection ends at any byte. Every complete frame is read, in
    /// order. An end between two frames or within a header is a normal end; within a body it is an error.
    #[test]
    fn a_stream_that_ends_anywhere_gives_what_arrived_whole(
        frames in vec(vec(any::<u8>(), 0..60), 0..5), end in any::<prop::sample::Index>(), piece in 1usize..40,
    ) {
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        let mut stream = Vec::new();
        let mut ends = vec![0];
        for frame in &frames {
            runtime.block_on(write_frame(&mut stream, frame)).unwrap();
            ends.push(stream.len());
        }
        stream.truncate(end.index(stream.len() + 1));
        let whole = ends.iter().filter(|end| **end <= stream.len()).count() - 1;
        let rest = stream.len() - ends[whole];
        let (read, ended_well) = runtime.block_on(async {
            let (mut sending, mut receiving) = tokio::io::duplex(piece);
            let send = async {
                for piece in stream.chunks(piece) {
                    sending.write_all(piece).await?;
                }
                drop(sending);
                Ok::<_, io::Error>(())
            };
            tokio::join!(read_all(&mut receiving), send).0
        });
        prop_assert_eq!(&read, &frames[..whole]);
        prop_assert_eq!(ended_well, rest < HEADER_LEN);
    }
}

#[test]
fn a_value_that_is_too_long_is_not_written() {
    let longest = vec![0u8; BODY_LEN_MAX - 8];
    assert_eq!(decode::<Vec<u8>>(&encode(&longest).unwrap()), Ok(longest));
    assert!(matches!(
        encode(&vec![0u8; BODY_LEN_MAX - 7]),
        Err(CodecError::Body(_) | CodecError::TooLong(_))
    ));
}

/// Frames that the first release wrote: cluster states, log entries, requests and replies, in one file each.
const RELEASED: [(&str, &[u8]); 4] = [
    ("states", include_bytes!("released/states")),
    ("entries", include_bytes!("released/entries")),
    ("requests", include_bytes!("released/requests")),
    ("replies", include_bytes!("released/replies")),
];

/// Reads whole frames of one type and writes them again.
fn rewritten<T: Serialize + DeserializeOwned>(mut frames: &[u8]) -> Vec<u8> {
    let mut out = Vec::new();
    while let Some((header, rest)) = frames.split_first_chunk::<HEADER_LEN>() {
        let header = decode_header(header).unwrap();
        let (body, rest) = rest.split_at(header.len);
        out.extend(encode(&decode_body::<T>(header, body).unwrap()).unwrap());
        frames = rest;
    }
    out
}

/// Values that the first release knows must keep their encoding, so that it can share a cluster with this release.
#[test]
fn what_the_first_release_knows_keeps_the_bytes_that_it_gave_it() {
    for (name, frames) in RELEASED {
        let again = match name {
            "states" => rewritten::<ClusterState>(frames),
            "entries" => rewritten::<Entry>(frames),
            "requests" => rewritten::<RpcRequest>(frames),
            _ => rewritten::<RpcReply>(frames),
        };
        assert!(again == frames, "{name} have other bytes");
    }
}

#[test]
fn a_second_address_needs_a_named_body_and_one_address_is_written_as_before() {
    let one = NodeAddrs { control: "a:1".into(), ..NodeAddrs::default() };
    let two = NodeAddrs { second: "b".into(), ..one.clone() };
    assert_eq!(encode(&one), encode(&("a:1", "", "")));
    let bytes = encode(&two).unwrap();
    assert_eq!((bytes[0], decode(&bytes)), (NAMED, Ok(two)));
}

/// In a named body, a reader ignores unknown fields, and takes the default for missing fields.
#[test]
fn a_named_body_is_read_by_releases_that_know_more_or_less() {
    #[derive(Debug, PartialEq, serde::Serialize, serde::Deserialize)]
    struct Less {
        id: u128,
    }
    #[derive(Debug, PartialEq, serde::Serialize, serde::Deserialize)]
    struct More {
        id: u128,
        #[serde(default, with = "later")]
        since: Option<String>,
    }
    let id = u128::MAX;
    let since = Some("2".into());
    let more = encode(&More { id, since }).unwrap();
    assert_eq!(more[0], NAMED);
    assert_eq!(decode(&more), Ok(Less { id }));
    let less = Less { id };
    for bytes in [encode(&less).unwrap(), encode_as(NAMED, &less).unwrap()] {
        assert_eq!(decode(&bytes), Ok(More { id, since: None }));
    }
    // While the new field has its default, the encoding is that of the first release.
    assert_eq!(encode(&More { id, since: None }), encode(&less));
}

/// A state with the maximum of nodes, volumes and remembered results, each result being a long refusal.
#[test]
fn the_largest_state_fits_an_envelope_with_names() {
    let mut state = Cluster::pair().state;
    let node = state.nodes[&NodeId(1)].clone();
    let volume = state.volumes[&VOL].clone();
    let request = |node: u64, volume, number| {
        let incarnation = Incarnation { boot: u64::MAX, nonce: u64::MAX };
        let request = RequestId { node: NodeId(node), incarnation, volume, number };
        (request, Applied::Refused(blkrepl_cluster::Refused::Sentence("x".repeat(300))))
    };
    for id in (1..=NODES_MAX as u64).map(NodeId) {
        state.nodes.insert(id, NodeRecord { id, name: "n".repeat(NAME_LEN_MAX), ..node.clone() });
    }
    let of_nodes = state.requests_remembered() as u64;
    for id in 1..=NODES_MAX as u64 {
        let of_volumes = FIRST_VOLUMES_MAX * REPLICAS_MAX / NODES_MAX * PROPOSALS_REMEMBERED_MAX;
        let mut recent: VecDeque<_> =
            (0..of_volumes as u64).map(|n| request(id, Some(VolumeId(u128::MAX)), n)).collect();
        recent.extend((0..of_nodes).map(|n| request(id, None, n)));
        state.recent.insert(NodeId(id), recent);
    }
    for id in (0..FIRST_VOLUMES_MAX as u128).map(|id| VolumeId(u128::MAX - id)) {
        let replicas = vec![volume.replicas[0].clone(); REPLICAS_MAX];
        let history = vec![LineageFork { lineage: LineageId(u128::MAX), fork_epoch: Epoch(u64::MAX) }; 100];
        state.volumes.insert(id, VolumeRecord { id, replicas, history, ..volume.clone() });
    }
    let bytes = encode_as(NAMED, &state).unwrap();
    assert!(bytes.len() < BODY_LEN_MAX / 2, "{} bytes", bytes.len());
    assert!(decode::<ClusterState>(&bytes) == Ok(state));
}
