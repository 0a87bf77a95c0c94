//! `blkrepl volume verify`: asks for a run, and watches it. The nodes do the work, also when this command has ended.

use std::io::IsTerminal;
use std::time::{Duration, Instant};

use blkrepl_api::time::parse_period;
use blkrepl_api::verify::{FlawWord, RangeView, RunState, VerifyView};
use blkrepl_api::{Refusal, RefusalKind, StatusView, VolumeView, request};
use blkrepl_host::console;
use blkrepl_host::progress::ProgressLine;
use clap::{ArgGroup, Args};
use serde_json::{Value, json};

use crate::help::examples;
use crate::run::Invocation;

/// Pause between two polls of a run: initial value and maximum.
const POLL_INTERVAL: (Duration, Duration) = (Duration::from_millis(20), Duration::from_secs(1));
/// Interval between two lines of progress: on a terminal, and in a log.
const PROGRESS_INTERVAL: (Duration, Duration) = (Duration::from_secs(2), Duration::from_secs(300));
/// The command ends when a run has made no progress for so long.
const STALL_TIMEOUT: Duration = Duration::from_secs(600);

/// Compare the copies of a volume, and repair them on request.
///
/// The volume stays in service meanwhile. With checksums, a wrong block is healed without --repair. The exit code is 1
/// if a flaw remains.
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("writes").args(["repair", "accept"]).multiple(true))]
#[command(after_help = examples(&[
    ("Compare the copies of vol0", "blkrepl volume verify vol0"),
    (
        "Compare every volume that was not compared in the last week",
        "blkrepl volume verify --all --max-age 7d",
    ),
    ("Make all copies equal to the copy on n1", "blkrepl volume verify vol0 --repair --from n1"),
]))]
pub(crate) struct VolumeVerifyArgs {
    /// Name of the volume.
    #[arg(required_unless_present = "all", conflicts_with = "all")]
    volume: Option<String>,
    /// Compare every volume, one after the other. Demoted volumes are skipped.
    #[arg(long)]
    all: bool,
    /// Make the copies equal. With three or more copies, the majority decides for each block. With two copies, the
    /// primary decides, unless the volume has checksums.
    #[arg(long)]
    repair: bool,
    /// With --repair or --accept: treat the copy on this node as right, even against a majority. The node becomes
    /// primary first, and remains primary.
    #[arg(long, value_name = "NODE", requires = "writes", conflicts_with_all = ["all", "max_age", "status", "stop"])]
    from: Option<String>,
    /// Make the blocks that fail their checksum on every copy readable again, with their wrong content, and print their
    /// offsets. A run begins only if --repair is given too.
    #[arg(long, conflicts_with_all = ["all", "max_age", "status", "stop"])]
    accept: bool,
    /// Begin at the first block, even if an earlier run is unfinished.
    #[arg(long)]
    restart: bool,
    /// If a run has ended within this time, such as 7d, print its result instead of starting a new run.
    #[arg(long, value_name = "TIME", value_parser = parse_period)]
    #[arg(conflicts_with_all = ["restart", "repair"])]
    max_age: Option<u64>,
    /// Do not wait for the result.
    #[arg(long)]
    no_wait: bool,
    /// Show the current run, or the last run, and start none.
    #[arg(long, conflicts_with_all = ["repair", "restart", "max_age", "no_wait", "stop"])]
    status: bool,
    /// Stop the run. Repeating the command that started the run resumes it.
    #[arg(long, conflicts_with_all = ["repair", "restart", "max_age", "no_wait"])]
    stop: bool,
}

impl VolumeVerifyArgs {
    pub(crate) fn run(&self, invocation: &Invocation) -> anyhow::Result<()> {
        let outcome = outcome(invocation, self)?;
        let printed = invocation.print(&outcome.value, || outcome.text);
        outcome.failure.map_or(printed, |why| Err(anyhow::Error::msg(why)))
    }
}

/// What the command prints, and how it ends.
struct VerifyOutput {
    value: Value,
    text: String,
    /// Why the exit code is 1, and the next step.
    failure: Option<String>,
}

/// Runs the command for one volume, or for all. With `--all`, a refusal for one volume is reported in the output, and
/// the other volumes are still verified.
fn outcome(invocation: &Invocation, args: &VolumeVerifyArgs) -> Result<VerifyOutput, Refusal> {
    if let Some(volume) = &args.volume {
        return one(invocation, args, volume);
    }
    if !args.status {
        invocation.catch_up();
    }
    let mut values = Vec::new();
    let mut text = String::new();
    let mut failures = Vec::new();
    for VolumeView { name, demoted, .. } in invocation.status()?.volumes {
        if demoted && !args.status {
            values.push(json!({"volume": name, "skipped": "demoted"}));
            text += &format!("{name}: skipped, it is demoted\n");
            continue;
        }
        match one(invocation, args, &name) {
            Ok(outcome) => {
                values.push(outcome.value);
                text += &outcome.text;
                failures.extend(outcome.failure);
            }
            // Skip a volume that was deleted or renamed meanwhile.
            Err(refusal) if refusal.kind == RefusalKind::NotFound => {}
            Err(refusal) => {
                values.push(json!({"volume": name, "error": refusal}));
                text += &format!("{name}: no result\n");
                failures.push(format!("{name}: {refusal}"));
            }
        }
    }
    if values.is_empty() {
        text += "there is no volume";
    }
    Ok(VerifyOutput {
        value: values.into(),
        text,
        failure: (!failures.is_empty()).then(|| failures.join("\n")),
    })
}

fn one(invocation: &Invocation, args: &VolumeVerifyArgs, name: &str) -> Result<VerifyOutput, Refusal> {
    let volume = name.to_owned();
    let waits = !(args.status || args.stop || args.no_wait);
    if let Some(from) = &args.from {
        tell_move(&invocation.status()?, name, from);
    }
    let accept = request::VerifyAccept { volume: volume.clone(), from: args.from.clone() };
    if let Some(accepted) = args.accept.then(|| invocation.ask(&accept)).transpose()? {
        if !args.repair {
            return Ok(VerifyOutput { value: json!(accepted), text: accepted.text(), failure: None });
        }
        console::err(format_args!("{}", accepted.text().trim_end()));
    }
    let view = if args.status {
        invocation.ask(&request::VerifyShow { volume })
    } else if args.stop {
        invocation.ask(&request::VerifyStop { volume })
    } else {
        let from = args.from.clone();
        let max_age_s = args.max_age;
        invocation.ask(&request::Verify {
            volume,
            repair: args.repair,
            from,
            restart: args.restart,
            max_age_s,
        })
    }?;
    let view = if waits { watch(invocation, view)? } else { view };
    let has_majority = || invocation.volume_by_name_or_id(name).is_ok_and(|volume| volume.replicas.len() > 2);
    let is_bad =
        |range: &RangeView| range.flaw == FlawWord::Corrupt && !range.repaired && range.node == range.primary;
    let failure = if waits || args.status {
        view.run.as_ref().and_then(|run| match run.state {
        RunState::Running if waits => Some(format!(
            "the run on {name} makes no progress, and goes on by itself when it can; see `blkrepl status`"
        )),
        RunState::Stopped if waits => Some(format!("the run on {name} was stopped before its end")),
        _ if !run.found.remains() => None,
        _ if run.found.corrupt_bytes > 0 && !run.ranges.iter().any(is_bad) => Some(format!(
            "the disk of the node that is named does not keep what is written to it; replace it, then verify \
             {name} again"
        )),
        _ if run.found.corrupt_bytes > 0 => Some(format!(
            "{name} has blocks of which no copy is right, and reading them is an I/O error. Overwrite or restore them, \
             or take them as they are: `blkrepl volume verify {name} --accept`. Then verify again"
        )),
        _ if run.by_majority && run.found.differing_bytes > 0 => Some(format!(
            "blocks of {name} without a majority are left as they are. Find out which copy is right, then: `blkrepl \
             volume verify {name} --repair --from NODE`"
        )),
        _ if run.repair_from.is_some() => Some(format!(
            "the repair of {name} did not fix everything; replace the disk of the node that is named, or restore \
             these ranges from a backup"
        )),
        _ if has_majority() => Some(format!(
            "the copies of {name} are not right. Where all secondaries differ, suspect the primary. `blkrepl volume \
             verify {name} --repair` lets the majority decide for each block; `--repair --from NODE` overrules it"
        )),
        _ => Some(format!(
            "the copies of {name} are not right. Decide which one is, then: `blkrepl volume verify {name} --repair \
             --from NODE`"
        )),
    })
    } else {
        None
    };
    let output = VerifyOutput { value: json!(view), text: view.text(), failure };
    let has_space = view.run.is_some_and(|run| run.snapshot_space.is_some());
    Ok(if has_space && (waits || args.status) {
        with_damaged_snapshots(invocation, name, output)
    } else {
        output
    })
}

/// Adds the snapshots that have lost a part. All copies agree on that, so a verification alone would pass them.
fn with_damaged_snapshots(invocation: &Invocation, name: &str, mut output: VerifyOutput) -> VerifyOutput {
    let volume = invocation.volume_by_name_or_id(name).ok();
    let summary = volume.and_then(|volume| volume.snapshots?.points);
    let points =
        summary.and_then(|summary| summary.last_damaged).and_then(|_| invocation.snapshots(name).ok());
    let points = points.into_iter().flat_map(|snapshots| snapshots.points);
    let damaged = Vec::from_iter(points.filter(|point| point.lost_bytes.is_some()).map(|point| point.name));
    if !damaged.is_empty() {
        output.text += &format!("  damaged snapshots: {}\n", damaged.join(", "));
        output.value["damaged_snapshots"] = json!(damaged);
        output.failure.get_or_insert_with(|| {
            format!("snapshots of {name} cannot be read in full; delete them, and take a new snapshot")
        });
    }
    output
}

/// Warns on standard error that `--from` is about to move the primary.
fn tell_move(status: &StatusView, name: &str, to: &str) {
    let volume = status.volumes.iter().find(|volume| volume.name == name);
    let volume = volume.filter(|volume| !volume.degraded && volume.in_sync.iter().any(|node| node == to));
    if let Some(primary) = volume.and_then(|volume| volume.primary.as_ref()).filter(|primary| *primary != to)
    {
        console::err(format_args!(
            "{name}: the primary moves from {primary} to {to} first; clients see a short pause"
        ));
    }
}

/// Prints a run's progress until the run has ended, or has stalled for `STALL_TIMEOUT`. The asked node may restart
/// meanwhile.
fn watch(invocation: &Invocation, mut view: VerifyView) -> Result<VerifyView, Refusal> {
    let request = request::VerifyShow { volume: view.volume.clone() };
    let interval = if std::io::stderr().is_terminal() { PROGRESS_INTERVAL.0 } else { PROGRESS_INTERVAL.1 };
    let mut pause = POLL_INTERVAL.0;
    let mut moved = Instant::now();
    let mut progress = ProgressLine::default();
    let mut told: Option<(Instant, Option<String>)> = None;
    while let Some(run) = view.run.as_ref().filter(|run| run.state == RunState::Running) {
        // Limit the rate here: the figures change with every poll, so `ProgressLine` would print every line.
        if told.as_ref().is_none_or(|(at, note)| at.elapsed() >= interval || *note != run.note) {
            progress.tell(&format!("{}: {}", view.volume, run.line()));
            told = Some((Instant::now(), run.note.clone()));
        }
        std::thread::sleep(pause);
        pause = (pause * 2).min(POLL_INTERVAL.1);
        let is_in_time = moved.elapsed() < STALL_TIMEOUT;
        match invocation.ask(&request) {
            Ok(next) if next.version > view.version => {
                view = next;
                moved = Instant::now();
            }
            Ok(_) if !is_in_time => break,
            Ok(next) if next.version == view.version => view = next,
            // The answer is older than the last one, because the node with the newest record is unreachable. Keep the
            // newer record, and take only the answer's note on what the verification is waiting for.
            Ok(older) => {
                let note = older.run.filter(|run| run.state == RunState::Running).and_then(|run| run.note);
                view.run.iter_mut().for_each(|run| run.note.clone_from(&note));
            }
            Err(refusal) if refusal.kind == RefusalKind::NotFound || !is_in_time => return Err(refusal),
            Err(_) => {}
        }
    }
    Ok(view)
}
