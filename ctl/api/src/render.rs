//! Human output: compact tables of what `--json` prints in full.
//!
//! Text for people, free to change. Pure: values in, text out.

use crate::events::{EventRecord, format_wall};
use crate::filter::VolumeFilter;
use crate::health::{FEW_VOLUMES_MAX, mirror_line, mirror_of};
use crate::jobs::WishView;
use crate::size::bytes;
use crate::storage::{NodeStorage, Room};
use crate::table::table;
use crate::{
    Done, MissingView, NodeView, ReplicaState, ReplicaView, SLOW_FLUSH_MS, SharingWord, StatusView,
    VolumeView, word,
};

/// The replicas that `node show` lists of a node that has many.
const REPLICAS_SHOWN: usize = 20;

/// `blkrepl status`.
pub fn status(view: &StatusView) -> String {
    selection(view, &VolumeFilter::default(), false)
}

/// `blkrepl status` with the volumes that `filter` selects. Many volumes are summed up, unless `all` is set.
pub fn selection(view: &StatusView, filter: &VolumeFilter, all: bool) -> String {
    let mut out = view.health_line() + "\n\n" + &nodes(&view.nodes) + &crate::security::warnings(view);
    out.extend(crate::hosts::line(&view.hosts).map(|line| format!("\n{line}\n")));
    out.push_str(&crate::path_table::list(&view.nodes));
    out.extend(view.maintenance.map(|since| format!("\n{}\n", crate::services::maintenance_line(since))));
    if let Some(me) = view.unreached() {
        out.push_str(&format!("\n{}; {}.\n", me.unreached(), MissingView::UNREACHED_FIX));
    } else if view.cluster.is_none() {
        out.push_str(
            "\nThe cluster is not formed yet: every founder of node.toml must run and reach the others.\n",
        );
        for m in &view.missing {
            out.push_str(&format!("  missing: {} at {}: {}\n", m.node, m.control, m.why));
        }
    }
    let in_full = |volume: &VolumeView| {
        let mirror = mirror_of(view, &volume.name).map(|mirror| format!("  {}\n", mirror_line(mirror)));
        format!("\n{}{}", self::volume(volume), mirror.unwrap_or_default())
    };
    let is_selected = filter.on(view);
    let selected: Vec<_> = view.volumes.iter().filter(|volume| is_selected(volume)).collect();
    if selected.is_empty() && !view.volumes.is_empty() {
        out += &format!("\nNo volume of {} is selected.\n", view.volumes.len());
    } else if all || selected.len() <= FEW_VOLUMES_MAX {
        out.extend(selected.into_iter().map(in_full));
    } else {
        out += &crate::summary::volumes(view, is_selected, in_full);
    }
    if view.volumes.is_empty() && view.cluster.is_some() {
        out.push_str("\nNo volumes. Make one with: blkrepl volume create NAME --size SIZE\n");
    }
    if !view.services.is_empty() {
        out.push('\n');
        out.push_str(&crate::services::list(&view.services));
    }
    if !view.mirrors.is_empty() {
        out.push('\n');
        out.push_str(&crate::mirrors::list(&view.mirrors));
    }
    if !view.jobs.is_empty() {
        out.push('\n');
        out.push_str(&crate::jobs::list(&view.jobs));
    }
    out + &capacity(&view.nodes)
}

/// The table of these nodes' storage, after an empty line. Empty if they have not reported any.
fn capacity(nodes: &[NodeView]) -> String {
    let all = storage_of(nodes);
    if all.is_empty() { String::new() } else { format!("\n{}", storage(&all)) }
}

/// The storage of these nodes, node by node.
pub fn storage_of(nodes: &[NodeView]) -> Vec<NodeStorage> {
    let each = nodes.iter().flat_map(|node| node.storage.iter().map(move |storage| (node, storage)));
    each.map(|(node, storage)| NodeStorage { node: node.name.clone(), storage: storage.clone() }).collect()
}

/// `blkrepl pool list`, and the part of `blkrepl status` about capacity.
pub fn storage(all: &[NodeStorage]) -> String {
    let row = |NodeStorage { node, storage }: &NodeStorage| {
        let figure = |of: fn(Room) -> u64| storage.room.map_or_else(|| "?".into(), |room| bytes(of(room)));
        vec![
            storage.pool.clone().unwrap_or_else(|| "-".into()),
            node.clone(),
            word(storage.kind).replace('_', "-"),
            figure(|room| room.size_bytes),
            figure(|room| room.free_bytes),
            figure(|room| room.promised_bytes),
            storage.path.clone(),
        ]
    };
    let rows: Vec<_> = all.iter().map(row).collect();
    let mut out = table(&["POOL", "NODE", "KIND", "SIZE", "FREE", "PROMISED", "PATH"], &rows);
    for NodeStorage { node, storage } in all {
        out.extend(storage.error.as_ref().map(|error| format!("  {node}: {error}\n")));
    }
    let limited = all.iter().map(|one| &one.storage).filter(|storage| !storage.limits.is_default());
    let line = |storage: &crate::storage::StorageView| {
        format!("  {}: {}\n", storage.label(), crate::storage::limits_text(storage.limits))
    };
    out.extend(std::collections::BTreeSet::from_iter(limited.map(line)));
    out
}

/// A table of replicas. The last two columns are left out if no node has said where its replica lies.
fn replica_table(first: &str, rows: &[Vec<String>]) -> String {
    let head = [first, "ROLE", "STATE", "LACKS", "RESYNC", "TAKES", "PLACE"];
    table(&head[..rows.iter().map(Vec::len).max().unwrap_or(0)], rows)
}

/// `blkrepl node list`.
pub fn nodes(nodes: &[NodeView]) -> String {
    let rows: Vec<Vec<String>> = nodes
        .iter()
        .map(|n| {
            vec![
                n.name.clone(),
                n.id.to_string(),
                if n.vote_only { "vote-only".into() } else { n.kind.word().into() },
                match n.duty.map(word) {
                    Some(duty) => format!("{}, {duty}", if n.reachable { "up" } else { "down" }),
                    None => if n.reachable { "up" } else { "down" }.to_string(),
                },
                match (n.leader, n.votes) {
                    (true, _) => "leader",
                    (false, true) => "voter",
                    (false, false) => "-",
                }
                .to_string(),
                n.control.clone(),
                if n.nbd.is_empty() { "-".to_string() } else { n.nbd.clone() },
                n.zone.clone().unwrap_or_else(|| "-".into()),
            ]
        })
        .collect();
    let mut head = vec!["NODE", "ID", "KIND", "STATE", "RAFT", "CONTROL", "NBD"];
    head.extend(nodes.iter().any(|n| n.zone.is_some()).then_some("ZONE"));
    let mut out = table(&head, &rows);
    for why in nodes.iter().filter_map(|n| n.refused.as_ref()) {
        out.push_str(&format!("  {why}\n"));
    }
    for n in nodes {
        if let Some(ms) = n.control_flush_ms.filter(|ms| *ms >= SLOW_FLUSH_MS) {
            let name = &n.name;
            out.push_str(&format!(
                "  a flush of the cluster state of {name} takes {ms} ms: give its `dir` a faster disk\n"
            ));
        }
    }
    out
}

/// `blkrepl node show`.
pub fn node(view: &StatusView, node: &NodeView) -> String {
    let mut out = nodes(std::slice::from_ref(node));
    let row = |volume: &VolumeView| {
        let replica = volume.replicas.iter().find(|replica| replica.node == node.name)?;
        let mut row = replica_row(replica);
        row[0].clone_from(&volume.name);
        Some((volume.serving && replica.state == ReplicaState::InSync, row))
    };
    let mut rows: Vec<_> = view.volumes.iter().filter_map(row).collect();
    let mut more = String::new();
    if rows.len() > FEW_VOLUMES_MAX {
        rows.sort_by_key(|(is_good, _)| *is_good);
        let rest = rows.split_off(REPLICAS_SHOWN);
        let troubled = rest.iter().filter(|(is_good, _)| !is_good).count();
        more = format!(
            "and {} more, {troubled} of them unserved or out of sync; see `blkrepl status --all`\n",
            rest.len()
        );
    }
    if !rows.is_empty() {
        let rows: Vec<_> = rows.into_iter().map(|(_, row)| row).collect();
        out += &format!("\n{}{more}", replica_table("VOLUME", &rows));
    }
    let here: Vec<_> =
        view.services.iter().filter(|one| one.nodes().contains(&node.name.as_str())).cloned().collect();
    if !here.is_empty() {
        out += &format!("\n{}", crate::services::list(&here));
    }
    let losses = view.health.as_ref().and_then(|health| health.if_it_dies.as_ref());
    if losses.is_some_and(|losses| losses.contains_key(&node.name)) {
        out += &match crate::health::what_stops(view, &node.name) {
            Some(what) => format!("\nWithout {}, this would stop: {what}\n", node.name),
            None => format!("\nWithout {}, nothing would stop for good.\n", node.name),
        };
    }
    if let Some(warning) = crate::health::bad_blocks_with(view, &node.name) {
        out += &format!("Warning: {warning}.\n");
    }
    out + &capacity(std::slice::from_ref(node))
}

/// `blkrepl volume list`.
pub fn volumes(volumes: &[VolumeView]) -> String {
    let rows: Vec<Vec<String>> = volumes
        .iter()
        .map(|v| {
            vec![
                v.name.clone(),
                bytes(v.size),
                v.primary.clone().unwrap_or_else(|| "-".to_string()),
                service(v).to_string(),
                format!("{}/{}", v.in_sync.len(), v.replicas.len()),
                v.epoch.to_string(),
                crate::labels::text(&v.labels),
            ]
        })
        .collect();
    let labels = if volumes.iter().all(|v| v.labels.is_empty()) { "" } else { "LABELS" };
    table(&["VOLUME", "SIZE", "PRIMARY", "SERVICE", "IN-SYNC", "EPOCH", labels], &rows)
}

/// `blkrepl volume show`.
pub fn volume(v: &VolumeView) -> String {
    let mut out = format!(
        "volume {}  {}  {}  primary {}  epoch {}  primary term {}{}\n",
        v.name,
        bytes(v.size),
        service(v),
        v.primary.as_deref().unwrap_or("-"),
        v.epoch,
        v.reign,
        if v.degraded { "  degraded" } else { "" },
    );
    let rows: Vec<Vec<String>> = v.replicas.iter().map(replica_row).collect();
    out.push_str(&replica_table("  NODE", &rows));
    for replica in &v.replicas {
        if let Some(failure) = &replica.failure {
            out.push_str(&format!("  {}: {failure}\n", replica.node));
        }
    }
    if let Some(note) = &v.note {
        out.push_str(&format!("  {note}\n"));
    }
    out.extend(v.grants.as_ref().map(|grants| format!("  {}\n", grants.words())));
    match (&v.attached, v.options.sharing) {
        (None, _) if v.grants.as_ref().is_some_and(|grants| grants.writers.len() > 1) => {}
        (Some(client), _) => out.push_str(&format!("  attached by {client}\n")),
        (None, SharingWord::Exclusive) => out.push_str("  no client host is attached\n"),
        (None, SharingWord::Shared) => out.push_str("  shared by any number of client hosts\n"),
    }
    for replica in &v.replicas {
        out.extend(
            replica
                .checksums
                .as_ref()
                .map(|sums| format!("  checksums on {}: {}\n", replica.node, sums.words())),
        );
    }
    if let Some(verify) = &v.verify {
        out.push_str(&format!("  {}\n", verify.line(v.size)));
    }
    out.extend(v.snapshots.as_ref().map(|snapshots| format!("  {}\n", snapshots.line())));
    out.extend(v.schedule.as_ref().map(|schedule| format!("  {}\n", schedule.line())));
    out.extend(v.backup.as_ref().map(|backup| format!("  {}\n", backup.line())));
    if !v.allow.is_empty() {
        out.push_str(&format!("  clients: {}\n", crate::security::grants(&v.allow)));
    }
    out.extend(v.life.owner.as_ref().map(|owner| format!("  owner: {owner}\n")));
    out.extend(
        v.life.former_owner.as_ref().map(|owner| format!("  owner: none since {owner} was removed\n")),
    );
    out.extend(v.life.blank.then_some("  blank: a driver may format it\n"));
    out.extend(v.options.lines().iter().map(|line| format!("  {line}\n")));
    let is_unmet = |wish: &&WishView| {
        wish.copies != v.replicas.len()
            || wish.nodes.iter().any(|node| v.replicas.iter().all(|it| it.node != *node))
    };
    out.extend(v.wish.as_ref().filter(is_unmet).map(|wish| {
        let why = if wish.copies == v.replicas.len() { "; a lost replica was rebuilt elsewhere" } else { "" };
        format!("  wanted: {}{why}\n", wish.words())
    }));
    out.extend(v.waits.as_ref().map(|waits| format!("  waits: {waits}\n")));
    out.extend(v.relocation.as_ref().map(|[from, to]| format!("  a replica moves from {from} to {to}\n")));
    if let Some(fill) = v.fill.as_ref().filter(|fill| !fill.is_finished) {
        out.push_str(&format!("  NOT FINISHED: it is to hold {}\n", fill.what));
        out.extend(fill.job.as_ref().map(|job| match &job.failure {
            Some(why) => format!("  the copy has failed: {why}\n"),
            None => format!("  its primary has copied {} of {}\n", bytes(job.done_bytes), bytes(v.size)),
        }));
    }
    if !v.labels.is_empty() {
        out.push_str(&format!("  labels: {}\n", crate::labels::text(&v.labels)));
    }
    if let Some(set) = &v.settings {
        out.push_str(&format!("  settings: {set}\n"));
    }
    out
}

fn service(v: &VolumeView) -> &'static str {
    match (v.serving, v.demoted) {
        (true, _) if v.unfinished().is_some() => "unfinished",
        (true, _) if v.life.retired.is_some() => "retired",
        (true, _) => "serving",
        (false, true) => "demoted",
        (false, false) => "no service",
    }
}

fn replica_row(r: &ReplicaView) -> Vec<String> {
    let waits = r.resync_waits.as_ref().map(|w| {
        let left = w.seconds_left.map_or_else(String::new, |s| format!(" {s} s"));
        format!("waits{left}: {}", w.reason)
    });
    let growth = r.growth.map(|g| format!("makes room: {} of {}", bytes(g.done_bytes), bytes(g.total_bytes)));
    let resync = r.resync.map_or_else(
        || growth.or(waits.clone()).unwrap_or_else(|| "-".to_string()),
        |p| {
            let left = p.eta_s.map(|s| format!("{s} s left"));
            let eta = waits.clone().or(left).map_or_else(String::new, |end| format!(", {end}"));
            format!("{} of {} at {}/s{eta}", bytes(p.done_bytes), bytes(p.total_bytes), bytes(p.bytes_per_s))
        },
    );
    let mut row = vec![
        format!("  {}", r.node),
        word(r.role),
        word(r.state).replace('_', "-"),
        r.dirty_bytes.map_or_else(|| "?".to_string(), bytes),
        resync,
    ];
    if let Some(place) = &r.place {
        row.extend([place.taken_bytes.map_or_else(|| "?".to_string(), bytes), place.path.clone()]);
    }
    row
}

/// One line of `blkrepl events`.
pub fn event(e: &EventRecord) -> String {
    format!("{}  {}  {}  {}", format_wall(e.time_ms), e.node, e.volume.as_deref().unwrap_or("-"), e.text)
}

/// The result line of a command that changed something.
pub fn done(d: &Done) -> String {
    format!("{}\n", d.text)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::fixture::sample;
    use crate::{GrowthView, ResyncWaitView};

    #[test]
    fn a_founder_that_is_missing_is_named_with_its_address() {
        let missing = MissingView {
            node: "n3".into(),
            control: "10.0.0.3:7100".into(),
            why: "Connection refused".into(),
        };
        let json =
            serde_json::json!({"cluster": null, "asked": "n1", "leader": null, "nodes": [], "volumes": []});
        let view = StatusView { missing: vec![missing], ..serde_json::from_value(json).unwrap() };
        assert!(status(&view).contains("missing: n3 at 10.0.0.3:7100: Connection refused\n"));
    }

    #[test]
    fn a_mirror_is_in_the_first_line_under_its_volumes_and_in_a_table() {
        let mut view = crate::fixture::cluster(2);
        assert!(!status(&view).to_lowercase().contains("mirror"));
        view.mirrors.push(crate::fixture::mirror(crate::mirrors::MirrorRole::Standby, Some(45)));
        let text = status(&view);
        assert!(text.contains(" in sync; mirror shop: standby, recovery point 45 s old\n"), "{text}");
        assert!(
            text.contains("  mirror shop: standby, so the volume admits no client\n\nvolume v01"),
            "{text}"
        );
        assert!(text.ends_with(&crate::mirrors::list(&view.mirrors)), "{text}");
    }

    #[test]
    fn a_slow_control_store_is_told_of() {
        let node = |name: &str, ms| {
            let json = serde_json::json!({"id": 1, "name": name, "kind": "data", "reachable": true, "leader": false,
                "boot": 1, "control": "", "peer": "", "nbd": "", "control_flush_ms": ms});
            serde_json::from_value::<NodeView>(json).unwrap()
        };
        let text = nodes(&[node("quick", Some(99)), node("slow", Some(100)), node("silent", None)]);
        assert!(text.ends_with("state of slow takes 100 ms: give its `dir` a faster disk\n"), "{text}");
        assert_eq!(text.matches("flush").count(), 1, "{text}");
    }

    #[test]
    fn a_volume_in_resync_shows_what_is_left() {
        let expected = "\
volume vol0  1 GiB  serving  primary n2  epoch 5  primary term 4  degraded
  NODE  ROLE       STATE      LACKS  RESYNC
  n1    secondary  resyncing  3 MiB  1 MiB of 4 MiB at 1 MiB/s, 3 s left
  n2    primary    in-sync    0 B    -
  attached by n1
  settings: peer-timeout 1000 ms, disk-timeout 30000 ms, intent-regions all, resync-window 4 MiB, resync-latency 10 ms
";
        assert_eq!(volume(&sample()), expected);
    }

    #[test]
    fn snapshots_and_the_last_backup_have_a_line_and_a_key_only_where_they_exist() {
        let mut view = sample();
        let keys = |view: &VolumeView| {
            ["snapshots", "backup"].map(|key| serde_json::to_value(view).unwrap().get(key).is_some())
        };
        assert_eq!(keys(&view), [false; 2]);
        crate::fixture::protect(&mut view);
        assert_eq!(keys(&view), [true; 2]);
        let lines = "  snapshots: 2, the newest is p1, made 5 min ago; space: 12 MiB of 100 MiB used\n  \
                     last backup: 3 h 5 min ago, to /mnt/backup\n";
        assert_eq!(volume(&view).replace(lines, "+"), volume(&sample()).replace("  settings", "+  settings"));
    }

    #[test]
    fn a_resync_that_waits_says_why_and_how_long() {
        let mut volume = sample();
        let reason = "it held up clients".to_string();
        let replica = &mut volume.replicas[0];
        replica.resync = None;
        replica.resync_waits = Some(ResyncWaitView { reason, seconds_left: Some(8), ahead: None });
        assert!(super::volume(&volume).contains("3 MiB  waits 8 s: it held up clients\n"));
    }

    #[test]
    fn a_replica_that_makes_room_says_how_far_it_is() {
        let mut volume = sample();
        volume.replicas[1].growth = Some(GrowthView { done_bytes: 1 << 30, total_bytes: 4 << 30 });
        assert!(super::volume(&volume).contains("0 B    makes room: 1 GiB of 4 GiB\n"));
    }

    #[test]
    fn lists_are_aligned() {
        assert_eq!(
            volumes(&[sample()]),
            "VOLUME  SIZE   PRIMARY  SERVICE  IN-SYNC  EPOCH\nvol0    1 GiB  n2       serving  1/2      5\n"
        );
    }

    #[test]
    fn the_json_of_a_volume_has_the_documented_keys() {
        let json = serde_json::to_value(sample()).unwrap();
        for key in ["name", "size", "epoch", "primary", "in_sync", "replicas"] {
            assert!(json.get(key).is_some(), "{key}");
        }
        let replica = &json["replicas"][0];
        for key in ["node", "role", "state", "dirty_bytes", "resync"] {
            assert!(replica.get(key).is_some(), "{key}");
        }
        for key in ["done_bytes", "total_bytes", "bytes_per_s", "eta_s"] {
            assert!(replica["resync"].get(key).is_some(), "{key}");
        }
    }

    proptest! {
        #[test]
        fn any_size_is_shown_to_a_tenth_of_a_unit_that_fits(any in any::<u64>(), bits in 0u32..64) {
            let n = any >> bits;
            let text = bytes(n);
            let (number, unit) = text.split_once(' ').unwrap();
            let power = ["B", "KiB", "MiB", "GiB", "TiB", "PiB"].iter().position(|u| *u == unit).unwrap();
            let shown: f64 = number.parse().unwrap();
            prop_assert!(shown < 1024.0 || unit == "PiB", "{}", text);
            let exact = n as f64 / 1024f64.powi(i32::try_from(power).unwrap());
            prop_assert!((shown - exact).abs() < 0.0501, "{} is shown as {}", n, text);
        }
    }
}
