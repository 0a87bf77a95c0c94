//! The command lines that a released program accepts: the examples of its help, and each command with each of its
//! flags, with every value that the help lists or that [`VALUES`] has.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use blkrepl_tests::cluster::{COMMAND_LIMIT, scratch_dir};
use blkrepl_tests::commands::{in_row_of_help, words};
use blkrepl_tests::proc::{self, Finished};

/// Values to try, by the name that the help gives them. A required argument gets the first one. Other names get `x`.
const VALUES: &[(&str, &str)] = &[
    ("TIME TIME|never", "10m 4s 90s 1h30m 7d 500 30M 1M never yesterday 2026-03-01"),
    ("SECONDS", "10 0.5 2m 5M"),
    ("MS", "500 2s"),
    ("SIZE SIZE|none", "8MiB 4096 10g 1.5GB +1GiB none 100Mbit 20MB/s 100Mbps 100mbps"),
    ("BYTES", "4096 4KiB"),
    ("RULES", "24x1h,7x1d 60x1m 30x1m,7x1d 6x10m 12x1m 12x1M 12x1mo"),
    ("COUNT DEPTH CONNECTIONS SEED PID SEQ", "2"),
    ("PERCENT PERCENT|none", "100 90% 200% none"),
    ("REGIONS", "64 all"),
    ("on|off", "on off"),
    ("ADDRESS", "127.0.0.1 127.0.0.1/8"),
    ("HOST:PORT", "127.0.0.1:1"),
    ("NODE:PATH", "n1:/x"),
    ("NODES NODE,... REPLICAS VOLUMES NAMES SERVICE,...", "x x,y"),
    ("VOLUME@NAME", "x@y"),
    ("VOLUMES@NAME VOLUMES[@NAME]", "x@y x,z@y"),
    ("KEY=VALUE SELECTOR", "a=b a a-"),
    ("CLIENTS", "a,b:ro none"),
    ("STEP", "exec:true daemon:true x.service ocf:heartbeat:Dummy"),
    ("DEVICE", "/dev/nbd0"),
    ("DRIVER", "nbd ublk"),
    ("ROLE", "host"),
    ("TYPE", "ext4"),
    ("HH:MM", "02:00"),
    ("URI", "nbd+unix:///x?socket=x"),
];

/// Commands that act on this machine without a node, or never end. They are typed only with `--help` at the end, which
/// still checks each flag and value.
#[rustfmt::skip]
const LOCAL: &[&str] = &[
    "serve", "init", "join", "uninit", "dev", "demo", "bench", "map", "unmap", "mapped", "man", "completions", "check",
    "doctor", "support-bundle", "config", "cluster recover", "status", "volume on", "volume activate",
    "volume deactivate", "volume watch", "client heartbeat",
];

/// A flag or a positional argument.
#[derive(Default)]
struct Argument {
    /// Its spellings; none if it is positional.
    flags: Vec<String>,
    values: Vec<String>,
    is_required: bool,
}

impl Argument {
    /// Reads a row such as `-l, --label <KEY=VALUE>` or `[VOLUME]`.
    fn of_row(row: &str, usage: &str) -> Self {
        let mut argument = Self::default();
        for word in row.split("  ").next().unwrap_or_default().split(' ') {
            if word.starts_with('-') {
                argument.flags.extend(word.split([',', '[', '.']).next().map(String::from));
            } else {
                let name = word.trim_end_matches("...");
                let name = &name[1..name.len() - 1];
                let known = VALUES.iter().find(|(names, _)| names.split(' ').any(|known| known == name));
                argument.values =
                    known.map_or("x", |(_, values)| values).split(' ').map(String::from).collect();
                argument.is_required = word.starts_with('<');
            }
        }
        if let Some(flag) = argument.flags.last() {
            argument.is_required = usage.split(' ').any(|word| word == flag);
        }
        argument
    }

    /// Each way to write it, with a blank before it.
    fn spellings(&self) -> Vec<String> {
        let each = |words: &[String]| match words {
            [] => vec![String::new()],
            _ => words.iter().map(|word| format!(" {word}")).collect(),
        };
        let values = each(&self.values);
        each(&self.flags)
            .iter()
            .flat_map(|flag| values.iter().map(move |value| format!("{flag}{value}")))
            .collect()
    }
}

/// What one page of the help names.
#[derive(Default)]
struct Page {
    commands: Vec<String>,
    arguments: Vec<Argument>,
    examples: Vec<String>,
}

impl Page {
    fn read(help: &str) -> Self {
        let usage = help.lines().find(|line| line.starts_with("Usage:")).unwrap_or_default();
        let mut page = Self::default();
        let mut section = "";
        let mut listed = Vec::new();
        for line in help.lines().filter(|line| !line.trim().is_empty()) {
            let row = line.trim_start();
            match (section, line.len() - row.len()) {
                (_, 0) => section = line,
                ("Commands:", _) => page.commands.extend(in_row_of_help(line).map(String::from)),
                ("Options:" | "Arguments:", ..=6) => {
                    page.arguments.push(Argument::of_row(row, usage));
                    listed.clear();
                }
                ("Options:" | "Arguments:", _) => {
                    listed.extend(row.strip_prefix("- ").and_then(|value| value.split(':').next()));
                }
                ("Examples:", _) if !row.contains(['|', '$', '<', '&']) => {
                    page.examples.extend(row.strip_prefix("blkrepl ").map(String::from));
                }
                _ => {}
            }
            // Values without a description stand in one line.
            if let Some((_, values)) = row.split_once("[possible values: ") {
                listed.extend(values.trim_end_matches(']').split(", "));
            }
            if let Some(argument) = page.arguments.last_mut()
                && !listed.is_empty()
            {
                argument.values = listed.iter().map(|value| (*value).to_owned()).collect();
            }
        }
        page
    }
}

pub(super) fn accepted_lines(program: &Path) -> Result<BTreeSet<String>> {
    let dir = scratch_dir()?;
    let run = |line: &str| -> Result<Finished> {
        let mut command = Command::new(program);
        command.current_dir(&dir).env("BLKREPL_ADMIN", dir.path().join("none")).args(words(line));
        proc::run(&mut command, COMMAND_LIMIT)
    };
    // A line that lacks another flag is kept with `--help`, too.
    let accepted = |line: &str| -> Result<Option<String>> {
        let is_local = LOCAL.iter().any(|local| format!("{line} ").starts_with(&format!("{local} ")));
        if !is_local && run(line)?.code() != 2 {
            return Ok(Some(line.into()));
        }
        let with_help = format!("{line} --help");
        Ok((run(&with_help)?.code() == 0).then_some(with_help))
    };
    let mut lines = BTreeSet::new();
    let mut refused = Vec::new();
    let mut commands = vec![String::new()];
    while let Some(command) = commands.pop() {
        let Page { commands: below, mut arguments, examples } =
            Page::read(&run(&format!("{command} --help"))?.ok()?.stdout);
        commands.extend(below.iter().map(|name| format!("{command} {name}").trim().to_owned()));
        lines.extend(examples);
        // Only a cluster makes a valid token, so the script has `join TOKEN`.
        arguments.retain(|argument| command != "join" || !argument.flags.is_empty());
        let line_with = |chosen: Option<(usize, &str)>| {
            let words = arguments.iter().enumerate().map(|(at, argument)| match chosen {
                Some((which, spelling)) if which == at => spelling.to_owned(),
                _ if argument.is_required => argument.spellings().remove(0),
                _ => String::new(),
            });
            format!("{command}{}", String::from_iter(words)).trim().to_owned()
        };
        lines.insert(accepted(&line_with(None))?.with_context(|| format!("{} is refused", line_with(None)))?);
        for (at, argument) in arguments.iter().enumerate() {
            let is_global =
                |flag: &String| ["--admin", "--json", "--help", "--version"].contains(&flag.as_str());
            if argument.flags.iter().any(is_global) && !command.is_empty() {
                continue;
            }
            let tried =
                Vec::from_iter(argument.spellings().iter().map(|spelling| line_with(Some((at, spelling)))));
            let good = std::thread::scope(|scope| {
                let runs = Vec::from_iter(tried.iter().map(|line| scope.spawn(|| accepted(line))));
                let results = runs.into_iter().map(|run| run.join().expect("a line was not typed"));
                results.filter_map(Result::transpose).collect::<Result<Vec<_>>>()
            })?;
            if good.is_empty() {
                refused.extend(tried);
            }
            lines.extend(good);
        }
    }
    ensure!(refused.is_empty(), "add a value to VALUES for {refused:#?}");
    Ok(lines)
}
