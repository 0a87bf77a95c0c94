//! A man page for each command, with what its `--help` says.

use std::fs;
use std::io;
use std::path::Path;
use std::time::{Duration, SystemTime};

use anyhow::Context;
use clap::{Command, CommandFactory};
use clap_mangen::Man;

use crate::cli::Cli;

/// Commands for the administration of a system.
const SECTION: &str = "8";
/// What only the page of the program itself has.
const OF_THE_PROGRAM: &str = include_str!("program.roff");

/// Writes all pages into a directory, which is made if need be.
pub(super) fn write(dir: &Path) -> anyhow::Result<()> {
    let mut tree = Cli::command().disable_help_subcommand(true);
    tree.build();
    fs::create_dir_all(dir)
        .and_then(|()| write_from(&tree, None, dir, &date()))
        .with_context(|| format!("cannot write man pages to {}; choose another with --dir", dir.display()))
}

/// Writes the page of a command, and of those below it. `above`: name of the page that lists it.
fn write_from(command: &Command, above: Option<&str>, dir: &Path, date: &str) -> io::Result<()> {
    let name = command.get_display_name().unwrap_or_else(|| command.get_name());
    // The synopsis that the library would make lacks the values of options.
    let usage = command.clone().render_usage().to_string();
    let shown = command.clone().override_usage(usage.trim_start_matches("Usage:").trim().to_owned());
    let mut page = Vec::new();
    Man::new(shown)
        .title(name.to_uppercase())
        .section(SECTION)
        .date(date)
        .source(concat!("blkrepl ", env!("CARGO_PKG_VERSION")))
        .manual("blkrepl manual")
        .render(&mut page)?;
    match above {
        None => page.extend(OF_THE_PROGRAM.bytes()),
        Some(above) => {
            page.extend(format!(".SH \"SEE ALSO\"\n.BR {} (8)\n", above.replace('-', "\\-")).bytes())
        }
    }
    fs::write(dir.join(format!("{name}.{SECTION}")), page)?;
    let mut listed = command.get_subcommands().filter(|below| !below.is_hide_set());
    listed.try_for_each(|below| write_from(below, Some(name), dir, date))
}

/// Today, or the day that a reproducible build names.
fn date() -> String {
    let given = std::env::var("SOURCE_DATE_EPOCH").ok().and_then(|seconds| seconds.parse::<u32>().ok());
    let time = given
        .map_or_else(SystemTime::now, |seconds| SystemTime::UNIX_EPOCH + Duration::from_secs(seconds.into()));
    humantime::format_rfc3339_seconds(time).to_string().chars().take_while(|c| *c != 'T').collect()
}
