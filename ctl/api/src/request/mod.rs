//! The requests of the admin socket.
//!
//! A request is a struct, and one row in the table below. If a command's flags are the request's fields, the struct
//! also derives `Args`, and the comments on its fields are the command's help.

mod backup;
mod balance;
mod by_id;
mod cluster;
mod health;
mod job;
mod mirror;
mod node;
mod pool;
mod roles;
mod schedule;
mod snapshot;
mod volume;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use self::AnsweredBy::{AnyNode, FullNode};
use self::Policy::{Change, Inspect, Look};
use self::Secrets::{InHistory, InServices, InStatus, Nowhere};
pub use self::backup::*;
pub use self::balance::*;
use self::by_id::{Names, change_names};
pub use self::by_id::{by_id, id_in};
pub use self::cluster::*;
pub use self::health::*;
pub use self::job::*;
pub use self::mirror::*;
pub use self::node::*;
pub use self::pool::*;
use self::roles::Reach::{self, Hosts, Local, Operators, Provisioners};
pub use self::schedule::*;
pub use self::snapshot::*;
pub use self::volume::*;
use crate::backups::AncestryView;
use crate::capacity::CapacityView;
use crate::changes::VolumeChange;
use crate::checksums::AcceptView;
use crate::events::EventRecord;
use crate::facts::Survey;
use crate::history::HistoryView;
use crate::intent::IntentView;
use crate::jobs::JobView;
use crate::mirrors::MirrorInvited;
use crate::notify::ChannelView;
use crate::plans::PlanView;
use crate::reply::{Done, Invited, LevelsView, Reloaded};
use crate::schedules::ScheduleView;
use crate::security::{ClientFiles, ClientView, TokenView};
use crate::services::ServiceView;
use crate::snapshots::{ChangedView, SnapshotsView};
use crate::status::StatusView;
use crate::verify::VerifyView;
use crate::why::WhyView;

/// Longest request line in bytes.
pub const REQUEST_BYTES_MAX: usize = 64 << 10;

/// One kind of request. Client and node both take the type of the reply from here, so they cannot disagree.
pub trait TypedRequest: Clone + Into<Request> {
    /// The reply if the request succeeds.
    type Reply: Serialize + DeserializeOwned;
}

/// Who may send a request, and whether it leaves an audit line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Policy {
    /// Changes nothing. Users with read-only access may send the request too, and get the reply without the secrets
    /// named here.
    Look(Secrets),
    /// Changes nothing, but needs an operator.
    Inspect,
    /// Needs an operator, and leaves an audit line.
    Change,
}

/// Where a reply holds the commands of services, which may contain passwords.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Secrets {
    /// The reply contains no service's command line, so nothing has to be redacted.
    Nowhere,
    /// The reply is a [`StatusView`].
    InStatus,
    /// The reply is a list of [`ServiceView`].
    InServices,
    /// The reply is a [`HistoryView`], whose entries may quote the output of those commands.
    InHistory,
}

/// Which nodes carry out a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AnsweredBy {
    /// Every node, including a vote-only witness.
    AnyNode,
    /// Every node except a vote-only witness.
    FullNode,
}

macro_rules! requests {
    ($($name:ident { $($field:ident $(: $hidden:tt)?),* } -> $reply:ty, $policy:expr, $nodes:expr, $reach:expr;)*) => {
        /// Any request, as it crosses the admin socket.
        #[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
        #[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
        #[serde(tag = "op", rename_all = "snake_case")]
        #[allow(missing_docs, reason = "each variant holds the struct of its name")]
        pub enum Request {
            $($name($name),)*
        }

        $(
            impl TypedRequest for $name {
                type Reply = $reply;
            }

            impl From<$name> for Request {
                fn from(request: $name) -> Self {
                    Self::$name(request)
                }
            }
        )*

        /// The JSON schema of a request. Its `$defs` has each reply as `reply_to_OP`, and a refusal as `error`.
        #[cfg(feature = "schema")]
        pub fn schema() -> serde_json::Value {
            let mut generator = schemars::SchemaGenerator::default();
            let replies = [$(generator.subschema_for::<$reply>()),*];
            let error = generator.subschema_for::<crate::RefusalBody>();
            let mut schema = generator.into_root_schema_for::<Request>().to_value();
            schema["$defs"]["error"] = error.into();
            for (at, reply) in replies.into_iter().enumerate() {
                let op = schema["oneOf"][at]["properties"]["op"]["const"].as_str().unwrap_or_default().to_owned();
                schema["$defs"][format!("reply_to_{op}")] = reply.into();
            }
            schema
        }

        impl Request {
            /// Who may send this request, and whether it leaves an audit line.
            pub fn policy(&self) -> Policy {
                match self {
                    // Without new levels, this request only reads the current levels.
                    Self::Log(Log { levels: None, .. }) => Inspect,
                    $(Self::$name(_) => $policy,)*
                }
            }

            /// Which nodes carry out this request.
            pub fn answered_by(&self) -> AnsweredBy {
                match self {
                    $(Self::$name(_) => $nodes,)*
                }
            }

            fn reach(&self) -> Reach {
                match self {
                    $(Self::$name(_) => $reach,)*
                }
            }

            /// Calls `change` for each text in the fields `volume` and `volumes`.
            fn change_volume_names(&mut self, change: &mut dyn FnMut(&mut String)) {
                match self {
                    $(Self::$name($name { $($field),* }) => {
                        $(change_names!($field, $field, change);)*
                    })*
                }
            }

            /// The names of the fields that the audit line shows, in order.
            pub fn audited_fields(&self) -> Vec<&'static str> {
                // The patterns have no `..`, so a new field does not compile until its row names it.
                let fields: &[(&str, &str)] = match self {
                    $(Self::$name($name { $($field: _),* }) => &[$((stringify!($field), stringify!($($hidden)?))),*],)*
                };
                // These two stand flattened in JSON.
                let in_json = |name| match name {
                    "spec" => crate::VolumeSpec::fields().to_vec(),
                    "new" => Self::from(VolumeCreate::default()).audited_fields(),
                    name => vec![name],
                };
                fields.iter().filter(|(_, hidden)| hidden.is_empty()).flat_map(|(name, _)| in_json(*name)).collect()
            }
        }
    };
}

// Each row: the request with its fields -> its reply, its policy, which nodes answer it, and which roles have it.
// The audit line shows the fields in this order. Write `field: _` to leave out a field, such as one with a password.
requests! {
    Status {} -> StatusView, Look(InStatus), AnyNode, Hosts;
    PatientStatus { wait_ms: _ } -> StatusView, Look(InStatus), AnyNode, Hosts;
    PartialStatus { volumes: _ } -> StatusView, Look(InStatus), AnyNode, Hosts;
    Hello {} -> Greeting, Look(Nowhere), AnyNode, Hosts;
    Heartbeat { machine } -> bool, Look(Nowhere), FullNode, Hosts;
    QuietHosts {} -> HeardHosts, Look(Nowhere), FullNode, Operators;
    Services {} -> Vec<ServiceView>, Look(InServices), AnyNode, Operators;
    Why { volume, node } -> WhyView, Look(Nowhere), AnyNode, Operators;
    Doctor {} -> Survey, Inspect, FullNode, Operators;
    HealthAccept { risk, subject } -> Done, Change, FullNode, Operators;
    HealthUnaccept { risk, subject } -> Done, Change, FullNode, Operators;
    BackupRecord { volume, time, place, failure, due_within } -> Done, Change, FullNode, Operators;
    BackupFound { place, holdings: _ } -> Done, Change, FullNode, Operators;
    BackupAncestry { directory, ids } -> Vec<AncestryView>, Inspect, FullNode, Operators;
    BackupDid { directory, ids, deed: _, had: _, copy_of } -> Done, Change, FullNode, Operators;
    BackupForget { volume, place } -> Done, Change, FullNode, Operators;
    BackupPlan { name, plan, replaced, confirmed, former, dry_run } -> Done, Change, FullNode, Local;
    BackupUnplan { name } -> Done, Change, FullNode, Operators;
    BackupPlans { name } -> Vec<PlanView>, Look(Nowhere), AnyNode, Operators;
    BackupRequire { on } -> Done, Change, FullNode, Operators;
    BackupJob { job: _, pid, end } -> bool, Inspect, FullNode, Local;
    Service { name, action } -> Done, Change, FullNode, Operators;
    Maintenance { on } -> Done, Change, FullNode, Operators;
    NotifySet { settings: _ } -> Done, Change, FullNode, Local;
    NotifyShow {} -> Vec<ChannelView>, Inspect, AnyNode, Operators;
    CatchUp {} -> CaughtUp, Look(Nowhere), AnyNode, Hosts;
    Intent {} -> IntentView, Inspect, AnyNode, Operators;
    EventsOf { node } -> Vec<EventRecord>, Inspect, FullNode, Operators;
    NotifyOff {} -> Done, Change, FullNode, Local;
    NotifyTest {} -> Done, Change, FullNode, Local;
    Events { after: _, follow: _ } -> Vec<EventRecord>, Look(Nowhere), AnyNode, Operators;
    History { after: _ } -> HistoryView, Look(InHistory), AnyNode, Operators;
    Log { levels, for_s } -> LevelsView, Change, AnyNode, Operators;
    ConfigReload {} -> Reloaded, Change, AnyNode, Operators;
    ConfigFile {} -> std::path::PathBuf, Inspect, AnyNode, Local;
    NbdRelay { node, second } -> bool, Inspect, FullNode, Local;
    PoolAdd { pool, nodes, dir, lvm, replaced } -> Done, Change, FullNode, Local;
    PoolSet { pool, overbook_percent, warn_percent } -> Done, Change, FullNode, Operators;
    PoolRoom { pool, copies } -> CapacityView, Look(Nowhere), FullNode, Provisioners;
    PoolRemove { pool, nodes } -> Done, Change, FullNode, Operators;
    VolumeCreate {
        volume, size, replicas, durability, checksums, spec, overwrite, pool, disks, copies, min_copies, near,
        if_missing, from, blank, dry_run, fill, fill_bytes: _
    } -> Done, Change, FullNode, Provisioners;
    VolumeAdopt { new, adopt } -> Done, Change, FullNode, Local;
    VolumeRenew { volume, id, fill: _, lost, dry_run } -> Done, Change, FullNode, Operators;
    VolumeFill { volume, id: _, unfinished: _, fill, fill_bytes: _ } -> Done, Change, FullNode, Provisioners;
    VolumeRelease { volume, to_drbd } -> Done, Change, FullNode, Local;
    VolumeCopies { volume, copies, nodes, pool, dry_run } -> Done, Change, FullNode, Provisioners;
    VolumeSet { volume, spec, dry_run } -> Done, Change, FullNode, Provisioners;
    SnapshotSchedule { volumes, service, keep, freeze } -> Done, Change, FullNode, Operators;
    SnapshotUnschedule { volumes } -> Done, Change, FullNode, Operators;
    SnapshotSchedules { volumes } -> Vec<ScheduleView>, Look(Nowhere), AnyNode, Operators;
    Secure {} -> Done, Change, FullNode, Local;
    CheckLocalUsers {} -> Done, Change, FullNode, Local;
    Rotate { force } -> Done, Change, FullNode, Local;
    ClientAdd { client, volumes, valid_s, replace, role, public_key: _ } -> ClientFiles, Change, FullNode, Operators;
    Clients {} -> Vec<ClientView>, Look(Nowhere), AnyNode, Operators;
    ClientSet { client, role } -> Done, Change, FullNode, Operators;
    ClientRemove { client } -> Done, Change, FullNode, Operators;
    VolumeResize { volume, size, unfinished: _ } -> Done, Change, FullNode, Provisioners;
    SnapshotSpace { volume, size, dry_run } -> Done, Change, FullNode, Provisioners;
    SnapshotLimit { volume, size, dry_run } -> Done, Change, FullNode, Provisioners;
    Verify { volume, repair, from, restart, max_age_s } -> VerifyView, Change, FullNode, Operators;
    VerifyAccept { volume, from } -> AcceptView, Change, FullNode, Operators;
    VerifyStop { volume } -> VerifyView, Change, FullNode, Operators;
    VerifyShow { volume } -> VerifyView, Look(Nowhere), FullNode, Operators;
    SnapshotCreate { volumes, name, bookmark, freeze, pin, origin: _, id: _, time: _ }
        -> Done, Change, FullNode, Provisioners;
    SnapshotList { volume } -> SnapshotsView, Look(Nowhere), FullNode, Provisioners;
    SnapshotChanged { volume, since } -> ChangedView, Look(Nowhere), FullNode, Provisioners;
    SnapshotDelete { volumes, name, keep_bookmark, dry_run } -> Done, Change, FullNode, Provisioners;
    SnapshotPin { volumes, name, off } -> Done, Change, FullNode, Provisioners;
    SnapshotRollback { volumes, name, dry_run } -> Done, Change, FullNode, Provisioners;
    MirrorCreate { mirror, volumes, service, every_s, alert_after_s, rate } -> Done, Change, FullNode, Operators;
    MirrorToken { mirror, addresses, dial, valid_s, replace } -> MirrorInvited, Change, FullNode, Operators;
    MirrorJoin { token: _, volumes, reuse, dry_run } -> Done, Change, FullNode, Operators;
    MirrorSet { mirror, volumes, service, every_s, alert_after_s, rate, paused, dial }
        -> Done, Change, FullNode, Operators;
    MirrorSwitch { mirror, cancel, despite_services, dry_run } -> Done, Change, FullNode, Operators;
    MirrorPromote { mirror, to, force, dry_run } -> Done, Change, FullNode, Operators;
    MirrorFollow { mirror, dry_run } -> Done, Change, FullNode, Operators;
    MirrorVerify { mirror, repair, stop } -> Done, Change, FullNode, Operators;
    MirrorDelete { mirror, lost, dry_run } -> Done, Change, FullNode, Operators;
    VolumeFormatted { volume } -> Done, Change, FullNode, Hosts;
    VolumeWatch { labels, volumes } -> VolumeChange, Look(Nowhere), AnyNode, Hosts;
    VolumeRename { volume, to } -> Done, Change, FullNode, Operators;
    VolumeRecreate { volume, discard_data, discard_differing, compare } -> Done, Change, FullNode, Local;
    Promote { volume, force, discard_inconsistent } -> Done, Change, FullNode, Operators;
    Demote { volume } -> Done, Change, FullNode, Operators;
    Move { volume, to } -> Done, Change, FullNode, Provisioners;
    Detach { volume, client } -> Done, Change, FullNode, Provisioners;
    VolumeGrant { volume, to, from, read_only, also, release, off } -> Done, Change, FullNode, Hosts;
    VolumeVacate { volume, node } -> Done, Change, FullNode, Local;
    SetLease { ms } -> Done, Change, FullNode, Operators;
    NodeAdd { node, valid_s, witness, vote_only, public_key: _ } -> Invited, Change, FullNode, Local;
    NodeRejoin { node, valid_s, public_key: _ } -> Invited, Change, FullNode, Local;
    Tokens {} -> Vec<TokenView>, Inspect, AnyNode, Operators;
    TokenRevoke { node } -> Done, Change, FullNode, Operators;
    NodeRemove { node, lost, dry_run, discard_differing } -> Done, Change, FullNode, Operators;
    NodeReplace { node, by, as_file, lost, discard_differing, pool, disks, no_room_check, dry_run }
        -> Done, Change, FullNode, Operators;
    NodeSet { nodes, zone } -> Done, Change, FullNode, Operators;
    NodeEmpty { node, into, dry_run } -> Done, Change, FullNode, Operators;
    PoolEmpty { pool, nodes, into, dry_run } -> Done, Change, FullNode, Operators;
    Rebalance { primaries, dry_run } -> Done, Change, FullNode, Operators;
    Jobs {} -> Vec<JobView>, Look(Nowhere), AnyNode, Operators;
    JobWatch { job } -> Done, Look(Nowhere), FullNode, Operators;
    JobCancel { job, own: _ } -> Done, Change, FullNode, Operators;
    JobBegin { command, fills, stops, snapshot, is_local: _ } -> JobView, Change, FullNode, Operators;
    JobReport { job, state, text, percent } -> JobView, Inspect, FullNode, Operators;
    NodeDrain { node, force, dry_run } -> Done, Change, FullNode, Operators;
    NodeUndrain { node } -> Done, Change, FullNode, Operators;
    ReplicaAdd { volume, on, overwrite, as_file, copy_differing, pool, disk, dry_run }
        -> Done, Change, FullNode, Operators;
    ReplicaRemove { volume, on, dry_run, discard_differing } -> Done, Change, FullNode, Operators;
    VolumeDelete { volume, lost, keep_pinned, dry_run } -> Done, Change, FullNode, Provisioners;
}

impl Request {
    /// True if replies follow each other until the client leaves.
    pub fn is_stream(&self) -> bool {
        matches!(self, Self::Events(Events { follow: true, .. }) | Self::VolumeWatch(_))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_are_stable_lines() {
        let cases = [
            (Request::Status(Status {}), r#"{"op":"status"}"#),
            (
                Request::Promote(Promote { volume: "v".into(), force: true, discard_inconsistent: false }),
                r#"{"op":"promote","volume":"v","force":true,"discard_inconsistent":false}"#,
            ),
        ];
        for (request, line) in cases {
            assert_eq!(serde_json::to_string(&request).unwrap(), line);
            assert_eq!(serde_json::from_str::<Request>(line).unwrap(), request);
        }
        assert!(serde_json::from_str::<Request>(r#"{"op":"status","x":1}"#).is_err());
        assert!(serde_json::from_str::<Request>(r#"{"op":"promote","volume":"v"}"#).is_ok());
    }

    #[test]
    fn a_disk_is_named_with_its_node() {
        let line = r#"{"op":"volume_adopt","volume":"v","adopt":"n1:/dev/a:b"}"#;
        let Request::VolumeAdopt(wanted) = serde_json::from_str(line).unwrap() else {
            panic!("wrong request")
        };
        assert_eq!(wanted.adopt, NodePath { node: "n1".into(), path: "/dev/a:b".into() });
        let again = serde_json::to_string(&Request::VolumeAdopt(wanted)).unwrap();
        assert!(again.contains(r#""adopt":"n1:/dev/a:b""#), "{again}");
        for wrong in ["n1", "/dev/a", ":/dev/a", "n1:dev/a", "n1:/a\nb"] {
            assert!(wrong.parse::<NodePath>().is_err(), "{wrong}");
        }
        let unknown = line.replace("volume\":\"v", "volume\":\"v\",\"x\":\"v");
        assert!(serde_json::from_str::<Request>(&unknown).is_err(), "{unknown}");
    }
}
