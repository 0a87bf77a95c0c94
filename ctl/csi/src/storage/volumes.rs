//! Creates, grows and deletes volumes.

use blkrepl_api::changes::VolumeBrief;
use blkrepl_api::client::{self, ANSWER_TIMEOUT};
use blkrepl_api::labels::Labels;
use blkrepl_api::request::{VolumeCreate, VolumeDelete, VolumeResize};
use blkrepl_api::{NodeKind, NodeView, OptionsChange, Refusal, VolumeSpec, word};

use super::wish::{Content, Parameters, Size};
use super::{Storage, holders};
use crate::fault::{Code, Fault, Result, found, require};

/// The labels with a volume's [`Content`], and with the id of its [`Source`].
pub(crate) const CONTENT_LABEL: &str = "blkrepl.io/content";
pub(crate) const VIA_LABEL: &str = "blkrepl.io/via";
const SOURCE_LABEL: &str = "blkrepl.io/source";
const RESTORE_AFTER_S: u64 = 30 * 60;

/// What a clone is made of, by its id.
pub(crate) enum Source {
    Volume(String),
    Snapshot(String),
}

pub(crate) struct NewVolume {
    pub name: String,
    pub size: Size,
    pub content: Content,
    pub parameters: Parameters,
    pub source: Option<Source>,
    /// The host whose machine is to get a replica.
    pub near: Option<String>,
    pub labels: Labels,
}

/// The copies of a volume without the parameter.
pub(crate) fn default_copies(data_nodes: usize) -> u8 {
    if data_nodes > 1 { 2 } else { 1 }
}

pub(crate) fn is_filled(volume: &VolumeBrief) -> bool {
    volume.fill.as_ref().is_none_or(|fill| fill.is_finished)
}

impl Storage {
    /// Fails as `Aborted` while a clone is being copied.
    pub(crate) fn create(&self, new: &NewVolume) -> Result<VolumeBrief> {
        let job = |volume: &VolumeBrief| volume.fill.clone()?.job;
        let volume = match self.named(&new.name)? {
            Some(old) if job(&old).is_none_or(|job| job.failure.is_none()) => self.check_same(new, old)?,
            _ => {
                self.change(self.request(new)?)?;
                self.named(&new.name)?
                    .ok_or_else(|| Fault(Code::Aborted, "it was deleted meanwhile".into()))?
            }
        };
        let percent = job(&volume).map_or(0, |job| job.done_bytes / volume.size.div_ceil(100));
        require!(is_filled(&volume), Aborted, "volume {} is being copied, {percent} % so far", volume.name);
        Ok(volume)
    }

    fn check_same(&self, new: &NewVolume, old: VolumeBrief) -> Result<VolumeBrief> {
        let source = new.source.as_ref().map(|(Source::Volume(id) | Source::Snapshot(id))| id);
        let is_same = new.size.allows(old.size)
            && old.labels.get(SOURCE_LABEL) == source
            && old.labels.get(CONTENT_LABEL) == Some(&word(new.content));
        require!(
            is_same,
            AlreadyExists,
            "volume {} exists with another size, source or file system",
            old.name
        );
        of_parameters(new).check_same(&self.admin.volume(&old.name)?)?;
        Ok(old)
    }

    fn request(&self, new: &NewVolume) -> Result<VolumeCreate> {
        let mut request = of_parameters(new);
        let mut labels = new.labels.clone();
        let mut least = new.content.bytes_min();
        labels.insert(CONTENT_LABEL.into(), word(new.content));
        if !new.parameters.via.is_nbd() {
            labels.insert(VIA_LABEL.into(), new.parameters.via.to_string());
        }
        if let Some(source) = &new.source {
            let (id, (volume, point)) = match source {
                Source::Volume(id) => (id, (self.volume(id)?, None)),
                Source::Snapshot(id) => (id, self.snapshot(id).map(|it| (it.volume, Some(it.point)))?),
            };
            let has = volume.labels.get(CONTENT_LABEL);
            let wanted = word(new.content);
            if let Some(has) = has.filter(|has| ![*has, &wanted].contains(&&word(Content::Block))) {
                require!(
                    *has == wanted,
                    InvalidArgument,
                    "the source holds {has}, not {wanted}; ask for {has}"
                );
            }
            least = point.as_ref().map_or(volume.size, |point| point.size);
            request.from = Some(
                self.naming(&volume) + &point.map(|point| format!("@{}", point.name)).unwrap_or_default(),
            );
            labels.insert(SOURCE_LABEL.into(), id.clone());
        }
        let mut nodes = self.admin.partial_status(&[])?.nodes;
        nodes.retain(|node| node.kind == NodeKind::Data);
        let copies = *request.copies.get_or_insert(default_copies(nodes.len()));
        request.min_copies = new.parameters.min_copies.filter(|least| *least < copies);
        request.spec.options.restore_after_s.get_or_insert(RESTORE_AFTER_S);
        request.spec.options.follow_writer = Some(true);
        request.spec.labels = labels.into_iter().map(|(key, value)| (key, Some(value))).collect();
        let size = new.size.choose(least)?;
        let near = new.near.clone();
        let blank = new.source.is_none();
        check_fits(&nodes, size)?;
        Ok(VolumeCreate { size, near, blank, if_missing: true, ..request })
    }

    /// Returns the new size. A volume never shrinks.
    pub(crate) fn expand(&self, id: &str, size: Size) -> Result<u64> {
        let volume = self.volume(id)?;
        let size = Size(size.0.max(1), size.1).choose(volume.size)?;
        if size > volume.size {
            let mut nodes = self.admin.partial_status(&[])?.nodes;
            nodes.retain(|node| volume.replicas.contains(&node.name));
            check_fits(&nodes, size)?;
            self.change(VolumeResize { volume: self.naming(&volume), size, unfinished: None })?;
        }
        Ok(size)
    }

    /// The volume's snapshots stay.
    pub(crate) fn delete(&self, id: &str) -> Result<()> {
        let Some(volume) = found(self.volume(id))? else { return Ok(()) };
        let users = holders(&volume).join(" and ");
        require!(users.is_empty(), FailedPrecondition, "volume {} is still granted to {users}", volume.name);
        self.change(VolumeDelete {
            volume: self.naming(&volume),
            lost: false,
            keep_pinned: true,
            dry_run: false,
        })
    }

    /// The bytes of the new volumes that fit together, and those of the largest such volume.
    pub(crate) fn capacity(&self, parameters: &Parameters) -> Result<(u64, u64)> {
        let nodes = self.admin.partial_status(&[])?.nodes;
        let data_nodes = nodes.iter().filter(|node| node.kind == NodeKind::Data).count();
        let copies = parameters.copies.unwrap_or(default_copies(data_nodes));
        let room = client::capacity(&self.admin.socket, parameters.pool.as_deref(), copies, ANSWER_TIMEOUT)
            .map_err(Refusal::from)?;
        let has_nodes = room.nodes >= parameters.min_copies.map_or(copies, |least| least.min(copies)).into();
        Ok(if has_nodes { (room.available_bytes, room.largest_bytes) } else { (0, 0) })
    }
}

/// Volumes are thin, but one that no pool could ever hold is a slip, and cannot shrink again.
fn check_fits(nodes: &[NodeView], size: u64) -> Result<()> {
    let rooms = nodes.iter().flat_map(|node| &node.storage).filter_map(|it| it.room);
    let most = rooms.map(|room| room.size_bytes).max().unwrap_or(u64::MAX);
    require!(
        size <= most,
        OutOfRange,
        "the largest pool for this volume has {} MiB in all; ask for less",
        most >> 20
    );
    Ok(())
}

/// A request that names only what the parameters say.
fn of_parameters(new: &NewVolume) -> VolumeCreate {
    let Parameters {
        copies,
        min_copies: _,
        ref pool,
        checksums,
        durability,
        restore_after_s,
        file_system: _,
        via: _,
    } = new.parameters;
    let volume = new.name.clone();
    let options = OptionsChange { restore_after_s, ..OptionsChange::default() };
    let spec = VolumeSpec { options, ..VolumeSpec::default() };
    VolumeCreate {
        volume,
        copies,
        pool: pool.clone(),
        checksums,
        durability,
        spec,
        ..VolumeCreate::default()
    }
}

#[cfg(test)]
mod tests {
    /// Every volume of the driver has this label, and `blkrepl apply --delete` spares it for that.
    #[test]
    fn the_label_of_the_content_marks_a_volume_as_the_drivers() {
        assert!(super::CONTENT_LABEL.starts_with(blkrepl_api::labels::CSI_PREFIX));
    }
}
