//! What is wrong with the block devices of a machine.

use blkrepl_cluster::health::FindingKind;
use serde::{Deserialize, Serialize};

/// A mapped device that needs an operator.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct DeviceTrouble {
    /// Its volume or snapshot.
    pub volume: String,
    /// The kind of its finding: `no_keeper`, `device_waits` or `device_warning`.
    pub kind: String,
    /// What is wrong, with the name of the device.
    pub text: String,
    /// What to do on the device's machine.
    pub advice: String,
}

impl DeviceTrouble {
    /// The values of `kind`.
    pub const KINDS: [FindingKind; 3] =
        [FindingKind::NoKeeper, FindingKind::DeviceWaits, FindingKind::DeviceWarning];
}
