//! The exports of snapshots in the negotiation: the list of exports, and the dirty bitmaps of older points.

use blkrepl_nbd::{BITMAPS_MAX, SnapshotInfo};
use blkrepl_snapshots::PointId;

use super::*;

/// The volume `vol0` with this many snapshots. The snapshot `pN` has the id N.
struct Snapshots(u128);

impl Exports for Snapshots {
    fn list(&self) -> Vec<String> {
        vec!["vol0".into()]
    }

    fn snapshots(&self, volume: &str) -> Vec<String> {
        (0..self.0).map(|n| format!("{volume}@p{n}")).collect()
    }

    fn open(&self, name: &str) -> Result<ExportInfo, ExportRefusal> {
        let Some(id) = name.strip_prefix("vol0@p").and_then(|n| n.parse().ok()) else {
            return ALL.open(name);
        };
        let older = (0..id).map(|n| (format!("p{n}"), PointId(n))).collect();
        Ok(ExportInfo::of_snapshot(name, SIZE, SnapshotInfo { id: PointId(id), older }))
    }

    fn admit(&self, _: &str, _: ClientOrigin) -> Admitting {
        panic!("a negotiation admits nobody");
    }
}

/// The contexts in the answer to a list or set option, each as `ID NAME`.
fn answer(kind: u32, export: &str, queries: &[&str]) -> Vec<String> {
    let options = [structured(), option(kind, &contexts_data(export.as_bytes(), queries))].concat();
    let mut said = replies_to(&options, &Snapshots(9));
    assert_eq!(said.pop().unwrap().1, NBD_REP_ACK);
    let context = |(_, _, data): &(u32, u32, Vec<u8>)| {
        let (id, name) = data.split_first_chunk().unwrap();
        format!("{} {}", u32::from_be_bytes(*id), str::from_utf8(name).unwrap())
    };
    said[1..].iter().map(context).collect()
}

/// The points whose changes the admission to `export` is asked for, after these options.
fn since(options: &[Vec<u8>], export: &str) -> Vec<u128> {
    let input = [fixed(), structured(), options.concat(), info(NBD_OPT_GO, export, &[])].concat();
    let mut input = &input[..];
    let mut machine = Negotiation::new(ClientOrigin::Unix, &mut Vec::new());
    loop {
        let Want::Bytes(len) = machine.wants() else { panic!("an option is discarded") };
        let bytes;
        (bytes, input) = input.split_at(len);
        if let NegotiationStatus::Admit(info) = machine.advance(bytes, &Snapshots(9), &mut Vec::new()) {
            return machine.since(&info).iter().map(|id| id.0).collect();
        }
    }
}

#[test]
fn a_snapshot_lists_a_dirty_bitmap_for_each_older_point() {
    let list = |export, queries: &[&str]| answer(NBD_OPT_LIST_META_CONTEXT, export, queries);
    let all = ["0 base:allocation", "0 qemu:dirty-bitmap:p0", "0 qemu:dirty-bitmap:p1"];
    assert_eq!(list("vol0@p2", &[]), all);
    assert_eq!(list("vol0@p2", &["qemu:"]), all[1..]);
    assert_eq!(list("vol0@p2", &["qemu:dirty-bitmap:", "qemu:dirty-bitmap:p1"]), all[1..]);
    assert_eq!(list("vol0@p2", &["qemu:dirty-bitmap:p1"]), all[2..]);
    let none = ["qemu", "qemu:dirty-bitmap", "qemu:dirty-bitmap:p", "qemu:dirty-bitmap:p2", "blkrepl:"];
    assert!(list("vol0@p2", &none).is_empty());
    assert!(list("vol0", &["qemu:"]).is_empty(), "the live volume has none");
}

#[test]
fn dirty_bitmaps_are_selected_by_full_name_and_for_one_export() {
    let p0 = "qemu:dirty-bitmap:p0";
    let p2 = "qemu:dirty-bitmap:p2";
    let newer = "qemu:dirty-bitmap:p4";
    let queries = [p2, "qemu:", "qemu:dirty-bitmap:", "base:allocation", "blkrepl:dirty", newer, p0, p2];
    let chosen = ["1 base:allocation", "3 qemu:dirty-bitmap:p0", "4 qemu:dirty-bitmap:p2"];
    assert_eq!(answer(NBD_OPT_SET_META_CONTEXT, "vol0@p3", &queries), chosen);
    let set = [set_contexts("vol0@p3", &queries)];
    assert_eq!(since(&set, "vol0@p3"), [0, 2]);
    assert!(since(&set, "vol0@p4").is_empty() && since(&set, "vol0").is_empty());
}

#[test]
fn too_many_dirty_bitmaps_are_refused_and_select_nothing() {
    let names: Vec<String> = (0..=BITMAPS_MAX).map(|n| format!("qemu:dirty-bitmap:p{n}")).collect();
    let names: Vec<&str> = names.iter().map(String::as_str).collect();
    let most = set_contexts("vol0@p8", &names[1..]);
    let more = set_contexts("vol0@p8", &names);
    assert_eq!(since(std::slice::from_ref(&most), "vol0@p8").len(), BITMAPS_MAX);
    assert_eq!(replies_to(&[structured(), more.clone()].concat(), &Snapshots(9))[1].1, NBD_REP_ERR_TOO_BIG);
    assert!(since(&[most, more], "vol0@p8").is_empty());
}

#[test]
fn snapshots_are_listed_and_leave_the_default_export_to_their_volume() {
    let listed = replies_to(&option(NBD_OPT_LIST, b""), &Snapshots(2));
    let names: Vec<&str> =
        listed[..3].iter().map(|(_, _, data)| str::from_utf8(&data[4..]).unwrap()).collect();
    assert_eq!((names, listed[3].1), (vec!["vol0", "vol0@p0", "vol0@p1"], NBD_REP_ACK));
    let outcome = feed(&[fixed(), info(NBD_OPT_GO, "", &[])].concat(), &Snapshots(2));
    assert_eq!(outcome.progress, entered(vol0(), Replies::Simple));
}

#[test]
fn a_client_may_ask_about_every_snapshot_that_was_listed() {
    let asking = |count: usize| {
        let options = [fixed(), option(NBD_OPT_LIST, b""), info(NBD_OPT_INFO, "vol0@p0", &[]).repeat(count)];
        feed(&options.concat(), &Snapshots(500)).progress
    };
    assert_eq!(asking(3 * 500), NegotiationStatus::Continue);
    assert_eq!(asking(4 * 500 + OPTIONS_MAX as usize), NegotiationStatus::Close(CloseReason::TooManyOptions));
}
