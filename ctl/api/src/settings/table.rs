//! Every setting and option of a volume. CONTRIBUTING.md says how to add one.
//!
//! A row has the help of the flag, the flag, and the feature level that it needs. Then follow the field of JSON with
//! its comment and its type, the [`Kind`] of the value, and how the cluster keeps the value.

use std::fmt;

use blkrepl_cluster::placement::PlacementOp;
use blkrepl_cluster::pools::PoolOp;
use blkrepl_cluster::{ClusterOp, ClusterState, Level, VolumeRecord};
use blkrepl_core::types::{VolumeId, VolumeSettings};
use clap::Args;
use serde::{Deserialize, Serialize};

use super::derive::{Keeping, group, key_of, options, settings};
use super::kinds::{Kept, Kind, Millis, RebuildDelay, Regions, SharingWord, Switch, Window, zero_as_null};
use crate::checksums::switch_word;
use crate::differences::Differences;
use crate::events::EventKind;
use crate::refusal::Refusal;
use crate::time::span;

settings! {
    // Checksums have no fixed default, and a cluster file may leave them as they are. So they are no row.
    more { checksums } {
        /// Keep a checksum of each block, so that a block that a disk returns wrong is healed and never served. On a
        /// volume with data, a verification computes them [initially: on, unless they would take over a quarter of the
        /// free room beside the metadata, or a node runs a release without this default].
        #[arg(long, value_name = Switch::NAME, value_parser = Switch::flag_parser())]
        #[serde(default, skip_serializing_if = "Option::is_none")]
        pub checksums: Option<bool>,
    }
    {
        /// A secondary that does not answer for this long is no longer in sync, and writes go on without it. A disk
        /// that hangs gets about this long, and up to eight times as long if it is usually slow. On an idle volume, it
        /// takes longer. From 200ms to 24h [initially: 1s].
        "peer-timeout", Level::FIRST,
        /// A secondary that does not answer for this many milliseconds is removed from the in-sync set.
        peer_timeout_ms: u64 as Millis, in peer_timeout
    }
    {
        /// A replica counts as unhealthy if a request to its disk takes longer than this. From 1s to 24h [initially:
        /// 30s].
        "disk-timeout", Level::FIRST,
        /// A disk request that takes longer than this many milliseconds makes its replica unhealthy.
        disk_timeout_ms: u64 as Millis, in disk_timeout
    }
    {
        /// How many regions of 1 MiB may be marked in the write-intent map at once. A write to another region waits
        /// until a mark is cleared. After a crash of the primary, all marked regions are compared [initially: all].
        "intent-regions", Level::FIRST,
        /// Maximum number of regions that may be marked in the intent map at once.
        intent_regions_max: u32 as Regions, in intent_regions_max
    }
    {
        /// How much resync data may be in flight to each replica, from 4KiB to 64MiB [initially: 4MiB].
        "resync-window", Level::FIRST,
        /// Maximum bytes of resync data in flight per target.
        resync_window_bytes: u32 as Window, in resync_window_bytes
    }
    {
        /// A resync slows down while more than 1 % of the client requests take longer than this. From 1ms to 24h
        /// [initially: 10ms].
        "resync-latency", Level::FIRST,
        /// Latency budget in milliseconds: a resync should make at most one client request in a hundred take longer.
        resync_latency_ms: u64 as Millis, in resync_latency_budget
    }
}

options! {
    {
        /// Once a replica has failed, or its node has been away, for this long, such as 30m, restore that copy on
        /// another data node [initially: never].
        "restore-after", Level::HEALTH,
        /// Seconds after which a copy on an absent node is restored elsewhere; `null`: never.
        #[serde(with = "zero_as_null")]
        #[cfg_attr(feature = "schema", schemars(with = "Option<u64>"))]
        restore_after_s: u64 as RebuildDelay,
        Keeping {
            read: |state, volume| state.pools.rebuilds.get(&volume.id).map_or(0, |rebuild| rebuild.after_s),
            write: |volume, _, seconds| {
                let seconds = (seconds > 0).then_some(seconds);
                Some(ClusterOp::Pool(PoolOp::RestoreAfter { volume, seconds }))
            },
            event: EventKind::SettingsChanged,
            told: |name, seconds| match seconds {
                0 => format!("the copies of volume {name} stay where they are, however long a node is away"),
                _ => format!(
                    "a copy of volume {name} is restored on another node once it is away or failed for {}",
                    span(seconds)
                ),
            },
            line: |seconds| {
                let line = || format!("a copy is restored elsewhere once it is away or failed for {}", span(seconds));
                (seconds > 0).then(line)
            },
        }
    }
    {
        /// Move the primary to the machine of the host that writes, whenever a replica there is in sync [initially:
        /// off].
        "follow-writer", Level::FLEET,
        /// The primary moves to the machine of the host that writes.
        #[serde(skip_serializing_if = "crate::is_false")]
        follow_writer: bool as Switch,
        Keeping {
            read: |_, volume| volume.follows_writer,
            write: |volume, _, is_on| Some(ClusterOp::Placement(PlacementOp::FollowWriter(volume, is_on))),
            event: EventKind::SettingsChanged,
            told: |name, is_on| format!("volume {name} has follow-writer {}", switch_word(is_on)),
            line: |is_on| is_on.then(|| "the primary follows the writer".into()),
        }
    }
    {
        /// How many client hosts may be attached at once. `exclusive` is refused while several hosts that may write are
        /// connected. If only one is connected, it stays attached [initially: exclusive].
        "sharing", Level::FIRST,
        /// `exclusive` or `shared`.
        sharing: SharingWord as SharingWord,
        Keeping {
            read: |_, volume| if volume.shared { SharingWord::Shared } else { SharingWord::Exclusive },
            write: |volume, has, new| {
                (new != has).then_some(ClusterOp::Share { volume, shared: new == SharingWord::Shared })
            },
            event: EventKind::SharingChanged,
            told: |name, sharing| match sharing {
                SharingWord::Shared => format!("volume {name} is shared: any number of client hosts may write to it"),
                SharingWord::Exclusive => {
                    format!("volume {name} is exclusive: one client host at a time may be attached")
                }
            },
            // The line about the attached host says it.
            line: |_| None,
        }
    }
}
