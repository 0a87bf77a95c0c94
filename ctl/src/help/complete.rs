//! What the word under a shell's cursor may become.
//!
//! The answer has a line for each word, with its meaning after a tab. Files are left to the shell, which knows how to
//! quote them. What an argument takes is told from its name, or from the name of its value.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use clap::{Arg, Command, CommandFactory, Parser, ValueHint};
use clap_complete::engine::{ArgValueCompleter, CompletionCandidate};

use super::names::Names;
use crate::cli::Cli;

/// The whole answer where a path fits.
const FILES: &str = ":files";

/// What an argument takes.
#[derive(Clone, Copy)]
enum Takes {
    Name(Names),
    File,
    /// `NODE:PATH`.
    FileOfNode,
}

/// The answer for the last of the words that follow the program's name. Empty where nothing fits.
pub(super) fn answer(words: &[OsString]) -> String {
    let Some((word, before)) = words.split_last() else { return String::new() };
    let mut tree = with_completers(Cli::command(), "", &socket(before).unwrap_or_default());
    let line = [&["blkrepl".into()], words].concat();
    let found = clap_complete::engine::complete(&mut tree, line, words.len(), None).unwrap_or_default();
    let wants_options = word.as_bytes().starts_with(b"-");
    let mut text = String::new();
    for candidate in found.iter().filter(|candidate| !candidate.is_hide_set()) {
        let value = candidate.get_value().to_string_lossy();
        if value.ends_with(FILES) {
            return format!("{FILES}\n");
        }
        if value.starts_with('-') == wants_options {
            let help = candidate.get_help().map(ToString::to_string).unwrap_or_default();
            let meaning = help.lines().next().and_then(|line| line.split(". ").next());
            text += &meaning.map_or_else(|| format!("{value}\n"), |meaning| format!("{value}\t{meaning}\n"));
        }
    }
    text
}

/// The admin socket that the finished command will ask.
fn socket(words: &[OsString]) -> Option<PathBuf> {
    let given = words.iter().enumerate().rev().find_map(|(at, word)| match word.as_bytes() {
        b"--admin" => words.get(at..at + 2),
        joined if joined.starts_with(b"--admin=") => words.get(at..=at),
        _ => None,
    });
    let line = [&["blkrepl".into(), "status".into()], given.unwrap_or_default()].concat();
    Cli::try_parse_from(line).ok().map(|cli| cli.admin_socket())
}

/// `path`: the words that lead to the command, such as `volume create`.
fn with_completers(command: Command, path: &str, socket: &Path) -> Command {
    let command = command.mut_args(|arg| {
        let Some(takes) = takes(path, &arg) else { return arg };
        // Its parser takes the list apart, so clap does not know that it is one.
        let arg = if value_name(&arg) == "CLIENTS" { arg.value_delimiter(',') } else { arg };
        let socket = socket.to_owned();
        arg.add(ArgValueCompleter::new(move |typed: &OsStr| values(takes, &socket, &typed.to_string_lossy())))
    });
    command.mut_subcommands(|below| {
        let path = format!("{path} {}", below.get_name());
        with_completers(below, path.trim_start(), socket)
    })
}

fn value_name(arg: &Arg) -> &str {
    arg.get_value_names().and_then(<[_]>::first).map_or("", |name| name.trim_end_matches(",..."))
}

fn takes(path: &str, arg: &Arg) -> Option<Takes> {
    let makes_it =
        matches!(path, "volume create" | "node add" | "node revoke" | "client add" | "service create");
    if !arg.get_action().takes_values() || (makes_it && arg.is_positional()) {
        return None;
    }
    let names = match (path, value_name(arg)) {
        (_, "FILE" | "DIR" | "DEVICE") => return Some(Takes::File),
        _ if arg.get_value_hint() == ValueHint::AnyPath => return Some(Takes::File),
        (_, "NODE:PATH") => return Some(Takes::FileOfNode),
        ("dev", _) => return None,
        (_, "VOLUME" | "VOLUMES") => Names::Volumes,
        (_, "VOLUME|DEVICE") => Names::Mapped,
        (_, "NODE" | "NODES" | "REPLICAS") => Names::Nodes,
        (_, "SERVICE") => Names::Services,
        (_, "NAME") if path.starts_with("service ") => Names::Services,
        ("detach", "CLIENT") => Names::Attached,
        (_, "CLIENT" | "CLIENTS") => Names::Clients,
        _ => return None,
    };
    Some(Takes::Name(names))
}

fn values(takes: Takes, socket: &Path, typed: &str) -> Vec<CompletionCandidate> {
    let (names, end) = match takes {
        // An option is being typed: nobody need be asked.
        _ if typed.starts_with('-') => return Vec::new(),
        Takes::Name(names) => (names, ""),
        Takes::FileOfNode if !typed.contains(':') => (Names::Nodes, ":"),
        Takes::File | Takes::FileOfNode => return vec![CompletionCandidate::new(FILES)],
    };
    let fitting = names.look_up(socket).into_iter().filter(|name| name.starts_with(typed));
    fitting.map(|name| CompletionCandidate::new(name + end)).collect()
}
