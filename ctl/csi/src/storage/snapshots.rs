//! Pinned snapshots, which outlive their volume. The id of one is `VOLUME_ID@POINT_ID`.

use std::collections::BTreeMap;

use blkrepl_api::changes::VolumeBrief;
use blkrepl_api::request::{SnapshotCreate, SnapshotDelete, SnapshotList};
use blkrepl_api::snapshots::{PointKind, PointView};

use super::Storage;
use crate::fault::{Code, Fault, Result, found, require};

pub(crate) struct Snapshot {
    pub volume: VolumeBrief,
    pub point: PointView,
}

impl Snapshot {
    pub(crate) fn id(&self) -> String {
        format!("{}@{}", self.volume.id, self.point.id)
    }

    /// False once it has lost its content.
    pub(crate) fn is_ready(&self) -> bool {
        self.point.kind == PointKind::Snapshot
    }
}

impl Storage {
    /// The points of one volume, or of all volumes that are served.
    pub(crate) fn snapshots(&self, of: Option<&str>) -> Result<Vec<Snapshot>> {
        let volumes = match of {
            Some(id) => Vec::from_iter(self.with_id(id)?),
            None => self.volumes()?,
        };
        let Some(first) = volumes.first() else { return Ok(Vec::new()) };
        let volume = of.is_some().then(|| first.name.clone());
        let volumes = BTreeMap::from_iter(volumes.into_iter().map(|it| (it.name.clone(), it)));
        // A volume that is being retired changes its name. That must not look as if its snapshots were gone.
        let listed = self.admin.ask(&SnapshotList { volume });
        let mut all = Vec::new();
        for list in listed.map_err(|why| Fault(Code::Unavailable, why.text))?.volumes {
            let with_volume = |point| Some(Snapshot { volume: volumes.get(&list.volume)?.clone(), point });
            all.extend(list.points.into_iter().filter_map(with_volume));
        }
        Ok(all)
    }

    pub(crate) fn snapshot(&self, id: &str) -> Result<Snapshot> {
        let found = self.snapshots(id.split('@').next())?.into_iter().find(|it| it.id() == id);
        found.ok_or_else(|| Fault(Code::NotFound, format!("blkrepl has no snapshot with the id {id}")))
    }

    pub(crate) fn snapshot_named(&self, volume: &str, name: &str) -> Result<Option<Snapshot>> {
        Ok(self.snapshots(Some(volume))?.into_iter().find(|it| it.point.name == name))
    }

    pub(crate) fn create_snapshot(&self, volume: &str, name: &str) -> Result<Snapshot> {
        if let Some(made) = self.snapshot_named(volume, name)? {
            return Ok(made);
        }
        let volumes = vec![self.naming(&self.volume(volume)?)];
        let result =
            self.change(SnapshotCreate { volumes, name: name.into(), pin: true, ..Default::default() });
        require!(
            !matches!(result, Err(Fault(Code::AlreadyExists, _))),
            Aborted,
            "another request makes {name}"
        );
        result?;
        self.snapshot_named(volume, name)?
            .ok_or_else(|| Fault(Code::Aborted, "it was deleted meanwhile".into()))
    }

    pub(crate) fn delete_snapshot(&self, id: &str) -> Result<()> {
        let Some(Snapshot { volume, point }) = found(self.snapshot(id))? else { return Ok(()) };
        self.change(SnapshotDelete {
            volumes: vec![self.naming(&volume)],
            name: point.name,
            keep_bookmark: false,
            dry_run: false,
        })
    }
}
