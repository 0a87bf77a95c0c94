//! Backups as the commands print them, and as people name them from that.

use std::collections::BTreeMap;
use std::fs;

use blkrepl_api::health::{listed, quoted};
use blkrepl_api::overview::words::span;
use blkrepl_api::protection::is_in_future;
use blkrepl_api::size::bytes;
use blkrepl_api::snapshots::PointId;
use blkrepl_api::table::table;
use blkrepl_api::when;
use blkrepl_api::{Refusal, RefusalKind};
use serde::Serialize;

use blkrepl_backup::{Backup, ContentHash, Directory, History, Image, Listing, Loss};

const REBUILT: &str =
    "the manifest is lost, so this list comes from the files; the next backup writes it again";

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
    /// Whose rule may remove it, such as "plan db"; absent if an earlier release has made it.
    #[serde(skip_serializing_if = "Option::is_none")]
    owner: Option<String>,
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
    /// Only in a list, and if the volume's backups have forked.
    #[serde(skip_serializing_if = "Option::is_none")]
    branch: Option<BranchView>,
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
struct BranchView {
    /// Counts the volume's branches from 1, in the order of their first backups.
    number: usize,
    /// An operator has chosen another one, or another volume has taken the name.
    is_closed: bool,
    /// This backup is its newest, which no rule removes.
    is_head: bool,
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
        Self {
            volume,
            volume_id,
            size,
            file,
            base,
            file_bytes,
            hash,
            branch: None,
            problem,
            lost,
            lost_elsewhere,
        }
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
    let mut backups = directory.listing().backups;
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
        let newest = newest.entry(&image.volume).or_insert(image);
        if !newest.is_same_volume(image) && newest.branch() != image.branch() {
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
        let Listing { backups: all, problems: known, manifest, .. } = directory.listing();
        let history = History::of(manifest);
        let mut numbers = BTreeMap::new();
        for image in all.iter().flat_map(|backup| backup.0) {
            if !numbers.contains_key(image.branch()) {
                let others = history.others(image);
                let earlier = others.iter().filter(|head| numbers.contains_key(head.branch())).count();
                numbers.insert(image.branch(), (!others.is_empty()).then_some(earlier + 1));
            }
        }
        let image = |image: &Image| {
            let is_head = history.head(image).is_some_and(|head| head.id == image.id);
            let branch = |number| BranchView { number, is_closed: history.is_closed(image), is_head };
            let view = ImageView::of(image, losses.and_then(|losses| losses.get(&image.file)));
            let problem =
                if losses.is_some() { view.problem.clone() } else { known.get(&*image.file).cloned() };
            ImageView { problem, branch: numbers[image.branch()].map(branch), ..view }
        };
        let dir = directory.path().display().to_string();
        let mut notes = Vec::from_iter(namesakes(&all).into_values());
        let contested = Vec::from_iter(history.contested().into_iter().map(|head| &*head.file));
        if !contested.is_empty() {
            notes.push(format!(
                "THE BACKUPS HAVE FORKED: {} do not go on from each other; `blkrepl backup choose {} FILE` says which \
                 is right",
                listed(&contested),
                quoted(&dir)
            ));
        }
        notes.extend(directory.is_rebuilt().then(|| REBUILT.into()));
        let unproven = all.iter().flat_map(|backup| backup.0).filter(|image| image.lacks_hash);
        notes.extend(
            unproven
                .map(|image| format!("{} has lost its hash, so damage in it may go unnoticed", image.file)),
        );
        let strangers = directory
            .strangers()
            .into_iter()
            .map(|file| {
                format!(
                    "{file} is not in the manifest, and is left alone. To restore a backup that you have put back, \
                     copy its files and those of its bases to an empty directory"
                )
            });
        let backups = all.iter().map(|backup| BackupView {
            id: backup.id(),
            time: backup.time(),
            pinned: backup.0[0].pinned,
            every_s: backup.0[0].every_s,
            owner: backup.0[0].owner.as_ref().map(ToString::to_string),
            volumes: backup.0.iter().map(image).collect(),
        });
        Self {
            directory: dir,
            backups: backups.collect(),
            damaged_files: Vec::new(),
            notes: notes.into_iter().chain(strangers).collect(),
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
        for BackupView { time, volumes, pinned, owner, .. } in &self.backups {
            for image in volumes {
                let shown = when::shown(*time);
                let volume = &image.volume;
                problems.extend(
                    image.problem.iter().map(|why| format!("{volume} of {shown} is damaged: {why}\n")),
                );
                let mut kind = String::from(if image.base.is_some() { "increment" } else { "full" });
                if let Some(BranchView { number, is_closed, .. }) = image.branch {
                    kind += &format!(", {}branch {number}", if is_closed { "closed " } else { "" });
                }
                if *pinned || image.branch.as_ref().is_some_and(|branch| branch.is_head && branch.is_closed) {
                    kind += ", pinned";
                }
                rows.push(vec![
                    shown,
                    if is_in_future(*time, now) {
                        "in the future".into()
                    } else {
                        span(now.saturating_sub(*time))
                    },
                    volume.clone(),
                    bytes(image.size),
                    kind,
                    bytes(image.file_bytes),
                    owner.clone().unwrap_or_else(|| "-".into()),
                    image.file.clone(),
                ]);
            }
        }
        problems.extend(self.damaged_files.iter().chain(&self.notes).map(|line| format!("{line}\n")));
        table(&["TIME", "AGE", "VOLUME", "SIZE", "KIND", "STORED", "OWNER", "FILE"], &rows) + &problems
    }
}
