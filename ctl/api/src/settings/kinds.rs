//! The kinds of values that settings have.

use std::time::Duration;

use blkrepl_cluster::RESYNC_WINDOW_MAX;
use blkrepl_cluster::pools::RESTORE_AFTER_S;
use blkrepl_core::types::VolumeSettings;
use clap::ValueEnum;
use clap::builder::{EnumValueParser, ValueParser};
use serde::{Deserialize, Serialize};

use crate::checksums::{parse_switch, switch_word};
use crate::keywords::is_off;
use crate::refusal::Refusal;
use crate::size::{bytes, exact_size, parse_size_up_to};
use crate::time::{ask_for_time, millis, seconds};

/// How a value is read and written.
pub(super) trait Kind: 'static {
    type Value: Copy + Send + Sync;
    /// What stands for the value in the help of a flag.
    const NAME: &'static str;

    fn parse(text: &str) -> Result<Self::Value, Refusal>;

    /// A text that [`Self::parse`] reads as this value.
    fn exact(value: Self::Value) -> String;

    /// The value in a status.
    fn shown(value: Self::Value) -> String {
        Self::exact(value)
    }

    fn flag_parser() -> ValueParser {
        ValueParser::new(Self::parse)
    }

    fn parse_in_file(text: &str) -> Result<Self::Value, Refusal> {
        Self::parse(text)
    }
}

/// A time in milliseconds.
pub(super) struct Millis;

impl Kind for Millis {
    type Value = u64;
    const NAME: &'static str = "TIME";

    fn parse(text: &str) -> Result<u64, Refusal> {
        millis(0..=u64::MAX)(text)
    }

    fn exact(ms: u64) -> String {
        humantime::format_duration(Duration::from_millis(ms)).to_string()
    }

    fn shown(ms: u64) -> String {
        format!("{ms} ms")
    }

    /// A bare number is refused, because the services in the same file count seconds.
    fn parse_in_file(text: &str) -> Result<u64, Refusal> {
        let has_unit = text.parse::<f64>().is_err();
        let ms = if has_unit { Self::parse(text).ok() } else { None };
        ms.ok_or_else(|| Refusal::invalid("write a time with its unit, such as \"500ms\" or \"2s\""))
    }
}

/// The size of a resync's window.
pub(super) struct Window;

impl Kind for Window {
    type Value = u32;
    const NAME: &'static str = "SIZE";

    fn parse(text: &str) -> Result<u32, Refusal> {
        parse_size_up_to(text, RESYNC_WINDOW_MAX, "the window of a resync")
    }

    fn exact(size: u32) -> String {
        exact_size(size.into())
    }

    fn shown(size: u32) -> String {
        bytes(size.into())
    }
}

/// A limit on intent regions: a number, or `all`.
pub(super) struct Regions;

impl Kind for Regions {
    type Value = u32;
    const NAME: &'static str = "REGIONS";

    fn parse(text: &str) -> Result<u32, Refusal> {
        if text.trim().eq_ignore_ascii_case("all") {
            return Ok(VolumeSettings::ALL_INTENT_REGIONS);
        }
        text.trim().parse().map_err(|_| Refusal::invalid("a number of regions of 1 MiB, or `all`"))
    }

    fn exact(max: u32) -> String {
        if max < VolumeSettings::ALL_INTENT_REGIONS { max.to_string() } else { "all".into() }
    }
}

/// On or off.
pub(super) struct Switch;

impl Kind for Switch {
    type Value = bool;
    const NAME: &'static str = "on|off";

    fn parse(text: &str) -> Result<bool, Refusal> {
        parse_switch(text)
    }

    fn exact(is_on: bool) -> String {
        switch_word(is_on).into()
    }
}

/// The seconds until a lost copy is rebuilt; 0 is never.
pub(super) struct RebuildDelay;

impl Kind for RebuildDelay {
    type Value = u64;
    const NAME: &'static str = "TIME|never";

    fn parse(text: &str) -> Result<u64, Refusal> {
        parse_restore_after(text)
    }

    fn exact(seconds: u64) -> String {
        if seconds == 0 { "never".into() } else { Millis::exact(seconds.saturating_mul(1000)) }
    }
}

/// Parses a time with a unit as seconds, and `never` as 0.
///
/// # Errors
/// The text is neither, or the time is out of range.
pub fn parse_restore_after(text: &str) -> Result<u64, Refusal> {
    if is_off(text) {
        return Ok(0);
    }
    let has_unit = text.trim().parse::<u64>().is_err();
    match seconds(RESTORE_AFTER_S)(text) {
        Ok(seconds) if has_unit => Ok(seconds),
        _ => Err(Refusal::invalid(format!("{}, such as 30m, or never", ask_for_time(&RESTORE_AFTER_S)))),
    }
}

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

impl Kind for SharingWord {
    type Value = Self;
    const NAME: &'static str = "SHARING";

    fn parse(text: &str) -> Result<Self, Refusal> {
        Self::from_str(text, true).map_err(|_| Refusal::invalid("write \"exclusive\" or \"shared\""))
    }

    fn exact(sharing: Self) -> String {
        match sharing {
            Self::Exclusive => "exclusive".into(),
            Self::Shared => "shared".into(),
        }
    }

    /// This parser also tells the help and the shells' completion which words there are.
    fn flag_parser() -> ValueParser {
        EnumValueParser::<Self>::new().into()
    }
}

/// The type in which `VolumeSettings` keeps a value that operators give as `T`.
pub(super) trait Kept<T> {
    fn kept(value: T) -> Self;
    fn given(self) -> T;
}

impl<T> Kept<T> for T {
    fn kept(value: T) -> T {
        value
    }

    fn given(self) -> T {
        self
    }
}

impl Kept<u64> for Duration {
    fn kept(ms: u64) -> Self {
        Self::from_millis(ms)
    }

    fn given(self) -> u64 {
        u64::try_from(self.as_millis()).unwrap_or(u64::MAX)
    }
}

/// For serde: a number that JSON has as `null` if it is 0.
pub(super) mod zero_as_null {
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    #[allow(clippy::trivially_copy_pass_by_ref, reason = "serde's signature")]
    pub(crate) fn serialize<S: Serializer>(value: &u64, to: S) -> Result<S::Ok, S::Error> {
        (*value > 0).then_some(*value).serialize(to)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<u64, D::Error> {
        Ok(Option::deserialize(from)?.unwrap_or(0))
    }
}
