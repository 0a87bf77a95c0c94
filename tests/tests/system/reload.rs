//! `config reload` and SIGHUP on real nodes: each key that can change at run time does so, the others are named, and a
//! broken file changes nothing. Needs root, to be other users. `[services]` and the unit are tested in a guest.

use std::fs;
use std::io::Read;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Result, ensure};
use blkrepl_tests::binary::blkrepl;
use blkrepl_tests::cluster::{COMMAND_LIMIT, FAILOVER_LIMIT};
use blkrepl_tests::fleet::{Fleet, with_fleet};
use blkrepl_tests::proc::{self, Finished, refused};
use blkrepl_tests::report::skipped;
use blkrepl_tests::wait::{wait_for, wait_until};
use rustix::process::Signal;
use serde_json::{Value, json};

const NAME: &str = "reload";
const STRANGER: u32 = 54321;
/// Debian has this user, and a group `daemon` with the same id.
const DAEMON: u32 = 1;

/// The node n1, which is a cluster of its own.
struct Node<'a> {
    fleet: &'a mut Fleet,
    file: PathBuf,
    /// The config as `init` wrote it.
    first: String,
}

impl Node<'_> {
    fn write(&self, more: &str) -> Result<()> {
        Ok(fs::write(&self.file, format!("{}{more}", self.first))?)
    }

    fn ask(&self, words: &str) -> Result<Finished> {
        self.fleet.ask("n1", &Vec::from_iter(words.split(' ')))
    }

    fn json(&self, words: &str) -> Result<Value> {
        Ok(serde_json::from_str(&self.ask(&format!("--json {words}"))?.ok()?.stdout)?)
    }

    /// Reloads the first config with `more` at its end.
    fn reload(&self, more: &str, applied: &[&str], need_restart: &[&str]) -> Result<()> {
        self.write(more)?;
        let said = self.json("config reload")?;
        ensure!(said["applied"] == json!(applied) && said["need_restart"] == json!(need_restart), "{said}");
        Ok(())
    }

    fn as_user(&self, uid: u32, words: &str) -> Result<Finished> {
        let mut command = Command::new("setpriv");
        command.args([format!("--reuid={uid}"), format!("--regid={uid}"), "--clear-groups".into()]);
        command.arg(self.fleet.home("blkrepl")).arg("--admin").arg(self.fleet.home("n1").join("admin.sock"));
        proc::run(command.args(words.split(' ')), COMMAND_LIMIT)
    }

    fn read_as(&self, uid: u32) -> Result<Finished> {
        self.as_user(uid, &format!("bench {} --count 1 --warm-up 0", self.fleet.targets(&["n1"])[0]))
    }

    fn log(&self) -> String {
        self.fleet.running["n1"].output()
    }
}

fn rights_follow(node: &Node<'_>) -> Result<()> {
    refused(&node.as_user(STRANGER, "status")?, &["may not use"])?;
    refused(&node.as_user(DAEMON, "log")?, &["may not use"])?;
    wait_for("a refusal", FAILOVER_LIMIT, || refused(&node.read_as(STRANGER)?, &["local_users"]))?;
    let open =
        format!("[admin]\ngroup = 'daemon'\nothers_may_look = true\n[nbd]\nlocal_users = [{STRANGER}]\n");
    let keys = ["admin.group", "admin.others_may_look", "nbd.local_users"];
    node.reload(&open, &keys, &[])?;
    node.as_user(STRANGER, "status")?.ok()?;
    refused(&node.as_user(STRANGER, "config reload")?, &["may only look"])?;
    node.as_user(DAEMON, "log")?.ok()?;
    node.read_as(STRANGER)?.ok()?;
    node.reload("", &keys, &[])?;
    refused(&node.as_user(DAEMON, "log")?, &["may not use"])?;
    refused(&node.read_as(STRANGER)?, &["local_users"])
}

fn limits_follow(node: &Node<'_>) -> Result<()> {
    let silent = || -> Result<UnixStream> {
        let mut stream = UnixStream::connect(node.fleet.home("n1").join("nbd.sock"))?;
        stream.set_read_timeout(Some(COMMAND_LIMIT))?;
        stream.read_exact(&mut [0; 8])?;
        Ok(stream)
    };
    let keys = ["nbd.connections_max", "nbd.connections_per_client_max", "nbd.handshake_timeout_s"];
    node.reload("[nbd]\nconnections_max = 1\nhandshake_timeout_s = 600\n", &keys, &[])?;
    // The only place is free once the node has noticed the end of the earlier clients.
    wait_for("no client", FAILOVER_LIMIT, || {
        ensure!(node.json("status")?["nodes"][0]["clients"]["open"] == 0, "a connection is open");
        Ok(())
    })?;
    let _only = silent()?;
    refused(&node.read_as(0)?, &["its 1 client connections"])?;
    node.reload("[nbd]\nhandshake_timeout_s = 1\n", &keys, &[])?;
    silent()?.read_to_end(&mut Vec::new())?;
    wait_until("the line about the handshake", FAILOVER_LIMIT, || node.log().contains("within 1s"))?;
    node.reload("", &keys[2..], &[])?;
    node.read_as(0)?.ok().map(drop)
}

fn a_signal_reloads_and_a_broken_file_changes_nothing(node: &mut Node<'_>) -> Result<()> {
    let hang_up = |node: &mut Node<'_>, more: &str, logged: &str| {
        node.write(more)?;
        node.fleet.running.get_mut("n1").expect("it runs").signal(Signal::HUP)?;
        wait_until(logged, FAILOVER_LIMIT, || node.log().contains(logged))
    };
    let levels = "[log]\nlevels = 'blkrepl_nbd=debug'\n";
    let named = "Applied: log.levels. Not applied until the node restarts: timing.renew_ms";
    hang_up(node, &format!("{levels}[timing]\nrenew_ms = 300\n"), named)?;
    node.read_as(0)?.ok()?;
    ensure!(node.log().contains("NBD client attached"), "the level has no effect: {}", node.log());
    hang_up(node, "[admin]\nothers_may_look = true\n[log]\nlevels = 'loud'\n", "keeps its settings")?;
    refused(&node.ask("config reload")?, &["keeps its settings", "key log.levels", "'loud' is no level"])?;
    let as_the_unit = ["config", "reload", "--config", &node.file.to_string_lossy()].map(str::to_owned);
    let as_the_unit = as_the_unit.each_ref().map(String::as_str);
    refused(&node.fleet.run(&as_the_unit)?, &["keeps its settings", "key log.levels"])?;
    refused(&node.as_user(STRANGER, "status")?, &["may not use"])?;
    ensure!(node.json("log")?["levels"] == "info,blkrepl_nbd=debug", "the levels have changed");
    node.write("")?;
    node.fleet.run(&as_the_unit)?.ok()?;
    ensure!(node.json("log")?["levels"] == "info", "the levels have stayed");
    Ok(())
}

fn replicas_go_where_the_file_says_now(node: &mut Node<'_>) -> Result<()> {
    let sections = "[volume.new]\ndata = 'first.img'\n[volume.vol0]\ndata = 'other.img'\n";
    node.reload(sections, &["volume.new"], &["volume.vol0"])?;
    node.ask("volume create new --size 4MiB")?.ok()?;
    let home = node.fleet.home("n1");
    ensure!(home.join("first.img").exists() && !home.join("new.data").exists(), "the section was ignored");
    ensure!(node.json("status")?["nodes"][0]["boot"] == 1, "the node has restarted");
    // A replica that is not found is opened as soon as its section is right.
    node.fleet.end("n1", Signal::TERM)?;
    fs::rename(home.join("first.img"), home.join("second.img"))?;
    node.write("[volume.new]\ndata = 'first.img'\n")?;
    node.fleet.serve("n1")?;
    let wait = |node: &Node<'_>, state: &str| {
        wait_for(state, FAILOVER_LIMIT, || {
            let shown = node.json("volume show new")?;
            ensure!(
                shown["replicas"][0]["state"] == state && shown["serving"] == (state == "in_sync"),
                "{shown}"
            );
            Ok(())
        })
    };
    wait(node, "failed")?;
    node.reload("[volume.new]\ndata = 'second.img'\n", &["volume.new"], &[])?;
    wait(node, "in_sync")
}

#[test]
fn a_reload_applies_what_it_can_and_names_the_rest() {
    let not_root = (!proc::is_root()).then(|| "needs root".to_owned());
    if let Some(reason) = not_root.or_else(|| proc::missing(&["setpriv"])) {
        return skipped(NAME, &reason);
    }
    with_fleet(NAME, |fleet| {
        // The unit runs another config, so this is refused before anything is written.
        refused(&fleet.set_up("n1", &["init", "--start"])?, &["--start needs systemd"])?;
        fleet.found("n1")?;
        let file = fleet.home("n1").join("node.toml");
        fs::copy(blkrepl()?, fleet.home("blkrepl"))?;
        for dir in [fleet.home(""), fleet.home("n1")] {
            fs::set_permissions(dir, PermissionsExt::from_mode(0o755))?;
        }
        let mut node = Node { first: fs::read_to_string(&file)?, file, fleet };
        node.reload("", &[], &[])?;
        rights_follow(&node)?;
        limits_follow(&node)?;
        a_signal_reloads_and_a_broken_file_changes_nothing(&mut node)?;
        replicas_go_where_the_file_says_now(&mut node)
    });
}
