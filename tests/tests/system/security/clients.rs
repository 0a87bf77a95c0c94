//! NBD clients with certificates: the programs that people have, and who may use what.

use std::io::Write;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use blkrepl_tests::client::Link;
use blkrepl_tests::cluster::{COMMAND_LIMIT, FAILOVER_LIMIT, STOP_LIMIT};
use blkrepl_tests::fleet::{Fleet, VOLUME, with_fleet};
use blkrepl_tests::netns::{self, Bridge};
use blkrepl_tests::proc::{self, Proc, refused, run_ok};
use blkrepl_tests::report::skipped;
use blkrepl_tests::wait::{wait_for, wait_until};
use blkrepl_tls::{Authority, CA_CERT, CLIENT_CERT, CLIENT_KEY, Key, Subject};
use rustix::process::Signal;

use super::{Doorman, hello_of_tls_1_2, node};

/// Where the node is; the test is on another machine.
const HOST: &str = "10.83.0.1";
const LIMIT: Duration = Duration::from_secs(20);

/// Runs `body` with the node `db1` as `init` sets it up, on a host of its own.
fn with_remote_node(
    name: &'static str,
    tools: &[&str],
    body: impl FnOnce(&mut Fleet, &Bridge) -> Result<()> + Send,
) {
    if let Some(reason) = netns::unavailable().or_else(|| proc::missing(tools)) {
        return skipped(name, &reason);
    }
    // A thread of its own: it moves into a network namespace and does not come back.
    std::thread::scope(|scope| {
        scope.spawn(|| {
            with_fleet(name, |fleet| {
                let bridge = Bridge::new(1)?;
                fleet.elsewhere = Some(("db1", HOST));
                bridge.host(1).within(|| fleet.found("db1"))?;
                body(fleet, &bridge)
            });
        });
    });
}

/// `client add`; the client's directory.
fn add(fleet: &Fleet, name: &str, more: &[&str]) -> Result<String> {
    let dir = fleet.home(name).to_string_lossy().into_owned();
    fleet.ask("db1", &[&["client", "add", name, "--dir", &dir], more].concat())?.ok()?;
    Ok(dir)
}

fn uri(volume: &str, dir: &str) -> String {
    format!("nbds://{HOST}/{volume}?tls-certificates={dir}")
}

#[test]
fn the_usual_programs_work_from_the_directory_of_a_client() {
    let tools = ["nbdinfo", "nbdcopy", "qemu-img", "qemu-storage-daemon", "fio", "unshare"];
    with_remote_node("security_programs", &tools, |fleet, _| {
        let dir = add(fleet, "db", &["--volume", VOLUME])?;
        let uri = uri(VOLUME, &dir);
        let file = |name: &str| fleet.home(name).to_string_lossy().into_owned();
        ensure!(run_ok("nbdinfo", &[&uri], LIMIT)?.stdout.contains("with TLS"), "nbdinfo uses no TLS");
        let content: Vec<u8> =
            (0..32u32 << 20).map(|at| (at.wrapping_mul(2_654_435_761) >> 24) as u8).collect();
        std::fs::write(file("in"), &content)?;
        run_ok("nbdcopy", &[&file("in"), &uri], COMMAND_LIMIT)?;

        let object = format!("tls-creds-x509,id=tls,endpoint=client,dir={dir}");
        let options = format!(
            "driver=nbd,server.type=inet,server.host={HOST},server.port=10809,export={VOLUME},tls-creds=tls"
        );
        let convert = ["convert", "--object", &object, "--image-opts", &options, "-O", "raw", &file("out")];
        run_ok("qemu-img", &convert, COMMAND_LIMIT)?;
        ensure!(std::fs::read(file("out"))? == content, "qemu-img reads something else");

        let mut daemon = Command::new("qemu-storage-daemon");
        daemon.args(["--object", &object, "--blockdev", &format!("{options},node-name=disk")]);
        daemon.args(["--nbd-server", &format!("addr.type=unix,addr.path={}", file("qsd.sock"))]);
        daemon.args(["--export", "nbd,id=disk,node-name=disk,writable=on"]);
        let mut daemon = Proc::spawn("qemu-storage-daemon", &mut daemon, &fleet.home("qsd.log"))?;
        let through = format!("nbd+unix:///disk?socket={}", file("qsd.sock"));
        let mut link = wait_for("qemu-storage-daemon", LIMIT, || Ok(Link::connect(&through, LIMIT)?))?;
        link.write(4096, &[7; 1 << 20])?;
        link.flush()?;
        drop(link);
        daemon.end(Signal::TERM, STOP_LIMIT)?;
        ensure!(Link::connect(&uri, LIMIT)?.read(4096, 1 << 20)? == [7; 1 << 20], "its write is lost");

        // fio lets no address name a file. So the directory is where libnbd looks for root's, in a copy of /etc.
        std::fs::create_dir_all(fleet.home("etc/pki"))?;
        std::os::unix::fs::symlink(&dir, fleet.home("etc/pki/libnbd"))?;
        let script = format!(
            "mount -t overlay -o lowerdir={}:/etc overlay /etc && exec fio --name=tls --ioengine=nbd \
             --uri=nbds://{HOST}/{VOLUME} --rw=randwrite --bs=4k --size=8m --iodepth=16 --verify=crc32c \
             --verify_state_save=0",
            file("etc")
        );
        run_ok("unshare", &["--mount", "sh", "-c", &script], COMMAND_LIMIT)?;
        let status = fleet.status("db1")?;
        ensure!(node(&status, "db1")?["refusals"] == serde_json::json!({}), "{:?}", status.nodes);
        Ok(())
    });
}

/// A directory with the cluster's authority and a certificate of `issuer`, if there is one.
fn stranger(fleet: &Fleet, name: &str, ours: &str, issuer: Option<&Authority>) -> Result<String> {
    let dir = fleet.home(name);
    std::fs::create_dir(&dir)?;
    std::fs::copy(Path::new(ours).join(CA_CERT), dir.join(CA_CERT))?;
    if let Some(issuer) = issuer {
        let key = Key::new()?;
        std::fs::write(dir.join(CLIENT_CERT), issuer.issue(Subject::Client("db"), &key, None)?.to_pem())?;
        std::fs::write(dir.join(CLIENT_KEY), key.to_pem())?;
    }
    Ok(dir.to_string_lossy().into_owned())
}

fn is_refused(uri: &str, words: &str) -> Result<()> {
    let error = Link::connect(uri, LIMIT).err().context("it is served")?.to_string();
    ensure!(error.contains(words), "{error}");
    Ok(())
}

#[test]
fn a_client_gets_its_own_volumes_as_it_is_allowed_and_nobody_else_gets_any() {
    with_remote_node("security_clients", &["nbdinfo"], |fleet, _| {
        fleet.ask("db1", &["volume", "create", "other", "--size", "16M"])?.ok()?;
        let late = add(fleet, "late", &["--volume", VOLUME, "--valid", "1s"])?;
        let db = add(fleet, "db", &["--volume", "other"])?;
        let backup = add(fleet, "backup", &["--volume", "other", "--read-only"])?;
        let db1 =
            Doorman { name: "db1", status: &|| fleet.status("db1"), log: &|| fleet.running["db1"].output() };

        let mut writer = Link::connect(&uri("other", &db), LIMIT)?;
        writer.write(0, &[5; 4096])?;
        ensure!(
            fleet.status("db1")?.volume("other")?.more["attached"] == "db",
            "it is not attached by its name"
        );
        let mut reader = Link::connect(&uri("other", &backup), LIMIT)?;
        ensure!(
            reader.write(0, &[6; 4096]).is_err() && reader.read(0, 4096)? == [5; 4096],
            "a reader has written"
        );
        ensure!(
            node(&fleet.status("db1")?, "db1")?["clients"]["requests_eperm"] == 1,
            "its write is not counted"
        );
        ensure!(fleet.running["db1"].output().contains("EPERM"), "its write is not logged");
        let listed = run_ok("nbdinfo", &["--list", "--no-content", &uri("", &backup)], LIMIT)?.stdout;
        ensure!(listed.contains("\"other\"") && !listed.contains(VOLUME), "{listed}");

        db1.refuses("volume_not_allowed", || is_refused(&uri(VOLUME, &db), "may use no volume"))?;
        db1.refuses("plain_text", || is_refused(&format!("nbd://{HOST}/{VOLUME}"), "TLS"))?;
        let nameless = stranger(fleet, "nameless", &db, None)?;
        db1.refuses("no_certificate", || is_refused(&uri(VOLUME, &nameless), "client add"))?;
        let foreign = stranger(fleet, "foreign", &db, Some(&Authority::new(Key::new()?)?))?;
        db1.refuses("foreign_certificate", || {
            is_refused(&uri("other", &foreign), "not one of this cluster")
        })?;
        let forged = stranger(fleet, "forged", &db, Some(&super::authority(&fleet.home("db1"))?))?;
        db1.refuses("removed_client", || is_refused(&uri("other", &forged), "removed or replaced"))?;
        std::thread::sleep(Duration::from_secs(2));
        db1.refuses("expired_certificate", || is_refused(&uri(VOLUME, &late), "expired"))?;
        db1.refuses("tls_version", || {
            let mut socket = std::net::TcpStream::connect((HOST, 10809))?;
            let starttls = [&[0, 0, 0, 3][..], b"IHAVEOPT", &[0, 0, 0, 5, 0, 0, 0, 0]].concat();
            socket.set_read_timeout(Some(LIMIT))?;
            socket.write_all(&[starttls, hello_of_tls_1_2()].concat())?;
            // The greeting, the answer to the option, and an alert.
            ensure!(std::io::copy(&mut socket, &mut std::io::sink())? == 18 + 20 + 7, "it goes on");
            Ok(())
        })?;

        // What is taken away is taken from open connections, too.
        fleet.ask("db1", &["volume", "set", "other", "--allow", "db:ro,backup:ro"])?.ok()?;
        writer.wait_closed(LIMIT)?;
        ensure!(reader.read(0, 4096)? == [5; 4096], "the reader was closed, too");
        ensure!(Link::connect(&uri("other", &db), LIMIT)?.write(0, &[7; 4096]).is_err(), "db still writes");
        fleet.ask("db1", &["client", "remove", "backup"])?.ok()?;
        reader.wait_closed(LIMIT)?;
        db1.refuses("removed_client", || is_refused(&uri("other", &backup), "removed"))?;

        refused(
            &fleet.ask("db1", &["client", "add", "db", "--volume", VOLUME, "--dir", &backup])?,
            &["--dir"],
        )?;
        refused(
            &fleet.ask("db1", &["volume", "set", "other", "--allow", "nobody"])?,
            &["no client is named"],
        )?;
        let mut old = Link::connect(&uri("other", &db), LIMIT)?;
        add(fleet, "db", &["--replace"])?;
        old.wait_closed(LIMIT)?;
        ensure!(
            Link::connect(&uri("other", &db), LIMIT)?.read(0, 4096)? == [5; 4096],
            "the new key is refused"
        );
        let replace = |name: &str| {
            let dir = fleet.home("replaced").display().to_string();
            fleet.ask("db1", &["client", "add", name, "--replace", "--dir", &dir])
        };
        refused(&replace("bd")?, &["no client is named 'bd'"])?;
        refused(&replace("late")?, &["has ended", "--valid"])?;
        let dir = add(fleet, "viewer", &["--volume", "other", "--read-only"])?;
        let as_writer = ["client", "add", "viewer", "--replace", "--volume", "other", "--dir", &dir];
        refused(&fleet.ask("db1", &as_writer)?, &["may only read other"])?;
        fleet.ask("db1", &["client", "remove", "viewer"])?.ok()?;
        add(fleet, "late", &["--replace", "--valid", "90d"])?;
        let list = || -> Result<serde_json::Value> {
            Ok(serde_json::from_str(&fleet.ask("db1", &["--json", "client", "list"])?.ok()?.stdout)?)
        };
        let before = list()?[1].clone();
        replace("late")?.ok()?;
        let after = list()?[1].clone();
        let ends = &before["certificate_ends"];
        ensure!(
            ends.is_string() && after["certificate_ends"] == *ends && after["key"] != before["key"],
            "{after}"
        );
        let listed = fleet.ask("db1", &["client", "list"])?.ok()?.stdout;
        ensure!(listed.contains("other:ro") && !listed.contains("backup"), "{listed}");
        Ok(())
    });
}

#[test]
fn other_machines_are_served_without_tls_only_where_the_config_says_so_or_is_an_old_one() {
    with_remote_node("security_insecure", &[], |fleet, bridge| {
        let dir = add(fleet, "db", &["--volume", VOLUME])?;
        let config = fleet.home("db1").join("node.toml");
        let text = std::fs::read_to_string(&config)?;
        let old = text.split("[tls]").next().context("a config")?;
        ensure!(
            !fleet.ask("db1", &["status"])?.ok()?.stdout.contains("insecure"),
            "`init` leaves something open"
        );
        for (section, tls) in [
            ("", true),
            ("[tls]\nnbd = 'on'\ninsecure = true", true),
            ("[tls]\nnbd = 'off'\ninsecure = true", false),
        ] {
            fleet.running.remove("db1").context("it does not run")?.end(Signal::TERM, STOP_LIMIT)?;
            std::fs::write(&config, format!("{old}{section}"))?;
            bridge.host(1).within(|| fleet.serve("db1"))?;
            let plain = format!("nbd://{HOST}/{VOLUME}");
            wait_until("a client without TLS", FAILOVER_LIMIT, || Link::connect(&plain, LIMIT).is_ok())?;
            ensure!(Link::connect(&uri(VOLUME, &dir), LIMIT).is_ok() == tls, "TLS with {section:?}");
            let said = fleet.ask("db1", &["status"])?.ok()?.stdout;
            ensure!(said.contains("insecure: db1 serves listen.nbd_tcp without TLS"), "{said}");
        }
        Ok(())
    });
}

#[test]
fn a_client_that_only_reads_leaves_places_for_the_writer() {
    with_remote_node("security_places", &[], |fleet, bridge| {
        let writer = add(fleet, "db", &["--volume", VOLUME])?;
        let reader = add(fleet, "backup", &["--volume", VOLUME, "--read-only"])?;
        fleet.end("db1", Signal::TERM)?;
        let config = fleet.home("db1").join("node.toml");
        std::fs::write(&config, std::fs::read_to_string(&config)? + "[nbd]\nconnections_max = 8\n")?;
        bridge.host(1).within(|| fleet.serve("db1"))?;
        let read =
            || wait_for("a reader", FAILOVER_LIMIT, || Ok(Link::connect(&uri(VOLUME, &reader), LIMIT)?));
        let _idle = [read()?, read()?, read()?, read()?];
        is_refused(&uri(VOLUME, &reader), "backup has 4 connections that only read")?;
        Link::connect(&uri(VOLUME, &writer), LIMIT)?.write(0, &[1; 4096])
    });
}

#[test]
fn clients_that_only_read_cannot_fill_a_volume() {
    with_remote_node("security_volume_places", &[], |fleet, _| {
        let writer = add(fleet, "db", &["--volume", VOLUME])?;
        let mut idle = Vec::new();
        for (name, count, words) in [
            ("backup", 512, "backup has 512 connections that only read this volume"),
            ("report", 256, "768 connections only read this volume"),
        ] {
            let reader = uri(VOLUME, &add(fleet, name, &["--volume", VOLUME, "--read-only"])?);
            for _ in 0..count {
                idle.push(wait_for("a reader", FAILOVER_LIMIT, || Ok(Link::connect(&reader, LIMIT)?))?);
            }
            is_refused(&reader, words)?;
        }
        Link::connect(&uri(VOLUME, &writer), LIMIT)?.write(0, &[1; 4096])
    });
}
