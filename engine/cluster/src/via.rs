//! The choice of the driver that shows a volume as a block device.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// The driver of a block device.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum Via {
    /// The kernel's NBD client.
    #[default]
    Nbd,
    /// ublk, of Linux 6.12 or later.
    Ublk,
}

impl Via {
    /// True for the default.
    #[must_use]
    pub fn is_nbd(&self) -> bool {
        *self == Self::Nbd
    }
}

impl fmt::Display for Via {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.is_nbd() { "nbd" } else { "ublk" })
    }
}

impl FromStr for Via {
    type Err = crate::Refused;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let found = [Self::Nbd, Self::Ublk]
            .into_iter()
            .find(|via| text.trim().eq_ignore_ascii_case(&via.to_string()));
        found.ok_or_else(|| {
            crate::Refused::Invalid(format!("'{text}' is no driver of block devices; write nbd or ublk"))
        })
    }
}
