//! A volume's settings as operators meet them: the flags of `volume set`, the request that it sends, and the line and
//! the JSON that `status` shows. `VolumeSettings` is the form in the cluster state, which also checks the values.

use std::fmt;
use std::time::Duration;

use blkrepl_cluster::RESYNC_WINDOW_MAX;
use blkrepl_core::types::VolumeSettings;
use clap::{Args, ValueEnum};
use serde::{Deserialize, Serialize};

use crate::checksums::parse_switch;
use crate::refusal::Refusal;
use crate::size::{bytes, parse_size_up_to};
use crate::time::millis;

/// How many client hosts may be attached to a volume at once.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ValueEnum)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum SharingWord {
    /// One client host, with any number of connections.
    #[default]
    Exclusive,
    /// Any number of client hosts. Only for cluster file systems: sharing destroys any other file system.
    Shared,
}

/// Settings of a volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct SettingsView {
    /// A secondary that does not answer for this many milliseconds is removed from the in-sync set.
    pub peer_timeout_ms: u64,
    /// A disk request that takes longer than this many milliseconds makes its replica unhealthy.
    pub disk_timeout_ms: u64,
    /// Maximum number of regions that may be marked in the intent map at once.
    pub intent_regions_max: u32,
    /// Maximum bytes of resync data in flight per target.
    pub resync_window_bytes: u32,
    /// Latency budget in milliseconds: a resync should make at most one client request in a hundred take longer.
    pub resync_latency_ms: u64,
}

/// The settings of a [`VolumeSpec`](crate::VolumeSpec). The comment of a field is the help of its flag.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Args)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct SettingsChange {
    /// A secondary that does not answer for this long is no longer in sync, and writes go on without it. A disk that
    /// hangs gets about this long, and up to eight times as long if it is usually slow. On an idle volume, it takes
    /// longer. From 200ms to 24h [initially: 1s].
    #[arg(long = "peer-timeout", value_name = "TIME", value_parser = millis(0..=u64::MAX))]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub peer_timeout_ms: Option<u64>,
    /// A replica counts as unhealthy if a request to its disk takes longer than this. From 1s to 24h [initially: 30s].
    #[arg(long = "disk-timeout", value_name = "TIME", value_parser = millis(0..=u64::MAX))]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disk_timeout_ms: Option<u64>,
    /// How many regions of 1 MiB may be marked in the write-intent map at once. A write to another region waits until a
    /// mark is cleared. After a crash of the primary, all marked regions are compared [initially: all].
    #[arg(long = "intent-regions", value_name = "REGIONS", value_parser = parse_regions)]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub intent_regions_max: Option<u32>,
    /// How much resync data may be in flight to each replica, from 4KiB to 64MiB [initially: 4MiB].
    #[arg(long = "resync-window", value_name = "SIZE", value_parser = parse_window)]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub resync_window_bytes: Option<u32>,
    /// A resync slows down while more than 1 % of the client requests take longer than this. From 1ms to 24h
    /// [initially: 10ms].
    #[arg(long = "resync-latency", value_name = "TIME", value_parser = millis(0..=u64::MAX))]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub resync_latency_ms: Option<u64>,
    /// Keep a checksum of each block, so that a block that a disk returns wrong is healed and never served. On a volume
    /// with data, a verification computes them [initially: on, unless they would take over a quarter of the free room
    /// beside the metadata, or a node runs a release without this default].
    #[arg(long, value_name = "on|off", value_parser = parse_switch)]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub checksums: Option<bool>,
}

impl SettingsView {
    /// The change that gives any volume these settings, and leaves its checksums alone.
    pub fn as_change(self) -> SettingsChange {
        SettingsChange {
            peer_timeout_ms: Some(self.peer_timeout_ms),
            disk_timeout_ms: Some(self.disk_timeout_ms),
            intent_regions_max: Some(self.intent_regions_max),
            resync_window_bytes: Some(self.resync_window_bytes),
            resync_latency_ms: Some(self.resync_latency_ms),
            checksums: None,
        }
    }
}

impl SettingsChange {
    /// True if no setting is given.
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Returns the settings `now` with this change applied.
    #[must_use]
    pub fn of(&self, now: VolumeSettings) -> VolumeSettings {
        let time = |ms: Option<u64>, old| ms.map_or(old, Duration::from_millis);
        VolumeSettings {
            peer_timeout: time(self.peer_timeout_ms, now.peer_timeout),
            disk_timeout: time(self.disk_timeout_ms, now.disk_timeout),
            intent_regions_max: self.intent_regions_max.unwrap_or(now.intent_regions_max),
            resync_window_bytes: self.resync_window_bytes.unwrap_or(now.resync_window_bytes),
            resync_latency_budget: time(self.resync_latency_ms, now.resync_latency_budget),
            checksums: self.checksums.unwrap_or(now.checksums),
            durability: now.durability,
        }
    }
}

impl From<VolumeSettings> for SettingsView {
    fn from(s: VolumeSettings) -> Self {
        let millis = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
        Self {
            peer_timeout_ms: millis(s.peer_timeout),
            disk_timeout_ms: millis(s.disk_timeout),
            intent_regions_max: s.intent_regions_max,
            resync_window_bytes: s.resync_window_bytes,
            resync_latency_ms: millis(s.resync_latency_budget),
        }
    }
}

impl fmt::Display for SettingsView {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            peer_timeout_ms,
            disk_timeout_ms,
            intent_regions_max,
            resync_window_bytes,
            resync_latency_ms,
        } = *self;
        let window = bytes(resync_window_bytes.into());
        let regions = regions_text(intent_regions_max);
        write!(
            f,
            "resync-latency {resync_latency_ms} ms, resync-window {window}, intent-regions {regions}, \
             peer-timeout {peer_timeout_ms} ms, disk-timeout {disk_timeout_ms} ms"
        )
    }
}

/// Parses the size of a resync window.
///
/// # Errors
/// A sentence that says what is allowed.
pub fn parse_window(text: &str) -> Result<u32, Refusal> {
    parse_size_up_to(text, RESYNC_WINDOW_MAX, "the window of a resync")
}

/// The word for an unlimited number of intent regions.
const ALL: &str = "all";

/// Formats a limit on intent regions: a number, or `all`.
fn regions_text(max: u32) -> String {
    if max < VolumeSettings::ALL_INTENT_REGIONS { max.to_string() } else { ALL.into() }
}

/// Parses a limit on intent regions: a number, or `all`.
///
/// # Errors
/// A sentence that says what is allowed.
pub fn parse_regions(text: &str) -> Result<u32, Refusal> {
    if text.eq_ignore_ascii_case(ALL) {
        return Ok(VolumeSettings::ALL_INTENT_REGIONS);
    }
    text.parse().map_err(|_| Refusal::invalid(format!("a number of regions of 1 MiB, or `{ALL}`")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_bound_on_intent_regions_is_typed_as_it_is_shown() {
        for max in [1, 256, VolumeSettings::ALL_INTENT_REGIONS - 1, VolumeSettings::ALL_INTENT_REGIONS] {
            assert_eq!(parse_regions(&regions_text(max)), Ok(max));
        }
        assert_eq!(regions_text(u32::MAX), "all");
        assert!(
            parse_regions("4 GiB")
                .unwrap_err()
                .to_string()
                .contains("a number of regions of 1 MiB, or `all`")
        );
    }

    #[test]
    fn a_change_leaves_alone_what_it_does_not_name() {
        let now = VolumeSettings::default();
        assert_eq!(SettingsChange::default().of(now), now);
        let change = SettingsChange { resync_latency_ms: Some(3), ..SettingsChange::default() };
        let want = VolumeSettings { resync_latency_budget: Duration::from_millis(3), ..now };
        assert_eq!(change.of(now), want);
        assert_eq!(SettingsView::from(want).resync_latency_ms, 3);
    }
}
