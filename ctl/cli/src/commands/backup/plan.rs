//! `blkrepl backup plan`.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::time::Duration;

use anyhow::{Result, anyhow, ensure};
use blkrepl_api::checksums::parse_switch;
use blkrepl_api::health::{is_standby, mirror_of};
use blkrepl_api::labels::{Labels, parse_new};
use blkrepl_api::plans::{self, Cycle, PlanSpec};
use blkrepl_api::size::parse_rate;
use blkrepl_api::snapshots::parse_volumes;
use blkrepl_api::{Done, Refusal, RefusalKind, StatusView, VolumeView, request, when};
use blkrepl_backup::{Directory, Evidence, Image, Owner, Terms};
use blkrepl_cluster::{Level, Retention};
use blkrepl_disks::backup_target;
use blkrepl_host::args::local_path;
use blkrepl_host::signals::Interrupt;
use clap::{Args, ValueHint};

use super::job::{find_volumes, preview};
use super::take::Names;
use super::{evidence, record};
use crate::help::examples;
use crate::run::Invocation;

/// How long a changed rule may look at the plan's directories.
const LOOK_TIMEOUT: Duration = Duration::from_secs(20);

/// Have the cluster make backups regularly, prune them, and check them.
///
/// Any node that has the directory and qemu-utils can make them; the first backup begins at once. A new plan covers
/// the service or else the volume of its name, unless a flag names something else. For a plan that exists, the flags
/// change only what they name. Without flags, the command lists plans.
///
/// A plan ends with its last volume. If its service is deleted, the plan keeps that service's volumes.
#[derive(Debug, Args)]
#[command(after_help = examples(&[
    ("Back up the service db every night", "blkrepl backup plan db --to /mnt/backup/db --at 02:00 --keep 7x1d,4x1w"),
    ("Back up all volumes with a label", "blkrepl backup plan gold --label tier=gold --to /mnt/backup/gold"),
    ("List the plans", "blkrepl backup plan"),
]))]
pub(crate) struct BackupPlanArgs {
    /// Name of the plan.
    #[arg(value_name = "PLAN", value_hint = ValueHint::Other)]
    name: Option<String>,
    #[command(flatten)]
    change: Option<Change>,
    /// Remove the plan. Its backups stay.
    #[arg(long, requires = "name", conflicts_with = "Change")]
    off: bool,
}

/// Under this name, clap takes "all" for a value.
pub(super) type Keep = Option<Retention>;

#[derive(Clone, Debug, Args)]
#[group(requires = "name")]
struct Change {
    /// Back up the volumes that this service has at the time, at one instant.
    #[arg(long, conflicts_with_all = ["volumes", "label"])]
    service: Option<String>,
    /// Back up these volumes, separated by commas, at one instant.
    #[arg(long, alias = "volume", value_parser = parse_volumes, conflicts_with = "label")]
    volumes: Option<Names>,
    /// Back up each volume with this label. Each service, and each other volume, gets a directory below DIR.
    #[arg(long, short, value_name = "KEY=VALUE", value_parser = parse_new)]
    label: Option<Labels>,
    /// The directory of the backups, at the same path on each node. It is made if the directory above it exists.
    #[arg(long, value_name = "DIR", value_parser = local_path())]
    to: Option<PathBuf>,
    /// The time from one backup to the next [default: the shortest period of --keep, and at most 1d].
    #[arg(long, value_name = "TIME", value_parser = plans::parse_every)]
    every: Option<u64>,
    /// A time of day at which a backup is due: in UTC, unless it ends with an offset such as +01:00 [default: 00:00].
    #[arg(long, value_name = "HH:MM", value_parser = when::parse_time_of_day)]
    at: Option<u64>,
    /// Which backups to keep, such as 24x1h,7x1d,12x1mo. The rule removes only the plan's own backups. A changed rule
    /// waits a day before it removes what the former one kept [default: all].
    #[arg(long, value_name = "RULES", value_parser = plans::parse_keep)]
    keep: Option<Keep>,
    /// Write a full image if the last one is this old, such as 7d or 1mo; `none`: when a chain has 64 files [default:
    /// none].
    #[arg(long, value_name = "TIME", value_parser = Cycle::parse_or_off)]
    full_every: Option<Cycle>,
    /// How often all backups are read again [default: 7d].
    #[arg(long, value_name = "TIME", value_parser = Cycle::parse)]
    check_every: Option<Cycle>,
    /// The most that is read from the volumes in a second, such as 20MB or 100Mbit [default: none].
    #[arg(long, value_name = "SIZE", value_parser = parse_rate)]
    rate: Option<u64>,
    /// Freeze the file systems of the volumes' service while the snapshot is taken.
    #[arg(long, value_name = "off", value_parser = parse_switch)]
    #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "on")]
    freeze: Option<bool>,
    /// Store the blocks as they are, such as for storage that compresses or deduplicates by itself.
    #[arg(long, value_name = "off", value_parser = parse_switch)]
    #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "on")]
    no_compress: Option<bool>,
    /// The storage at DIR was replaced, or the cluster that backed up there: mark DIR as this plan's target.
    #[arg(long)]
    replaced: bool,
    /// Let a changed --keep remove backups at once, and --replaced take an empty mount point.
    #[arg(long, short)]
    yes: bool,
    /// Only check the plan, and say which backups it would remove. Change nothing.
    #[arg(long)]
    dry_run: bool,
}

impl BackupPlanArgs {
    pub(crate) fn run(&self, invocation: &Invocation) -> Result<()> {
        match (self.name.clone(), self.change.clone()) {
            (Some(name), _) if self.off => invocation.change(&request::BackupUnplan { name }),
            (Some(name), Some(change)) => {
                invocation.check_level(Level::PLANS, "run backups by a plan")?;
                invocation.catch_up_or_fail()?;
                change.run(invocation, name)
            }
            (name, _) => {
                invocation.catch_up_or_warn();
                let all = invocation.ask(&request::BackupPlans { name })?;
                invocation.print(&all, || plans::list(&all, when::now()))
            }
        }
    }
}

impl Change {
    fn run(self, invocation: &Invocation, name: String) -> Result<()> {
        let Self { replaced, yes, dry_run, .. } = self;
        let looks = self.keep.is_some() || self.to.is_some() || yes;
        let enters = self.to.is_some() && !replaced;
        let plan = self.applied(invocation, &name)?;
        if enters {
            let plan = plan.clone();
            // The node says why a directory cannot be used.
            let foreign = in_time(invocation, move |invocation| foreign_timer(invocation, &plan));
            foreign.unwrap_or_default().map_or(Ok(()), Err)?;
        }
        let terms = Terms {
            owner: Owner::Plan(name.clone()),
            keep: plan.settings.keep.clone(),
            consent: yes.then(when::now),
            every_s: Some(plan.settings.interval()),
            has_plan: true,
        };
        let removals = |removes| removals(invocation, &plan, &terms, removes);
        let request =
            request::BackupPlan { name, plan: plan.clone(), replaced, confirmed: yes, former: None, dry_run };
        if dry_run {
            plan.check()?;
            // A node of an earlier release cannot try a plan.
            if invocation.partial_status(&[])?.feature_level >= Level::BRANCHES.into() {
                invocation.ask(&request)?;
            }
            let lines = removals("would remove").unwrap_or_else(|| "would remove no backup".into());
            let done = Done::of_cluster(format!("{}\n{lines}", plan.summary("would back up", "keep")));
            return invocation.print(&done, || done.text.clone());
        }
        // Before the change, because with --yes the plan begins to remove at once.
        let lines = if looks { removals("the plan now removes") } else { None };
        let mut done = invocation.ask(&request)?;
        done.text.extend(lines.map(|lines| format!("\n{lines}")));
        invocation.print(&done, || done.text.clone())
    }

    /// The plan of this name, or a new one, with this change.
    fn applied(self, invocation: &Invocation, name: &str) -> Result<PlanSpec> {
        let old =
            invocation.ask(&request::BackupPlans { name: None })?.into_iter().find(|plan| plan.name == name);
        ensure!(
            old.is_some() || self.to.is_some(),
            Refusal::invalid(format!("plan {name} is new, so it needs --to DIR"))
        );
        let is_new = old.is_none();
        let mut plan = old.map(|old| old.spec).unwrap_or_default();
        if self.service.is_some() || self.volumes.is_some() || self.label.is_some() {
            plan.service = self.service;
            plan.volumes = self.volumes.unwrap_or_default();
            plan.labels = self.label.unwrap_or_default();
        } else if is_new {
            let status = invocation.partial_status(&[name])?;
            plan.service = status
                .services
                .iter()
                .find(|it| it.name == name && !it.volumes.is_empty())
                .map(|_| name.into());
            if plan.service.is_none() && status.volume(name).is_some() {
                plan.volumes.push(name.into());
            }
            let advice =
                format!("no service or volume is named '{name}'; add --service, --volumes or --label");
            ensure!(plan.service.is_some() || !plan.volumes.is_empty(), Refusal::invalid(advice));
        }
        let old = plan.settings;
        plan.settings = plans::PlanSettings {
            to: self.to.map_or(old.to, |to| record::place(&to)),
            every_s: self.every.or(old.every_s),
            at_s: self.at.unwrap_or(old.at_s),
            keep: self.keep.unwrap_or(old.keep),
            full_every_s: self.full_every.map_or(old.full_every_s, Cycle::unless_off),
            check_every_s: self.check_every.map(Cycle::seconds).or(old.check_every_s),
            rate: self.rate.unwrap_or(old.rate),
            freeze: self.freeze.unwrap_or(old.freeze),
            no_compress: self.no_compress.unwrap_or(old.no_compress),
        };
        for (flag, cycle) in [("--full-every", self.full_every), ("--check-every", self.check_every)] {
            if let Some(cycle) = cycle {
                cycle.check(flag, plan.settings.interval())?;
            }
        }
        Ok(plan)
    }
}

/// The directories of a plan, each with the volumes that it would back up there.
fn groups(plan: &PlanSpec, status: &StatusView) -> BTreeMap<String, Vec<String>> {
    let to = &plan.settings.to;
    let user = |volume: &String| status.services.iter().find(|service| service.volumes.contains(volume));
    let mut groups = BTreeMap::<_, Vec<_>>::new();
    for VolumeView { name, labels, .. } in
        status.volumes.iter().filter(|volume| volume.life.retired.is_none())
    {
        let service = || user(name).map(|service| &service.name);
        let place = if plan.labels.is_empty() {
            (plan.volumes.contains(name) || plan.service.is_some() && plan.service.as_ref() == service())
                .then(|| to.clone())
        } else {
            let has_labels = plan.labels.iter().all(|(key, value)| labels.get(key) == Some(value));
            has_labels.then(|| format!("{to}/{}", service().unwrap_or(name)))
        };
        if let Some(place) = place
            && !mirror_of(status, name).is_some_and(is_standby)
        {
            groups.entry(place).or_default().push(name.clone());
        }
    }
    groups
}

/// The refusal of a target that a timer of another cluster backs up to. A timer leaves no mark, so the plan's mark
/// would shut that timer out.
fn foreign_timer(invocation: &Invocation, plan: &PlanSpec) -> Result<Option<Refusal>> {
    let to = Path::new(&plan.settings.to);
    if Directory::is_absent(to) || to.ancestors().take(2).any(backup_target::is_marked) {
        return Ok(None);
    }
    let interrupt = &Interrupt::default();
    let directory = Directory::for_reading(to, interrupt)?;
    let status = invocation.status()?;
    let mut images = directory.manifest().images.iter().filter(|image| image.kept);
    let Some(site) = images.next_back().and_then(Image::site) else { return Ok(None) };
    let names = Vec::from_iter(groups(plan, &status).into_values().flatten());
    let evidence =
        evidence::on_record(invocation, &status, &find_volumes(&status, &names)?, &directory, interrupt)?;
    let is_stranger = |Evidence { record, .. }: &Evidence| {
        record.site != site && record.mirror.is_none() && record.made.is_empty() && record.restored.is_none()
    };
    let text = format!(
        "{} has the backups of another cluster; choose another directory, or add --replaced if this cluster \
         replaces that one",
        to.display()
    );
    Ok((!evidence.is_empty() && evidence.iter().all(is_stranger)).then(|| RefusalKind::Exists.with(text)))
}

/// Warnings about the backups at `place` that a plan for these `volumes` finds.
fn warnings(status: &StatusView, volumes: &[String], place: &str) -> Vec<String> {
    let Ok(directory) = Directory::for_reading(Path::new(place), &Interrupt::default()) else {
        return Vec::new();
    };
    let volumes = Vec::from_iter(volumes.iter().filter_map(|name| status.volume(name)));
    let mut others =
        volumes.iter().flat_map(|volume| volume.targets()).filter(|target| target.place != place);
    let older = others.find(|target| directory.manifest().is_behind(&target.holding)).map(|newer| {
        format!(
            "{place} IS AN OLDER COPY of {}, and lacks its later backups or pins. Repeat the pins, or keep that \
             directory; no rule removes a backup until a day after `blkrepl backup check`",
            newer.place
        )
    });
    // The far site of a mirror removes its own backups.
    let is_orphan = |image: &Image| {
        volumes.iter().any(|it| {
            it.name == image.volume && it.id != image.volume_id && mirror_of(status, &it.name).is_none()
        })
    };
    let count = directory.listing().backups.iter().filter(|backup| backup.0.iter().any(is_orphan)).count();
    let orphans = (count > 0).then(|| {
        format!(
            "NO RULE REMOVES {count} of the backups in {place}, because they are of an earlier volume with the same \
             name; `blkrepl backup delete` does"
        )
    });
    older.into_iter().chain(orphans).collect()
}

/// What the rule of a new or changed plan removes from its directories; `None` if nothing.
fn removals(
    invocation: &Invocation,
    plan: &PlanSpec,
    terms: &Terms,
    removes: &'static str,
) -> Option<String> {
    let plan = plan.clone();
    let terms = terms.clone();
    let looked = in_time(invocation, move |invocation| {
        let status = invocation.status()?;
        let groups = groups(&plan, &status);
        let mut lines = Vec::new();
        for (place, volumes) in &groups {
            let mut targets = status.volume(&volumes[0]).into_iter().flat_map(VolumeView::targets);
            let has_backups = targets.any(|target| target.place == *place && target.holding.count > 0);
            ensure!(
                !has_backups || !Directory::is_absent(Path::new(place)),
                "this node does not have {place}"
            );
            lines.extend(warnings(&status, volumes, place));
            let text = preview(invocation, &status, volumes, Path::new(place), &terms, removes)?;
            lines.extend(text.map(|text| if groups.len() > 1 { format!("{place}: {text}") } else { text }));
        }
        Ok((!lines.is_empty()).then(|| lines.join("\n")))
    });
    looked.unwrap_or_else(|why| {
        Some(format!(
            "it is not known here which backups the rule removes, because {why}; `blkrepl health` tells that"
        ))
    })
}

/// Looks at directories for a limited time. A share that hangs must not keep an operator from changing a plan.
fn in_time<T: Send + 'static>(
    invocation: &Invocation,
    look: impl FnOnce(&Invocation) -> Result<T> + Send + 'static,
) -> Result<T> {
    let (answer, answered) = mpsc::channel();
    let socket = invocation.socket.clone();
    std::thread::Builder::new().spawn(move || answer.send(look(&Invocation::new(socket, false))).is_ok())?;
    answered.recv_timeout(LOOK_TIMEOUT).unwrap_or_else(|_| Err(anyhow!("the directory does not answer")))
}
