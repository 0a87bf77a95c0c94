//! `blkrepl backup VOLUMES --to DIR`.

use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use anyhow::{Context, Result};
use blkrepl_api::health::{is_standby, mirror_of};
use blkrepl_api::plans::{BARE_EVERY_MIN, CHECK_INTERVAL_S, Cycle, EVERY_S, backup_interval, parse_keep};
use blkrepl_api::size::parse_rate;
use blkrepl_api::snapshots::parse_volumes;
use blkrepl_api::time::interval;
use blkrepl_api::when;
use blkrepl_api::{Refusal, RefusalKind, StatusView};
use blkrepl_backup::{Backup, Directory, Format, Image, Options, Owner, Surroundings, Survey, Terms, Wish};
use blkrepl_disks::backup_target;
use blkrepl_host::args::any_path;
use blkrepl_host::console;
use blkrepl_host::remote_place::check_local;
use blkrepl_host::signals::Interrupt;
use blkrepl_transfer::retold;
use clap::Args;

use super::job::{Job, Taken, find_volumes, preview};
use super::named;
use super::plan::Keep;
use super::record::{self, Record};
use crate::run::Invocation;

/// The flags of a backup. The required ones are missing if a command of `backup` follows instead.
#[derive(Debug, Args)]
pub(super) struct TakeArgs {
    /// The volumes, separated by commas. They are backed up at one instant.
    #[arg(required = true, value_parser = parse_volumes)]
    volumes: Option<Names>,
    /// The directory of the backups, or the name of a plan. The directory is made if the one above it exists.
    #[arg(long, required = true, value_name = "DIR", value_parser = any_path())]
    to: Option<PathBuf>,
    /// Which backups to keep, such as 7x1d,4x1w: the first one of each of the last 7 days and 4 weeks that have one,
    /// and the newest. The other backups that this command has made of these volumes, with the same --every, are
    /// removed unless they are pinned. A changed rule waits a day before it removes what the former one kept [default:
    /// all].
    #[arg(long, value_name = "RULES", value_parser = parse_keep)]
    keep: Option<Keep>,
    /// Let a changed --keep remove backups at once.
    #[arg(long, short, requires = "keep")]
    yes: bool,
    /// Only check the volumes and the directory, and say which of the present backups --keep removes. Make no backup.
    #[arg(long)]
    dry_run: bool,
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
    #[arg(long, value_name = "TIME", value_parser = interval(BARE_EVERY_MIN))]
    every: Option<u64>,
}

/// Under this name, clap takes the list for one value.
pub(super) type Names = Vec<String>;

impl TakeArgs {
    pub(super) fn is_empty(&self) -> bool {
        let Self { volumes, to, keep, full, full_every, pin, no_compress, rate, freeze, every, yes, dry_run } =
            self;
        let has_value = volumes.is_some()
            || to.is_some()
            || keep.is_some()
            || full_every.is_some()
            || rate.or(*every).is_some();
        !(has_value || *full || *pin || *no_compress || *freeze || *yes || *dry_run)
    }

    /// A plan refuses such a period. Here it is only a warning, so that a timer that has it goes on making backups.
    fn warn_of_minutes(&self) {
        let interval = backup_interval(self.every, self.keep.as_ref().and_then(Option::as_ref));
        if let Some(Err(why)) = self.full_every.map(|cycle| cycle.check("--full-every", interval)) {
            console::err(format_args!("blkrepl: warning: {why}"));
        }
    }

    pub(super) fn run(&self, invocation: &Invocation) -> Result<()> {
        let (names, to) = self
            .volumes
            .as_ref()
            .zip(self.to.as_ref())
            .context("name the volumes, and the directory with --to")?;
        let to = &named::for_backup(invocation, to, names)?;
        self.warn_of_minutes();
        let interrupt = &Interrupt::install().context("cannot handle signals")?;
        if !self.once(invocation, names, to, interrupt, true)? {
            return Ok(());
        }
        // The timer does not fire while this process runs, so the process makes the backups that fall due meanwhile.
        std::thread::scope(|scope| {
            let (end, ended) = mpsc::channel();
            let check = move || end.send(record::check(invocation, names, to, interrupt));
            std::thread::Builder::new().spawn_scoped(scope, check)?;
            loop {
                match ended.recv_timeout(Duration::from_secs(self.every.unwrap_or(*EVERY_S.end()))) {
                    Ok(Err(error)) => {
                        let status = invocation.status()?;
                        Record::of(invocation, &status, names, to, interrupt).failure(&error, self.every);
                        return Err(error);
                    }
                    Err(RecvTimeoutError::Timeout) => {
                        let _is_check_due = self
                            .once(invocation, names, to, interrupt, false)
                            .inspect_err(|it| console::err(it));
                    }
                    _ => return Ok(()),
                }
            }
        })
    }

    fn owner(&self) -> Owner {
        self.every.map_or(Owner::Hand, Owner::Timer)
    }

    /// Makes a backup if one is due, and prunes. True if a timer has to check the directory.
    fn once(
        &self,
        invocation: &Invocation,
        names: &[String],
        to: &Path,
        interrupt: &Interrupt,
        prints: bool,
    ) -> Result<bool> {
        invocation.catch_up();
        let begun = when::now();
        let status = invocation.status()?;
        let print = |taken: &Taken| match prints {
            true => invocation.print(taken, || taken.text.clone()),
            false => {
                console::err(&taken.text);
                Ok(())
            }
        };
        let skip = |text| print(&Taken { skipped: true, text, ..Taken::default() }).map(|()| false);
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
        let record = Record::of(invocation, &status, names, to, interrupt);
        // A command without --keep leaves the rule of other commands alone, but a timer has all its settings.
        let terms = (self.keep.is_some() || self.every.is_some()).then(|| Terms {
            owner: self.owner(),
            keep: self.keep.clone().flatten(),
            consent: self.yes.then(when::now),
            every_s: self.every,
            has_plan: record.has_plan(),
        });
        if self.dry_run {
            return skip(self.rehearse(invocation, &status, names, to, &record, terms.as_ref())?);
        }
        let failed = |error: anyhow::Error| {
            record.failure(&error, self.every);
            retold(&error, |why| format!("no backup was made: {why}"))
        };
        // This is no error of usage, so that health learns of a timer that has such a directory.
        check_local(to).map_err(|remote| failed(Refusal::invalid(remote.to_string()).into()))?;
        if self.pin {
            super::pin::check_lasts(status.feature_level).map_err(|refusal| failed(refusal.into()))?;
        }
        let mut job = Job {
            invocation,
            interrupt,
            status: &status,
            volumes: find_volumes(&status, names).map_err(|refusal| failed(refusal.into()))?,
            evidence: Vec::new(),
            to,
            owner: self.owner(),
            terms,
            has_gone_back: false,
            wish: Wish {
                is_full: self.full,
                full_every_s: self.full_every.and_then(Cycle::unless_off),
                room: None,
            },
            options: Options::new(!self.no_compress, self.rate.unwrap_or(0)),
            every_s: self.every,
            pins: self.pin,
            freezes: self.freeze,
        };
        let mut directory = blkrepl_backup::check_installed()
            .and_then(|()| record.check_own())
            .and_then(|()| record.check_there(self.every.is_some()))
            .and_then(|()| Directory::for_writing(to, Format::at(status.feature_level), interrupt))
            .map_err(failed)?;
        directory.set_reserve(record.reserve(&directory));
        record.check_touched(&directory);
        self.choose_script(&mut job, &mut directory).map_err(failed)?;
        // A script with --keep prunes here, and this backup is not the script's.
        if job.terms.is_none()
            && job.volumes.iter().any(|it| directory.manifest().has_rule(&Owner::Hand, &it.id))
        {
            job.owner = Owner::Run(String::new());
        }
        // The next backup would hide that the directory has gone back in time, or is an older copy of another one.
        if record.is_known() || !directory.manifest().images.is_empty() {
            record.holdings(&directory, None);
        }
        job.has_gone_back = record.has_gone_back();
        let left_behind = self.left_behind(&job, &directory);
        let recent = self.recent(&mut job, &mut directory, begun).map_err(failed)?;
        let mut taken = match recent {
            Some(time) => {
                let text = format!("no backup is due: {} has one of {}", to.display(), when::shown(time));
                Taken { skipped: true, text, ..Taken::default() }
            }
            None => job.take(&mut directory).map_err(failed)?,
        };
        if let Some(time) = taken.time {
            record.success(time, self.every);
        }
        // Also a run that makes no backup ends the wait of another node's changed rule.
        let prunes = recent.is_none() || self.yes || directory.manifest().has_changed_rule(&job.owner);
        let pruned = if prunes { job.prune(&mut directory, &mut taken) } else { Ok(()) };
        record.holdings(&directory, None);
        taken.text.extend(left_behind);
        if let Err(error) = &pruned {
            record.failure(error, self.every);
        }
        print(&taken)?;
        pruned.map(|()| {
            self.every.is_some() && recent.is_none() && record::is_check_due(&directory, CHECK_INTERVAL_S)
        })
    }

    /// Fails where the backup would before it writes, and else says what its rule would remove.
    fn rehearse(
        &self,
        invocation: &Invocation,
        status: &StatusView,
        names: &[String],
        to: &Path,
        record: &Record<'_>,
        terms: Option<&Terms>,
    ) -> Result<String> {
        check_local(to).map_err(|remote| Refusal::invalid(remote.to_string()))?;
        find_volumes(status, names)?;
        record.check_own()?;
        record.check_there(self.every.is_some())?;
        backup_target::try_claim(Path::new(&record::place(to)))?;
        let mut removals = None;
        if let Some(terms) = terms
            && !Directory::is_absent(to)
        {
            let mut directory = Directory::for_reading(to, &Interrupt::default())?;
            removals = preview(invocation, status, names, &mut directory, terms, "would remove")?;
        }
        Ok(removals.unwrap_or_else(|| "would remove none of the present backups".into()))
    }

    /// Keeps two scripts with different rules apart. With `--yes`, the operator means to have only this rule.
    fn choose_script(&self, job: &mut Job<'_>, directory: &mut Directory) -> Result<()> {
        let Some(terms) = job.terms.as_mut().filter(|terms| terms.owner == Owner::Hand) else {
            return Ok(());
        };
        let Some(keep) = &terms.keep else { return Ok(()) };
        let mut ids = Vec::from_iter(job.volumes.iter().map(|volume| volume.id.clone()));
        ids.sort();
        if !self.yes && directory.manifest().has_second_script(keep, &ids) {
            directory.change(|manifest| manifest.part_scripts(&ids))?;
        }
        directory.manifest().find_script(terms, ids.iter());
        job.owner = terms.owner.clone();
        Ok(())
    }

    /// A line for the first run of a timer or script whose interval or volumes have changed. Its rule leaves the
    /// earlier backups alone.
    fn left_behind(&self, job: &Job<'_>, directory: &Directory) -> Option<String> {
        let terms = job.terms.as_ref()?;
        if self.yes && matches!(terms.owner, Owner::Script(_)) && directory.manifest().has_owner(&Owner::Hand)
        {
            let text = "\nthis --keep has taken turns with another one, and so removes only its own backups; `blkrepl \
                        backup delete` removes the others";
            return Some(text.into());
        }
        let is_meant = |image: &Image| job.volumes.iter().any(|volume| volume.id == image.volume_id);
        let kept = || directory.manifest().groups().filter(|backup| backup.0.iter().all(|it| it.kept));
        let is_own = |backup: Backup<'_>| {
            backup.0.len() == job.volumes.len() && backup.0.iter().all(|it| is_meant(it) && terms.owns(it))
        };
        if kept().any(is_own) {
            return None;
        }
        let is_alike = |backup: &Backup<'_>| {
            let owner = backup.0[0].owner.as_ref();
            let are_timers = self.every.is_some() && matches!(owner, Some(Owner::Timer(_)));
            backup.0.iter().any(is_meant) && (are_timers || owner == Some(&terms.owner))
        };
        let count = kept().filter(is_alike).count();
        let what = if self.every.is_some() { "timer with another --every or" } else { "command with" };
        (count > 0).then(|| {
            format!(
                "\n{count} backups are of a {what} other volumes. If that has ended, they stay until `blkrepl backup \
                 delete`"
            )
        })
    }

    /// The time of the backup that a timer has made within half its interval of the time `now`.
    fn recent(&self, job: &mut Job<'_>, directory: &mut Directory, now: u64) -> Result<Option<u64>> {
        let Some(every) = self.every else { return Ok(None) };
        job.ask_volumes(directory, false)?;
        let survey = Survey::new(directory.listing(), Surroundings::default(), now);
        let newest = job.terms.as_ref().and_then(|terms| {
            // Below feature level 13, the backups of a timer and of a plan look alike.
            survey.last_lasting(&job.evidence, &Terms { has_plan: false, ..terms.clone() })
        });
        Ok(newest.map(Backup::time).filter(|time| time.abs_diff(now) < every / 2))
    }
}
