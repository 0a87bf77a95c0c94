//! The directories that an operator means by a path, or by the name of a plan.

use std::path::{Path, PathBuf};

use anyhow::Result;
use blkrepl_api::health::listed;
use blkrepl_api::{Refusal, request};
use blkrepl_backup::Directory;
use blkrepl_host::console;

use crate::run::Invocation;

/// What a path or a name stands for.
pub(super) enum Named {
    One(PathBuf),
    /// The directories of a plan with a label, or below a path.
    Several(Vec<PathBuf>),
}

impl Named {
    /// A directory that has backups comes before a plan of the same name, as in earlier releases. `PLAN/NAME` is one
    /// directory of a plan with a label.
    pub(super) fn of(invocation: &Invocation, path: &Path) -> Self {
        let mut parts = path.iter();
        let name = parts.next().and_then(|name| name.to_str());
        let name = if path.is_relative() { name } else { None };
        let plans =
            name.and_then(|name| invocation.ask(&request::BackupPlans { name: Some(name.into()) }).ok());
        let Some(plan) = plans.and_then(|mut plans| plans.pop()) else { return Self::below(path, false) };
        let to = Path::new(&plan.spec.settings.to);
        if !Directory::is_absent(path) {
            warn_of_namesake(path, &plan.name, to);
            return Self::One(path.into());
        }
        match parts.next() {
            Some(_) if plan.spec.labels.is_empty() || parts.next().is_some() => Self::One(path.into()),
            Some(below) => Self::One(to.join(below)),
            None if plan.spec.labels.is_empty() => Self::One(to.into()),
            None => Self::below(to, !plan.groups.is_empty()),
        }
    }

    /// The directories of backups in `to`, unless it is one itself and its plan has no groups.
    fn below(to: &Path, has_groups: bool) -> Self {
        if !has_groups && !Directory::is_absent(to) {
            return Self::One(to.into());
        }
        let entries = to.read_dir().into_iter().flatten().flatten();
        let mut dirs = Vec::from_iter(entries.map(|entry| entry.path()));
        dirs.retain(|dir| dir.is_dir() && !Directory::is_absent(dir));
        dirs.sort();
        if dirs.is_empty() { Self::One(to.into()) } else { Self::Several(dirs) }
    }
}

/// Warns if a relative `path` is taken for a directory, and is not in the target `to` of the plan whose name it begins
/// with.
fn warn_of_namesake(path: &Path, plan: &str, to: &Path) {
    // The target is not looked at, because it may hang.
    let Ok(whole) = std::path::absolute(path) else { return };
    if !whole.starts_with(to) {
        console::err(format_args!(
            "{} IS THE DIRECTORY {} here, and not the plan {plan}, which backs up to {}",
            path.display(),
            whole.display(),
            to.display()
        ));
    }
}

/// The directory that a backup of these `volumes` is to go to. That of a plan with a label need not exist yet.
pub(super) fn for_backup(invocation: &Invocation, path: &Path, volumes: &[String]) -> Result<PathBuf> {
    if !path.is_relative() {
        return Ok(path.into());
    }
    invocation.catch_up();
    let plans = invocation.ask(&request::BackupPlans { name: None }).unwrap_or_default();
    // A directory that exists comes before a plan of its name, as in earlier releases.
    if path.exists() {
        if let Some(plan) = plans.iter().find(|plan| path.starts_with(&plan.name)) {
            warn_of_namesake(path, &plan.name, Path::new(&plan.spec.settings.to));
        }
        return Ok(path.into());
    }
    let Some(plan) = plans.iter().find(|plan| path == Path::new(&plan.name) && !plan.spec.labels.is_empty())
    else {
        return one(invocation, path, volumes);
    };
    let group = plan.groups.iter().find(|group| volumes.iter().all(|volume| group.volumes.contains(volume)));
    let text = format!(
        "plan {} has no directory for {}; back up one of its services or volumes, or name a directory",
        plan.name,
        volumes.join(",")
    );
    Ok(group.ok_or(Refusal::invalid(text))?.place.clone().into())
}

/// The one directory that is meant. `hints` are volumes or files, which choose among those of a plan with a label.
pub(super) fn one(invocation: &Invocation, path: &Path, hints: &[String]) -> Result<PathBuf> {
    let all = match Named::of(invocation, path) {
        Named::One(dir) => return Ok(dir),
        Named::Several(all) => all,
    };
    let mut meant = all.clone();
    if !hints.is_empty() {
        meant.retain(|dir| {
            let volumes = Directory::volumes_in(dir);
            hints.iter().all(|hint| volumes.contains(hint.split('@').next().unwrap_or_default()))
        });
    }
    // A volume that has joined or left a service is in two directories, but each of its files is in one.
    let has_file = |dir: &PathBuf| hints.iter().any(|hint| hint.contains('@') && dir.join(hint).exists());
    if meant.iter().any(has_file) {
        meant.retain(has_file);
    }
    match &meant[..] {
        // Below a path that should have had backups, the only directory may be an old copy.
        [only] if !hints.is_empty() || !path.is_dir() => Ok(only.clone()),
        _ => {
            let offered = if meant.is_empty() { &all } else { &meant };
            let name = |dir: &PathBuf| Some(path.join(dir.file_name()?).display().to_string());
            Err(Refusal::invalid(format!(
                "{} has a directory for each service or volume; name one of {}",
                path.display(),
                listed(&Vec::from_iter(offered.iter().filter_map(name)))
            ))
            .into())
        }
    }
}
