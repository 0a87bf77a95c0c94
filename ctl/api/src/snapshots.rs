//! Snapshots and bookmarks as the commands show them. `name` has their names, and `text` their tables.

mod name;
pub mod text;

use blkrepl_snapshots::{Inventory, ListedPoint};
pub use blkrepl_snapshots::{Origin, PointId, PointKind, Rollback};
use serde::{Deserialize, Serialize};

pub use self::name::{PointName, check_point_name, check_volumes, dated_name, parse_volumes};
use crate::is_false;
use crate::refusal::{Refusal, RefusalKind};

/// The reply to `snapshot list`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct SnapshotsView {
    /// The volumes, by name.
    pub volumes: Vec<VolumeSnapshots>,
    /// The volumes with snapshot space whose primary has not answered. A request for one volume is refused instead.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unknown: Vec<UnknownSnapshots>,
}

/// A volume whose points cannot be listed now.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct UnknownSnapshots {
    /// Name of the volume.
    pub volume: String,
    /// The reason.
    pub why: String,
}

/// The points of one volume, and its snapshot space.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct VolumeSnapshots {
    /// Name of the volume.
    pub volume: String,
    /// The size of the snapshot space; 0 if the volume has none.
    pub space_bytes: u64,
    /// The size beyond which the space grows only for pinned snapshots.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub limit_bytes: Option<u64>,
    /// The bytes that points take.
    pub used_bytes: u64,
    /// The bytes that points may take before the space has to grow, or the oldest snapshot is evicted.
    pub room_bytes: u64,
    /// The points, oldest first.
    pub points: Vec<PointView>,
    /// The rollback that is under way.
    pub rollback: Option<Rollback>,
}

/// A snapshot or bookmark.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct PointView {
    /// Its name.
    pub name: String,
    /// Its id.
    pub id: PointId,
    /// When it was made, in seconds since 1970.
    pub time: u64,
    /// What it keeps.
    pub kind: PointKind,
    /// It is evicted only when the disk is full, and no schedule deletes it.
    #[serde(default, skip_serializing_if = "is_false")]
    pub is_pinned: bool,
    /// Who made it.
    pub origin: Origin,
    /// How many volumes were to get this point at one instant; 1 if it belongs to no group.
    pub group: u16,
    /// The size of the volume at that instant, in bytes.
    pub size: u64,
    /// The bytes of snapshot space that only this snapshot needs.
    pub own_bytes: u64,
    /// The bytes of snapshot space that this snapshot needs, alone or with others.
    pub kept_bytes: u64,
    /// The bytes that were written between the previous point and this point, if known.
    pub changed_bytes: Option<u64>,
    /// The bytes of the snapshot that are known to be unreadable.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lost_bytes: Option<u64>,
    /// The volumes that have this point of a group. The group is whole if there are `group` of them. Empty outside a
    /// group, and where that is not known.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub group_volumes: Vec<String>,
}

/// The reply to [`SnapshotChanged`](crate::request::SnapshotChanged).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct ChangedView {
    /// The size of the blocks that were written or zeroed since the point. After a crash it may be too high.
    pub bytes: u64,
}

impl SnapshotsView {
    /// Sets [`PointView::group_volumes`] from the volumes of this view. Leaves it empty if an unknown volume may
    /// complete the group.
    pub fn find_groups(&mut self) {
        let mut groups = std::collections::BTreeMap::<PointId, Vec<String>>::new();
        // A received point keeps its id, but its volume is a copy and no part of the group.
        let is_grouped = |point: &PointView| point.group > 1 && point.origin != Origin::Received;
        for volume in &self.volumes {
            for point in volume.points.iter().filter(|point| is_grouped(point)) {
                groups.entry(point.id).or_default().push(volume.volume.clone());
            }
        }
        let all_known = self.unknown.is_empty();
        for point in self.volumes.iter_mut().flat_map(|volume| &mut volume.points) {
            let found = if is_grouped(point) { groups.get(&point.id) } else { None };
            let found = found.filter(|found| all_known || found.len() >= usize::from(point.group));
            point.group_volumes = found.cloned().unwrap_or_default();
        }
    }
}

impl VolumeSnapshots {
    /// The view of the volume `name`, whose snapshot space has `space_bytes`.
    pub fn of(name: &str, space_bytes: u64, inventory: &Inventory) -> Self {
        Self {
            volume: name.to_owned(),
            space_bytes,
            limit_bytes: None,
            used_bytes: inventory.used_bytes,
            room_bytes: inventory.room_bytes,
            points: inventory.points.iter().map(PointView::of).collect(),
            rollback: inventory.rollback.clone(),
        }
    }

    /// The point with this name.
    ///
    /// # Errors
    /// [`RefusalKind::NotFound`], with the names of the newest points.
    pub fn point(&self, name: &str) -> Result<&PointView, Refusal> {
        const NAMED_MAX: usize = 5;
        self.points.iter().find(|point| point.name == name).ok_or_else(|| {
            let volume = &self.volume;
            let newest = self.points.iter().rev().take(NAMED_MAX).map(|point| point.name.as_str());
            let newest = Vec::from_iter(newest).join(", ");
            let known = match self.points.len() {
                0 => "it has none".to_owned(),
                1..=NAMED_MAX => format!("it has: {newest}"),
                _ => format!("its newest are {newest}; `blkrepl snapshot list {volume}` shows all"),
            };
            RefusalKind::NotFound
                .with(format!("volume {volume} has no snapshot or bookmark named '{name}'; {known}"))
        })
    }

    /// The snapshot with this name.
    ///
    /// # Errors
    /// There is no such point, or it keeps no content.
    pub fn snapshot(&self, name: &str) -> Result<&PointView, Refusal> {
        let point = self.point(name)?;
        let why = match point.kind {
            PointKind::Snapshot => return Ok(point),
            PointKind::Bookmark => "is a bookmark, which keeps no content",
            PointKind::Evicted => "was evicted from the snapshot space, and keeps no content any more",
        };
        let volume = &self.volume;
        Err(RefusalKind::NotFound
            .with(format!("{volume}@{name} {why}; `blkrepl snapshot list {volume}` shows the snapshots")))
    }
}

impl PointView {
    fn of(listed: &ListedPoint) -> Self {
        let point = &listed.point;
        Self {
            name: point.name.clone(),
            id: point.id,
            time: point.time,
            kind: point.kind,
            is_pinned: point.is_pinned,
            origin: point.origin,
            group: point.group,
            size: point.size,
            own_bytes: listed.own_bytes,
            kept_bytes: listed.kept_bytes,
            changed_bytes: listed.changed_bytes,
            lost_bytes: Some(listed.lost_bytes).filter(|lost| *lost > 0),
            group_volumes: Vec::new(),
        }
    }

    /// True if the point belongs to a group, and some volume of that group is known to lack it.
    pub fn is_of_broken_group(&self) -> bool {
        (1..usize::from(self.group)).contains(&self.group_volumes.len())
    }
}

/// Fails unless the points, each with the name of its volume, were made at one instant.
///
/// # Errors
/// [`RefusalKind::Invalid`] if their ids differ.
pub fn check_one_instant(points: &[(&str, &PointView)]) -> Result<(), Refusal> {
    let Some(&(volume, first)) = points.first() else { return Ok(()) };
    let Some((other, _)) = points.iter().find(|(_, point)| point.id != first.id) else { return Ok(()) };
    let name = &first.name;
    Err(Refusal::invalid(format!(
        "{volume}@{name} and {other}@{name} have the same name, but were not made at one instant; give the command \
         for each volume by itself"
    )))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn volume(name: &str, points: &[(u128, u16, Origin)]) -> VolumeSnapshots {
        let point = |&(id, group, origin): &(u128, u16, Origin)| PointView {
            name: format!("p{id}"),
            id: PointId(id),
            time: 0,
            kind: PointKind::Snapshot,
            is_pinned: false,
            origin,
            group,
            size: 4096,
            own_bytes: 0,
            kept_bytes: 0,
            changed_bytes: None,
            lost_bytes: None,
            group_volumes: Vec::new(),
        };
        VolumeSnapshots {
            volume: name.into(),
            points: points.iter().map(point).collect(),
            ..Default::default()
        }
    }

    #[test]
    fn a_group_is_broken_only_if_a_volume_is_known_to_lack_the_point() {
        let volumes = vec![
            volume("db", &[(1, 2, Origin::Manual), (2, 2, Origin::Manual), (3, 1, Origin::Manual)]),
            volume("wal", &[(1, 2, Origin::Manual)]),
            volume("copy", &[(2, 2, Origin::Received)]),
        ];
        let broken = |view: &mut SnapshotsView| {
            view.find_groups();
            assert_eq!(view.volumes[0].points[0].group_volumes, ["db", "wal"]);
            Vec::from_iter(view.volumes[0].points.iter().map(PointView::is_of_broken_group))
        };
        let mut view = SnapshotsView { volumes, unknown: Vec::new() };
        assert_eq!(broken(&mut view), [false, true, false]);
        assert!(text::list(&view).contains("not whole: 1 of 2"));
        view.unknown.push(UnknownSnapshots { volume: "logs".into(), why: String::new() });
        assert_eq!(broken(&mut view), [false; 3]);
    }
}
