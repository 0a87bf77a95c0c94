//! The examples in the help of the commands: every command has one, the program's parser takes each, and each is run
//! in a shell against a cluster, unless [`ONLY_PARSED`] says why not.
//!
//! The tables below name examples by their first words. An example belongs to the longest entry that it begins with.

use std::collections::BTreeSet;
use std::fs;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use blkrepl_ctl::cli::tree;
use blkrepl_ctl::help::{examples_of, listed_commands};
use blkrepl_tests::binary::blkrepl;
use blkrepl_tests::cluster::{COMMAND_LIMIT, FAILOVER_LIMIT, STOP_LIMIT};
use blkrepl_tests::commands::words;
use blkrepl_tests::fleet::{Fleet, with_fleet};
use blkrepl_tests::proc::{self, Proc};
use blkrepl_tests::verify::connect_any;
use blkrepl_tests::wait::wait_for;
use rustix::process::Signal;

use Step::{Attached, Interrupt, Prepare, Run, Serve};

/// The examples that are not run, and why.
const ONLY_PARSED: &[(&[&str], &str)] = &[
    (
        &["map", "unmap", "mapped", "volume activate", "volume deactivate"],
        "they need root and the kernel's NBD devices",
    ),
    (&["volume create db", "volume release", "volume on", "pool add"], "they need disks"),
    (
        &["volume create www"],
        "it needs root and the kernel's NBD devices; tests/tests/guest/first_day has its like",
    ),
    (
        &["service create db", "service start", "service restart", "service move"],
        "a node that runs services needs root, control groups and systemd",
    ),
    (
        &["notify set --mail", "notify set --webhook", "notify test"],
        "they would send messages to other hosts",
    ),
    (&["backup", "restore"], "they need qemu-utils; tests/tests/system/backup has their like"),
    (&["mirror"], "they need a second cluster; tests/tests/system/mirror has their like"),
    (&["client heartbeat"], "it never ends; tests/tests/system/remote.rs has its like"),
    (&["volume watch"], "it never ends; tests/tests/system/drivers.rs has its like"),
    (&["job cancel"], "it needs a job that is held up; tests/tests/system/jobs.rs has its like"),
    (&["demo"], "it takes longer than all other examples; tests/tests/system/readme.rs runs it"),
];

/// What a test does next. The first field names the machine, and the second the examples.
enum Step {
    /// Each example has to succeed.
    Run(&'static str, &'static [&'static str]),
    /// The same, while a client of n1 is attached to the volume in the last field.
    Attached(&'static str, &'static str, &'static str),
    /// The example runs until it is interrupted, which happens once it has printed the last field.
    Interrupt(&'static str, &'static str, &'static str),
    /// The example runs the machine's node.
    Serve(&'static str, &'static str),
    /// Makes what the next examples presuppose.
    Prepare(fn(&mut Fleet) -> Result<()>),
}

/// The data nodes n1 and n2, the witness n3, and the volumes vol0 and data.
const FOUNDING: &[Step] = &[
    Run("n1", &["init"]),
    Serve("n1", "serve"),
    Prepare(|fleet| {
        fleet.join("n2", "n1", &[])?;
        fleet.join("n3", "n1", &["--witness"])?;
        let create = ["volume", "create", "vol0", "--size", "4MiB", "--replicas", "n1,n2"];
        wait_for("a first volume", FAILOVER_LIMIT, || fleet.ask("n1", &create)?.ok()).map(drop)
    }),
    Run("n1", &["volume create data"]),
    Prepare(in_sync),
];

const OF_VOLUMES: &[Step] = &[
    Run("n1", &["volume create logs", "volume list", "volume show", "volume set", "volume resize"]),
    Prepare(|fleet| {
        let dir = fleet.home("work").to_string_lossy().into_owned();
        fleet.ask("n1", &["pool", "add", "bulk", "--on", "n1", "--dir", &dir])?.ok().map(drop)
    }),
    Run(
        "n1",
        &["pool set", "pool list", "pool empty", "pool remove", "volume create mail", "volume create pg"],
    ),
    Run("n1", &["volume verify", "volume rename", "volume delete"]),
    Run("n1", &["volume move", "move", "volume demote", "demote", "volume promote", "promote", "bench"]),
    Attached("n1", "volume detach", "vol0"),
    Attached("n1", "detach", "data"),
    Run("n1", &["volume grant", "volume formatted", "client key", "node key"]),
    Run("n2", &["volume recreate"]),
    Prepare(in_sync),
    Run("n1", &["secure", "client add", "client list", "client remove"]),
    Prepare(|fleet| fleet.end("n2", Signal::TERM)),
    Run("n1", &["node rejoin"]),
];

const OF_SNAPSHOTS: &[Step] = &[
    Run("n1", &["snapshot create", "snapshot list", "snapshot show", "snapshot pin"]),
    Prepare(|fleet| fleet.ask("n1", &["snapshot", "create", "vol0@tuesday"])?.ok().map(drop)),
    Run("n1", &["snapshot send", "snapshot receive", "volume create trial"]),
    Run("n2", &["snapshot rollback", "snapshot delete"]),
    Run("n1", &["snapshot schedule"]),
];

const OF_NODES: &[Step] = &[
    Run("n1", &["node list", "node show", "node set", "node drain", "node undrain"]),
    Run("n1", &["job list", "job watch"]),
    Run("n1", &["node add", "node tokens", "node revoke"]),
    Run("n4", &["join"]),
    Prepare(|fleet| fleet.serve("n4").and_then(|()| fleet.wait_part("n4"))),
    Run("n1", &["volume add-replica", "volume remove-replica", "rebalance", "node empty"]),
    Prepare(|fleet| fleet.json("n1", "node undrain n4").map(drop)),
    Run("n1", &["node replace", "node remove"]),
    // A node ends by itself when it learns that it was removed.
    Prepare(|fleet| fleet.running.remove("n4").context("n4 does not run")?.wait(FAILOVER_LIMIT).map(drop)),
    Prepare(|fleet| ["n3", "n1"].iter().try_for_each(|node| fleet.end(node, Signal::TERM))),
    Run("n4", &["uninit"]),
    Run("n1", &["cluster recover"]),
];

const OF_THE_REST: &[Step] = &[
    Run("n1", &["status", "--admin", "events", "check", "why", "doctor", "config check"]),
    Run("n1", &["health"]),
    Interrupt("n1", "status --watch", "vol0"),
    Interrupt("n1", "events --follow", "vol0"),
    Run("n1", &["notify set --command", "notify show", "notify off"]),
    Run("n1", &["service create web", "service list", "service show", "service set"]),
    Run("n1", &["maintenance on", "maintenance off", "service reset", "service stop", "service delete"]),
    Run("n1", &["export", "apply", "support-bundle"]),
    Run("n1", &["completions", "man"]),
    Interrupt("n1", "dev", "serves vol0"),
    Run("n1", &["log", "config reload", "cluster lease"]),
];

fn in_sync(fleet: &mut Fleet) -> Result<()> {
    fleet.wait_whole("n1").map(drop)
}

/// Every example once, without the program's name, in the order of the help.
fn examples() -> Vec<String> {
    let tree = tree();
    let mut seen = BTreeSet::new();
    // An example of a noun, such as `volume`, repeats one of a verb, and has its place there.
    let (nouns, verbs): (Vec<_>, Vec<_>) =
        listed_commands(&tree).into_iter().partition(|(_, command)| command.has_subcommands());
    let all = verbs.iter().chain(&nouns).flat_map(|(_, command)| examples_of(command));
    let lines = all.map(|example| example.line.trim_start_matches("blkrepl ").to_owned());
    lines.filter(|line| seen.insert(line.clone())).collect()
}

/// The entries of all tables.
fn entries() -> Vec<&'static str> {
    let steps = [FOUNDING, OF_VOLUMES, OF_SNAPSHOTS, OF_NODES, OF_THE_REST].into_iter().flatten();
    let run = steps.flat_map(|step| match step {
        Run(_, entries) => *entries,
        Attached(_, entry, _) | Interrupt(_, entry, _) | Serve(_, entry) => std::slice::from_ref(entry),
        Prepare(_) => &[],
    });
    run.chain(ONLY_PARSED.iter().flat_map(|(entries, _why)| *entries)).copied().collect()
}

fn entry_of(line: &str) -> Option<&'static str> {
    let begins = |entry: &&str| format!("{line} ").starts_with(&format!("{entry} "));
    entries().into_iter().filter(begins).max_by_key(|entry| entry.len())
}

/// The shell that runs an example on a machine, with the test's addresses and paths, smaller sizes and shorter times.
fn shell(fleet: &Fleet, node: &str, line: &str) -> Result<Command> {
    let home = fleet.home(node);
    let work = fleet.home("work");
    fs::create_dir_all(&work)?;
    let home = home.display();
    let paths = match line.split(' ').next() {
        Some("init" | "join") => format!("--config {home}/node.toml --dir {home}"),
        Some("uninit" | "doctor") => format!("--config {home}/node.toml"),
        _ => String::new(),
    };
    let listen = format!("--listen 10.0.0.{}", Fleet::number(node));
    let line = line
        .replace(&listen, &format!("--listen {}", fleet.address(node)))
        .replace("/etc/blkrepl/", &format!("{home}/"))
        .replace("/run/blkrepl/", &format!("{home}/"))
        .replace("GiB", "MiB")
        .replace("--seconds 2", "--seconds 0.2 --warm-up 0");
    let mut shell = Command::new("sh");
    shell.arg("-c").arg(format!("exec \"$0\" {line} {paths}")).arg(blkrepl()?);
    shell.current_dir(work).env("BLKREPL_ADMIN", format!("{home}/admin.sock"));
    Ok(shell)
}

/// Repeats an example that is refused, because the cluster may still be busy with the one before it.
fn run(fleet: &Fleet, node: &str, line: &str) -> Result<()> {
    wait_for(line, FAILOVER_LIMIT, || {
        let done = proc::run(&mut shell(fleet, node, line)?, COMMAND_LIMIT)?;
        // What `doctor` finds depends on the machine that runs the test.
        if line == "doctor" && done.stderr.contains("problems found") { Ok(()) } else { done.ok().map(drop) }
    })
}

fn interrupt(fleet: &Fleet, node: &str, line: &str, awaited: &str) -> Result<()> {
    let mut child = Proc::spawn(line, &mut shell(fleet, node, line)?, &fleet.home("examples.log"))?;
    let printed = wait_for(line, FAILOVER_LIMIT, || {
        let output = child.output();
        ensure!(output.contains(awaited), "no '{awaited}' in: {output}");
        Ok(())
    });
    let ended = child.exited()?;
    child.end(Signal::TERM, STOP_LIMIT)?;
    ensure!(ended.is_none(), "{line} has ended by itself: {}", child.output());
    printed
}

fn play(name: &str, steps: &[Step]) {
    let examples = examples();
    let lines_of = |entry: &'static str| examples.iter().filter(move |line| entry_of(line) == Some(entry));
    with_fleet(name, |fleet| {
        for step in FOUNDING.iter().chain(steps) {
            match *step {
                Run(node, entries) => {
                    entries.iter().copied().flat_map(lines_of).try_for_each(|line| run(fleet, node, line))?;
                }
                Attached(node, entry, volume) => {
                    let mut client = connect_any(&fleet.targets_of(volume, &["n1"]), FAILOVER_LIMIT)?;
                    client.write(0, &[1; 4096])?;
                    lines_of(entry).try_for_each(|line| run(fleet, node, line))?;
                }
                Interrupt(node, entry, awaited) => {
                    lines_of(entry).try_for_each(|line| interrupt(fleet, node, line, awaited))?;
                }
                Serve(node, entry) => {
                    for line in lines_of(entry) {
                        let log = fleet.home(&format!("{node}.log"));
                        let child = Proc::spawn(node, &mut shell(fleet, node, line)?, &log)?;
                        fleet.running.insert(node.into(), child);
                    }
                }
                Prepare(prepare) => prepare(fleet)?,
            }
        }
        Ok(())
    });
}

#[test]
fn every_command_has_an_example_that_the_parser_takes() {
    let tree = tree();
    for (path, command) in listed_commands(&tree) {
        let mut is_shown = false;
        for example in examples_of(command) {
            let line = &example.line;
            assert!(line.starts_with("blkrepl "), "{path}: {line}");
            let found = tree.clone().try_get_matches_from(words(line));
            let found = found.unwrap_or_else(|error| panic!("{line}: {error}"));
            let called = std::iter::successors(found.subcommand(), |(_, below)| below.subcommand());
            let called = called.fold("blkrepl ".to_owned(), |words, (name, _)| words + name + " ");
            is_shown |= called.starts_with(&format!("{path} "));
        }
        assert!(is_shown, "`{path}` has no example; give it one with `after_help = examples(..)`");
    }
}

#[test]
fn every_example_is_run_or_has_a_reason() {
    let mut used = BTreeSet::new();
    for line in examples() {
        let entry = entry_of(&line);
        used.insert(entry.unwrap_or_else(|| panic!("add `{line}` to a table of steps, or to ONLY_PARSED")));
    }
    let unused: Vec<&str> = entries().into_iter().filter(|entry| !used.remove(entry)).collect();
    assert!(unused.is_empty(), "these entries are repeated, or have no example: {unused:?}");
}

#[test]
fn the_examples_about_volumes_and_clients_work() {
    play("examples_volumes", OF_VOLUMES);
}

#[test]
fn the_examples_about_snapshots_work() {
    play("examples_snapshots", OF_SNAPSHOTS);
}

#[test]
fn the_examples_about_nodes_work() {
    play("examples_nodes", OF_NODES);
}

#[test]
fn the_examples_about_watching_and_services_work() {
    play("examples_watching", OF_THE_REST);
}
