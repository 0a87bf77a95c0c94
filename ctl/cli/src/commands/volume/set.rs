//! `blkrepl volume set`.

use blkrepl_api::client::ANSWER_TIMEOUT;
use blkrepl_api::labels::{LabelChange, LabelWords, parse_key};
use blkrepl_api::request::parse_snapshot_space;
use blkrepl_api::{Done, Refusal, Request, VolumeSpec, render, request};
use blkrepl_cluster::Level;
use clap::Args;

use crate::help::examples;
use crate::run::{ConfirmArgs, Invocation};

/// Change settings of a volume, also while it is in use.
///
/// Settings that you do not name stay as they are. A time without a unit is in milliseconds.
///
/// `--label a=1,b=2` sets two labels, and `--label beta` sets an empty value. `zones=a,b` is one label; in a filter,
/// put a backslash before its comma.
#[derive(Debug, Args)]
#[command(after_help = examples(&[
    (
        "Let a resync go faster, at the cost of clients",
        "blkrepl volume set vol0 --resync-latency 20ms --resync-window 16MiB",
    ),
    ("Wait longer for a replica on a slow link", "blkrepl volume set vol0 --peer-timeout 2s"),
    ("Restore a copy elsewhere if its node stays away", "blkrepl volume set vol0 --restore-after 30m"),
    ("Give a volume two labels", "blkrepl volume set vol0 --label app=shop --label tier=gold"),
    ("Remove a label", "blkrepl volume set vol0 --remove-label tier"),
    ("Reserve space for snapshots on every replica", "blkrepl volume set vol0 --snapshot-space 100MiB"),
    ("Let that space grow when it fills up", "blkrepl volume set vol0 --snapshot-limit 500GiB"),
    ("Free that space, and delete all snapshots", "blkrepl volume set vol0 --snapshot-space none --yes"),
]))]
pub(crate) struct VolumeSetArgs {
    #[command(flatten)]
    request: request::VolumeSet,
    /// The number of replicas that the volume is to have. The cluster chooses their nodes from then on. To
    /// remove one, use `volume remove-replica`.
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u8).range(1..=8))]
    copies: Option<u8>,
    /// The space for snapshots on each replica, such as 50GiB. It can grow, but not shrink. `none` frees it, and
    /// deletes all snapshots and bookmarks [initially: none; the first snapshot reserves some].
    #[arg(long, value_name = "SIZE|none", value_parser = parse_snapshot_space)]
    snapshot_space: Option<u64>,
    /// The size up to which the snapshot space grows before snapshots are evicted; `none`: while the disks have room
    /// [initially: none, or the size with which --snapshot-space has created the space].
    #[arg(long, value_name = "SIZE|none", value_parser = parse_snapshot_space)]
    snapshot_limit: Option<u64>,
    /// Add a label, or change its value. `KEY-` removes a label. May be repeated.
    #[arg(long, short, value_name = "KEY=VALUE", aliases = ["labels", "label-add"])]
    label: Vec<LabelWords>,
    /// Remove a label. May be repeated.
    #[arg(long, value_name = "KEY", alias = "label-rm", value_delimiter = ',', value_parser = parse_key)]
    remove_label: Vec<String>,
    #[command(flatten)]
    confirm: ConfirmArgs,
}

impl VolumeSetArgs {
    pub(crate) fn run(&self, invocation: &Invocation) -> anyhow::Result<()> {
        let removed = self.remove_label.iter().map(|key| (key.clone(), None));
        let mut labels = LabelChange::new();
        for (key, value) in removed.chain(self.label.iter().flat_map(|words| words.0.clone())) {
            if labels.insert(key.clone(), value.clone()).is_some_and(|old| old.is_some() != value.is_some()) {
                let text = format!("the label {key} is both set and removed; leave one of the two out");
                return Err(Refusal::invalid(text).into());
            }
        }
        let spec = VolumeSpec { labels, ..self.request.spec.clone() };
        let volume = &self.request.volume;
        let has_others = !spec.is_empty();
        let others = request::VolumeSet { volume: volume.clone(), spec, dry_run: self.confirm.is_dry_run() };
        if !has_others
            && self.copies.is_none()
            && self.snapshot_space.is_none()
            && self.snapshot_limit.is_none()
        {
            let text = "name at least one setting to change; see `blkrepl volume set --help`";
            return Err(Refusal::invalid(text).into());
        }
        if has_others && others.dry_run {
            invocation.check_level(Level::JOBS, "try these settings with --dry-run")?;
        }
        // Each further request with its flag, as it is tried and as it is sent.
        let mut further: Vec<(&str, Request, Request)> = Vec::new();
        if let Some(size) = self.snapshot_space {
            let space = |dry_run| request::SnapshotSpace { volume: volume.clone(), size, dry_run };
            let sent = if size == 0 {
                self.confirm.confirmed(invocation, space)?
            } else {
                space(self.confirm.is_dry_run())
            };
            further.push(("--snapshot-space", space(true).into(), sent.into()));
        }
        if let Some(size) = self.snapshot_limit {
            let limit = |dry_run| request::SnapshotLimit { volume: volume.clone(), size, dry_run }.into();
            // A new space without a limit gets its size as one, and giving the space up lifts the limit. So a limit
            // goes before a new space, and `none` goes after it.
            let at = if size == 0 || self.snapshot_space == Some(0) { further.len() } else { 0 };
            further.insert(at, ("--snapshot-limit", limit(true), limit(self.confirm.is_dry_run())));
        }
        if let Some(copies) = self.copies {
            let request = |dry_run| {
                request::VolumeCopies {
                    volume: volume.clone(),
                    copies,
                    nodes: Vec::new(),
                    pool: None,
                    dry_run,
                }
                .into()
            };
            further.push(("--copies", request(true), request(self.confirm.is_dry_run())));
        }
        // Try them first, so that a refusal of any request leaves everything unchanged.
        if has_others || further.len() > 1 {
            for (_, tried, _) in further.iter() {
                invocation.finish(tried, ANSWER_TIMEOUT, None)?;
            }
        }
        let mut done = has_others.then(|| invocation.ask(&others)).transpose()?;
        for (flag, _, sent) in &further {
            let next = invocation.finish(sent, ANSWER_TIMEOUT, Some(volume));
            done = Some(match done {
                None => next?,
                Some(before) => {
                    let next = next.map_err(|error| {
                        let refusal =
                            error.downcast().unwrap_or_else(|error| Refusal::failed(error.to_string()));
                        refusal.reworded(|why| format!("{}. But {flag} has failed: {why}", before.text))
                    })?;
                    Done { text: format!("{}; {}", before.text, next.text), ..next }
                }
            });
        }
        done.map_or(Ok(()), |done| invocation.print(&done, || render::done(&done)))
    }
}
