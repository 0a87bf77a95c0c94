//! Snapshots and bookmarks as text.

use super::{PointKind, PointView, Rollback, SnapshotsView, VolumeSnapshots};
use crate::size::bytes;
use crate::table::{table, word};
use crate::verify::date;

/// The output of `snapshot list`: a table of the points, and a line for each volume.
pub fn list(view: &SnapshotsView) -> String {
    let points =
        view.volumes.iter().flat_map(|volume| volume.points.iter().map(move |point| (volume, point)));
    let row = |(volume, point): (&VolumeSnapshots, &PointView)| {
        vec![
            format!("{}@{}", volume.volume, point.name),
            word(point.kind)
                + if point.is_pinned { ",pinned" } else { "" }
                + point.lost_bytes.map_or("", |_| ",DAMAGED"),
            date(point.time),
            word(point.origin),
            point.changed_bytes.map_or_else(|| "-".into(), bytes),
            if point.kind == PointKind::Snapshot { bytes(point.own_bytes) } else { "-".into() },
            group(point),
        ]
    };
    let rows: Vec<Vec<String>> = points.map(row).collect();
    let mut text = if !rows.is_empty() {
        table(&["NAME", "KIND", "MADE", "BY", "WRITTEN", "FREES", "GROUP"], &rows) + "\n"
    } else if view.unknown.is_empty() {
        "no snapshots; `blkrepl snapshot create VOLUME` makes one\n".into()
    } else {
        String::new()
    };
    for volume in view.volumes.iter().filter(|volume| volume.space_bytes > 0) {
        text += &format!("{}: {}\n", volume.volume, space(volume));
        if let Some(under_way) = &volume.rollback {
            text += &format!("{}\n", rollback(&volume.volume, under_way));
        }
    }
    for unknown in &view.unknown {
        text += &format!("{}: not known: {}\n", unknown.volume, unknown.why);
    }
    text
}

/// The output of `snapshot show`. `written_since` are the bytes written to the volume since the point.
pub fn show(volume: &str, point: &PointView, written_since: u64) -> String {
    let kind = match point.kind {
        PointKind::Snapshot if point.is_pinned => "snapshot, pinned",
        PointKind::Snapshot => "snapshot",
        PointKind::Bookmark => "bookmark: it keeps no content",
        PointKind::Evicted => "evicted: a bookmark, since the snapshot space was full or damaged",
    };
    let mut lines = vec![
        ("kind", kind.to_owned()),
        ("id", point.id.to_string()),
        ("made", format!("{} ({})", date(point.time), word(point.origin))),
        ("volume size", bytes(point.size)),
    ];
    lines.extend(point.lost_bytes.map(|lost| ("DAMAGED", format!("{} cannot be read", bytes(lost)))));
    if point.group > 1 {
        lines.push(("group", group(point)));
    }
    if point.kind == PointKind::Snapshot {
        let kept = bytes(point.kept_bytes);
        let own = bytes(point.own_bytes);
        lines.push(("space", format!("{kept}, of which deleting it frees {own}")));
    }
    lines.extend(point.changed_bytes.map(|changed| ("written before", bytes(changed))));
    lines.push(("written since", bytes(written_since)));
    let lines: String = lines.iter().map(|(label, value)| format!("  {label:<16}{value}\n")).collect();
    format!("{volume}@{}\n{lines}", point.name)
}

/// The progress of a rollback, in one line.
pub fn rollback(volume: &str, rollback: &Rollback) -> String {
    let Rollback { name, done_bytes, total_bytes, is_stuck } = rollback;
    if *is_stuck {
        return format!(
            "the rollback of volume {volume} to {name} cannot end, because its snapshot space is damaged. The volume \
             holds a mix of old and new content. `blkrepl volume set {volume} --snapshot-space none` gives up all \
             its snapshots and lets clients in again; then restore it from a backup"
        );
    }
    format!(
        "volume {volume} is being rolled back to {name}: {} of {}",
        bytes(*done_bytes),
        bytes(*total_bytes)
    )
}

fn space(volume: &VolumeSnapshots) -> String {
    let grows = match volume.limit_bytes {
        None => "the space grows, or ".into(),
        Some(limit) if limit > volume.space_bytes => format!("the space grows up to {}, or ", bytes(limit)),
        Some(_) => String::new(),
    };
    format!(
        "{} of {} snapshot space used; above {} {grows}the oldest snapshot is evicted",
        bytes(volume.used_bytes),
        bytes(volume.space_bytes),
        bytes(volume.room_bytes)
    )
}

fn group(point: &PointView) -> String {
    match point.group_volumes.len() {
        _ if point.group <= 1 => "-".into(),
        0 => format!("{} volumes", point.group),
        found if point.is_of_broken_group() => format!("not whole: {found} of {} volumes", point.group),
        _ => point.group_volumes.join(","),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture::inventory;
    use crate::snapshots::Origin;

    #[test]
    fn the_list_says_that_a_mirror_has_made_a_point() {
        let mut all = inventory(&[PointKind::Snapshot], 0);
        all.points[0].point.origin = Origin::Mirror;
        let view = SnapshotsView { volumes: vec![VolumeSnapshots::of("db", 0, &all)], unknown: Vec::new() };
        assert!(list(&view).contains("  mirror  "), "{}", list(&view));
    }
}
