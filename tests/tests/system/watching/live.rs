//! `status --watch`, in a terminal and without one.

use std::process::Command;
use std::time::Duration;

use anyhow::{Result, ensure};
use blkrepl_tests::Cluster;
use blkrepl_tests::binary::blkrepl;
use blkrepl_tests::proc::{Proc, missing, pid_runs, refused, signal_pid};
use blkrepl_tests::report::skipped;
use blkrepl_tests::wait::{wait_for, wait_until};
use rustix::process::Signal;
use serde_json::Value;

use super::tmux::Tmux;
use super::watched::{Client, LIMIT, with_watched};

#[test]
fn an_operator_watches_and_acts_in_a_terminal() {
    if let Some(reason) = missing(&["tmux"]) {
        return skipped("watch_terminal", &reason);
    }
    with_watched("watch_terminal", &[("db", 8 << 20), ("wal", 8 << 20)], |cluster, _| {
        let tmux = Tmux::start(cluster.dir(), 120, 30)?;
        tmux.watch(cluster, "n2", "")?;
        tmux.wait(&["db and wal are served and in sync", "> db served 8 MiB 0 0 B/s - - - *n1 n2 in sync"])?;
        ensure!(tmux.coloured()?.contains("\x1b[38;5;"), "there are no colours");
        let client = Client::start(cluster, "db", Duration::from_millis(20))?;
        tmux.wait(&["requests/s read ", "ms write ", "ms flush "])?;
        drop(client);
        acts(cluster, &tmux)?;
        outlives_nodes(cluster, &tmux)?;
        gives_the_terminal_back(cluster, tmux)
    });
}

fn acts(cluster: &Cluster, tmux: &Tmux) -> Result<()> {
    let primary = |volume| Ok::<_, anyhow::Error>(cluster.status_of("n1")?.volume(volume)?.primary.clone());
    tmux.keys(&["Down", "Enter"])?;
    tmux.wait(&["volume wal 8 MiB serving primary n1"])?;
    tmux.keys(&["q", "w"])?;
    let why = cluster.cli("n2", &["why", "wal"])?.ok()?.stdout;
    let first_words: Vec<_> = why.split_whitespace().take(4).collect();
    tmux.wait(&["blkrepl why wal: done", &first_words.join(" ")])?;
    tmux.keys(&["q", "m", "n", "m"])?;
    tmux.wait(&["Move wal from n1 to n2?"])?;
    ensure!(primary("wal")?.as_deref() == Some("n1"), "it moved without a yes");
    tmux.keys(&["y"])?;
    tmux.wait(&["blkrepl move wal --to n2: done", "n2 is primary of wal now"])?;
    ensure!(primary("db")?.as_deref() == Some("n1"), "the wrong volume moved");
    tmux.keys(&["q", "Tab", "Down", "d", "y"])?;
    tmux.wait(&["blkrepl node drain n2: done", "n2 serves nothing", "drained: n2"])?;
    ensure!(primary("wal")?.as_deref() == Some("n1"), "the drain moved nothing");
    tmux.keys(&["q", "u", "y"])?;
    tmux.wait(&["blkrepl node undrain n2: done", "OK db and wal are served"])?;
    tmux.keys(&["q"])
}

fn outlives_nodes(cluster: &mut Cluster, tmux: &Tmux) -> Result<()> {
    cluster.kill("n1")?;
    tmux.wait(&["WARNING node unreachable: n1", "X n1 down", "*n2 n1 away", "n2 is primary in place of n1"])?;
    for (width, height, words) in [("3", "2", "bl"), ("44", "12", "WARNING"), ("120", "60", "n1 away")] {
        tmux.ask(&["resize-window", "-x", width, "-y", height])?;
        tmux.wait(&[words])?;
    }
    cluster.restart("n1")?;
    tmux.wait(&["db and wal are served and in sync", "resync of n1 is done"])?;
    cluster.kill("n2")?;
    tmux.wait(&["LOST no answer for", "the node does not run"])?;
    cluster.restart("n2")?;
    tmux.wait(&["db and wal are served and in sync", "n2 has started (start number 2)"]).map(drop)
}

fn gives_the_terminal_back(cluster: &Cluster, tmux: Tmux) -> Result<()> {
    let is_back = || {
        tmux.wait(&["code=0 icanon"])?;
        let modes = tmux.ask(&["display-message", "-p", "#{alternate_on} #{cursor_flag}"])?;
        ensure!(modes.trim() == "0 1", "second screen and cursor: {modes}");
        Ok(())
    };
    tmux.keys(&["q"])?;
    is_back()?;
    tmux.watch(cluster, "n3", "NO_COLOR=1 LC_ALL=C")?;
    tmux.wait(&["-- Volumes --", "q quit"])?;
    let screen = tmux.coloured()?;
    ensure!(screen.is_ascii() && !screen.contains("\x1b[38;"), "it is not plain: {screen:?}");
    tmux.keys(&["C-c"])?;
    is_back()?;
    for signal in [Signal::TERM, Signal::INT, Signal::HUP] {
        tmux.watch(cluster, "n1", "")?;
        signal_pid(tmux.pid()?, "--watch", signal)?;
        is_back()?;
    }
    tmux.watch(cluster, "n1", "")?;
    let pid = tmux.pid()?;
    drop(tmux);
    wait_until("its end with its terminal", LIMIT, || !pid_runs(pid, "--watch"))
}

#[test]
fn without_a_terminal_each_reading_is_a_line() {
    with_watched("watch_lines", &[("db", 8 << 20)], |cluster, _| {
        let start = |name: &str, more: &[&str]| {
            let mut command = Command::new(blkrepl()?);
            command.arg("--admin").arg(cluster.node("n3")?.admin).args(["status", "-w", "--interval", "0.2"]);
            Proc::spawn(name, command.args(more), &cluster.dir().join(name))
        };
        let text = start("text", &[])?;
        let json = start("json", &["--json"])?;
        let last_lines = |words: &str, pointer: &str, value: &str| {
            wait_for(words, LIMIT, || {
                let [text, json] =
                    [&text, &json].map(|it| it.output().lines().last().unwrap_or("").to_owned());
                ensure!(text.contains(words), "{text}");
                let read: Value = serde_json::from_str(&json)?;
                ensure!(read.pointer(pointer).is_some_and(|found| found == value), "{json}");
                Ok(())
            })
        };
        last_lines(
            "good  db is served and in sync; any one node may fail | 0 requests/s",
            "/volumes/0/name",
            "db",
        )?;
        cluster.kill("n3")?;
        last_lines("lost  cannot reach a node", "/error/kind", "unreachable")?;
        refused(&cluster.cli("n3", &["status", "--watch"])?, &["cannot reach a node", "--admin"])?;
        cluster.restart("n3")?;
        last_lines("db is served", "/asked", "n3")?;
        ensure!(!text.output().contains('\x1b'), "there are escape sequences in a file");
        for wrong in [&["status", "--interval", "1"][..], &["status", "--watch", "--interval", "0"]] {
            ensure!(cluster.cli("n1", wrong)?.code() == 2, "{wrong:?} is taken");
        }
        Ok(())
    });
}
