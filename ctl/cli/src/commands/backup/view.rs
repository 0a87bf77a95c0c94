//! Backups as the commands print them, and as people name them from that.

use std::collections::BTreeMap;
use std::fs;

use blkrepl_api::overview::words::span;
use blkrepl_api::size::bytes;
use blkrepl_api::snapshots::PointId;
use blkrepl_api::table::table;
use blkrepl_api::when;
use blkrepl_api::{Refusal, RefusalKind};
use serde::Serialize;

use blkrepl_backup::{Backup, ContentHash, Directory, Image, Loss};

/// The result of `backup list` and `backup check`.
#[derive(Serialize)]
pub(super) struct DirectoryView {
    pub(super) directory: String,
    /// Oldest first.
    pub(super) backups: Vec<BackupView>,
    /// After a check: a sentence for each damaged file, also if no backup lacks a block for it.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) damaged_files: Vec<String>,
    #[serde(skip)]
    notes: Vec<String>,
}

#[derive(Serialize)]
pub(super) struct BackupView {
    pub(super) id: PointId,
    pub(super) time: u64,
    pinned: bool,
    /// The interval of the schedule that has made it, in seconds.
    every_s: Option<u64>,
    pub(super) volumes: Vec<ImageView>,
}

#[derive(Serialize)]
pub(super) struct ImageView {
    volume: String,
    volume_id: String,
    size: u64,
    file: String,
    base: Option<String>,
    file_bytes: u64,
    hash: ContentHash,
    /// Why it cannot be restored, as far as the command has looked.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) problem: Option<String>,
    /// The ranges of the volume that a check or a restore has found lost.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    lost: Vec<LostView>,
    /// Other blocks are wrong, at unknown places.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    lost_elsewhere: bool,
}

#[derive(Serialize)]
struct LostView {
    offset: u64,
    bytes: u64,
}

impl ImageView {
    pub(super) fn of(image: &Image, loss: Option<&Loss>) -> Self {
        let Image { volume, volume_id, size, file, base, file_bytes, hash, .. } = image.clone();
        let lost = loss.iter().flat_map(|loss| loss.blocks.all());
        let lost =
            lost.map(|range| LostView { offset: range.start, bytes: range.end - range.start }).collect();
        let problem = loss.map(Loss::to_string);
        let lost_elsewhere = loss.is_some_and(|loss| loss.is_unlocated);
        Self { volume, volume_id, size, file, base, file_bytes, hash, problem, lost, lost_elsewhere }
    }
}

/// The result of `backup delete` and `backup pin`.
#[derive(Serialize)]
pub(super) struct Changed {
    pub(super) ids: Vec<PointId>,
    pub(super) text: String,
}

impl Changed {
    pub(super) fn of(backups: &[Backup<'_>], verb: &str) -> Self {
        let line = |backup: &Backup<'_>| {
            let volumes = Vec::from_iter(backup.0.iter().map(|image| &*image.volume)).join(",");
            format!("{verb} the backup of {volumes} of {}", when::shown(backup.time()))
        };
        let text = Vec::from_iter(backups.iter().map(line)).join("\n");
        Self { ids: backups.iter().map(|backup| backup.id()).collect(), text }
    }
}

/// The backups with these names, oldest first. A name is a file, with or without its directory, a time or an id.
pub(super) fn find<'d>(directory: &'d Directory, names: &[String]) -> Result<Vec<Backup<'d>>, Refusal> {
    let mut backups = directory.backups();
    let mut ids = Vec::new();
    for name in names.iter().map(|name| name.trim()) {
        let is_here =
            |(dir, _): &(&str, &str)| fs::canonicalize(dir).is_ok_and(|dir| dir == directory.path());
        let file = name.rsplit_once('/').filter(is_here).map_or(name, |(_, file)| file);
        let time = when::second(name);
        let is_named = |backup: &&Backup<'_>| {
            let has_file =
                backup.0.iter().any(|image| image.file == file || image.file == format!("{file}.qcow2"));
            has_file || time == Some(backup.time()) || backup.id().to_string() == name
        };
        let mut named = backups.iter().filter(is_named);
        let dir = directory.path().display();
        let see = format!("name a file that `blkrepl backup list {dir}` shows");
        let backup = named
            .next()
            .ok_or_else(|| RefusalKind::NotFound.with(format!("no backup is named '{name}'; {see}")))?;
        if named.next().is_some() {
            return Err(Refusal::invalid(format!("several backups are of {name}; {see}")));
        }
        ids.push(backup.id());
    }
    backups.retain(|backup| ids.contains(&backup.id()));
    Ok(backups)
}

/// A sentence for each name whose newest backup among `backups` is of another volume than an earlier one.
pub(super) fn namesakes(backups: &[Backup<'_>]) -> BTreeMap<String, String> {
    let mut newest = BTreeMap::new();
    let mut notes = BTreeMap::new();
    for image in backups.iter().rev().flat_map(|backup| backup.0) {
        if *newest.entry(&image.volume).or_insert(&image.volume_id) != &image.volume_id {
            let name = &image.volume;
            let time = when::shown(image.time);
            let note =
                || format!("the directory also has backups of another volume named {name}, up to {time}");
            notes.entry(name.clone()).or_insert_with(note);
        }
    }
    notes
}

impl DirectoryView {
    /// Without the `losses` that a check has just found, it has the problems that are known.
    pub(super) fn of(directory: &Directory, losses: Option<&BTreeMap<String, Loss>>) -> Self {
        let (all, known) = directory.listing();
        let image = |image: &Image| match losses {
            Some(losses) => ImageView::of(image, losses.get(&image.file)),
            None => ImageView { problem: known.get(&*image.file).cloned(), ..ImageView::of(image, None) },
        };
        let strangers = directory
            .strangers()
            .into_iter()
            .map(|file| format!("{file} is not in the manifest, and is left alone"));
        let backups = all.iter().map(|backup| BackupView {
            id: backup.id(),
            time: backup.time(),
            pinned: backup.0[0].pinned,
            every_s: backup.0[0].every_s,
            volumes: backup.0.iter().map(image).collect(),
        });
        Self {
            directory: directory.path().display().to_string(),
            backups: backups.collect(),
            damaged_files: Vec::new(),
            notes: namesakes(&all).into_values().chain(strangers).collect(),
        }
    }

    pub(super) fn has_problems(&self) -> bool {
        self.backups.iter().flat_map(|backup| &backup.volumes).any(|image| image.problem.is_some())
    }

    /// A table, and below it a line for each problem.
    pub(super) fn text(&self) -> String {
        if self.backups.is_empty() {
            return format!("{} holds no backup\n", self.directory);
        }
        let now = when::now();
        let mut rows = Vec::new();
        let mut problems = String::new();
        for BackupView { time, volumes, pinned, .. } in &self.backups {
            for image in volumes {
                let shown = when::shown(*time);
                let volume = &image.volume;
                problems.extend(
                    image.problem.iter().map(|why| format!("{volume} of {shown} is damaged: {why}\n")),
                );
                rows.push(vec![
                    shown,
                    span(now.saturating_sub(*time)),
                    volume.clone(),
                    bytes(image.size),
                    [
                        if image.base.is_some() { "increment" } else { "full" },
                        if *pinned { ", pinned" } else { "" },
                    ]
                    .concat(),
                    bytes(image.file_bytes),
                    image.file.clone(),
                ]);
            }
        }
        problems.extend(self.damaged_files.iter().chain(&self.notes).map(|line| format!("{line}\n")));
        table(&["TIME", "AGE", "VOLUME", "SIZE", "KIND", "STORED", "FILE"], &rows) + &problems
    }
}
