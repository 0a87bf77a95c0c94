//! The progress of a change, on standard error. On a terminal, a job has one line with a bar, which is drawn again.

use std::io::{self, IsTerminal, Write};

use blkrepl_api::Done;
use blkrepl_api::jobs::JobProgress;
use blkrepl_host::progress::ProgressLine;
use ratatui::crossterm::terminal;

/// The columns of the bar itself.
const BAR_WIDTH: usize = 16;
/// Goes to the beginning of the line, and erases it.
const ERASE: &str = "\r\x1b[K";

#[derive(Default)]
pub(crate) struct Bar {
    lines: ProgressLine,
    is_drawn: bool,
}

impl Bar {
    pub(crate) fn show(&mut self, step: &Done) {
        let can_draw =
            io::stderr().is_terminal() && std::env::var_os("TERM").is_some_and(|term| term != "dumb");
        let Some(job) = step.job.filter(|job| can_draw && job.parts > 0) else {
            self.clear();
            return self.lines.tell(&step.text);
        };
        let line = line(job, &step.text);
        let columns =
            terminal::size().ok().and_then(|(columns, _)| columns.checked_sub(1)).map_or(79, usize::from);
        // A text that the line cuts off may end in what the operator has to do.
        if line.chars().count() > columns {
            self.clear();
            self.lines.tell(&step.text);
        }
        let _unread = write!(io::stderr(), "{ERASE}{}", String::from_iter(line.chars().take(columns)));
        self.is_drawn = true;
    }

    pub(super) fn clear(&mut self) {
        if std::mem::take(&mut self.is_drawn) {
            let _unread = write!(io::stderr(), "{ERASE}");
        }
    }
}

impl Drop for Bar {
    fn drop(&mut self) {
        self.clear();
    }
}

fn line(JobProgress { parts, parts_done, .. }: JobProgress, text: &str) -> String {
    let filled = parts_done.min(parts).saturating_mul(BAR_WIDTH) / parts;
    let text = text.replace(char::is_control, " ");
    format!("[{:BAR_WIDTH$}] {parts_done}/{parts} {text}", "#".repeat(filled))
}
