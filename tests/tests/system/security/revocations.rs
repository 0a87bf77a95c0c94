//! A right that is taken away ends on every route, also on the connections that are open.

use std::fs;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use blkrepl_tests::client::Link;
use blkrepl_tests::cluster::SYNC_LIMIT;
use blkrepl_tests::fleet::{Fleet, with_fleet};
use blkrepl_tests::proc::run_ok;
use blkrepl_tests::remote::{Remote, add};
use blkrepl_tests::wait::wait_for;
use rustix::process::Signal;
use serde_json::json;

const LIMIT: Duration = Duration::from_secs(20);

/// These nodes, and the volume db on the first.
pub(super) fn found(fleet: &mut Fleet, nodes: &[&str]) -> Result<()> {
    fleet.found_empty(nodes)?;
    let create = "volume create db --size 1MiB --replicas n1 --sharing shared --blank";
    wait_for("the feature level", SYNC_LIMIT, || fleet.json("n1", create)).map(drop)
}

/// `client add` on n1, into the folder of the client's name.
pub(super) fn add_with(fleet: &Fleet, name: &str, flags: &str) -> Result<()> {
    fleet.json("n1", &format!("client add {name} {flags} --dir {}", fleet.home(name).display())).map(drop)
}

fn connect(fleet: &Fleet, client: &str, export: &str) -> Result<Link> {
    let uri =
        format!("nbds://{}/{export}?tls-certificates={}", fleet.address("n1"), fleet.home(client).display());
    wait_for("a connection", LIMIT, || Ok(Link::connect(&uri, LIMIT)?))
}

#[test]
fn a_forced_rotation_closes_every_connection_of_the_clients_that_it_shuts_out() {
    with_fleet("revoked_by_rotation", |fleet| {
        found(fleet, &["n1"])?;
        fleet.json("n1", "snapshot create db@a")?;
        add_with(fleet, "web", "--role host --volume db")?;
        add(fleet, "alice", "operator")?;
        let mut writer = connect(fleet, "web", "db")?;
        let mut reader = connect(fleet, "web", "db@a")?;
        let mut beats = Remote::connect(fleet, "n1", "web")?;
        let mut commands = Remote::connect(fleet, "n1", "alice")?;
        let mut watch = Remote::connect(fleet, "n1", "alice")?;
        watch.must(json!({"op": "volume_watch"}))?;

        ensure!(fleet.typed("n1", "secure --rotate")?.ok().is_err(), "clients are left behind");
        add_with(fleet, "new", "--volume db")?;
        let mut renewed = connect(fleet, "new", "db")?;
        writer.write(0, &[1; 4096]).context("while both authorities count")?;
        beats.must(json!({"op": "heartbeat"}))?;
        commands.must(json!({"op": "status"}))?;

        let said = fleet.typed("n1", "secure --rotate --force")?.ok()?.stdout;
        ensure!(said.contains("alice, web") && !said.contains("not confirmed"), "{said}");
        ensure!(writer.write(0, &[2; 4096]).is_err(), "web still writes");
        reader.wait_closed(LIMIT)?;
        ensure!(beats.ask(json!({"op": "heartbeat"}))?["error"]["kind"] == "denied", "web still beats");
        ensure!(commands.ask(json!({"op": "status"}))?["error"]["kind"] == "denied", "alice still asks");
        ensure!((0..8).any(|_| watch.reply().map_or(true, |line| line.is_null())), "alice still watches");
        ensure!(renewed.read(0, 4096)? == [1; 4096]);
        Ok(())
    });
}

#[test]
fn a_role_ends_with_its_certificate_and_health_names_a_client_that_stays_connected() {
    with_fleet("revoked_by_time", |fleet| {
        found(fleet, &["n1"])?;
        add_with(fleet, "web", "--volume db")?;
        add(fleet, "alice", "operator")?;
        let mut web = connect(fleet, "web", "db")?;
        let mut alice = connect(fleet, "alice", "db")?;
        // The same keys get an end only now, so that a slow machine has the time to connect.
        for name in ["web", "alice"] {
            let key = fleet.home(name).join("client-key.pem");
            let public = fleet.home("key.pub");
            fs::write(&public, fleet.run(&["client", "key", &key.to_string_lossy()])?.ok()?.stdout)?;
            add_with(fleet, name, &format!("--replace --valid 1s --public-key {}", public.display()))?;
        }
        alice.wait_closed(LIMIT)?;
        web.write(0, &[1; 4096])?;
        let said = fleet.typed("n1", "health")?.stdout;
        ensure!(said.contains("the certificate of web ends soon, or has ended"), "{said}");
        Ok(())
    });
}

#[test]
fn a_node_that_has_missed_a_removal_is_named_and_runs_no_command_of_that_client() {
    with_fleet("revoked_while_away", |fleet| {
        found(fleet, &["n1", "n2", "n3"])?;
        add(fleet, "alice", "operator")?;
        // A volume with one copy keeps its primary.
        wait_for("a volume", SYNC_LIMIT, || {
            fleet.json("n3", "volume create far --size 1MiB --replicas n3 --blank")
        })?;
        fleet.wait_whole("n1")?;
        let mut alice = Remote::connect(fleet, "n3", "alice")?;
        alice.must(json!({"op": "clients"}))?;
        fleet.running.get_mut("n3").context("n3")?.signal(Signal::STOP)?;
        alice.send(json!({"op": "client_add", "client": "heir", "role": "provisioner"}))?;
        let said =
            wait_for("the removal", SYNC_LIMIT, || fleet.typed("n1", "client remove alice")?.ok())?.stdout;
        fleet.running.get_mut("n3").context("n3")?.signal(Signal::CONT)?;
        let reply = alice.reply()?;
        ensure!(reply["ok"].is_null() && fleet.json("n1", "client list")? == json!([]), "{reply}");
        ensure!(said.contains("n3 has not confirmed this") && !said.contains("n1 has"), "{said}");
        Ok(())
    });
}

#[test]
fn a_state_that_is_set_back_names_the_rights_that_may_have_been_revoked() {
    with_fleet("revocation_undone", |fleet| {
        found(fleet, &["n1"])?;
        add_with(fleet, "web", "--role host")?;
        fleet.json("n1", "volume set db --sharing exclusive")?;
        fleet.json("n1", "volume grant db --to web")?;
        fleet.json("n1", "node add n9")?;
        let [home, copy] = ["n1", "copy"].map(|name| fleet.home(name).display().to_string());
        fleet.end("n1", Signal::TERM)?;
        run_ok("cp", &["-a", &home, &copy], LIMIT)?;
        fleet.serve("n1")?;
        wait_for("the removal", SYNC_LIMIT, || fleet.json("n1", "client remove web"))?;
        fleet.end("n1", Signal::TERM)?;
        ensure!(!fs::read_to_string(fleet.home("n1.log"))?.contains("may be undone"), "a restart warns");

        fs::remove_dir_all(&home)?;
        fs::rename(&copy, &home)?;
        fleet.serve("n1")?;
        let names = |said: &str| {
            ["may be undone", "clients: web (", "db is granted to web", "secure --rotate"]
                .iter()
                .all(|words| said.contains(words))
        };
        // Some file systems do not say when a file was created.
        if fs::metadata(&home)?.created().is_ok() {
            wait_for("the warning", SYNC_LIMIT, || {
                let said = fleet.running["n1"].output();
                ensure!(names(&said) && said.contains("join tokens: n9"), "{said}");
                Ok(())
            })?;
        }
        fleet.end("n1", Signal::TERM)?;
        let config = format!("{home}/node.toml");
        let said =
            fleet.run(&["cluster", "recover", "--config", &config, "--force", "--rolled-back"])?.ok()?.stdout;
        ensure!(names(&said) && !said.contains("n9"), "{said}");
        Ok(())
    });
}
