//! What a driver records about a volume.

use blkrepl_core::types::{Member, VolumeId};
use blkrepl_snapshots::PointId;
use serde::{Deserialize, Serialize};

use super::fill::CopyJob;
use crate::refused::Refused;

/// What a driver records about a volume: who manages it, whether it may be formatted, and whether it was deleted.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default)]
pub struct Life {
    /// The provisioner that manages the volume.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub owner: Option<String>,
    /// The provisioner that managed the volume until it was removed. Its users may still need the volume.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub former_owner: Option<String>,
    /// A driver may format the volume. Once this is false, it stays so.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub blank: bool,
    /// The ids of snapshots from the time when the volume was blank.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub blank_snapshots: Vec<PointId>,
    /// The volume was deleted under this name, and serves only its snapshots.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub retired: Option<String>,
}

impl super::VolumeRecord {
    /// Fails if the volume serves only its snapshots.
    ///
    /// # Errors
    /// [`Refused::WrongState`].
    pub fn check_not_retired(&self) -> Result<(), Refused> {
        let text = || {
            format!(
                "volume {0} was deleted, and has only snapshots; see `blkrepl snapshot list {0}`",
                self.name
            )
        };
        self.life.retired.as_ref().map_or(Ok(()), |_| Err(Refused::WrongState(text())))
    }
}

impl super::ClusterState {
    /// Fails while a clone still has to read a volume, or this `point` of it.
    ///
    /// # Errors
    /// [`Refused::Busy`].
    pub fn check_not_copied(&self, volume: VolumeId, point: Option<PointId>) -> Result<(), Refused> {
        let id = volume.to_string();
        let reads = |job: &CopyJob| job.volume == id && point.is_none_or(|_| job.point == point);
        let Some(clone) =
            self.volumes.values().find(|it| it.id != volume && it.copy_job().is_some_and(reads))
        else {
            return Ok(());
        };
        Err(Refused::Busy(format!(
            "it is being copied to volume {}; wait for the end, or delete that volume",
            clone.name
        )))
    }
}

impl Life {
    pub(super) fn is_default(&self) -> bool {
        *self == Self::default()
    }
}

/// A change of a volume's [`Life`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LifeOp {
    /// Sets [`Life::owner`], and forgets a former owner.
    Own(Option<String>),
    /// Sets [`Life::blank`], in the creation of a volume.
    Blank,
    /// Ends [`Life::blank`]. The volume has these snapshots.
    Formatted(Vec<PointId>),
    /// Sets [`Life::retired`], and frees the volume's name.
    Retire,
    /// The primary of a clone records how far it is.
    Copy(Member, CopyJob),
    /// Gives up the job of a clone that is about to be deleted.
    StopCopy,
}
