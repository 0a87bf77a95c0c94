//! A volume and its copies at a glance: a level and a word for each, and what a copy lacks.

use serde::Serialize;

use super::words::span;
use super::{Level, Load};
use crate::admin::{ReplicaView, StatusView, VolumeView};
use crate::process::size::bytes;

/// One volume.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Volume {
    /// Its id.
    pub id: String,
    /// Its name.
    pub name: String,
    /// Bytes.
    pub size: u64,
    /// How bad it is.
    pub level: Level,
    /// `served`, `resync`, `differs`, `degraded`, `demoted` or `not served`.
    pub state: &'static str,
    /// The node that is to serve it.
    pub primary: Option<String>,
    /// Why it is not served.
    pub note: Option<String>,
    /// Its replicas.
    pub copies: Vec<Replica>,
    /// What its clients ask, if that is known.
    pub load: Option<Load>,
}

/// One copy of a volume.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Replica {
    /// Its node.
    pub node: String,
    /// It is to serve the volume.
    pub primary: bool,
    /// How bad it is.
    pub level: Level,
    /// `in sync`, `comparing`, `growing`, `resync`, `behind`, `away` or `failed`.
    pub state: &'static str,
    /// Bytes that it lacks, if it is not in sync and somebody knows.
    pub lacks: Option<u64>,
    /// How far its resync, comparison or growth is.
    pub percent: Option<u8>,
    /// What it lacks, and until when; or why it failed.
    pub detail: String,
}

impl Volume {
    pub(super) fn of(view: &VolumeView, status: &StatusView, load: Option<Load>) -> Self {
        let answers = |name: &str| status.nodes.iter().any(|node| node.name == name && node.reachable);
        let copies: Vec<_> = view.replicas.iter().map(|r| Replica::of(r, view, answers(&r.node))).collect();
        let (level, state) = match (view.serving, view.demoted) {
            (false, false) => (Level::Bad, "not served"),
            (false, true) => (Level::Warn, "demoted"),
            _ if copies.iter().any(|copy| copy.level >= Level::Warn) => (Level::Warn, "degraded"),
            _ if view.copies_differ() => (Level::Warn, "differs"),
            _ if copies.iter().any(|copy| copy.state == "resync") => (Level::Busy, "resync"),
            _ => (Level::Good, "served"),
        };
        let VolumeView { id, name, size, primary, note, .. } = view;
        let (id, name, primary, note) = (id.clone(), name.clone(), primary.clone(), note.clone());
        Self { id, name, size: *size, level, state, primary, note, copies, load }
    }
}

impl Replica {
    fn of(view: &ReplicaView, volume: &VolumeView, answers: bool) -> Self {
        let is_member = volume.in_sync.contains(&view.node);
        let (level, state) = match view.state.as_str() {
            "failed" => (Level::Bad, "failed"),
            "resyncing" => (Level::Busy, "resync"),
            "in_sync" if is_member && view.resync.is_some() => (Level::Busy, "comparing"),
            "in_sync" if is_member && view.growth.is_some() => (Level::Busy, "growing"),
            "in_sync" if is_member => (Level::Good, "in sync"),
            _ if answers => (Level::Warn, "behind"),
            _ => (Level::Warn, "away"),
        };
        let is_whole = matches!(state, "in sync" | "comparing" | "growing");
        let lacks = view.dirty_bytes.filter(|_| !is_whole);
        let mut detail = Vec::from_iter(view.failure.clone());
        // Before what it lacks: a narrow terminal cuts the line.
        detail.extend(view.resync.and_then(|resync| resync.eta_s).map(|eta| format!("{} left", span(eta))));
        detail.extend(lacks.filter(|lacks| *lacks > 0).map(|lacks| format!("lacks {}", bytes(lacks))));
        if let Some(resync) = view.resync {
            detail.push(format!("{}/s", bytes(resync.bytes_per_s)));
        }
        if let Some(waits) = &view.resync_waits {
            let left = waits.seconds_left.map_or_else(String::new, |left| format!(" {}", span(left)));
            detail.push(format!("resync waits{left}: {}", waits.reason));
        }
        let done = view.resync.map(|resync| (resync.done_bytes, resync.total_bytes));
        let done = done.or(view.growth.map(|growth| (growth.done_bytes, growth.total_bytes)));
        let percent =
            |(done, total): (u64, u64)| (done as f64 * 100.0 / total.max(1) as f64).min(100.0) as u8;
        Self {
            node: view.node.clone(),
            primary: volume.primary.as_ref() == Some(&view.node),
            level,
            state,
            lacks,
            percent: done.map(percent),
            detail: detail.join(", "),
        }
    }
}
