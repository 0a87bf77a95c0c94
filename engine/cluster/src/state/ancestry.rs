//! Which backups the content of each volume goes on from. A volume's bookmarks say the same, but they can be deleted.
//! A cluster that goes back in time takes this record with it, and so lacks the newest backup of its target.

use blkrepl_core::types::{LineageId, VolumeId};
use blkrepl_snapshots::PointId;
use serde::{Deserialize, Serialize};

use super::backups::{Sighting, TARGETS_MAX, TIMES_MAX};
use super::mirrors::Mirror;

/// The most branches that one restore takes the place of.
const HEADS_MAX: usize = 16;
/// The most directories of which a site tells the far site.
const TOLD_MAX: usize = 3;
/// The most backups that it names of each. An operator may have deleted the newest ones.
const TOLD_BACKUPS_MAX: usize = 3;

/// What one volume goes on from.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ancestry {
    /// The one that was used last comes last.
    directories: Vec<InDirectory>,
    /// It was restored since this site has last become the source of its mirror, so it does not simply go on from
    /// the backups of the far site.
    #[serde(default)]
    pub has_restored_as_source: bool,
    /// Its part in the last mirror that it has left. Its content may still be what the far site has backed up.
    pub former_part: Option<MirrorPart>,
    /// The targets that its plans have left, as they were last seen. The one that was left last comes last.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub left: Vec<Sighting>,
    /// The random id of its last rollback. Each later backup records it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_rollback: Option<PointId>,
}

/// The end of a volume's history at one site of a mirror.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Latest {
    /// The last backups that it knows.
    pub backups: Vec<PointId>,
    /// For each of these that a restore has followed, the restored image, unless that is in another directory.
    pub restores: Vec<(PointId, Option<Fork>)>,
}

/// A volume's part in a mirror.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MirrorPart {
    /// The mirror's id and the volume's key, which are the same at both sites.
    pub volume: String,
    /// The mirror's era.
    pub era: u64,
    /// The era of its last takeover, at either site.
    pub takeover_era: Option<u64>,
    /// The id of its other cluster, if that has told it.
    pub far_site: Option<String>,
    /// The last backups that the volume there goes on from.
    pub far: Latest,
}

impl MirrorPart {
    /// The parts of all volumes of a mirror.
    pub fn all(mirror: &Mirror) -> impl Iterator<Item = (VolumeId, Self)> {
        let outline = mirror.roster.far.as_ref();
        let far = outline.and_then(|far| far.site.as_ref());
        mirror.all_keyed().into_iter().map(move |(key, id)| {
            let twin = outline.and_then(|far| far.volumes.iter().find(|volume| volume.key == key));
            let part = Self {
                volume: format!("{:032x}/{key}", mirror.id),
                era: mirror.era,
                takeover_era: mirror.takeover_era.max(far.and_then(|far| far.takeover_era)),
                far_site: far.map(|far| far.cluster.to_string()),
                far: twin.map(|twin| twin.guards.latest.clone()).unwrap_or_default(),
            };
            (id, part)
        })
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct InDirectory {
    /// The id in the directory's manifest.
    directory: String,
    /// A forced promotion may lose what these backups hold, so they count only in this lineage.
    lineage: LineageId,
    made: Vec<PointId>,
    restored: Option<Restored>,
}

/// A restore that no backup has followed yet.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Restored {
    /// The source of the volume's fill. The restore counts only while the volume has that fill, and it is finished.
    pub source: PointId,
    /// The restored image; `None` if it is in another directory.
    pub image: Option<Fork>,
    /// The newest backup of each branch of the volume at that time. That of the restored branch is the last.
    pub heads: Vec<PointId>,
}

/// An image from which a branch goes on: the last one that it has in common with an older branch.
// The manifest of backups has this type too, so a change alters both formats.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Fork {
    /// The older branch.
    pub branch: String,
    /// The number of the image.
    pub number: u64,
}

/// What has happened between a volume and a directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum Deed {
    /// This backup was made.
    Made(PointId),
    /// The volume is being restored.
    Restored(Restored),
}

impl Ancestry {
    /// Records a deed. Repeating it changes nothing.
    pub fn note(&mut self, directory: String, lineage: LineageId, deed: Deed) {
        self.directories.retain(|known| known.lineage == lineage);
        let known = self.directories.extract_if(.., |known| known.directory == directory).next();
        let mut known = known.unwrap_or(InDirectory { directory, lineage, made: Vec::new(), restored: None });
        match deed {
            Deed::Made(id) => {
                // A directory that loses this backup must not take the far site's next one for an heir of the others.
                if known.restored.as_ref().is_some_and(|restored| restored.image.is_none()) {
                    known.made.clear();
                }
                known.made.retain(|other| *other != id);
                known.made.push(id);
                known.made.drain(..known.made.len().saturating_sub(TIMES_MAX));
                known.restored = None;
            }
            Deed::Restored(mut restored) => {
                restored.heads.drain(..restored.heads.len().saturating_sub(HEADS_MAX));
                for other in &mut self.directories {
                    let head = other.made.last().or(other.restored.as_ref().and_then(|it| it.heads.last()));
                    other.restored = head.map(|head| Restored {
                        source: restored.source,
                        image: None,
                        heads: vec![*head],
                    });
                }
                known.restored = Some(restored);
                self.has_restored_as_source = true;
            }
        }
        self.directories.push(known);
        self.directories.drain(..self.directories.len().saturating_sub(TARGETS_MAX));
    }

    /// The site becomes the source of the volume's mirror. The far site may have overwritten what it has restored.
    pub fn forget_restores(&mut self) {
        self.directories.iter_mut().for_each(|known| known.restored = None);
        self.has_restored_as_source = false;
    }

    /// The site gives its content up for that of the far site, so the volume goes on from none of its own backups.
    pub fn forget_deeds(&mut self) {
        self.directories.clear();
        self.has_restored_as_source = false;
    }

    fn known(&self, directory: &str, lineage: LineageId) -> Option<&InDirectory> {
        self.directories.iter().find(|known| known.directory == directory && known.lineage == lineage)
    }

    /// The last backups that were made of the volume in this directory, oldest first.
    #[must_use]
    pub fn made(&self, directory: &str, lineage: LineageId) -> &[PointId] {
        self.known(directory, lineage).map_or(&[], |known| &known.made)
    }

    /// What the far site of a mirror is told of the directories that were used last.
    #[must_use]
    pub fn latest(&self, lineage: LineageId) -> Latest {
        let known = self.directories.iter().rev().filter(|known| known.lineage == lineage);
        let mut latest = Latest::default();
        for known in known.take(TOLD_MAX) {
            if let Some(Restored { image, heads, .. }) = &known.restored
                && let Some(head) = heads.last()
            {
                latest.backups.push(*head);
                latest.restores.push((*head, image.clone()));
            }
            latest.backups.extend(known.made.iter().rev().take(TOLD_BACKUPS_MAX));
        }
        latest
    }

    /// The restore that no backup in this directory has followed.
    #[must_use]
    pub fn restored(&self, directory: &str, lineage: LineageId) -> Option<&Restored> {
        self.known(directory, lineage)?.restored.as_ref()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_backup_ends_a_restore_and_a_forced_promotion_ends_both() {
        let mut ancestry = Ancestry::default();
        let restored = Restored { source: PointId(2), image: None, heads: Vec::new() };
        (0..20).for_each(|id| ancestry.note("a".into(), LineageId(1), Deed::Made(PointId(id))));
        ancestry.note("a".into(), LineageId(1), Deed::Restored(restored.clone()));
        ancestry.note("b".into(), LineageId(1), Deed::Made(PointId(50)));
        assert_eq!(ancestry.restored("a", LineageId(1)), Some(&restored));
        assert_eq!(ancestry.made("a", LineageId(1)), Vec::from_iter((8..20).map(PointId)));
        assert!(ancestry.made("a", LineageId(2)).is_empty());
        ancestry.note("a".into(), LineageId(1), Deed::Made(PointId(20)));
        assert_eq!(ancestry.restored("a", LineageId(1)), None);
        assert_eq!(ancestry.made("a", LineageId(1)), [PointId(20)]);
    }
}
