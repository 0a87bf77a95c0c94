//! `blkrepl backup plan`.

use std::path::PathBuf;

use anyhow::{Result, ensure};
use blkrepl_api::checksums::parse_switch;
use blkrepl_api::labels::{Labels, parse_new};
use blkrepl_api::plans::{self, Cycle, PlanSpec};
use blkrepl_api::size::parse_rate;
use blkrepl_api::snapshots::parse_volumes;
use blkrepl_api::{Done, Refusal, request, when};
use blkrepl_backup::{Owner, Terms};
use blkrepl_cluster::{Level, Retention};
use blkrepl_host::args::local_path;
use clap::{Args, ValueHint};

use super::take::Names;
use super::{outlook, record};
use crate::help::examples;
use crate::run::Invocation;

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
        let terms = Terms {
            owner: Owner::Plan(name.clone()),
            keep: plan.settings.keep.clone(),
            consent: yes.then(when::now),
            every_s: Some(plan.settings.interval()),
            has_plan: true,
        };
        let removals = |removes| outlook::of(invocation, &plan, terms, enters, removes);
        let request =
            request::BackupPlan { name, plan: plan.clone(), replaced, confirmed: yes, former: None, dry_run };
        if dry_run {
            plan.check()?;
            // A node of an earlier release cannot try a plan.
            if invocation.partial_status(&[])?.feature_level >= Level::BRANCHES.into() {
                invocation.ask(&request)?;
            }
            let lines = removals("would remove")?.unwrap_or_else(|| "would remove no backup".into());
            let done = Done::of_cluster(format!("{}\n{lines}", plan.summary("would back up", "keep")));
            return invocation.print(&done, || done.text.clone());
        }
        // Before the change, because with --yes the plan begins to remove at once.
        let lines = if looks { removals("the plan now removes")? } else { None };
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
