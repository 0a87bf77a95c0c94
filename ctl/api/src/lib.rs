//! The admin interface: requests and replies as JSON lines over a unix socket, and a blocking client for it.
//!
//! One request per line, one reply line per request; `events` with `follow` answers with a stream of lines until the
//! client leaves. The types here are what `--json` prints, documented in docs/reference/cli.md; fields are only ever
//! added. The server is in `blkrepl-node`. Without the feature `remote`, this crate builds without tokio, openraft and
//! io_uring.
//!
//! ```text
//! request/, reply           what crosses the socket
//! client, admin             sends a request and waits for the reply; the questions that many commands share
//! retry                     repeats a request while its refusal is temporary
//! remote                    reaches a node from another machine
//! status                    the cluster, its nodes, volumes and replicas
//! events, facts, mirrors, notify, paths, schedules, security, services, settings/, snapshots, storage, verify, why
//!                           the types of one topic each, and their texts
//! spec, differences         the description of a volume; how something that exists differs from its description
//! protection, backups       a volume's snapshots and its backups, as part of a status
//! issued                    what an operator on another machine has handed out
//! hosts, heartbeat          which hosts send their heartbeat; sends it
//! devices                   what is wrong with the block devices of a machine
//! changes                   the stream of `volume watch`
//! capacity                  how much fits into a pool, with several copies
//! jobs                      long work that the leader carries out; the wishes of volumes
//! plans                     backup plans
//! intent                    what operators have asked for, beyond what the status shows
//! findings                  the cluster's health, as part of a status
//! health/                   judges a status: the findings that every view shows
//! groups                    which volumes are backed up and restored together
//! recovery                  what each disaster leaves of a service or a volume
//! history                   the cluster's history as events
//! labels, filter            the labels of volumes; selects volumes by name, label and health
//! render, path_table        a status as text
//! summary                   many volumes as a short text
//! overview/                 a status at a glance, for `status --watch` and the web page
//! checksums                 what the checksums of a replica cover and have found
//! keywords                  words that mean the same in every flag
//! severity                  the scale on which events and states are rated
//! size, time, when, table   sizes, durations, dates and tables as people write and read them
//! fixture                   sample clusters for tests
//! ```

#![forbid(unsafe_code)]

mod admin;
pub mod backups;
pub mod capacity;
pub mod changes;
pub mod checksums;
pub mod client;
pub mod comparison;
pub mod devices;
mod differences;
pub mod events;
pub mod facts;
pub mod filter;
mod findings;
#[cfg(any(test, feature = "fixture"))]
pub mod fixture;
pub mod groups;
pub mod health;
pub mod heartbeat;
pub mod history;
pub mod hosts;
pub mod intent;
pub mod issued;
pub mod jobs;
pub mod keywords;
pub mod labels;
pub mod mirrors;
pub mod notify;
pub mod overview;
mod path_table;
pub mod paths;
pub mod plans;
pub mod protection;
pub mod recovery;
#[cfg(feature = "remote")]
pub mod remote;
pub mod render;
mod reply;
pub mod request;
pub mod retry;
pub mod schedules;
pub mod security;
pub mod services;
pub mod settings;
mod severity;
pub mod size;
pub mod snapshots;
pub mod spec;
mod status;
pub mod storage;
mod summary;
pub mod table;
pub mod time;
pub mod verify;
pub mod when;
pub mod why;

pub use admin::Admin;
pub use blkrepl_cluster::{Duty, NodeKind, refusal};
pub use blkrepl_core::types::{Durability, ReplicaState, Role};

pub use differences::Differences;
pub use refusal::{Refusal, RefusalBody, RefusalKind};
pub use reply::{Done, Invited, LevelsView, Reloaded, Reply};
pub use request::{NodePath, Policy, REQUEST_BYTES_MAX, Request, Secrets, TypedRequest};
pub use settings::{OptionsChange, OptionsView, SettingsChange, SettingsView, SharingWord};
pub use spec::VolumeSpec;
pub use status::{
    GrowthView, MissingView, NodeView, ReplicaView, ResyncView, ResyncWaitView, SLOW_FLUSH_MS, StatusView,
    Traffic, VolumeView,
};
pub use table::word;

/// Lets serde omit a false flag, so that an earlier release that does not know the field still accepts the message.
#[allow(clippy::trivially_copy_pass_by_ref, reason = "serde's signature")]
fn is_false(value: &bool) -> bool {
    !*value
}

#[cfg(test)]
mod property_tests;
