//! The main loop of the live view. It switches the terminal to raw mode, and restores the terminal at the end.
//!
//! The node and the keyboard are each read by a thread of their own: a node that hangs blocks no key, and a terminal
//! that was closed, on which reading never returns, does not keep the process alive.

use std::io::{self, Stdout, Write};
use std::mem::ManuallyDrop;
use std::path::Path;
use std::sync::mpsc::{self, Receiver, SyncSender};
use std::time::{Duration, Instant};

use anyhow::Context;
use blkrepl_api::client::ClientError;
use blkrepl_api::events::wall_ms;
use blkrepl_api::filter::VolumeFilter;
use blkrepl_host::signals::Interrupt;
use ratatui::Terminal;
use ratatui::backend::CrosstermBackend;
use ratatui::crossterm::event::{self, Event, KeyEventKind};
use ratatui::crossterm::terminal::{self, EnterAlternateScreen, LeaveAlternateScreen};
use ratatui::crossterm::{cursor, execute};

use super::app::{App, KeyAction};
use super::draw::{Theme, draw};
use super::feed::{Feed, Reading};
use super::job::ChildCommand;

/// How often signals and commands are polled.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The screen is painted at least so often.
const REPAINT_INTERVAL: Duration = Duration::from_secs(1);

enum TerminalInput {
    Reading(Box<Result<Reading, ClientError>>),
    Terminal(io::Result<Event>),
}

pub(super) fn run(
    socket: &Path,
    feed: Feed,
    first: Reading,
    interval: Duration,
    filter: &VolumeFilter,
) -> anyhow::Result<()> {
    let interrupt = Interrupt::install().context("cannot take over signals")?;
    let mut app = App::new(first);
    app.narrow(filter.clone());
    let shown = Screen::take().and_then(|mut screen| {
        let (to_loop, inputs) = mpsc::sync_channel(64);
        listen(feed, interval, to_loop)?;
        show(&mut screen, &mut app, socket, &inputs, &interrupt)
    });
    if let Some(output) = app.unfinished() {
        let command = &output.command;
        // The terminal may be gone.
        let _told = writeln!(io::stderr(), "`{command}` was broken off; see `blkrepl status`, and repeat it");
    }
    match shown {
        Err(_) if interrupt.is_set() || terminal::window_size().is_err() => Ok(()),
        shown => shown.context("cannot use this terminal; `blkrepl status --watch | cat` needs none"),
    }
}

/// Starts the threads that read the keyboard and poll the node. They end with the process.
fn listen(mut feed: Feed, interval: Duration, to_loop: SyncSender<TerminalInput>) -> io::Result<()> {
    let keys = to_loop.clone();
    std::thread::Builder::new()
        .name("keys".into())
        .spawn(move || while keys.send(TerminalInput::Terminal(event::read())).is_ok() {})?;
    std::thread::Builder::new().name("feed".into()).spawn(move || {
        std::thread::sleep(interval);
        while to_loop.send(TerminalInput::Reading(Box::new(feed.read()))).is_ok() {
            std::thread::sleep(interval);
        }
    })?;
    Ok(())
}

fn show(
    screen: &mut Screen,
    app: &mut App,
    socket: &Path,
    inputs: &Receiver<TerminalInput>,
    interrupt: &Interrupt,
) -> io::Result<()> {
    let theme = theme();
    let mut jobs = [None::<ChildCommand>, None];
    let mut painted: Option<Instant> = None;
    while !interrupt.is_set() {
        for (job, output) in jobs.iter_mut().zip(&mut app.outputs) {
            if let (Some(running), Some(output)) = (job.as_mut(), output) {
                (output.said, output.succeeded) = running.look();
                job.take_if(|_| output.succeeded.is_some());
                painted = None;
            }
        }
        if painted.is_none_or(|at| at.elapsed() >= REPAINT_INTERVAL) {
            screen.0.draw(|frame| draw(frame, app, theme, wall_ms()))?;
            painted = Some(Instant::now());
        }
        let Ok(input) = inputs.recv_timeout(POLL_INTERVAL) else { continue };
        painted = None;
        match input {
            TerminalInput::Reading(reading) => match *reading {
                Ok(reading) => app.take(reading),
                Err(ClientError::Connect { source, .. } | ClientError::Broken { source, .. }) => {
                    app.lost = Some(match source.kind() {
                        io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut => "the node hangs".into(),
                        _ => "the node does not run".into(),
                    });
                }
                Err(error) => app.lost = Some(error.to_string()),
            },
            TerminalInput::Terminal(event) => match event? {
                Event::Key(key) if key.kind == KeyEventKind::Press => match app.press(key) {
                    Some(KeyAction::Quit) => break,
                    Some(KeyAction::Run(slot, words)) => {
                        let at = slot as usize;
                        // End the previous command first: a running drain would undo an undrain.
                        jobs[at] = None;
                        match (ChildCommand::start(socket, &words), &mut app.outputs[at]) {
                            (Err(error), Some(output)) => {
                                output.said = format!("cannot start it: {error}");
                                output.succeeded = Some(false);
                            }
                            (started, _) => jobs[at] = started.ok(),
                        }
                    }
                    None => {}
                },
                _ => {}
            },
        }
    }
    Ok(())
}

fn theme() -> Theme {
    let set = |name: &str| std::env::var_os(name).filter(|value| !value.is_empty());
    let locale = ["LC_ALL", "LC_CTYPE", "LANG"].into_iter().find_map(set).unwrap_or_default();
    let locale = locale.to_string_lossy().to_lowercase();
    Theme { colours: set("NO_COLOR").is_none(), unicode: locale.replace('-', "").contains("utf8") }
}

/// The terminal in raw mode, on its alternate screen. `ManuallyDrop` skips ratatui's destructor, which would panic if
/// the terminal has been closed.
struct Screen(ManuallyDrop<Terminal<CrosstermBackend<Stdout>>>);

impl Screen {
    fn take() -> io::Result<Self> {
        let screen = Self(ManuallyDrop::new(Terminal::new(CrosstermBackend::new(io::stdout()))?));
        // Restore the terminal before the panic message is printed, which would otherwise vanish with the alternate
        // screen.
        let tell = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            give_back();
            tell(panic);
        }));
        terminal::enable_raw_mode()?;
        execute!(io::stdout(), EnterAlternateScreen, terminal::Clear(terminal::ClearType::All))?;
        Ok(screen)
    }
}

impl Drop for Screen {
    fn drop(&mut self) {
        give_back();
    }
}

/// Restores the terminal. Errors are ignored: they mean that the terminal is gone.
fn give_back() {
    let _cooked = terminal::disable_raw_mode();
    let _left = execute!(io::stdout(), LeaveAlternateScreen, cursor::Show);
}
