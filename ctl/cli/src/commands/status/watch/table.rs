//! Fits a table into a width: the least important columns are dropped, and the last column gets the remaining width.

use ratatui::style::{Style, Stylize};
use ratatui::text::{Line, Span};

const GAP: usize = 2;
/// The width reserved for the last column, if its content needs that much. Other columns are dropped to make room.
const LAST_WIDTH: usize = 42;

pub(super) struct Column {
    title: &'static str,
    is_figure: bool,
    /// Columns with a higher value are dropped first; 0: never dropped.
    spare: u8,
    /// The column is left out if all its cells are empty.
    is_optional: bool,
}

impl Column {
    pub(super) const fn text(title: &'static str, spare: u8) -> Self {
        Self { title, is_figure: false, spare, is_optional: false }
    }

    pub(super) const fn figure(title: &'static str, spare: u8) -> Self {
        Self { title, is_figure: true, spare, is_optional: false }
    }

    pub(super) const fn if_used(self) -> Self {
        Self { is_optional: true, ..self }
    }
}

/// Lays out a table within `width`: the line of titles, then one line for each row.
pub(super) fn lines(columns: &[Column], rows: Vec<Vec<Line<'static>>>, width: usize) -> Vec<Line<'static>> {
    let last = columns.len().saturating_sub(1);
    let natural = |(at, column): (usize, &Column)| {
        let widest = rows.iter().filter_map(|row| row.get(at)).map(Line::width).max().unwrap_or(0);
        if widest == 0 && column.is_optional {
            return None;
        }
        let widest = widest.max(column.title.len());
        // Numeric columns get a minimum width, so that the layout does not shift whenever their values change.
        Some(match (at == last, column.is_figure) {
            (true, _) => widest.min(LAST_WIDTH),
            (false, true) => widest.max(7),
            (false, false) => widest.min((width / 3).max(12)),
        })
    };
    let mut widths: Vec<Option<usize>> = columns.iter().enumerate().map(natural).collect();
    while widths.iter().flatten().map(|width| width + GAP).sum::<usize>() > width + GAP {
        let spare = (0..columns.len()).filter(|at| widths[*at].is_some() && columns[*at].spare > 0);
        let Some(goes) = spare.max_by_key(|at| columns[*at].spare) else { break };
        widths[goes] = None;
    }
    let titles = columns.iter().map(|column| Line::from(column.title.dim())).collect();
    let line = |row: Vec<Line<'static>>| {
        let mut spans = Vec::new();
        for (at, (cell, width)) in row.into_iter().zip(&widths).enumerate() {
            let Some(width) = *width else { continue };
            let cell = if at == last { cell } else { cut(cell, width) };
            let fill = width.saturating_sub(cell.width());
            let before = if columns[at].is_figure { fill } else { 0 };
            spans.push(" ".repeat(before).into());
            spans.extend(cell.spans);
            spans.push(" ".repeat(fill - before + GAP).into());
        }
        Line::from(spans)
    };
    [titles].into_iter().chain(rows).map(line).collect()
}

/// Shortens a cell by cutting out its middle, because long names often differ only at their ends.
fn cut(cell: Line<'static>, width: usize) -> Line<'static> {
    if cell.width() <= width {
        return cell;
    }
    let all: Vec<char> = cell.to_string().chars().collect();
    let half = width.saturating_sub(2) / 2;
    let text = all.iter().take(half).chain(&['.', '.']).chain(&all[all.len().saturating_sub(half)..]);
    Span::styled(text.collect::<String>(), cell.spans.first().map_or_else(Style::new, |span| span.style))
        .into()
}

/// Breaks text into lines of at most `width` characters, at a blank where there is one.
pub(super) fn wrap(text: &str, width: usize) -> Vec<String> {
    let width = width.max(1);
    let mut lines = Vec::new();
    for line in text.trim_end().lines() {
        let all: Vec<char> = line.chars().collect();
        let mut rest = all.as_slice();
        while rest.len() > width {
            let blank = rest[..=width].iter().rposition(|c| *c == ' ').filter(|at| *at > width / 3);
            lines.push(rest[..blank.unwrap_or(width)].iter().collect());
            rest = &rest[blank.map_or(width, |at| at + 1)..];
        }
        lines.push(rest.iter().collect());
    }
    lines
}
