//! What a backup holds beside the blocks: the part of the cluster file that is about its volumes.

use std::collections::BTreeMap;

use blkrepl_api::security::ClientRole;
use blkrepl_api::{Refusal, VolumeView};
use blkrepl_backup::{Backup, Directory, Image};
use blkrepl_cluster::Level;
use blkrepl_host::console;

use crate::commands::cluster_file::present::Present;
use crate::commands::cluster_file::{Client, Setup, print, read};
use crate::run::Invocation;

/// Describes these volumes, their services and owners, and what protects them.
pub(super) fn of(invocation: &Invocation, views: &[&VolumeView]) -> Result<String, Refusal> {
    let names = Vec::from_iter(views.iter().map(|view| &*view.name));
    let is_meant = |name: &String| names.contains(&&**name);
    let present = Present::with_volumes(invocation, &names)?;
    // An earlier release may not read a description with owners.
    let has_owners = present.status.feature_level >= Level::BRANCHES.into();
    let Setup { mut volumes, mut services, mut schedules, mut plans, mut mirrors, requires_backups, .. } =
        present.wished();
    volumes.retain(|name, _| is_meant(name));
    services.retain(|_, service| service.spec.volumes.iter().any(|used| is_meant(&used.name)));
    schedules.retain(|first, schedule| is_meant(first) || schedule.with.iter().any(is_meant));
    plans.retain(|name, _| {
        views.iter().flat_map(|view| view.targets()).any(|target| target.plan.as_ref() == Some(name))
    });
    mirrors.retain(|_, it| {
        it.volumes.iter().any(is_meant) || it.service.as_ref().is_some_and(|name| services.contains_key(name))
    });
    Ok(print::text(&print::sections(&Setup {
        volumes,
        services,
        schedules,
        plans,
        mirrors,
        clients: if has_owners { provisioners(views) } else { BTreeMap::new() },
        requires_backups,
        ..Setup::default()
    })))
}

/// The provisioners that own some of these volumes.
fn provisioners(views: &[&VolumeView]) -> BTreeMap<String, Client> {
    let mut all = BTreeMap::<_, Client>::new();
    for view in views {
        if let Some(owner) = &view.life.owner {
            let client = all.entry(owner.clone()).or_default();
            client.role = Some(ClientRole::Provisioner);
            client.owns.insert(view.name.clone());
        }
    }
    all
}

/// What tells the volume's last restore in place from others: the name of the snapshot before it.
pub(super) fn last_restore(view: &VolumeView) -> Option<&String> {
    view.fill.as_ref()?.before.as_ref()
}

/// The description in a backup; empty if it has none. One that cannot be read must not keep the data from coming back.
pub(super) fn read(directory: &Directory, backup: Backup<'_>) -> Setup {
    let Some(text) = directory.manifest().description(backup) else { return Setup::default() };
    let read = read::parse("the description in manifest.json", text.as_bytes());
    let told = |why: &Refusal| {
        console::err(format_args!("ignoring {}", why.text.lines().next().unwrap_or_default()))
    };
    read.inspect_err(told).map(|(setup, _)| setup).unwrap_or_default()
}

/// True if the backup is known to bring back a former service, or content that a restore or its undoing has replaced.
pub(super) fn is_outdated(
    invocation: &Invocation,
    views: &[&VolumeView],
    directory: &Directory,
    backup: Backup<'_>,
) -> bool {
    let is_replaced = |image: &Image| {
        let view = views.iter().find(|view| view.id == image.volume_id);
        view.is_some_and(|view| image.restore.as_ref() != last_restore(view))
    };
    if backup.0.iter().any(is_replaced) {
        return true;
    }
    let now = of(invocation, views).ok().and_then(|text| read::parse("", text.as_bytes()).ok());
    let then = read(directory, backup).services;
    now.is_some_and(|(now, _)| {
        now.services.iter().any(|(name, it)| then.get(name).is_none_or(|old| old.spec != it.spec))
    })
}
