//! Between nodes: the ports of control plane and replication, tokens, removal, and the renewal of certificates.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::os::unix::fs::PermissionsExt;
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context, Result, ensure};
use blkrepl_cluster::{DatabaseId, codec};
use blkrepl_core::types::{ClusterId, Incarnation, NodeId, VolumeId};
use blkrepl_core::wire::{Hello, LocalEnd, VersionRange};
use blkrepl_tests::cluster::{FAILOVER_LIMIT, SYNC_LIMIT};
use blkrepl_tests::fleet::{Fleet, VOLUME, with_fleet};
use blkrepl_tests::proc::{refused, run_ok};
use blkrepl_tests::verify::{Verifier, VerifierOptions, connect_any};
use blkrepl_tests::wait::{wait_for, wait_until};
use blkrepl_tests::{ClusterOptions, with_cluster};
use blkrepl_tls::{
    ANY_NODE, Authority, CA_CERT, CA_KEY, Expect, Identity, Key, Purpose, SERVER_KEY, Subject,
};
use rustix::process::Signal;

use super::{Doorman, authority, hello_of_tls_1_2, key, node};

/// The first message on one of a node's ports, from a peer that claims to be the node `from`. Any node that listens to
/// the message answers.
pub(crate) fn first_message(port: &str, from: u64) -> Vec<u8> {
    let node = NodeId(from);
    let incarnation = Incarnation::default();
    if port == "control" {
        // The sender, no addressee, and the first kind of request: "who are you?"
        return codec::encode(&((None::<ClusterId>, node, DatabaseId(0), incarnation), None::<()>, 0u32))
            .expect("bytes");
    }
    let end = LocalEnd {
        versions: VersionRange::OWN,
        cluster: ClusterId(0),
        volume: VolumeId(0),
        node,
        incarnation,
    };
    Hello::new(&end, NodeId(9)).encode().to_vec()
}

fn connect(addr: &str) -> Result<TcpStream> {
    let socket = TcpStream::connect(addr)?;
    socket.set_read_timeout(Some(Duration::from_secs(20)))?;
    Ok(socket)
}

/// Sends a message; true if an answer comes, false if the connection ends.
fn is_answered(mut stream: impl Read + Write, message: &[u8]) -> Result<bool> {
    match stream.write_all(message).and_then(|()| stream.flush()).and_then(|()| stream.read(&mut [0])) {
        Err(error) if error.kind() == std::io::ErrorKind::WouldBlock => Err(error).context("it stays open"),
        read => Ok(matches!(read, Ok(1))),
    }
}

pub(crate) fn answers_plain(addr: &str, message: &[u8]) -> Result<bool> {
    is_answered(connect(addr)?, message)
}

fn answers(socket: impl Read + Write, identity: &Identity, message: &[u8]) -> Result<bool> {
    is_answered(
        blkrepl_tls::connect_blocking(socket, identity, Purpose::Plain, Expect::Host(ANY_NODE))?,
        message,
    )
}

/// Keeps what is written.
struct Tap<'a>(TcpStream, &'a mut Vec<u8>);

impl Read for Tap<'_> {
    fn read(&mut self, out: &mut [u8]) -> std::io::Result<usize> {
        self.0.read(out)
    }
}

impl Write for Tap<'_> {
    fn write(&mut self, data: &[u8]) -> std::io::Result<usize> {
        self.1.extend_from_slice(data);
        self.0.write_all(data).map(|()| data.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

/// Sends bytes, and waits for the end of the connection.
fn is_closed_after(addr: &str, bytes: &[u8]) -> Result<()> {
    let mut socket = connect(addr)?;
    socket.write_all(bytes)?;
    let ended = socket.read_to_end(&mut Vec::new());
    ensure!(!ended.is_err_and(|error| error.kind() == std::io::ErrorKind::WouldBlock), "it stays open");
    Ok(())
}

fn certified(
    by: &Authority,
    trusts: &Authority,
    id: u64,
    key: &Key,
    end: Option<SystemTime>,
) -> Result<Identity> {
    let certificate = by.issue(Subject::Node { id: NodeId(id), name: "n", hosts: &[] }, key, end)?;
    Ok(Identity::new(trusts.certificate(), &certificate, key)?)
}

#[test]
fn both_ports_take_a_member_under_its_own_name_and_nobody_else() {
    with_cluster("security_ports", ClusterOptions::sized(16 << 20), |cluster| {
        let home = cluster.dir().join("n1");
        let ours = authority(&home)?;
        let theirs = Authority::new(Key::new()?)?;
        let own = key(&home, SERVER_KEY)?;
        let nameless = cluster.dir().join("nameless");
        std::fs::create_dir(&nameless)?;
        std::fs::write(nameless.join(CA_CERT), ours.certificate().to_pem())?;
        let member = certified(&ours, &ours, 1, &own, None)?;
        let past = Some(SystemTime::now() - Duration::from_secs(60));
        let client =
            Identity::new(ours.certificate(), &ours.issue(Subject::Client("n1"), &own, None)?, &own)?;
        let strangers = [
            ("no_certificate", Identity::from_dir(&nameless)?, 1),
            ("foreign_certificate", certified(&theirs, &ours, 1, &own, None)?, 1),
            ("expired_certificate", certified(&ours, &ours, 1, &own, past)?, 1),
            ("wrong_name", member.clone(), 3),
            ("wrong_name", certified(&ours, &ours, 3, &own, None)?, 3),
            ("wrong_name", client, 1),
            ("unknown_node", certified(&ours, &ours, 77, &Key::new()?, None)?, 77),
        ];
        let n2 = Doorman { name: "n2", status: &|| cluster.status_of("n2"), log: &|| cluster.log("n2") };
        let status = cluster.status_of("n2")?;
        ensure!(node(&status, "n2")?["refusals"] == serde_json::json!({}), "{:?}", status.nodes);
        for port in ["control", "peer"] {
            let addr = node(&status, "n2")?[port].as_str().context("an address")?;
            let mut recorded = Vec::new();
            ensure!(answers(Tap(connect(addr)?, &mut recorded), &member, &first_message(port, 1))?, "{port}");
            for (reason, identity, claims) in &strangers {
                n2.refuses(reason, || {
                    ensure!(
                        !answers(connect(addr)?, identity, &first_message(port, *claims))?,
                        "{port} answers"
                    );
                    Ok(())
                })?;
            }
            n2.refuses("plain_text", || {
                ensure!(!answers_plain(addr, &first_message(port, 1))?, "{port} answers");
                Ok(())
            })?;
            n2.refuses("tls_version", || is_closed_after(addr, &hello_of_tls_1_2()))?;
            n2.refuses("forged_record", || is_closed_after(addr, &recorded))?;
        }
        for file in [CA_KEY, SERVER_KEY] {
            let path = home.join("tls").join(file);
            ensure!(path.metadata()?.permissions().mode() & 0o777 == 0o600, "others read {file}");
            let secret = std::fs::read_to_string(path)?.lines().nth(2).context("a key")?.to_owned();
            ensure!(
                ["n1", "n2", "n3"].iter().all(|node| !cluster.log(node).contains(&secret)),
                "{file} is logged"
            );
        }
        cluster.wait_in_sync(SYNC_LIMIT).map(drop)
    });
}

#[test]
fn connections_that_never_prove_themselves_end_and_keep_no_node_out() {
    with_cluster("security_silent", ClusterOptions::sized(16 << 20), |cluster| {
        let status = cluster.status_of("n2")?;
        let before = cluster.memory("n2")?;
        let mut silent = Vec::new();
        for port in ["control", "peer"] {
            for number in 0..200 {
                let mut socket = connect(node(&status, "n2")?[port].as_str().context("an address")?)?;
                // Nothing, or most of the longest record.
                socket
                    .write_all(&[&[22, 3, 1, 0x40, 0][..], &[1; 16_000]].concat()[..number % 2 * 16_005])?;
                silent.push(socket);
            }
        }
        cluster.kill("n1")?;
        cluster.restart("n1")?;
        let grown = cluster.memory("n2")?.resident.saturating_sub(before.resident);
        ensure!(grown < 32 << 20, "they take {grown} bytes");
        for mut socket in silent {
            let ended = socket.read(&mut [0]);
            ensure!(
                !ended.is_err_and(|error| error.kind() == std::io::ErrorKind::WouldBlock),
                "one stays open"
            );
        }
        cluster.wait_in_sync(SYNC_LIMIT).map(drop)
    });
}

#[test]
fn a_token_counts_once_and_in_time_and_a_removed_node_is_shut_out_at_once() {
    with_fleet("security_tokens", |fleet| {
        fleet.found("db1")?;
        fleet.join("db2", "db1", &[])?;
        let token = |name, more: &[&str]| {
            Ok::<_, anyhow::Error>(fleet.ask("db1", &[&["node", "add", name], more].concat())?.ok()?.stdout)
        };
        let db1 =
            Doorman { name: "db1", status: &|| fleet.status("db1"), log: &|| fleet.running["db1"].output() };
        let once = token("db3", &[])?;
        let short = token("db5", &["--valid", "1s"])?;
        fleet.set_up("db3", &["join", once.trim()])?.ok()?;
        db1.refuses("used_token", || refused(&fleet.set_up("db4", &["join", once.trim()])?, &["used up"]))?;
        std::thread::sleep(Duration::from_secs(1));
        db1.refuses("late_token", || refused(&fleet.set_up("db5", &["join", short.trim()])?, &["expired"]))?;
        ensure!(!fleet.home("db5").join("tls").exists(), "a refused node keeps a key");

        let home = fleet.home("db2");
        let ours = authority(&home)?;
        let own = key(&home, SERVER_KEY)?;
        let removed = certified(&ours, &ours, 2, &own, None)?;
        let status = fleet.status("db1")?;
        let addr = |port| node(&status, "db1")?[port].as_str().context("an address");
        ensure!(answers(connect(addr("peer")?)?, &removed, &first_message("peer", 2))?, "it is a member");
        let stolen = fleet.home("stolen").display().to_string();
        run_ok("cp", &["-a", &home.join("tls").to_string_lossy(), &stolen], FAILOVER_LIMIT)?;
        let said = fleet.ask("db1", &["node", "remove", "db3", "--lost"])?.ok()?.stdout;
        ensure!(said.contains("secure --rotate"), "{said}");
        fleet.ask("db1", &["node", "remove", "db2"])?.ok()?;
        db1.refuses("removed_node", || {
            ensure!(
                !answers(connect(addr("peer")?)?, &removed, &first_message("peer", 2))?,
                "it is answered"
            );
            Ok(())
        })?;
        wait_until("db2 to delete its keys", FAILOVER_LIMIT, || {
            [CA_KEY, SERVER_KEY].iter().all(|file| !home.join("tls").join(file).exists())
        })?;
        // The keys may have been copied before they were deleted.
        for (reason, id) in [("wrong_name", 1), ("unknown_node", 9)] {
            let forged = certified(&ours, &ours, id, &own, None)?;
            db1.refuses(reason, || {
                ensure!(
                    !answers(connect(addr("control")?)?, &forged, &first_message("control", id))?,
                    "answered"
                );
                Ok(())
            })?;
        }
        let uri = format!("nbds://{}/{VOLUME}?tls-certificates={stolen}", addr("nbd")?);
        db1.refuses("removed_node", || {
            refused(&fleet.run(&["bench", &uri, "--seconds", "1"])?, &["was removed"])
        })
    });
}

#[test]
fn a_node_that_was_away_learns_the_key_of_a_leader_that_joined_meanwhile() {
    with_fleet("security_away", |fleet| {
        fleet.found("db1")?;
        fleet.join("db2", "db1", &[])?;
        fleet.join("db3", "db1", &[])?;
        fleet.end("db3", Signal::TERM)?;
        fleet.join("db4", "db1", &[])?;
        fleet.join("db5", "db1", &[])?;
        let leader = |fleet: &Fleet| {
            wait_for("five votes and a leader", FAILOVER_LIMIT, || {
                let status = fleet.status("db4")?;
                ensure!(status.nodes.iter().all(|node| node["votes"] == true), "not all vote");
                let leader =
                    status.nodes.iter().find(|node| node["leader"] == true && node["reachable"] == true);
                leader.and_then(|node| node["name"].as_str()).map(str::to_owned).context("no leader")
            })
        };
        // Those that it knows stand aside in turn, until one leads that it does not know.
        for round in 0.. {
            let known = leader(fleet)?;
            if !["db1", "db2"].contains(&known.as_str()) {
                break;
            }
            ensure!(round < 30, "no new node comes to lead");
            fleet.end(&known, Signal::TERM)?;
            leader(fleet)?;
            fleet.serve(&known)?;
            wait_for("it to be back", FAILOVER_LIMIT, || {
                ensure!(fleet.status(&known)?.more["leader"].is_string(), "it has no leader");
                Ok(())
            })?;
        }
        fleet.serve("db3")?;
        wait_for("it to catch up", FAILOVER_LIMIT, || {
            let status = fleet.status("db3")?;
            ensure!(status.nodes.len() == 5, "it knows {} nodes", status.nodes.len());
            Ok(())
        })
    });
}

#[test]
fn a_node_whose_old_companions_are_gone_is_told_of_the_new_ones_as_the_manual_says() {
    with_fleet("security_left_behind", |fleet| {
        fleet.found_three()?;
        fleet.end("wit3", Signal::TERM)?;
        fleet.join("db4", "db2", &[])?;
        fleet.ask("db2", &["node", "replace", "db1", "--by", "db4"])?.ok()?;
        wait_for("db4 to know all", FAILOVER_LIMIT, || {
            let status = fleet.status("db4")?;
            ensure!(status.nodes.len() == 3, "db1 is still there");
            // While db1 still leads, it would tell wit3 of db4.
            let leader = &status.more["leader"];
            ensure!(leader == "db2" || leader == "db4", "{leader} leads");
            Ok(())
        })?;
        fleet.destroy("db2")?;
        fleet.serve("wit3")?;
        wait_for("the hint", FAILOVER_LIMIT, || {
            ensure!(fleet.running["wit3"].output().contains("A node that was away"), "the log has none");
            Ok(())
        })?;
        fleet.end("wit3", Signal::TERM)?;
        std::fs::copy(
            fleet.home("db4").join("tls/members.json"),
            fleet.home("wit3").join("tls/members.json"),
        )?;
        fleet.serve("wit3")?;
        connect_any(&fleet.targets(&["db4"]), SYNC_LIMIT)?.write(0, &[1; 4096])
    });
}

#[test]
fn certificates_are_renewed_under_load_and_no_session_ends_for_it() {
    with_cluster("security_renewal", ClusterOptions::sized(16 << 20).in_memory(), |cluster| {
        cluster.stop()?;
        for node in cluster.nodes()? {
            let text = std::fs::read_to_string(&node.config)?;
            std::fs::write(&node.config, text + "\n[tls]\ncertificate_lifetime = \"10s\"\n")?;
        }
        cluster.start_all()?;
        let begun = Instant::now();
        let sessions = || {
            Ok::<_, anyhow::Error>(cluster.events("n1")?.iter().filter(|e| e["kind"] == "session").count())
        };
        let before = sessions()?;
        let mut verifier = Verifier::new(cluster.targets()?, VerifierOptions::default());
        let load = verifier.start();
        // Each `status` shakes hands anew, also when the first certificates have ended.
        while begun.elapsed() < Duration::from_secs(12) {
            load.wait_progress(50, FAILOVER_LIMIT)?;
            let nodes = cluster.status_of("n3")?.nodes;
            ensure!(nodes.iter().all(|node| node["refusals"] == serde_json::json!({})), "{nodes:?}");
            std::thread::sleep(Duration::from_millis(200));
        }
        load.stop()?;
        ensure!(sessions()? == before, "a session has ended");
        let member = Identity::from_dir(&cluster.dir().join("n1/tls"))?;
        let addr = node(&cluster.status_of("n2")?, "n2")?["peer"].as_str().context("an address")?.to_owned();
        ensure!(answers(connect(&addr)?, &member, &first_message("peer", 1))?, "the files are out of date");
        verifier.verify()
    });
}

#[test]
fn a_node_without_its_keys_says_so_and_a_recovered_one_keeps_them() {
    with_fleet("security_lost_keys", |fleet| {
        fleet.found("db1")?;
        fleet.join("db2", "db1", &[])?;
        fleet.end("db1", Signal::TERM)?;
        fleet.destroy("db2")?;
        let keys = fleet.home("db1").join("tls");
        let aside = fleet.home("aside");
        let config = fleet.home("db1").join("node.toml").to_string_lossy().into_owned();
        std::fs::rename(&keys, &aside)?;
        refused(&fleet.run(&["serve", "--config", &config])?, &["lacks the keys", "node rejoin"])?;
        std::fs::rename(&aside, &keys)?;
        fleet.run(&["cluster", "recover", "--config", &config, "--force"])?.ok()?;
        fleet.serve("db1")?;
        fleet.join("db3", "db1", &[])?;
        fleet.ask("db1", &["volume", "add-replica", VOLUME, "--on", "db3"])?.ok()?;
        ensure!(fleet.status("db3")?.more["tls"]["on"] == true, "TLS is off");
        Ok(())
    });
}
