//! The texts of the dialogs.

use blkrepl_api::health::{mirror_line, mirror_of};
use blkrepl_api::mirrors::MirrorView;
use blkrepl_api::overview::Load;
use blkrepl_api::overview::journal::JournalLine;
use blkrepl_api::overview::words::{count, latency, time_of_day};
use blkrepl_api::recovery::{self, Recovery};
use blkrepl_api::size::bytes;
use blkrepl_api::{render, security, services};

use super::app::{App, Change, CommandOutput, Dialog, Item};

const HELP: &str = "\
Up Down j k    select a line; PgUp, PgDn, Home and End go further
Tab            go to the next list
/              find volumes by name or by KEY=VALUE; Esc shows all again
Enter          details of the selected line
w              why the volume is served or not, and its restore points
r              what a dead node, ruined data or a lost site would leave
m              move the volume or the service to another node
d  u           drain or undrain the machine
o              output of the last of these changes
e              all events
q  Ctrl-C      quit

Each change asks first.
Signs: ! works with less in reserve, X does not work, ~ is under way.
A * marks the primary. Latencies are means, taken on the primary.";

/// Lines of events in the details of a volume.
const VOLUME_EVENTS_MAX: usize = 20;

/// A dialog's title, its text, and the hint on its keys.
pub(super) fn of(dialog: &Dialog, app: &App) -> (String, String, &'static str) {
    let closes = "Esc closes";
    match dialog {
        Dialog::Help => ("Keys".into(), HELP.into(), closes),
        Dialog::Events => (format!("Events on {} (UTC)", app.status.asked), events(&app.events), closes),
        Dialog::Recovery => (
            "What is left if".into(),
            recovery::list(&Recovery::all(&app.status)),
            "Esc closes; w on a line lists its restore points",
        ),
        Dialog::Hint(text) => ("Not possible".into(), text.clone(), closes),
        Dialog::Details(item) => {
            let (name, text) = match item {
                Item::Machine(name) => (name, machine(app, name)),
                Item::Volume(name) => (name, volume(app, name)),
                Item::Service(name) => {
                    (name, app.status.services.iter().find(|s| s.name == *name).map(services::show))
                }
                Item::Mirror(name) => {
                    (name, app.status.mirrors.iter().find(|m| m.name == *name).map(MirrorView::text))
                }
            };
            (name.clone(), text.unwrap_or_else(|| "It is there no longer.".into()), closes)
        }
        Dialog::Confirm { choices, chosen } => {
            let keys = if choices.len() > 1 { "y yes, n no, Up Down another node" } else { "y yes, n no" };
            let text = choices.get(*chosen).map(|change| confirmation(change, app.unfinished()));
            ("Confirm".into(), text.unwrap_or_default(), keys)
        }
        Dialog::Output(slot) => {
            let output = app.outputs[*slot as usize].clone().unwrap_or_default();
            let keys = if output.succeeded.is_none() { "Esc closes; it goes on" } else { closes };
            (outcome(&output), output.said, keys)
        }
    }
}

/// The command line, followed by whether the command runs, is done or has failed.
pub(super) fn outcome(output: &CommandOutput) -> String {
    let end = match output.succeeded {
        None => "runs",
        Some(true) => "done",
        Some(false) => "FAILED",
    };
    format!("{}: {end}", output.command)
}

fn confirmation(change: &Change, unfinished: Option<&CommandOutput>) -> String {
    let ends = unfinished.map(|other| format!("\n\nThis breaks off `{}`, which still runs.", other.command));
    format!("{}\n\n  blkrepl {}{}", change.question, change.words.join(" "), ends.unwrap_or_default())
}

fn volume(app: &App, name: &str) -> Option<String> {
    let mut text = render::volume(app.volume(name)?);
    text.extend(mirror_of(&app.status, name).map(|mirror| format!("  {}\n", mirror_line(mirror))));
    if let Some(load) = app.overview.volumes.iter().find(|volume| volume.name == name)?.load {
        text += &format!("  load: {}\n", load_in_words(&load).join(", "));
    }
    Some(text + "\n" + &events(&app.journal.last(VOLUME_EVENTS_MAX, Some(name))))
}

fn machine(app: &App, name: &str) -> Option<String> {
    let node = app.status.nodes.iter().find(|node| node.name == name)?;
    let mut text = render::nodes(std::slice::from_ref(node)) + &security::warnings(&app.status) + "\n";
    let copies = app.overview.volumes.iter().flat_map(|v| v.copies.iter().map(move |copy| (&v.name, copy)));
    let copies: Vec<_> = copies.filter(|(_, copy)| copy.node == name).collect();
    let volumes = |primary| copies.iter().filter(|c| c.1.primary == primary).map(|c| c.0.clone()).collect();
    let services = app.status.services.iter().filter(|service| service.nodes().contains(&name));
    let lists: [(&str, Vec<String>); 4] = [
        ("primary of", volumes(true)),
        ("secondary of", volumes(false)),
        ("runs", services.map(|service| service.name.clone()).collect()),
        ("has refused", node.refusals.iter().map(|(reason, count)| format!("{count} x {reason}")).collect()),
    ];
    let filled = lists.iter().filter(|(_, names)| !names.is_empty());
    text.extend(filled.map(|(what, names)| format!("{what}: {}\n", names.join(", "))));
    Some(text)
}

fn events(entries: &[JournalLine]) -> String {
    entries.iter().map(|entry| format!("{}  {}\n", time_of_day(entry.time_ms), event(entry))).collect()
}

/// An event without its time.
pub(super) fn event(entry: &JournalLine) -> String {
    match (&entry.volume, entry.others) {
        (None, _) => entry.text.clone(),
        (Some(volume), 0) => format!("{volume}: {}", entry.text),
        (Some(volume), others) => format!("{volume} and {others} more: {}", entry.text),
    }
}

/// Describes a load: the request rate, then the throughput and latency of each kind of request that occurred.
pub(super) fn load_in_words(load: &Load) -> Vec<String> {
    let [read, write, flush] = load.latencies().map(|us| us.map(latency));
    let [read_bytes, written_bytes] = load.bytes.map(|rate| bytes(rate as u64));
    let parts = [
        Some(format!("{} requests/s", count(load.all_requests()))),
        read.map(|time| format!("read {read_bytes}/s {time}")),
        write.map(|time| format!("write {written_bytes}/s {time}")),
        flush.map(|time| format!("flush {time}")),
    ];
    parts.into_iter().flatten().collect()
}
