//! Shell completion: the candidates for the word under the cursor.
//!
//! The answer has a line for each word, with its meaning after a tab. Files are left to the shell, which knows how to
//! quote them. The kind of value that an argument takes is derived from its name, or from the name of its value.
//! An argument that takes a new name says so with `value_hint = ValueHint::Other`, and gets no candidates.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use clap::{Arg, Command, ValueHint};
use clap_complete::engine::{ArgValueCompleter, CompletionCandidate};

use super::names::Names;
use crate::run::admin_socket;

/// The whole answer when a path is expected: it tells the shell to complete file names.
const FILES: &str = ":files";

/// What an argument takes.
#[derive(Clone, Copy)]
enum Takes {
    Name(Names),
    File,
    /// `NODE:PATH`.
    FileOfNode,
    /// A point with its volumes, such as `db,wal@monday`. The name of a new point is left to the user.
    Point {
        is_new: bool,
    },
}

/// The completions for the last of `words`, which are the words after the program's name. Empty if nothing fits.
pub(super) fn answer(tree: Command, words: &[OsString]) -> String {
    let Some((word, before)) = words.split_last() else { return String::new() };
    let socket = socket(tree.clone(), before).unwrap_or_default();
    let mut tree = with_completers(tree, "", &socket);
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

/// The admin socket that the command being typed would use, taking `--admin` into account.
fn socket(tree: Command, words: &[OsString]) -> Option<PathBuf> {
    let given = words.iter().enumerate().rev().find_map(|(at, word)| match word.as_bytes() {
        b"--admin" => words.get(at..at + 2),
        joined if joined.starts_with(b"--admin=") => words.get(at..=at),
        _ => None,
    });
    let line = [&["blkrepl".into(), "status".into()], given.unwrap_or_default()].concat();
    tree.try_get_matches_from(line).ok().map(|mut found| admin_socket(found.remove_one("admin")))
}

/// Adds completers to a command and its subcommands. `path`: the words that lead to the command, such as `volume
/// create`.
fn with_completers(command: Command, path: &str, socket: &Path) -> Command {
    let command = command.mut_args(|arg| {
        let Some(takes) = takes(path, &arg) else { return arg };
        // Tell clap that CLIENTS is a comma-separated list; normally the argument's own parser splits it.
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
    if !arg.get_action().takes_values() || arg.get_value_hint() == ValueHint::Other {
        return None;
    }
    let names = match (path, value_name(arg)) {
        (_, "FILE" | "DIR" | "DEVICE") => return Some(Takes::File),
        _ if arg.get_value_hint() == ValueHint::AnyPath => return Some(Takes::File),
        (_, "NODE:PATH") => return Some(Takes::FileOfNode),
        (_, "VOLUME@NAME" | "VOLUMES@NAME") => return Some(Takes::Point { is_new: false }),
        (_, "VOLUMES[@NAME]") => return Some(Takes::Point { is_new: true }),
        (_, "VOLUME" | "VOLUMES") => Names::Volumes,
        (_, "VOLUME|DEVICE") => Names::Mapped,
        (_, "NODE" | "NODES" | "REPLICAS") => Names::Nodes,
        (_, "POOL") => Names::Pools,
        (_, "MIRROR") => Names::Mirrors,
        (_, "SERVICE") => Names::Services,
        (_, "NAME") if path.starts_with("service ") => Names::Services,
        (_, "CLIENT") if arg.get_value_hint() == ValueHint::Hostname => Names::Attached,
        (_, "CLIENT" | "CLIENTS") => Names::Clients,
        _ => return None,
    };
    Some(Takes::Name(names))
}

fn values(takes: Takes, socket: &Path, typed: &str) -> Vec<CompletionCandidate> {
    let (names, end) = match takes {
        // The user is typing an option, so there is no need to ask the node.
        _ if typed.starts_with('-') => return Vec::new(),
        Takes::Point { is_new } => return points(socket, typed, is_new),
        Takes::Name(names) => (names, ""),
        Takes::FileOfNode if !typed.contains(':') => (Names::Nodes, ":"),
        Takes::File | Takes::FileOfNode => return vec![CompletionCandidate::new(FILES)],
    };
    let fitting = names.look_up(socket).into_iter().filter(|name| name.starts_with(typed));
    fitting.map(|name| CompletionCandidate::new(name + end)).collect()
}

/// Completes the last volume of a list, or the name of a point that all volumes of the list have.
fn points(socket: &Path, typed: &str, is_new: bool) -> Vec<CompletionCandidate> {
    let listed = typed.split('@').next().unwrap_or_default();
    let (before, earlier) =
        listed.rsplit_once(',').map_or(("", ""), |(list, _)| (&listed[..=list.len()], list));
    let known = if is_new { Names::Volumes } else { Names::Points }.look_up(socket);
    let suits = |name: &&String| {
        let (volume, point) = name.split_at(name.find('@').unwrap_or(name.len()));
        let has_it = |other: &str| other != volume && known.contains(&format!("{other}{point}"));
        earlier.split_terminator(',').all(has_it)
    };
    let whole = known.iter().filter(suits).map(|name| format!("{before}{name}"));
    whole.filter(|word| word.starts_with(typed)).map(CompletionCandidate::new).collect()
}
