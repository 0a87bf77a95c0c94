//! Brings back what a backup describes, as far as this cluster can have it.

use std::path::Path;

use anyhow::Result;
use blkrepl_api::client::ANSWER_TIMEOUT;
use blkrepl_api::health::quoted;
use blkrepl_api::plans::{self, PlanSpec};
use blkrepl_api::security::{ClientRole, ClientView};
use blkrepl_api::services::ServiceAction;
use blkrepl_api::{NodeKind, NodeView, OptionsView, StatusView, labels, request};
use blkrepl_backup::Owner;
use blkrepl_cluster::Level;
use blkrepl_transfer::retold;

use super::super::points::patiently;
use super::super::record;
use super::{Part, Restore};
use crate::commands::cluster_file::{Service, Setup, Volume};
use crate::commands::service::print::to_toml;

impl Restore<'_> {
    /// Gives a new volume the `described` settings that no flag names. A copy gets only those that guard its data.
    pub(super) fn inherit(
        &self,
        wanted: &mut request::VolumeCreate,
        described: Option<&Volume>,
        status: &StatusView,
    ) {
        let given = self.args.placement.durability;
        let is_copy = self.args.names.is_some();
        if let Some(found) = status.volume(&wanted.volume) {
            wanted.durability = given.unwrap_or(found.durability);
            // A cluster file may be newer than the backup.
            wanted.size = wanted.size.max(found.size);
            return;
        }
        let Some(old) = described else { return };
        wanted.durability = given.unwrap_or(old.durability);
        wanted.checksums = wanted.checksums.or(old.checksums);
        if status.feature_level < Level::SPECS.into() {
            return;
        }
        if is_copy {
            inherit_pool(wanted, old, wanted.copies.map(usize::from), status);
            // A copy lies on all data nodes, unless only some of them have its pool.
            if old.pool.is_some() && wanted.pool.is_none() {
                inherit_wish(wanted, old, status);
            }
            return;
        }
        let spec = &mut wanted.spec;
        spec.change.fill_from(old.settings.as_change());
        spec.options.fill_from(OptionsView::default().change_to(old.options));
        old.labels
            .iter()
            .for_each(|(key, value)| _ = spec.labels.entry(key.clone()).or_insert(Some(value.clone())));
        inherit_wish(wanted, old, status);
    }

    /// Gives a volume that comes back under its name to its former `owner`, so that `apply --delete` spares it. Returns
    /// a line for the operator if this cluster lacks that provisioner.
    pub(super) fn give_to_owner(&self, wanted: &mut request::VolumeCreate, owner: &str) -> Option<String> {
        let is_owner =
            |client: &ClientView| client.name == owner && client.role == Some(ClientRole::Provisioner);
        let obstacle = match patiently(self.interrupt, || self.invocation.ask(&request::Clients {})) {
            Ok(clients) if clients.iter().any(is_owner) => {
                wanted.spec.owner.get_or_insert(owner.into());
                return None;
            }
            Ok(_) => "which this cluster lacks; when you have added it".into(),
            Err(why) => format!("which cannot be looked up ({why}); if this cluster has it"),
        };
        Some(format!(
            "volume {0} belonged to the provisioner {owner}, {obstacle}, type `blkrepl volume set {0} --owner {owner}`",
            wanted.volume
        ))
    }

    /// Creates the services and schedules that the cluster lacks. Adds the services that start to `starting`.
    pub(super) fn set_up(
        &self,
        setup: Setup,
        status: &StatusView,
        parts: &[Part<'_>],
        lines: &mut Vec<String>,
        starting: &mut Vec<String>,
    ) -> Result<()> {
        let is_restored = |name: &String| parts.iter().any(|part| part.name == *name);
        let mut requests = Vec::new();
        let mut known = Vec::from_iter(status.services.iter().map(|service| service.name.clone()));
        let mut services =
            Vec::from_iter(setup.services.clone().into_iter().filter(|(name, _)| !known.contains(name)));
        while !services.is_empty() {
            // A service comes after those that it names.
            let is_due = |name: &String| services.iter().any(|(other, _)| other == name);
            let next =
                services.iter().position(|(_, it)| !it.spec.after.iter().chain(&it.spec.with).any(is_due));
            let (name, Service { mut spec, stopped }) = services.remove(next.unwrap_or(0));
            if let Some(lacking) = spec.volumes.iter().find(|used| !is_restored(&used.name)) {
                lines.push(format!(
                    "service {name} is not created, because it also needs volume {}",
                    lacking.name
                ));
                continue;
            }
            let mut dropped = Vec::from_iter(
                spec.nodes.extract_if(.., |name| status.nodes.iter().all(|it| it.name != *name)),
            );
            for others in [&mut spec.after, &mut spec.with] {
                dropped.extend(others.extract_if(.., |other| !known.contains(other)));
            }
            lines.push(format!("service {name}:\n  {}", to_toml(&spec).trim_end().replace('\n', "\n  ")));
            if !dropped.is_empty() {
                lines.push(format!(
                    "service {name} no longer names what this cluster lacks: {}. If that comes back, ADD IT AGAIN with \
                     `blkrepl service set {name} --file FILE`",
                    dropped.join(", ")
                ));
            }
            let stopped = stopped || !self.may_start(parts);
            starting.extend((!stopped).then(|| name.clone()));
            known.push(name.clone());
            requests.push(
                request::Service { name, action: ServiceAction::Create { spec: spec.into(), stopped } }
                    .into(),
            );
        }
        for (first, schedule) in setup.schedules.clone() {
            let volumes = schedule
                .service
                .as_ref()
                .map_or([vec![first], schedule.with].concat(), |it| setup.volumes_of(it));
            let is_free = |name: &String| {
                is_restored(name) && status.volume(name).is_none_or(|it| it.schedule.is_none())
            };
            let Some(keep) = schedule.keep else { continue };
            if !volumes.iter().all(is_free) {
                continue;
            }
            lines.push(format!("a snapshot schedule of {} that keeps {keep}", volumes.join(",")));
            requests.push(
                request::SnapshotSchedule {
                    volumes,
                    service: schedule.service,
                    keep,
                    freeze: schedule.freeze,
                }
                .into(),
            );
        }
        // Only in a new cluster, because the operator of any other one may have turned that off since.
        let is_new = status.volumes.iter().all(|volume| is_restored(&volume.name))
            && parts[0].image.site() != status.cluster.as_deref();
        if is_new && setup.requires_backups == Some(true) && !status.requires_backups {
            lines.push("health warns of volumes without regular backups, as in the former cluster".into());
            requests.push(request::BackupRequire { on: true }.into());
        }
        if !self.args.confirm.is_dry_run() {
            for request in requests.iter() {
                self.invocation.finish(request, ANSWER_TIMEOUT, None).map_err(|error| {
                    retold(&error, |why| {
                        format!("the volumes are restored, but {why}. Then repeat this with --if-missing")
                    })
                })?;
            }
        }
        lines.extend(self.left_stopped(parts, starting)?);
        let lost =
            setup.mirrors.keys().filter(|name| status.mirrors.iter().all(|mirror| mirror.name != **name));
        lines.extend(
            lost.map(|name| {
                format!("these volumes had the mirror {name}, whose far site may have newer data")
            }),
        );
        // In a rehearsal, a plan would put its backups on top of the real ones.
        let volumes = Vec::from_iter(parts.iter().filter_map(|part| self.invocation.volume(&part.name).ok()));
        let has_some = volumes.len() == parts.len() && volumes.iter().all(|it| it.has_regular_backups());
        let plans =
            Vec::from_iter(volumes.iter().flat_map(|it| it.targets()).filter_map(|it| it.plan.as_ref()));
        // Of several plans, one with a label may be back already.
        if !has_some || setup.plans.keys().any(|name| plans.contains(&name)) {
            let is_of = |name: &String| {
                let mut owners = self.directory.manifest().images.iter().flat_map(|image| &image.owner);
                setup.plans.len() == 1 || owners.any(|owner| matches!(owner, Owner::Plan(own) if own == name))
            };
            let lacking = setup.plans.iter().filter(|(name, _)| !has_some || !plans.contains(name));
            let what = if has_some { "A FURTHER PLAN is missing" } else { "NO BACKUPS are made here yet" };
            let present = self.invocation.ask(&request::BackupPlans { name: None }).unwrap_or_default();
            lines.extend(lacking.map(|(name, plan)| {
                let now = present.iter().find(|now| now.name == *name);
                if let Some(join) = now.and_then(|now| join_command(name, plan, &now.spec, parts)) {
                    return format!("{what}. Unless this is a rehearsal, type `{join}`");
                }
                let from = is_of(name).then_some(self.args.from.as_path());
                let to = &plan.settings.to;
                let is_there = from.is_some() || Path::new(to).exists();
                let first = if is_there { String::new() } else { format!("FIRST MOUNT {to}, and then ") };
                format!("{what}. Unless this is a rehearsal, {first}type `{}`", command(name, plan, from))
            }));
        }
        Ok(())
    }
}

/// The data nodes on which a new volume may lie.
fn candidates<'s>(wanted: &request::VolumeCreate, status: &'s StatusView) -> Vec<&'s NodeView> {
    let data = status.nodes.iter().filter(|node| node.kind == NodeKind::Data);
    data.filter(|node| wanted.replicas.is_empty() || wanted.replicas.contains(&node.name)).collect()
}

fn has_pool(node: &NodeView, pool: &Option<String>) -> bool {
    node.storage.iter().any(|it| it.pool == *pool && !it.emptied)
}

/// The pool of the `old` volume. If that pool was emptied since, and only one other is in use, that one.
fn pool_after(old: &Volume, status: &StatusView) -> Option<String> {
    let pools = status.nodes.iter().flat_map(|node| &node.storage).filter(|it| it.pool.is_some());
    let (emptied, open): (Vec<_>, Vec<_>) = pools.partition(|it| it.emptied);
    match &open[..] {
        [first, ..]
            if emptied.iter().any(|it| it.pool == old.pool)
                && open.iter().all(|it| it.pool == first.pool) =>
        {
            first.pool.clone()
        }
        _ => old.pool.clone(),
    }
}

/// Gives a new volume the pool of the `old` one, if enough nodes have that pool for its `copies`; `None`: all nodes.
fn inherit_pool(
    wanted: &mut request::VolumeCreate,
    old: &Volume,
    copies: Option<usize>,
    status: &StatusView,
) {
    let nodes = candidates(wanted, status);
    let pool = pool_after(old, status);
    // A silent node does not tell its pools.
    let with_pool = nodes.iter().filter(|node| !node.reachable || has_pool(node, &pool)).count();
    let needed = copies.unwrap_or(usize::MAX).min(nodes.len());
    if wanted.pool.is_none() && with_pool >= needed && nodes.iter().any(|node| has_pool(node, &pool)) {
        wanted.pool = pool;
    }
}

/// Gives a restored volume its `old` pool and number of copies. The copies that no node can take now follow later.
pub(super) fn inherit_wish(wanted: &mut request::VolumeCreate, old: &Volume, status: &StatusView) {
    let is_placed = !wanted.replicas.is_empty() || !wanted.disks.is_empty();
    let copies = wanted.copies.or(old.copies).map_or(old.replicas.len(), usize::from);
    inherit_pool(wanted, old, (!is_placed).then_some(copies), status);
    let mut nodes = candidates(wanted, status);
    let all = nodes.len();
    if is_placed || wanted.copies.is_some() || copies == 0 {
        return;
    }
    nodes.retain(|node| {
        node.reachable && node.duty.is_none() && (wanted.pool.is_none() || has_pool(node, &wanted.pool))
    });
    let has_wishes = status.feature_level >= Level::JOBS.into();
    // Otherwise the volume gets a replica on each data node, and its wish names them.
    if copies < all || has_wishes && (old.copies.is_some() || nodes.len() < copies) {
        wanted.copies = u8::try_from(copies).ok();
        if has_wishes && nodes.len() < copies {
            wanted.min_copies = wanted.min_copies.or(u8::try_from(nodes.len().max(1)).ok());
        }
    }
}

/// The command that adds the restored `parts` to their `former` plan, if that goes on `now` with other volumes.
fn join_command(name: &str, former: &PlanSpec, now: &PlanSpec, parts: &[Part<'_>]) -> Option<String> {
    if now.service.is_some() || !now.volumes.iter().any(|volume| former.volumes.contains(volume)) {
        return None;
    }
    let restored = parts.iter().map(|part| &part.name).filter(|volume| !now.volumes.contains(volume));
    let volumes = Vec::from_iter(now.volumes.iter().chain(restored).map(String::as_str));
    Some(format!("blkrepl backup plan {name} --volumes {}", volumes.join(",")))
}

/// The command that makes a plan again. If the restore is `from` its directory, the former path may be an empty mount
/// point here.
fn command(name: &str, plan: &PlanSpec, from: Option<&Path>) -> String {
    let mut plan = plan.clone();
    if let Some(from) = from {
        plan.settings.to = record::place(from);
        if !plan.labels.is_empty() {
            plan.settings.to.truncate(plan.settings.to.rfind('/').unwrap_or(0));
        }
    }
    let mut text = format!("blkrepl backup plan {name}");
    text.extend(plan.service.iter().map(|service| format!(" --service {service}")));
    text.extend((!plan.volumes.is_empty()).then(|| format!(" --volumes {}", plan.volumes.join(","))));
    text.extend(
        (!plan.labels.is_empty()).then(|| format!(" --label {}", quoted(&labels::text(&plan.labels)))),
    );
    format!("{text} --to {}{} --replaced", quoted(&plan.settings.to), plans::flags(&plan.settings))
}

#[cfg(test)]
mod tests {
    use blkrepl_api::fixture;
    use blkrepl_cluster::Duty;
    use serde_json::json;

    use super::*;
    use crate::commands::cluster_file::tests::setup;

    #[test]
    fn a_copy_gets_the_pool_only_if_all_its_nodes_have_it() {
        let mut status = fixture::cluster(0);
        let storage = json!({"pool": "fast", "kind": "dir", "path": "/fast", "room": null, "error": null});
        status.nodes[0].storage.push(serde_json::from_value(storage).unwrap());
        let old = &setup("[volume.v]\nsize = '1MiB'\npool = 'fast'").volumes["v"];
        for (copies, replicas, has_it) in [(Some(1), "", true), (None, "", false), (None, "n1", true)] {
            let replicas = replicas.split_terminator(',').map(Into::into).collect();
            let mut wanted = request::VolumeCreate { replicas, ..Default::default() };
            inherit_pool(&mut wanted, old, copies, &status);
            assert_eq!(wanted.pool.is_some(), has_it, "{copies:?}");
        }
        let next = blkrepl_api::storage::StorageView {
            pool: Some("next".into()),
            ..status.nodes[0].storage[0].clone()
        };
        status.nodes[0].storage[0].emptied = true;
        status.nodes[0].storage.push(next);
        assert_eq!(pool_after(old, &status).as_deref(), Some("next"));
    }

    #[test]
    fn a_restored_volume_keeps_its_pool_and_its_copies_even_if_it_begins_with_fewer() {
        // The data nodes n1 and n2, of which only n1 has the pool.
        let mut status = fixture::cluster(0);
        status.feature_level = Level::NEWEST.into();
        let storage = json!({"pool": "fast", "kind": "dir", "path": "/fast", "room": null, "error": null});
        status.nodes[0].storage.push(serde_json::from_value(storage).unwrap());
        let inherited = |status: &StatusView, keys: &str| {
            let mut wanted = request::VolumeCreate::default();
            inherit_wish(
                &mut wanted,
                &setup(&format!("[volume.v]\nsize = '1MiB'\n{keys}")).volumes["v"],
                status,
            );
            (wanted.copies, wanted.min_copies, wanted.pool.is_some())
        };
        assert_eq!(inherited(&status, "copies = 1\npool = 'fast'"), (Some(1), None, true));
        assert_eq!(inherited(&status, "copies = 2\npool = 'fast'"), (Some(2), None, false));
        assert_eq!(inherited(&status, "copies = 3"), (Some(3), Some(2), false));
        assert_eq!(inherited(&status, "replicas = ['a', 'b']"), (None, None, false));
        status.nodes[1].duty = Some(Duty::Drained);
        assert_eq!(inherited(&status, "replicas = ['a', 'b']"), (Some(2), Some(1), false));
        status.feature_level -= 1;
        assert_eq!(inherited(&status, "copies = 3"), (None, None, false));
    }
}
