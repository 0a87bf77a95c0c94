//! Wrong input and a hostile environment: each gets an error that names file, key, address or peer and
//! the next step, and loses nothing. What concerns data and metadata on disk is in `system::bad_disk`.

use std::fs;
use std::net::TcpListener;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, ensure};
use blkrepl_tests::binary::blkrepl;
use blkrepl_tests::cluster::{FAILOVER_LIMIT, SYNC_LIMIT, scratch_dir};
use blkrepl_tests::proc::{refused, run};
use blkrepl_tests::verify::connect_any;
use blkrepl_tests::wait::wait_for;
use blkrepl_tests::{Cluster, ClusterOptions, scenario, with_cluster};
use rustix::process::Signal;
use serde_json::Value;

const SIZE: u64 = 32 << 20;
/// A start that is refused ends well within this.
const REFUSAL: Duration = Duration::from_secs(15);

/// As with `blkrepl demo 2>&1 | head -1`.
#[test]
fn commands_end_in_order_when_their_output_is_closed() -> anyhow::Result<()> {
    let dir = scratch_dir()?;
    let exit_code = |args: &[&str]| -> anyhow::Result<Option<i32>> {
        let (_, closed) = std::io::pipe()?;
        let mut command = Command::new(blkrepl()?);
        command.current_dir(dir.path()).args(args).stdout(closed.try_clone()?).stderr(closed);
        Ok(command.status()?.code())
    };
    assert_eq!(exit_code(&["--admin", "no.sock", "status"])?, Some(1));
    fs::write(dir.path().join("file"), vec![7; 16 << 20])?;
    assert_eq!(exit_code(&["demo", "file", "--leases", "4s"])?, Some(0));
    Ok(())
}

#[test]
fn a_bad_config_is_refused_by_file_line_and_key() {
    let make = || Cluster::prepare(ClusterOptions::plain(SIZE, 2));
    scenario("bad_config", make, |cluster| {
        let config = cluster.node("n1")?.config;
        let good = fs::read_to_string(&config)?;
        let file = config.display().to_string();
        let control = good.lines().find(|l| l.starts_with("control = ")).context("a control line")?;
        let cases: [(&str, String, &[&str]); 8] = [
            ("unknown key", good.replacen("[node]\n", "[node]\ncolour = \"red\"\n", 1), &["colour"]),
            ("unknown table", format!("{good}\n[surprise]\nx = 1\n"), &["surprise"]),
            ("no TOML", good.replacen("[node]", "[node", 1), &["line"]),
            ("wrong type", good.replacen("id = 1", "id = \"one\"", 1), &["id"]),
            ("missing key", good.replacen("name = \"n1\"\n", "", 1), &["name"]),
            ("kind unknown", good.replacen("kind = \"data\"", "kind = \"boss\"", 1), &["boss", "witness"]),
            ("no address", good.replacen(control, "control = \"nowhere\"", 1), &["control", "nowhere"]),
            ("not in the cluster", good.replacen("id = 1", "id = 77", 1), &["77"]),
        ];
        for (name, text, words) in cases {
            ensure!(text != good, "{name}: the case changes nothing");
            fs::write(&config, text)?;
            for command in ["init", "serve"] {
                let done = cluster.command(&[command.as_ref(), "--config".as_ref(), config.as_os_str()])?;
                refused(&done, words).context(name)?;
                refused(&done, &[&file]).context(name)?;
            }
        }
        fs::write(&config, good)?;
        let nowhere = cluster.dir().join("no-such.toml");
        let done = cluster.command(&["serve".as_ref(), "--config".as_ref(), nowhere.as_os_str()])?;
        refused(&done, &["no-such.toml"])?;
        // A store is never made by a start: losing it must not look like a first start [R13].
        refused(&cluster.serve_until_end("n1", REFUSAL)?, &["init"])
    });
}

#[test]
fn init_does_not_overwrite_a_store() {
    with_cluster("init_twice", ClusterOptions::sized(SIZE).listed(), |cluster| {
        cluster.stop()?;
        let config = cluster.node("n1")?.config;
        let done = cluster.command(&["init".as_ref(), "--config".as_ref(), config.as_os_str()])?;
        let dir = config.parent().unwrap_or(Path::new("/")).display().to_string();
        refused(&done, &[&dir])?;
        cluster.start_all()
    });
}

#[test]
fn a_port_in_use_is_named() {
    with_cluster("port_in_use", ClusterOptions::sized(SIZE), |cluster| {
        let node = cluster.node("n2")?;
        let text = fs::read_to_string(&node.config)?;
        let config: toml::Table = toml::from_str(&text)?;
        for key in ["control", "peer", "nbd_tcp"] {
            let address = config["listen"][key].as_str().context("an address")?;
            cluster.stop_node("n2")?;
            let taken = wait_for("the port", Duration::from_secs(5), || Ok(TcpListener::bind(address)?))?;
            refused(&cluster.serve_until_end("n2", REFUSAL)?, &[address]).context(key)?;
            drop(taken);
            cluster.restart("n2")?;
            cluster.wait_in_sync(SYNC_LIMIT)?;
        }
        Ok(())
    });
}

#[test]
fn a_second_daemon_on_a_directory_is_locked_out() {
    with_cluster("second_daemon", ClusterOptions::dev(SIZE), |cluster| {
        let before = cluster.volume_status()?;
        let mut link = connect_any(&cluster.targets()?, FAILOVER_LIMIT)?;
        link.write(0, &[0x11; 4096])?;
        for node in cluster.nodes()? {
            let dir = node.config.parent().unwrap_or(Path::new("/")).display().to_string();
            refused(&cluster.serve_until_end(&node.name, REFUSAL)?, &[&dir])?;
        }
        let mut dev = Command::new(blkrepl()?);
        let done = run(dev.arg("dev").arg("--dir").arg(cluster.dir()), REFUSAL)?;
        refused(&done, &[&cluster.dir().display().to_string()])?;
        // The first ones did not notice.
        ensure!(link.read(0, 4096)? == [0x11; 4096], "the connection still serves");
        let after = cluster.wait_in_sync(SYNC_LIMIT)?;
        ensure!(after.epoch == before.epoch, "the config changed: {} to {}", before.epoch, after.epoch);
        Ok(())
    });
}

/// What is refused has no effect, also where only one of several changes is.
#[test]
fn of_changes_that_are_asked_for_together_all_are_made_or_none() {
    with_cluster("together", ClusterOptions::sized(64 << 20), |cluster| {
        let before = cluster.volume_status()?.more;
        let asked = ["volume", "set", "vol0", "--sharing", "shared", "--peer-timeout", "1"];
        refused(&cluster.cli("n1", &asked)?, &["peer_timeout"])?;
        let after = cluster.volume_status()?.more;
        for what in ["sharing", "settings"] {
            ensure!(before[what] == after[what], "{what}: {} became {}", before[what], after[what]);
        }
        let asked = ["volume", "set", "vol0", "--sharing", "shared", "--peer-timeout", "2000"];
        let done = cluster.cli("n1", &asked)?.ok()?;
        ensure!(
            done.stdout.contains("peer-timeout 2000 ms") && done.stdout.contains("is shared"),
            "{}",
            done.stdout
        );
        let done = cluster.cli("n1", &["volume", "set", "vol0", "--sharing", "exclusive"])?.ok()?;
        ensure!(done.stdout.starts_with("volume vol0 is exclusive"), "{}", done.stdout);
        Ok(())
    });
}

/// What programs branch on: each kind comes with the refusal that its name says.
#[test]
fn a_refusal_has_its_kind_with_json() {
    with_cluster("refusal_kinds", ClusterOptions::sized(SIZE), |cluster| {
        let primary = cluster.wait_primary(FAILOVER_LIMIT)?;
        let secondary = cluster.secondary()?;
        let check = |cluster: &Cluster, node: &str, asked: &str, kind: &str| {
            let args: Vec<&str> = asked.split_whitespace().chain(["--json"]).collect();
            let done = cluster.cli(node, &args)?;
            let told: Value = serde_json::from_str(&done.stdout).context(done.text())?;
            let found = &told["error"]["kind"];
            let text = told["error"]["text"].as_str();
            refused(&done, &[text.context("a text")?])?;
            ensure!(found == kind, "{asked}: {found}, expected {kind}: {}", done.stderr);
            Ok(())
        };
        let recreate = "volume recreate vol0";
        for (asked, kind) in [
            ("volume show none", "not_found"),
            ("move vol0 --to none", "not_found"),
            ("detach vol0 --client none", "not_found"),
            ("volume create vol0 --size 1MiB", "exists"),
            ("volume create .. --size 1MiB", "invalid"),
            ("volume set vol0 --peer-timeout 1", "invalid"),
            ("volume add-replica vol0 --on n3", "invalid"),
            ("client add db --volume vol0 --dir /dev/null/db", "failed"),
            ("volume on /dev/null --config /dev/null/node.toml", "failed"),
            (recreate, "in_use"),
        ] {
            check(cluster, &primary, asked, kind)?;
        }
        cluster.kill(&secondary)?;
        cluster.wait_removed(&primary, &["vol0"], &secondary, FAILOVER_LIMIT)?;
        check(cluster, &secondary, "status", "unreachable")?;
        check(cluster, &primary, &format!("move vol0 --to {secondary}"), "not_in_sync")?;
        check(cluster, &primary, recreate, "not_in_sync")?;
        cluster.cli(&primary, &["demote", "vol0"])?.ok()?;
        check(cluster, &primary, &format!("move vol0 --to {primary}"), "failed")?;
        cluster.kill("n3")?;
        // Until the node notices, it tries.
        wait_for("the loss to be noticed", FAILOVER_LIMIT, || {
            check(cluster, &primary, "promote vol0", "no_quorum")
        })?;
        check(cluster, &primary, "volume set vol0 --peer-timeout 2000", "uncertain")?;
        Ok(())
    });
}

#[test]
fn a_creation_that_ended_uncertain_can_be_repeated() {
    // With a long lease, a leader that is left alone still tries.
    let options = ClusterOptions {
        witness: false,
        create_volume: false,
        lease_ms: Some(20_000),
        ..ClusterOptions::with_data_nodes(SIZE, 3)
    };
    scenario(
        "uncertain_creation",
        || Cluster::prepare(options.clone().in_memory()),
        |cluster| {
            let leader_of = |cluster: &Cluster, node: &str| {
                let status = cluster.status_of(node)?;
                status.more["leader"].as_str().map(str::to_owned).context("no leader")
            };
            cluster.start_all()?;
            // Then the leader has its lease, too.
            for node in ["n1", "n2", "n3"] {
                cluster.create_volume(&format!("of-{node}"), 1 << 20, &[node])?;
            }
            let leader = wait_for("a leader", FAILOVER_LIMIT, || leader_of(cluster, "n1"))?;
            let others: Vec<String> =
                ["n1", "n2", "n3"].map(String::from).into_iter().filter(|n| *n != leader).collect();
            let create = ["volume", "create", "db", "--size", "1MiB", "--replicas", &leader];
            cluster.kill_at_once(&others)?;
            refused(&cluster.cli(&leader, &create)?, &["may still appear", "repeat the command"])?;

            // Only the old leader has the creation in its log, and the others go on without it.
            cluster.signal(&leader, Signal::STOP)?;
            others.iter().try_for_each(|node| cluster.restart(node))?;
            let went_on = wait_for("a change without the old leader", SYNC_LIMIT, || {
                let volume = format!("of-{}", others[0]);
                cluster.cli(&others[0], &["volume", "set", &volume, "--peer-timeout", "2000"])?.ok()
            });
            cluster.signal(&leader, Signal::CONT)?;
            went_on?;
            wait_for("the volume", 2 * FAILOVER_LIMIT, || cluster.cli(&others[0], &create)?.ok())?;
            cluster.wait_volumes_in_sync(&leader, &["db"], SYNC_LIMIT)
        },
    );
}
