//! The rules for the findings about a volume's checksums.

use super::FindingKind as K;
use super::mirrors::is_standby;
use super::protection::Found;
use crate::checksums::{ChecksumView, blocks};
use crate::mirrors::MirrorView;
use crate::verify::RunState;
use crate::{ReplicaState, ReplicaView, Role, VolumeView};

/// The first thing to try for blocks without a good copy. A replica that has come back may have them.
pub(super) fn how_to_heal(volume: &VolumeView) -> String {
    let verify = format!("`blkrepl volume verify {}` heals what another replica has", volume.name);
    if volume.in_sync.len() < volume.replicas.len() {
        format!("bring back the replica that is away, and then {verify}")
    } else {
        verify
    }
}

/// A disk is named for a week after it last returned a wrong block.
const ROT_NAMED_S: u64 = 7 * 86_400;

/// The findings about one volume, which may belong to a mirror.
pub(super) fn of(volume: &VolumeView, mirror: Option<&MirrorView>) -> Vec<Found> {
    let name = &volume.name;
    let replicas =
        || volume.replicas.iter().filter_map(|replica| Some((replica, replica.checksums.as_ref()?)));
    let mut found = Vec::new();
    // Without a primary that answers, a replica in sync stands for it.
    let members = replicas().filter(|(replica, _)| volume.in_sync.contains(&replica.node));
    if let Some((_, sums)) =
        members.max_by_key(|(replica, sums)| (replica.role == Role::Primary, sums.bad_blocks))
        && let Some(first) = sums.bad_ranges.first()
    {
        let text =
            format!("volume {name} has no good copy of {}, from {}", blocks(sums.bad_blocks), first.place());
        let heal = how_to_heal(volume);
        let advice = format!(
            "reading there is an I/O error until it is overwritten; {heal}. Otherwise restore from a backup, or use \
             `blkrepl volume verify {name} --accept`"
        );
        let mirror = if first.in_snapshot_space { None } else { mirror };
        let advice = match mirror {
            Some(mirror) if is_standby(mirror) => {
                "the next pass of the mirror brings these blocks again, unless they are bad at the source too; see \
                 `blkrepl mirror list`".into()
            }
            Some(mirror) => {
                format!("`blkrepl mirror verify {}` heals what the standby has; else {advice}", mirror.name)
            }
            None if first.in_snapshot_space => format!(
                "{heal}. Otherwise delete the snapshots that `blkrepl snapshot list {name}` shows as damaged; \
                 `blkrepl volume verify {name} --accept` keeps them with their wrong content"
            ),
            None => advice,
        };
        found.push((K::BadBlocks, text, advice));
    }
    // A verification or a resync is about to cover the rest.
    let is_filling = volume.replicas.iter().any(|replica| replica.state == ReplicaState::Resyncing)
        || volume.verify.is_some_and(|verify| verify.state == RunState::Running);
    let lacks = |(replica, sums): (&ReplicaView, &ChecksumView)| {
        let is_partial =
            sums.covered_bytes < sums.total_bytes && replica.state == ReplicaState::InSync && !is_filling;
        let partial = || is_partial.then(|| format!("{} % is covered", sums.percent()));
        Some(format!("on {} {}", replica.node, sums.trouble.clone().or_else(partial)?))
    };
    let copies = replicas().filter_map(lacks).collect::<Vec<_>>().join("; ");
    if !copies.is_empty() {
        let advice = format!(
            "make sure that there is room beside its metadata, and run `blkrepl volume verify {name}`; blocks \
             that differ need its --repair"
        );
        found.push((K::ChecksumsMissing, format!("volume {name} lacks checksums: {copies}"), advice));
    }
    found
}

/// The finding about the disk of one replica, if it has lately returned a wrong block.
pub(super) fn of_disk(name: &str, replica: &ReplicaView) -> Option<Found> {
    let sums =
        replica.checksums.as_ref().filter(|sums| sums.damaged_age_s.is_some_and(|age| age < ROT_NAMED_S))?;
    let text = format!(
        "the disk of volume {name} on {} has returned {} wrong",
        replica.node,
        blocks(sums.damaged_blocks)
    );
    let advice =
        format!("check that disk and plan to replace it; `blkrepl volume verify {name}` looks for more");
    Some((K::DiskRots, text, advice))
}
