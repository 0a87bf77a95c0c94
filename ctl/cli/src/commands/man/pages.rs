//! A man page for each command, with what its `--help` says.

use std::fs;
use std::io::{self, Write};
use std::path::Path;
use std::time::{Duration, SystemTime};

use anyhow::Context;
use clap::Command;
use clap_mangen::Man;

use crate::help::{GROUPS, examples_of};

/// The manual section for system administration commands.
const SECTION: &str = "8";
/// Extra sections for the top-level page only.
const OF_THE_PROGRAM: &str = include_str!("program.roff");

/// Writes all pages into a directory, which is made if need be.
pub(super) fn write(tree: Command, dir: &Path) -> anyhow::Result<()> {
    let mut tree = tree.disable_help_subcommand(true);
    tree.build();
    fs::create_dir_all(dir)
        .and_then(|()| write_from(&tree, None, dir, &date()))
        .with_context(|| format!("cannot write man pages to {}; choose another with --dir", dir.display()))
}

/// Writes the page of a command, and of those below it. `above`: name of the page that lists it.
fn write_from(command: &Command, above: Option<&str>, dir: &Path, date: &str) -> io::Result<()> {
    let name = command.get_display_name().unwrap_or_else(|| command.get_name());
    // Use clap's usage line as the synopsis: the synopsis of clap_mangen omits the values of options.
    let usage = command.clone().render_usage().to_string();
    let shown = command.clone().override_usage(usage.trim_start_matches("Usage:").trim().to_owned());
    let mut page = Vec::new();
    let man = Man::new(shown)
        .title(name.to_uppercase())
        .section(SECTION)
        .date(date)
        .source(concat!("blkrepl ", env!("CARGO_PKG_VERSION")))
        .manual("blkrepl manual");
    man.render_title(&mut page)?;
    man.render_name_section(&mut page)?;
    man.render_synopsis_section(&mut page)?;
    man.render_description_section(&mut page)?;
    man.render_options_section(&mut page)?;
    match above {
        None => write_groups(command, &mut page)?,
        Some(_) if command.has_subcommands() => man.render_subcommands_section(&mut page)?,
        Some(_) => {}
    }
    write_examples(command, &mut page)?;
    man.render_version_section(&mut page)?;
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

fn write_groups(tree: &Command, page: &mut Vec<u8>) -> io::Result<()> {
    writeln!(page, ".SH SUBCOMMANDS")?;
    for group in GROUPS {
        writeln!(page, ".SS \"{}\"", escape(group.heading))?;
        for command in group.commands_in(tree) {
            let about = escape(&command.get_about().map(ToString::to_string).unwrap_or_default());
            writeln!(page, ".TP\nblkrepl\\-{}({SECTION})\n{about}", escape(command.get_name()))?;
        }
    }
    Ok(())
}

fn write_examples(command: &Command, page: &mut Vec<u8>) -> io::Result<()> {
    writeln!(page, ".SH EXAMPLES")?;
    for example in examples_of(command) {
        writeln!(page, ".PP\n.nf\n# {}\n{}\n.fi", escape(&example.purpose), escape(&example.line))?;
    }
    Ok(())
}

/// Escapes the characters that roff would turn into typographic ones, so that examples can be pasted into a shell.
fn escape(text: &str) -> String {
    [("\\", "\\e"), ("-", "\\-"), ("'", "\\(aq"), ("`", "\\(ga"), ("~", "\\(ti")]
        .iter()
        .fold(text.to_owned(), |text, (plain, escaped)| text.replace(plain, escaped))
}

/// The date for the man pages: that of `SOURCE_DATE_EPOCH` if it is set, otherwise today.
fn date() -> String {
    let given = std::env::var("SOURCE_DATE_EPOCH").ok().and_then(|seconds| seconds.parse::<u32>().ok());
    let time = given
        .map_or_else(SystemTime::now, |seconds| SystemTime::UNIX_EPOCH + Duration::from_secs(seconds.into()));
    humantime::format_rfc3339_seconds(time).to_string().chars().take_while(|c| *c != 'T').collect()
}
