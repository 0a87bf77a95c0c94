//! Backups as the commands print them.

use blkrepl_api::overview::words::span;
use blkrepl_api::size::bytes;
use blkrepl_api::snapshots::PointId;
use blkrepl_api::table::table;
use serde::Serialize;

use super::when;
use blkrepl_backup::{ContentHash, Directory, Image};

/// The result of `backup list` and `backup check`.
#[derive(Serialize)]
pub(super) struct DirectoryView {
    pub(super) directory: String,
    /// Oldest first.
    pub(super) backups: Vec<BackupView>,
}

#[derive(Serialize)]
pub(super) struct BackupView {
    pub(super) id: PointId,
    pub(super) time: u64,
    pub(super) volumes: Vec<ImageView>,
}

#[derive(Serialize)]
pub(super) struct ImageView {
    volume: String,
    size: u64,
    file: String,
    base: Option<String>,
    file_bytes: u64,
    hash: ContentHash,
    /// Why it cannot be restored, as far as the command has looked.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) problem: Option<String>,
}

impl ImageView {
    pub(super) fn of(image: &Image, problem: Option<String>) -> Self {
        let Image { volume, size, file, base, file_bytes, hash, .. } = image.clone();
        Self { volume, size, file, base, file_bytes, hash, problem }
    }
}

impl DirectoryView {
    pub(super) fn of(directory: &Directory, problem: impl Fn(&Image) -> Option<String>) -> Self {
        let backups = directory.manifest().backups().into_iter().map(|backup| BackupView {
            id: backup.id(),
            time: backup.time(),
            volumes: backup.0.iter().map(|image| ImageView::of(image, problem(image))).collect(),
        });
        Self { directory: directory.path().display().to_string(), backups: backups.collect() }
    }

    /// A table, and below it a line for each problem.
    pub(super) fn text(&self) -> String {
        if self.backups.is_empty() {
            return format!("{} holds no backup\n", self.directory);
        }
        let (now, mut rows, mut problems) = (when::now(), Vec::new(), String::new());
        for BackupView { time, volumes, .. } in &self.backups {
            for image in volumes {
                let (shown, volume) = (when::shown(*time), &image.volume);
                problems.extend(
                    image.problem.iter().map(|why| format!("{volume} of {shown} is damaged: {why}\n")),
                );
                rows.push(vec![
                    shown,
                    span(now.saturating_sub(*time)),
                    volume.clone(),
                    bytes(image.size),
                    if image.base.is_some() { "increment" } else { "full" }.into(),
                    bytes(image.file_bytes),
                    image.file.clone(),
                ]);
            }
        }
        table(&["TIME", "AGE", "VOLUME", "SIZE", "KIND", "STORED", "FILE"], &rows) + &problems
    }
}
