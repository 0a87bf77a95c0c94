//! Paints the live view. Words and signs say everything; colours only repeat it.

use blkrepl_api::overview::words::{count, latency, span, time_of_day};
use blkrepl_api::overview::{
    Flow, MirrorSummary, NodeSummary, ProtectionSummary, ReplicaSummary, ServiceSummary, Severity,
    VolumeSummary,
};
use blkrepl_api::size::bytes;
use ratatui::Frame;
use ratatui::buffer::Buffer;
use ratatui::layout::Rect;
use ratatui::style::{Color, Style, Stylize};
use ratatui::text::{Line, Span};
use ratatui::widgets::{Block, Clear, Padding, Paragraph};

use super::app::{App, Dialog, Item, JobKind};
use super::details;
use super::table::{self, Column, wrap};

const RULE: &str = "\u{2500}";
/// The bars of the trend graph from low to high, each with its ASCII replacement.
const BARS: [(&str, &str); 8] = [
    ("\u{2581}", "_"),
    ("\u{2582}", "."),
    ("\u{2583}", "."),
    ("\u{2584}", "-"),
    ("\u{2585}", "-"),
    ("\u{2586}", "="),
    ("\u{2587}", "="),
    ("\u{2588}", "#"),
];
/// Width of a replica's progress bar, in characters.
const BAR_WIDTH: usize = 10;

const MACHINES: [Column; 8] = [
    Column::text("NODE", 0),
    Column::text("STATE", 0),
    Column::text("ZONE", 0).if_used(),
    Column::text("KIND", 2),
    Column::text("VOTE", 1),
    Column::figure("PRIMARY", 3),
    Column::figure("COPIES", 4),
    Column::text("", 0),
];
const VOLUMES: [Column; 11] = [
    Column::text("VOLUME", 0),
    Column::text("STATE", 0),
    Column::figure("SIZE", 6),
    Column::figure("REQ/S", 1),
    Column::figure("THROUGHPUT", 5),
    Column::figure("READ", 4),
    Column::figure("WRITE", 2),
    Column::figure("FLUSH", 3),
    Column::text("SNAPSHOTS", 3).if_used(),
    Column::text("BACKUP", 2).if_used(),
    Column::text("COPIES (* primary)", 0),
];
const SERVICES: [Column; 4] =
    [Column::text("SERVICE", 0), Column::text("STATE", 0), Column::text("NODE", 1), Column::text("", 0)];
const MIRRORS: [Column; 7] = [
    Column::text("MIRROR", 0),
    Column::text("STATE", 0),
    Column::text("THIS SITE", 0),
    Column::text("", 0),
    Column::text("FAR SITE", 0),
    Column::text("RECOVERY POINT", 0),
    Column::text("", 0),
];

/// What the terminal can show.
#[derive(Clone, Copy, Debug)]
pub(super) struct Theme {
    pub(super) colours: bool,
    pub(super) unicode: bool,
}

/// The list of machines, of volumes, of services or of mirrors.
struct List {
    title: &'static str,
    /// Titles, then rows.
    lines: Vec<Line<'static>>,
    selected: Option<usize>,
}

pub(super) fn draw(frame: &mut Frame, app: &mut App, theme: Theme, now_ms: u64) {
    let area = frame.area();
    let width = usize::from(area.width);
    let height = usize::from(area.height);
    let mut lines = head(app, width, now_ms);
    let foot = foot(app, width);
    let body_starts = lines.len();
    let room = height.saturating_sub(lines.len() + foot.len());
    let lists = lists(app, width);
    let heights = share(room, &lists);
    for ((list, height), top) in lists.into_iter().zip(heights).zip(&mut app.tops) {
        lines.extend(list.window(height, top, width));
    }
    let left = room.saturating_sub(heights.iter().sum());
    if left >= 2 {
        lines.push(rule(&format!("Events on {}", app.status.asked), width));
        lines.extend(app.events.iter().take(left - 1).map(|entry| {
            let time = format!("{} ", time_of_day(entry.time_ms)).dim();
            Line::from(vec![" ".into(), sign(entry.level), time, " ".into(), details::event(entry).into()])
        }));
    }
    if app.lost.is_some() {
        lines.iter_mut().skip(body_starts).flat_map(|line| &mut line.spans).for_each(|span| {
            span.style = Style::new().dim();
        });
    }
    if height > body_starts + foot.len() {
        lines.resize(height - foot.len(), Line::default());
        lines.extend(foot);
    }
    frame.render_widget(Paragraph::new(lines), area);
    if let Some(dialog) = app.dialog.clone() {
        draw_dialog(frame, app, &dialog);
    }
    simplify(frame.buffer_mut(), theme);
}

fn colour(level: Severity) -> Color {
    match level {
        Severity::Good => Color::Green,
        Severity::Busy => Color::Cyan,
        Severity::Warn => Color::Yellow,
        Severity::Bad => Color::Red,
    }
}

fn sign(level: Severity) -> Span<'static> {
    let sign = match level {
        Severity::Good => "  ",
        Severity::Busy => "~ ",
        Severity::Warn => "! ",
        Severity::Bad => "X ",
    };
    sign.fg(colour(level)).bold()
}

fn rule(title: &str, width: usize) -> Line<'static> {
    let rest = RULE.repeat(width.saturating_sub(title.len() + 4));
    Line::from(vec![RULE.repeat(2).dim(), format!(" {title} ").bold(), rest.dim()])
}

/// A line with `left`, and with `right` at the right edge if both fit into `width`.
fn spread(mut left: Line<'static>, right: Span<'static>, width: usize) -> Line<'static> {
    if let Some(gap @ 1..) = width.checked_sub(left.width() + right.width() + 1) {
        left.spans.extend([" ".repeat(gap).into(), right]);
    }
    left
}

/// The header: the asked node, the findings and the load.
fn head(app: &App, width: usize, now_ms: u64) -> Vec<Line<'static>> {
    let who = Line::from(vec![" blkrepl".bold(), format!(" as {} sees it", app.status.asked).into()]);
    let mut lines = vec![spread(who, format!("{} UTC", time_of_day(app.time_ms)).dim(), width)];
    let (level, word, text) = match (&app.lost, app.overview.level) {
        (Some(why), _) => {
            let age = span(now_ms.saturating_sub(app.time_ms) / 1000);
            (Severity::Bad, "LOST", format!("no answer for {age}; all below is out of date: {why}"))
        }
        (None, level) => {
            let word = ["OK", "BUSY", "WARNING", "TROUBLE"][level as usize];
            (level, word, app.overview.findings.join("; "))
        }
    };
    let indent = word.len() + 4;
    for (at, part) in wrap(&text, width.saturating_sub(indent)).into_iter().take(2).enumerate() {
        let badge = format!(" {word} ").fg(colour(level)).reversed().bold();
        let badge = if at == 0 { badge } else { " ".repeat(indent - 2).into() };
        lines.push(Line::from(vec![" ".into(), badge, " ".into(), part.bold()]));
    }
    if app.lost.is_none() {
        let words = app.overview.load.map(|load| details::load_in_words(&load).join("   "));
        let words = Line::from(format!(" {}", words.unwrap_or_else(|| "load: not known".into())));
        let trend = trend(app, width.saturating_sub(words.width() + 3));
        lines.push(spread(words, trend.cyan(), width));
        lines.extend(blkrepl_api::hosts::line(&app.status.hosts).map(|line| format!(" {line}").into()));
    }
    lines
}

/// A bar graph of the request rate in the last readings.
fn trend(app: &App, width: usize) -> String {
    let shown = || app.trend.iter().skip(app.trend.len().saturating_sub(width));
    let most = shown().flatten().fold(1.0, |most: f32, rate| most.max(*rate));
    let bar = |rate: f32| BARS[((rate / most * 7.0).round() as usize).min(7)].0;
    shown().map(|rate| rate.map_or(" ", bar)).collect()
}

/// The footer: the outcome of the last change command, and the keys that apply to the selected line.
fn foot(app: &App, width: usize) -> Vec<Line<'static>> {
    let own: &[_] = match app.selected {
        Some(Item::Volume(_)) => &[("w", "why"), ("m", "move")],
        Some(Item::Machine(_)) => &[("d", "drain"), ("u", "undrain")],
        Some(Item::Service(_)) => &[("m", "move")],
        Some(Item::Mirror(_)) | None => &[],
    };
    let keys = [
        &[("?", "help"), ("q", "quit"), ("Enter", "details")],
        own,
        &[("Tab", "next list"), ("e", "events"), ("/", "find")],
    ];
    let mut line = Line::default();
    for (key, what) in keys.concat() {
        if line.width() + key.len() + what.len() + 2 <= width {
            line.spans.extend([format!(" {key}").bold(), format!(" {what} ").dim()]);
        }
    }
    let change = app.outputs[JobKind::Change as usize].as_ref().map(|output| {
        let level =
            output.succeeded.map_or(Severity::Busy, |good| if good { Severity::Good } else { Severity::Bad });
        Line::from(vec![" o".bold(), format!(" {}", details::outcome(output)).fg(colour(level))])
    });
    let listed = app.volumes().count();
    let all = app.overview.volumes.len();
    let search = (app.is_typing || !app.search.is_empty() || listed < all).then(|| {
        let (cursor, keys) = if app.is_typing { ("_", "; Enter keeps, Esc clears") } else { ("", "") };
        let count = format!("  {listed} of {all} volumes{keys}");
        Line::from(vec![format!(" /{}{cursor}", app.search).bold(), count.dim()])
    });
    change.into_iter().chain(search).chain([line]).collect()
}

fn lists(app: &App, width: usize) -> [List; 4] {
    let list = |title, columns, rows: Vec<(Item, Severity, Vec<Line<'static>>)>| {
        let selected = rows.iter().position(|(item, ..)| Some(item) == app.selected.as_ref());
        let (levels, cells): (Vec<_>, Vec<_>) =
            rows.into_iter().map(|(_, level, cells)| (level, cells)).unzip();
        let mut lines = table::lines(columns, cells, width.saturating_sub(3));
        for (at, (line, level)) in
            lines.iter_mut().zip([Severity::Good].into_iter().chain(levels)).enumerate()
        {
            let is_selected = selected.is_some_and(|row| row + 1 == at);
            if is_selected {
                line.spans.iter_mut().take(2).for_each(|name| name.style = Style::new().bold().reversed());
            }
            line.spans.splice(0..0, [if is_selected { ">" } else { " " }.bold(), sign(level)]);
        }
        List { title, lines, selected }
    };
    let machine = |m: &NodeSummary| (Item::Machine(m.name.clone()), m.level, machine_row(m));
    let volume = |v: &VolumeSummary| (Item::Volume(v.name.clone()), v.level, volume_row(v));
    let service = |s: &ServiceSummary| {
        let state = s.state.clone().fg(colour(s.level));
        let node = s.node.clone().unwrap_or_else(|| "-".into());
        let cells = vec![s.name.clone().into(), state.into(), node.into(), s.detail.clone().into()];
        (Item::Service(s.name.clone()), s.level, cells)
    };
    let mirror = |m: &MirrorSummary| (Item::Mirror(m.name.clone()), m.level, mirror_row(m));
    [
        list("Machines", &MACHINES[..], app.overview.machines.iter().map(machine).collect()),
        list("Volumes", &VOLUMES[..], app.volumes().map(volume).collect()),
        list("Services", &SERVICES[..], app.overview.services.iter().map(service).collect()),
        list("Mirrors", &MIRRORS[..], app.overview.mirrors.iter().map(mirror).collect()),
    ]
}

fn machine_row(machine: &NodeSummary) -> Vec<Line<'static>> {
    let vote = match (machine.leader, machine.votes) {
        (true, _) => "leader",
        (false, true) => "voter",
        (false, false) => "-",
    };
    let number = |n: usize| if machine.witness { "-".into() } else { n.to_string() };
    vec![
        machine.name.clone().into(),
        machine.state.fg(colour(machine.level)).into(),
        machine.zone.clone().unwrap_or_default().into(),
        if machine.witness { "witness" } else { "data" }.into(),
        vote.into(),
        number(machine.primaries).into(),
        number(machine.copies).into(),
        machine.detail.clone().into(),
    ]
}

fn volume_row(volume: &VolumeSummary) -> Vec<Line<'static>> {
    let figure = |text: Option<String>| Line::from(text.map_or_else(|| "-".dim(), Span::from));
    let [read, write, flush] = volume.load.map_or([None; 3], |load| load.latencies());
    let mut copies: Vec<&ReplicaSummary> = volume.copies.iter().collect();
    // The line may be cut off, so healthy secondaries come last.
    copies.sort_by_key(|copy| (!copy.primary, copy.level == Severity::Good));
    let mut last: Vec<Span> = copies.into_iter().flat_map(copy).collect();
    last.extend(volume.note.clone().map(Span::from));
    vec![
        volume.name.clone().into(),
        volume.state.fg(colour(volume.level)).into(),
        bytes(volume.size).into(),
        figure(volume.load.map(|load| count(load.all_requests()))),
        figure(volume.load.map(|load| format!("{}/s", bytes(load.bytes.iter().sum::<f32>() as u64)))),
        figure(read.map(latency)),
        figure(write.map(latency)),
        figure(flush.map(latency)),
        protection(volume.snapshots.as_ref()),
        protection(volume.backup.as_ref()),
        last.into(),
    ]
}

fn mirror_row(mirror: &MirrorSummary) -> Vec<Line<'static>> {
    let arrow = match mirror.flow {
        Flow::Out => "--->",
        Flow::In => "<---",
        Flow::Cut => "-//-",
    };
    let gap = if mirror.detail.is_empty() { "" } else { "; " };
    vec![
        mirror.name.clone().into(),
        mirror.state.fg(colour(mirror.level)).into(),
        mirror.role.clone().into(),
        arrow.fg(colour(mirror.level)).into(),
        mirror.far_role.clone().into(),
        mirror.recovery.clone().into(),
        format!("{}{gap}{}", mirror.activity, mirror.detail).into(),
    ]
}

fn protection(summary: Option<&ProtectionSummary>) -> Line<'static> {
    match summary {
        None => Line::default(),
        Some(ProtectionSummary { level: Severity::Good, cell, .. }) => cell.clone().into(),
        Some(ProtectionSummary { level, cell, .. }) => cell.clone().fg(colour(*level)).into(),
    }
}

fn copy(copy: &ReplicaSummary) -> [Span<'static>; 2] {
    let name = if copy.primary { format!("*{}", copy.node).bold() } else { copy.node.clone().into() };
    let mut text =
        if copy.primary && copy.level == Severity::Good { String::new() } else { format!(" {}", copy.state) };
    if let Some(percent) = copy.percent {
        let done = (usize::from(percent) * BAR_WIDTH / 100).min(BAR_WIDTH);
        text += &format!(" [{}{}] {percent}%", "#".repeat(done), ".".repeat(BAR_WIDTH - done));
    }
    if !copy.detail.is_empty() {
        text += &format!(", {}", copy.detail);
    }
    [name, (text + "  ").fg(colour(copy.level))]
}

/// Divides `room` screen lines among the lists. The selected list comes first, and some lines are left for events
/// if there is space.
fn share(room: usize, lists: &[List; 4]) -> [usize; 4] {
    let mut heights = [0; 4];
    let mut left = room;
    let mut give = |at: usize, rows: usize, spare: usize| {
        let rows = rows.min(lists[at].lines.len() - 1);
        // A list that shows any row needs two more lines, for its heading and its column titles.
        let height = (rows + 2).min(heights[at] + left.saturating_sub(spare));
        if rows > 0 && height > heights[at].max(2) {
            left -= height - heights[at];
            heights[at] = height;
        }
    };
    let selected = lists.iter().position(|list| list.selected.is_some()).unwrap_or(1);
    for (at, rows) in [(selected, 1), (1, 3), (0, 3), (2, 2), (3, 2)] {
        give(at, rows, 0);
    }
    let events = (room / 5).max(3);
    let all = usize::MAX;
    for (at, rows) in [(1, 8), (0, 5), (2, 5), (3, 5), (selected, all), (1, all), (0, 64), (2, 64), (3, 64)] {
        give(at, rows, events);
    }
    heights
}

impl List {
    /// The visible lines of the list, with its heading. Moves `top` just far enough to show the selected row.
    fn window(mut self, height: usize, top: &mut usize, width: usize) -> Vec<Line<'static>> {
        let (rows, Some(shown @ 1..)) = (self.lines.len() - 1, height.checked_sub(2)) else {
            return Vec::new();
        };
        *top = self.selected.map_or(0, |row| (*top).clamp((row + 1).saturating_sub(shown), row));
        *top = (*top).min(rows - shown);
        let part =
            if shown < rows { format!(" {}-{} of {rows}", *top + 1, *top + shown) } else { String::new() };
        self.lines.drain(1..=*top);
        self.lines.truncate(shown + 1);
        self.lines.insert(0, rule(&format!("{}{part}", self.title), width));
        self.lines
    }
}

fn draw_dialog(frame: &mut Frame, app: &mut App, dialog: &Dialog) {
    let (title, text, keys) = details::of(dialog, app);
    let area = frame.area();
    let fit = |wanted: usize, most: u16| u16::try_from(wanted).unwrap_or(most).min(most);
    let widest = text.lines().chain([title.as_str()]).map(|line| line.chars().count()).max().unwrap_or(0);
    let width = fit(widest.max(44) + 4, area.width);
    let lines = wrap(&text, usize::from(width.saturating_sub(4)));
    // Keep the header visible if the terminal is tall enough.
    let height = fit(lines.len().max(1) + 2, if area.height > 12 { area.height - 4 } else { area.height });
    let hidden = lines.len().saturating_sub(usize::from(height.saturating_sub(2)));
    app.scroll = app.scroll.min(hidden);
    let more = if hidden > 0 { ", Up Down scroll" } else { "" };
    let block = Block::bordered()
        .padding(Padding::horizontal(1))
        .title(format!(" {title} ").bold())
        .title_bottom(Line::from(format!(" {keys}{more} ")).right_aligned());
    let place = Rect::new((area.width - width) / 2, (area.height - height).div_ceil(2), width, height);
    let lines: Vec<Line> = lines.into_iter().skip(app.scroll).map(Line::from).collect();
    frame.render_widget(Clear, place);
    frame.render_widget(Paragraph::new(lines).block(block), place);
}

/// Removes colours and non-ASCII characters if the terminal cannot show them, or the user has turned them off.
fn simplify(buffer: &mut Buffer, theme: Theme) {
    for cell in &mut buffer.content {
        if !theme.colours {
            cell.fg = Color::Reset;
        }
        if !theme.unicode && !cell.symbol().is_ascii() {
            let plain = match cell.symbol() {
                RULE => "-",
                "\u{2502}" => "|",
                "\u{250c}" | "\u{2510}" | "\u{2514}" | "\u{2518}" => "+",
                other => BARS.iter().find(|(bar, _)| *bar == other).map_or("?", |(_, plain)| plain),
            };
            cell.set_symbol(plain);
        }
    }
}
