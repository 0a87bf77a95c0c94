//! `blkrepl volume verify`: asks for a run, and watches it. The nodes do the work, also when this command has ended.

use std::io::IsTerminal;
use std::path::Path;
use std::time::{Duration, Instant};

use clap::Args;
use serde_json::{Value, json};

use crate::admin::client::{self, ANSWER_TIMEOUT};
use crate::admin::verify::{RunState, VerifyView, Wanted};
use crate::admin::{Refusal, RefusalKind, Request, StatusView, VolumeView};

/// Between two looks at a run: at first, and in the end.
const LOOK_PAUSE: (Duration, Duration) = (Duration::from_millis(20), Duration::from_secs(1));
/// Between two lines of progress: on a terminal, and in a log.
const TELL_PAUSE: (Duration, Duration) = (Duration::from_secs(2), Duration::from_secs(300));
/// The command ends when a run has made no progress for so long.
const PATIENCE: Duration = Duration::from_secs(600);

/// `blkrepl volume verify`.
#[derive(Debug, Args)]
pub struct VerifyArgs {
    /// Name of the volume.
    #[arg(required_unless_present = "all", conflicts_with = "all")]
    volume: Option<String>,
    /// Every volume, one after the other.
    #[arg(long)]
    all: bool,
    /// Make the copies equal. Among three the majority decides, between two the primary.
    #[arg(long)]
    repair: bool,
    /// The node whose copy is right, whatever a majority holds. It becomes primary first, and stays so.
    #[arg(long, value_name = "NODE", requires = "repair", conflicts_with_all = ["all", "max_age", "status", "stop"])]
    from: Option<String>,
    /// Begin at the first block, also if an earlier run is unfinished.
    #[arg(long)]
    restart: bool,
    /// If a run has ended within this time, such as 7d, give its result and begin none.
    #[arg(long, value_name = "TIME", value_parser = humantime::parse_duration)]
    #[arg(conflicts_with_all = ["restart", "repair"])]
    max_age: Option<Duration>,
    /// Do not wait for the result.
    #[arg(long)]
    no_wait: bool,
    /// Show the run under way, or the last one.
    #[arg(long, conflicts_with_all = ["repair", "restart", "max_age", "no_wait", "stop"])]
    status: bool,
    /// Stop the run. The command that began it goes on from there.
    #[arg(long, conflicts_with_all = ["repair", "restart", "max_age", "no_wait"])]
    stop: bool,
}

/// What the command prints, and how it ends.
pub struct Outcome {
    /// For `--json`.
    pub value: Value,
    /// For people.
    pub text: String,
    /// Why the exit code is 1, and the next step.
    pub failure: Option<String>,
}

/// Carries the command out.
///
/// # Errors
/// The node refuses. With `--all`, the refusal for one volume is a part of the outcome.
pub fn run(socket: &Path, args: &VerifyArgs) -> Result<Outcome, Refusal> {
    if let Some(volume) = &args.volume {
        return one(socket, args, volume);
    }
    let (mut values, mut text, mut failures) = (Vec::new(), String::new(), Vec::new());
    for VolumeView { name, demoted, .. } in status(socket)?.volumes {
        if demoted && !args.status {
            values.push(json!({"volume": name, "skipped": "demoted"}));
            text += &format!("{name}: skipped, it is demoted\n");
            continue;
        }
        match one(socket, args, &name) {
            Ok(outcome) => {
                values.push(outcome.value);
                text += &outcome.text;
                failures.extend(outcome.failure);
            }
            // It was deleted or renamed meanwhile.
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
    Ok(Outcome { value: values.into(), text, failure: (!failures.is_empty()).then(|| failures.join("\n")) })
}

fn status(socket: &Path) -> Result<StatusView, Refusal> {
    Ok(client::ask(socket, &Request::Status {}, ANSWER_TIMEOUT)?)
}

fn ask(socket: &Path, request: &Request) -> Result<VerifyView, Refusal> {
    Ok(client::ask(socket, request, ANSWER_TIMEOUT)?)
}

fn one(socket: &Path, args: &VerifyArgs, name: &str) -> Result<Outcome, Refusal> {
    let (volume, waits) = (name.to_owned(), !(args.status || args.stop || args.no_wait));
    let request = if args.status {
        Request::VerifyShow { volume }
    } else if args.stop {
        Request::VerifyStop { volume }
    } else {
        let (from, max_age_s) = (args.from.clone(), args.max_age.map(|age| age.as_secs()));
        Request::Verify(Wanted { volume, repair: args.repair, from, restart: args.restart, max_age_s })
    };
    if let Some(from) = &args.from {
        tell_move(&status(socket)?, name, from);
    }
    let view = ask(socket, &request)?;
    let view = if waits { watch(socket, view)? } else { view };
    let has_majority =
        || status(socket).is_ok_and(|all| all.volumes.iter().any(|v| v.name == name && v.replicas.len() > 2));
    let failure = view.run.as_ref().filter(|_| waits || args.status).and_then(|run| match run.state {
        RunState::Running if waits => Some(format!(
            "the run on {name} makes no progress, and goes on by itself when it can; see `blkrepl status`"
        )),
        RunState::Stopped if waits => Some(format!("the run on {name} was stopped before its end")),
        _ if !run.found.remains() => None,
        _ if run.by_majority && run.found.differing_bytes > 0 => Some(format!(
            "blocks of {name} without a majority are left as they are. Find out which copy is right, then: `blkrepl \
             volume verify {name} --repair --from NODE`"
        )),
        _ if run.repair_from.is_some() => Some(format!(
            "the repair of {name} did not mend everything; replace the disk of the node that is named, or restore \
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
    });
    Ok(Outcome { value: json!(view), text: view.text(), failure })
}

/// Says beforehand that the primary will change.
fn tell_move(status: &StatusView, name: &str, to: &str) {
    let volume = status.volumes.iter().find(|volume| volume.name == name);
    let volume = volume.filter(|volume| !volume.degraded && volume.in_sync.iter().any(|node| node == to));
    if let Some(primary) = volume.and_then(|volume| volume.primary.as_ref()).filter(|primary| *primary != to)
    {
        eprintln!("{name}: the primary moves from {primary} to {to} first; clients see a short pause");
    }
}

/// Tells of a run's progress until it has ended, or has made none for long. The asked node may restart meanwhile.
fn watch(socket: &Path, mut view: VerifyView) -> Result<VerifyView, Refusal> {
    let request = Request::VerifyShow { volume: view.volume.clone() };
    let tell_pause = if std::io::stderr().is_terminal() { TELL_PAUSE.0 } else { TELL_PAUSE.1 };
    let (mut pause, mut moved) = (LOOK_PAUSE.0, Instant::now());
    let mut told: Option<(Instant, Option<String>)> = None;
    while let Some(run) = view.run.as_ref().filter(|run| run.state == RunState::Running) {
        if told.as_ref().is_none_or(|(at, note)| at.elapsed() >= tell_pause || *note != run.note) {
            eprintln!("{}: {}", view.volume, run.line());
            told = Some((Instant::now(), run.note.clone()));
        }
        std::thread::sleep(pause);
        pause = (pause * 2).min(LOOK_PAUSE.1);
        let is_patient = moved.elapsed() < PATIENCE;
        match ask(socket, &request) {
            Ok(next) if next.version > view.version => (view, moved) = (next, Instant::now()),
            Ok(_) if !is_patient => break,
            Ok(next) if next.version == view.version => view = next,
            // The node that has the newest record is away.
            Ok(older) => {
                let note = older.run.filter(|run| run.state == RunState::Running).and_then(|run| run.note);
                view.run.iter_mut().for_each(|run| run.note.clone_from(&note));
            }
            Err(refusal) if refusal.kind == RefusalKind::NotFound || !is_patient => return Err(refusal),
            Err(_) => {}
        }
    }
    Ok(view)
}
