//! What the live view knows, and what each key does to it. No terminal, no socket, no process.

use std::collections::{BTreeSet, VecDeque};

use blkrepl_api::filter::VolumeFilter;
use blkrepl_api::overview::journal::{Journal, JournalLine};
use blkrepl_api::overview::{Overview, VolumeSummary};
use blkrepl_api::services::ServiceView;
use blkrepl_api::{StatusView, VolumeView};
use ratatui::crossterm::event::{KeyCode, KeyEvent, KeyModifiers};

use super::feed::Reading;

/// Number of readings whose request rate is kept for the trend graph.
const TREND_MAX: usize = 60;
/// Maximum number of event lines that the view shows.
const EVENTS_MAX: usize = 200;
/// The number of lines by which PgUp and PgDn move.
const PAGE: isize = 10;

/// A line that can be selected. It is identified by name, because lines are reordered when trouble occurs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Item {
    Machine(String),
    Volume(String),
    Service(String),
    Mirror(String),
}

/// A dialog drawn over the lists.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Dialog {
    Help,
    Events,
    Recovery,
    Details(Item),
    /// Why a key does nothing here.
    Hint(String),
    /// Asks for confirmation: the key `y` runs `choices[chosen]`.
    Confirm {
        choices: Vec<Change>,
        chosen: usize,
    },
    Output(JobKind),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Change {
    pub(super) question: String,
    pub(super) words: Vec<String>,
}

/// The kind of a command that the view runs. One command of each kind can run at a time, so that a long change, such as
/// a drain, does not block a question, such as `blkrepl why`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum JobKind {
    Change,
    Question,
}

/// A command that runs or has run.
#[derive(Clone, Debug, Default)]
pub(super) struct CommandOutput {
    pub(super) command: String,
    pub(super) said: String,
    pub(super) succeeded: Option<bool>,
}

/// The action that a key press asks the main loop to take.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum KeyAction {
    Quit,
    Run(JobKind, Vec<String>),
}

pub(super) struct App {
    pub(super) status: StatusView,
    pub(super) overview: Overview,
    pub(super) journal: Journal,
    /// The journal's last lines.
    pub(super) events: Vec<JournalLine>,
    pub(super) trend: VecDeque<Option<f32>>,
    /// Wall time of the last reading.
    pub(super) time_ms: u64,
    /// Set while the node does not answer: why the shown status is out of date.
    pub(super) lost: Option<String>,
    /// The filter of the command line.
    filter: VolumeFilter,
    /// What was typed after `/`. It narrows the list of volumes further.
    pub(super) search: String,
    /// Keys go into `search`.
    pub(super) is_typing: bool,
    /// The names of the volumes that are listed.
    listed: BTreeSet<String>,
    pub(super) selected: Option<Item>,
    /// Until a key is pressed, the selection stays on the first volume, which has the highest severity.
    is_touched: bool,
    pub(super) dialog: Option<Dialog>,
    /// The first line shown of the dialog.
    pub(super) scroll: usize,
    /// The scroll offsets of the lists of machines, volumes, services and mirrors.
    pub(super) tops: [usize; 4],
    /// The output of the last command of each kind, indexed by [`JobKind`].
    pub(super) outputs: [Option<CommandOutput>; 2],
}

impl App {
    pub(super) fn new(first: Reading) -> Self {
        let mut app = Self {
            status: first.status.clone(),
            overview: Overview::of(&first.status, &first.loads),
            journal: Journal::default(),
            events: Vec::new(),
            trend: VecDeque::new(),
            time_ms: 0,
            lost: None,
            filter: VolumeFilter::default(),
            search: String::new(),
            is_typing: false,
            listed: BTreeSet::new(),
            selected: None,
            is_touched: false,
            dialog: None,
            scroll: 0,
            tops: [0; 4],
            outputs: [None, None],
        };
        app.take(first);
        app
    }

    pub(super) fn take(&mut self, Reading { status, loads, events, history, time_ms }: Reading) {
        history.into_iter().for_each(|entry| self.journal.add_history(entry));
        events.into_iter().for_each(|event| self.journal.add(event));
        self.journal.compare(&status, time_ms);
        self.events = self.journal.last(EVENTS_MAX, None);
        self.overview = Overview::of(&status, &loads);
        if self.trend.len() == TREND_MAX {
            self.trend.pop_front();
        }
        self.trend.push_back(self.overview.load.map(|load| load.all_requests()));
        self.status = status;
        self.time_ms = time_ms;
        self.lost = None;
        self.relist();
    }

    /// Lists only the volumes that `filter` selects.
    pub(super) fn narrow(&mut self, filter: VolumeFilter) {
        self.filter = filter;
        self.relist();
    }

    /// The volumes that are listed, trouble first.
    pub(super) fn volumes(&self) -> impl Iterator<Item = &VolumeSummary> {
        self.overview.volumes.iter().filter(|volume| self.listed.contains(&volume.name))
    }

    fn relist(&mut self) {
        let typed = VolumeFilter::typed(&self.search);
        let is_given = self.filter.on(&self.status);
        let is_typed = typed.on(&self.status);
        let listed = self.status.volumes.iter().filter(|volume| is_given(volume) && is_typed(volume));
        self.listed = listed.map(|volume| volume.name.clone()).collect();
        let items = self.items();
        if !self.is_touched || self.selected.as_ref().is_none_or(|item| !items.contains(item)) {
            self.selected =
                items.iter().find(|item| matches!(item, Item::Volume(_))).or(items.first()).cloned();
        }
    }

    /// The output of the change command that is still running, if any.
    pub(super) fn unfinished(&self) -> Option<&CommandOutput> {
        self.outputs[JobKind::Change as usize].as_ref().filter(|output| output.succeeded.is_none())
    }

    pub(super) fn volume(&self, name: &str) -> Option<&VolumeView> {
        self.status.volumes.iter().find(|volume| volume.name == name)
    }

    fn items(&self) -> Vec<Item> {
        let machines = self.overview.machines.iter().map(|m| Item::Machine(m.name.clone()));
        let volumes = self.volumes().map(|v| Item::Volume(v.name.clone()));
        let services = self.overview.services.iter().map(|s| Item::Service(s.name.clone()));
        let mirrors = self.overview.mirrors.iter().map(|m| Item::Mirror(m.name.clone()));
        machines.chain(volumes).chain(services).chain(mirrors).collect()
    }

    pub(super) fn press(&mut self, key: KeyEvent) -> Option<KeyAction> {
        self.is_touched = true;
        if key.modifiers.intersects(KeyModifiers::CONTROL | KeyModifiers::ALT) {
            return (key.code == KeyCode::Char('c') && key.modifiers == KeyModifiers::CONTROL)
                .then_some(KeyAction::Quit);
        }
        let step = match key.code {
            KeyCode::Char(_) | KeyCode::Backspace | KeyCode::Enter | KeyCode::Esc if self.is_typing => {
                self.type_in(key.code);
                return None;
            }
            KeyCode::Up | KeyCode::Char('k') => -1,
            KeyCode::Down | KeyCode::Char('j') => 1,
            KeyCode::PageUp => -PAGE,
            KeyCode::PageDown => PAGE,
            KeyCode::Home | KeyCode::Char('g') => isize::MIN,
            KeyCode::End | KeyCode::Char('G') => isize::MAX,
            code if self.dialog.is_some() => return self.answer(code),
            code => return self.command(code),
        };
        match &mut self.dialog {
            Some(Dialog::Confirm { choices, chosen }) => *chosen = moved(*chosen, step, choices.len()),
            // The drawing code clamps `scroll` to the end of the text.
            Some(_) => self.scroll = self.scroll.saturating_add_signed(step),
            None => {
                let items = self.items();
                let at = items.iter().position(|item| Some(item) == self.selected.as_ref()).unwrap_or(0);
                self.selected = items.get(moved(at, step, items.len())).cloned();
            }
        }
        None
    }

    /// Handles a key for the search. Enter keeps the search, and Esc ends it.
    fn type_in(&mut self, code: KeyCode) {
        match code {
            KeyCode::Char(typed) => self.search.push(typed),
            KeyCode::Backspace => drop(self.search.pop()),
            KeyCode::Esc => self.search.clear(),
            _ => {}
        }
        self.is_typing = matches!(code, KeyCode::Char(_) | KeyCode::Backspace);
        self.selected = self.selected.take().filter(|item| matches!(item, Item::Volume(_)));
        self.relist();
    }

    /// Handles a key in a dialog. Only `y` confirms, because the user may press Enter out of habit.
    fn answer(&mut self, code: KeyCode) -> Option<KeyAction> {
        match (&self.dialog, code) {
            (Some(Dialog::Confirm { choices, chosen }), KeyCode::Char('y')) => {
                let words = choices.get(*chosen)?.words.clone();
                return Some(self.run(JobKind::Change, words));
            }
            (_, KeyCode::Esc | KeyCode::Enter | KeyCode::Char('q' | 'n')) => self.dialog = None,
            _ => {}
        }
        None
    }

    fn command(&mut self, code: KeyCode) -> Option<KeyAction> {
        let hint = |text: &str| Dialog::Hint(text.into());
        let dialog = match (code, self.selected.clone()) {
            (KeyCode::Char('q'), _) => return Some(KeyAction::Quit),
            (KeyCode::Tab | KeyCode::BackTab, _) => {
                self.next_list(code == KeyCode::BackTab);
                return None;
            }
            (KeyCode::Char('/'), _) => {
                self.is_typing = true;
                return None;
            }
            (KeyCode::Esc, _) if !self.search.is_empty() => {
                self.type_in(code);
                return None;
            }
            (KeyCode::Char('?' | 'h') | KeyCode::F(1), _) => Dialog::Help,
            (KeyCode::Char('r'), _) => Dialog::Recovery,
            (KeyCode::Char('e'), _) => Dialog::Events,
            (KeyCode::Char('o'), _) if self.outputs[JobKind::Change as usize].is_some() => {
                Dialog::Output(JobKind::Change)
            }
            (KeyCode::Enter, Some(item)) => Dialog::Details(item),
            (KeyCode::Char('w' | 'm' | 'd' | 'u'), _) if self.lost.is_some() => {
                hint("The node does not answer. Wait for it, or watch on another node.")
            }
            (KeyCode::Char('w'), Some(Item::Volume(name) | Item::Service(name))) => {
                return Some(self.run(JobKind::Question, vec!["why".into(), name]));
            }
            (KeyCode::Char('m'), Some(Item::Volume(name))) => self.offer_move(self.volume(&name)?),
            (KeyCode::Char('m'), Some(Item::Service(name))) => {
                self.offer_service_move(self.status.services.iter().find(|service| service.name == name)?)
            }
            (KeyCode::Char('d'), Some(Item::Machine(name))) => confirm(
                format!("Drain {name}? Its volumes and services move to other nodes."),
                ["node", "drain", &name],
            ),
            (KeyCode::Char('u'), Some(Item::Machine(name))) => confirm(
                format!("Undrain {name}? It may serve again; nothing moves back by itself."),
                ["node", "undrain", &name],
            ),
            (KeyCode::Char('m' | 'w'), _) => {
                hint("Select a volume or a service first. Tab goes to the next list.")
            }
            (KeyCode::Char('d' | 'u'), _) => hint("Select a machine first. Tab goes to the next list."),
            _ => return None,
        };
        self.dialog = Some(dialog);
        self.scroll = 0;
        self.is_typing = false;
        None
    }

    fn next_list(&mut self, backwards: bool) {
        let mut firsts = self.items();
        firsts.dedup_by_key(|item| std::mem::discriminant(item));
        if backwards {
            firsts.reverse();
        }
        let list = self.selected.as_ref().map(std::mem::discriminant);
        let at = firsts.iter().position(|first| Some(std::mem::discriminant(first)) == list).unwrap_or(0);
        self.selected = firsts.get(at + 1).or(firsts.first()).cloned();
    }

    fn offer_move(&self, volume: &VolumeView) -> Dialog {
        let name = &volume.name;
        let Some(from) = &volume.primary else {
            return Dialog::Hint(format!("{name} has no primary. `blkrepl promote {name}` gives it one."));
        };
        let answers = |node: &String| self.status.nodes.iter().any(|n| n.name == *node && n.reachable);
        let change = |to: &String| Change {
            question: format!("Move {name} from {from} to {to}? Its clients see a short pause."),
            words: ["move", name, "--to", to].map(String::from).into(),
        };
        let choices: Vec<_> =
            volume.in_sync.iter().filter(|to| *to != from && answers(to)).map(change).collect();
        if choices.is_empty() {
            return Dialog::Hint(format!(
                "{name} cannot move: no other copy is in sync. The key w tells why."
            ));
        }
        Dialog::Confirm { choices, chosen: 0 }
    }

    fn offer_service_move(&self, service: &ServiceView) -> Dialog {
        let name = &service.name;
        let cannot = |why: &str| Dialog::Hint(format!("Service {name} cannot move: {why}."));
        let from = match &service.node {
            _ if service.instances.is_some() => return cannot("it runs on every node"),
            _ if service.maintenance => return cannot("maintenance mode is on"),
            _ if service.paused => return cannot("it is paused"),
            None => return cannot("it does not run"),
            Some(from) => from,
        };
        let how = match service.spec.as_ref().is_some_and(|spec| spec.migrate.is_some()) {
            true => "It migrates live.",
            false => "It stops and starts again, with the services that depend on it.",
        };
        let answers = |node: &String| self.status.nodes.iter().any(|n| n.name == *node && n.reachable);
        let change = |to: &String| Change {
            question: format!("Move service {name} from {from} to {to}? {how}"),
            words: ["service", "move", name, "--to", to].map(String::from).into(),
        };
        let choices: Vec<_> =
            service.possible_nodes.iter().filter(|to| *to != from && answers(to)).map(change).collect();
        if choices.is_empty() {
            return cannot("no other node that answers may run it. Enter shows its nodes and failures");
        }
        Dialog::Confirm { choices, chosen: 0 }
    }

    fn run(&mut self, slot: JobKind, words: Vec<String>) -> KeyAction {
        let command = format!("blkrepl {}", words.join(" "));
        self.outputs[slot as usize] = Some(CommandOutput { command, ..CommandOutput::default() });
        self.dialog = Some(Dialog::Output(slot));
        self.scroll = 0;
        KeyAction::Run(slot, words)
    }
}

fn confirm(question: String, words: [&str; 3]) -> Dialog {
    Dialog::Confirm { choices: vec![Change { question, words: words.map(String::from).into() }], chosen: 0 }
}

fn moved(at: usize, step: isize, count: usize) -> usize {
    at.saturating_add_signed(step).min(count.saturating_sub(1))
}
