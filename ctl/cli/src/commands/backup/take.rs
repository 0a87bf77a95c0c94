//! `blkrepl backup VOLUMES --to DIR`.

use std::path::PathBuf;

use anyhow::{Context, Result};
use blkrepl_api::health::{is_standby, mirror_of};
use blkrepl_api::plans::{CHECK_INTERVAL_S, Cycle, backup_interval, parse_keep};
use blkrepl_api::size::parse_rate;
use blkrepl_api::snapshots::parse_volumes;
use blkrepl_api::when;
use blkrepl_api::{Refusal, RefusalKind, time};
use blkrepl_backup::{Backup, Directory, Format, Options, Wish};
use blkrepl_host::args::any_path;
use blkrepl_host::console;
use blkrepl_host::remote_place::check_local;
use blkrepl_host::signals::Interrupt;
use blkrepl_transfer::retold;
use clap::Args;

use super::job::{Job, Taken, find_volumes};
use super::plan::Keep;
use super::record::Record;
use crate::run::Invocation;

/// The values of `--every`, in seconds.
const EVERY_S: std::ops::RangeInclusive<u64> = 60..=366 * 86_400;

/// The flags of a backup. The required ones are missing if a command of `backup` follows instead.
#[derive(Debug, Args)]
pub(super) struct TakeArgs {
    /// The volumes, separated by commas. They are backed up at one instant.
    #[arg(required = true, value_parser = parse_volumes)]
    volumes: Option<Names>,
    /// The directory of the backups. It is made if the directory above it exists.
    #[arg(long, required = true, value_name = "DIR", value_parser = any_path())]
    to: Option<PathBuf>,
    /// Which backups to keep, such as 7x1d,4x1w: the first one of each of the last 7 days and 4 weeks that have one,
    /// and the newest. The other backups of these volumes are removed, unless they are pinned. With --every, the
    /// backups that were made without --every stay, too [default: all].
    #[arg(long, value_name = "RULES", value_parser = parse_keep)]
    keep: Option<Keep>,
    /// Write a full image, which rests on no earlier backup.
    #[arg(long)]
    full: bool,
    /// Write a full image if the last one is this old, such as 7d or 1mo; `none`: when a chain has 64 files [default:
    /// none].
    #[arg(long, value_name = "TIME", value_parser = Cycle::parse_or_off)]
    full_every: Option<Cycle>,
    /// Keep this backup whatever --keep says.
    #[arg(long)]
    pin: bool,
    /// Store the blocks as they are, such as for storage that compresses or deduplicates by itself.
    #[arg(long)]
    no_compress: bool,
    /// The most that is read from the volumes in a second, such as 20MB or 100Mbit [default: none].
    #[arg(long, value_name = "SIZE", value_parser = parse_rate)]
    rate: Option<u64>,
    /// Freeze the file systems of the volumes' service while the snapshot is taken.
    #[arg(long)]
    freeze: bool,
    /// For timers: the command runs at this interval, such as 1d, perhaps on several nodes. It does nothing if such a
    /// run has made a backup in the directory within half that time. Once a week it checks the directory. Health
    /// warns when a backup is overdue.
    #[arg(long, value_name = "TIME", value_parser = time::seconds(EVERY_S))]
    every: Option<u64>,
}

/// Under this name, clap takes the list for one value.
pub(super) type Names = Vec<String>;

impl TakeArgs {
    pub(super) fn is_empty(&self) -> bool {
        let Self { volumes, to, keep, full, full_every, pin, no_compress, rate, freeze, every } = self;
        let has_value = volumes.is_some()
            || to.is_some()
            || keep.is_some()
            || full_every.is_some()
            || rate.or(*every).is_some();
        !(has_value || *full || *pin || *no_compress || *freeze)
    }

    /// A plan refuses such a period. Here it is only a warning, so that a timer that has it goes on making backups.
    fn warn_of_minutes(&self) {
        let interval = backup_interval(self.every, self.keep.as_ref().and_then(Option::as_ref));
        if let Some(Err(why)) = self.full_every.map(|cycle| cycle.check("--full-every", interval)) {
            console::err(format_args!("blkrepl: {why}"));
        }
    }

    pub(super) fn run(&self, invocation: &Invocation) -> Result<()> {
        let (names, to) = self
            .volumes
            .as_ref()
            .zip(self.to.as_ref())
            .context("name the volumes, and the directory with --to")?;
        self.warn_of_minutes();
        invocation.catch_up();
        let begun = when::now();
        let status = invocation.status()?;
        let skip = |text| {
            let taken = Taken { skipped: true, text, ..Taken::default() };
            invocation.print(&taken, || taken.text.clone())
        };
        if self.every.is_some() && status.nodes.iter().any(|node| node.name == status.asked && node.vote_only)
        {
            return skip(format!("{} only votes, and leaves backups to the other nodes", status.asked));
        }
        let mut mirrors = names.iter().filter_map(|volume| mirror_of(&status, volume));
        if let Some(mirror) = mirrors.find(|mirror| is_standby(mirror)) {
            let why = format!(
                "this site is the standby of mirror {}, and leaves backups to the source",
                mirror.name
            );
            return if self.every.is_some() { skip(why) } else { Err(RefusalKind::InUse.with(why).into()) };
        }
        let interrupt = &Interrupt::install().context("cannot handle signals")?;
        let record = Record::of(invocation, &status, names, to, interrupt);
        let failed = |error: anyhow::Error| {
            record.failure(&error, self.every);
            retold(&error, |why| format!("no backup was made: {why}"))
        };
        // This is no error of usage, so that health learns of a timer that has such a directory.
        check_local(to).map_err(|remote| failed(Refusal::invalid(remote.to_string()).into()))?;
        if self.pin {
            super::pin::check_lasts(status.feature_level).map_err(|refusal| failed(refusal.into()))?;
        }
        let job = Job {
            invocation,
            interrupt,
            volumes: find_volumes(&status, names).map_err(|refusal| failed(refusal.into()))?,
            to,
            keep: self.keep.as_ref().and_then(Option::as_ref),
            wish: Wish { is_full: self.full, full_every_s: self.full_every.and_then(Cycle::unless_off) },
            options: Options { compresses: !self.no_compress, rate: self.rate.unwrap_or(0) },
            every_s: self.every,
            pins: self.pin,
            freezes: self.freeze,
        };
        let mut directory = blkrepl_backup::check_installed()
            .and_then(|()| record.check_own())
            .and_then(|()| record.check_there(self.every.is_some()))
            .and_then(|()| Directory::for_writing(to, Format::at(status.feature_level), interrupt))
            .map_err(failed)?;
        let is_recent = |backup: &Backup<'_>| {
            self.every.is_some_and(|every| {
                backup.0[0].every_s == Some(every) && backup.time().abs_diff(begun) < every / 2
            })
        };
        if let Some(recent) = job.whole_backups(&directory).into_iter().rfind(is_recent) {
            record.holdings(&directory, None);
            return skip(format!(
                "no backup is due: {} has one of {}",
                to.display(),
                when::shown(recent.time())
            ));
        }
        let mut taken = job.take(&mut directory).map_err(failed)?;
        record.success(taken.time.unwrap_or(begun), self.every);
        let pruned = job.prune(&mut directory, &mut taken);
        record.holdings(&directory, None);
        invocation.print(&taken, || taken.text.clone())?;
        if self.every.is_some() {
            record
                .check_if_due(directory, CHECK_INTERVAL_S)
                .inspect_err(|error| record.failure(error, self.every))?;
        }
        pruned
    }
}
