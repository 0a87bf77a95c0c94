//! `volume verify` with real nodes: it finds each planted difference and no other under load, repairs in the direction
//! that was chosen, and goes on after a stop, a restart and a failover.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::process::Command;
use std::time::Duration;

use anyhow::{Result, ensure};
use blkrepl_tests::binary::{blkrepl, workspace};
use blkrepl_tests::cluster::{FAILOVER_LIMIT, SYNC_LIMIT};
use blkrepl_tests::proc::{Proc, refused};
use blkrepl_tests::released::{Release, with_released};
use blkrepl_tests::verify::{Verifier, VerifierOptions, connect_any};
use blkrepl_tests::wait::wait_for;
use blkrepl_tests::{Cluster, ClusterOptions, with_cluster};
use rustix::process::Signal;
use serde_json::{Value, json};

const BLOCK: u64 = 4096;
const MIB: u64 = 1 << 20;
const LIMIT: Duration = Duration::from_secs(120);
const GOOD: u8 = 7;
const ROTTEN: u8 = 0xbd;

/// First block, blocks, node.
type Range = (u64, u64, String);

/// Writes past blkrepl.
fn plant(cluster: &Cluster, node: &str, block: u64, bytes: &[u8]) -> Result<()> {
    let file = File::options().write(true).open(cluster.node(node)?.data()?)?;
    file.write_all_at(bytes, block * BLOCK)?;
    Ok(file.sync_all()?)
}

fn first_byte(cluster: &Cluster, node: &str, block: u64) -> Result<u8> {
    let mut byte = [0];
    File::open(cluster.node(node)?.data()?)?.read_exact_at(&mut byte, block * BLOCK)?;
    Ok(byte[0])
}

/// Writes as a client, and waits until no change of primary would compare that.
fn fill(cluster: &Cluster, mebibytes: u64) -> Result<()> {
    let mut link = connect_any(&cluster.targets()?, FAILOVER_LIMIT)?;
    (0..mebibytes).try_for_each(|at| link.write(at * MIB, &vec![GOOD; MIB as usize]))?;
    link.flush()?;
    settle(cluster)
}

fn settle(cluster: &Cluster) -> Result<()> {
    wait_for("empty intent maps", LIMIT, || {
        let status = cluster.wait_in_sync(SYNC_LIMIT)?;
        ensure!(status.replicas.iter().all(|replica| replica.more["intent_regions"] == 0), "{status:?}");
        Ok(())
    })
}

/// The run that the command prints, which must end with `code`.
fn verify(cluster: &Cluster, node: &str, args: &[&str], code: i32) -> Result<Value> {
    let done = cluster.cli(node, &[&["--json", "volume", "verify", cluster.volume()], args].concat())?;
    ensure!(done.code() == code, "{}: exit code {}: {}", done.shown, done.code(), done.text());
    let view: Value = serde_json::from_str(&done.stdout)?;
    ensure!(view["error"].is_null(), "{view}");
    Ok(view["run"].clone())
}

fn check_ranges(run: &Value, repaired: bool, expected: &[(u64, u64, &str)]) -> Result<()> {
    let all = run["ranges"].as_array().cloned().unwrap_or_default();
    ensure!(all.iter().all(|range| range["flaw"] == "differs" && range["repaired"] == repaired), "{run:#}");
    let blocks = |bytes: &Value| bytes.as_u64().unwrap_or_default() / BLOCK;
    let range =
        |r: &Value| (blocks(&r["offset"]), blocks(&r["length"]), r["node"].as_str().unwrap_or("").into());
    let found: Vec<Range> = all.iter().map(range).collect();
    let expected: Vec<Range> =
        expected.iter().map(|(at, count, node)| (*at, *count, (*node).into())).collect();
    ensure!(found == expected && run["state"] == "finished", "expected {expected:?}: {run:#}");
    let sum = &run[if repaired { "repaired_bytes" } else { "differing_bytes" }];
    ensure!(blocks(sum) == expected.iter().map(|range| range.1).sum::<u64>(), "{run:#}");
    Ok(())
}

/// Sets a long peer timeout, so that no replica is taken for dead on a busy machine.
fn patient(cluster: &Cluster, more: &[&str]) -> Result<()> {
    let set = ["volume", "set", cluster.volume(), "--peer-timeout", "10000"];
    cluster.cli("n1", &[&set, more].concat())?.ok().map(drop)
}

fn options(size: u64, data_nodes: u64) -> ClusterOptions {
    ClusterOptions::with_data_nodes(size, data_nodes).long_lease().brief_intents()
}

#[test]
fn planted_differences_and_no_others_are_found_under_load_and_repaired() {
    // Reading all of it would outlast the command's limit.
    const SIZE: u64 = 512 << 30;
    const LAST: u64 = SIZE / BLOCK - 1;
    with_cluster("verify_load", options(SIZE, 3), |cluster| {
        patient(cluster, &[])?;
        fill(cluster, 2)?;
        ensure!(verify(cluster, "n2", &["--status"], 0)?.is_null());
        let block = |byte, count: usize| vec![byte; count * BLOCK as usize];
        plant(cluster, "n2", 0, &[ROTTEN])?;
        plant(cluster, "n2", 63, &block(ROTTEN, 66))?;
        plant(cluster, "n3", 129, &block(0, 1))?;
        plant(cluster, "n1", 519, &[ROTTEN])?;
        plant(cluster, "n3", 1 << 20, &block(0, 100))?;
        plant(cluster, "n3", LAST, &[ROTTEN])?;
        let planted =
            [(0, 1, "n2"), (63, 66, "n2"), (129, 1, "n3"), (519, 1, "n2"), (519, 1, "n3"), (LAST, 1, "n3")];

        // Overlapping writes, trims and zeroes, from the block behind a difference on.
        let area = VerifierOptions { offset: 520 * BLOCK, workers: 2, ..VerifierOptions::default() };
        let mut verifier = Verifier::new(cluster.targets()?, area);
        let load = verifier.start();
        for node in ["n1", "n2", "n3", &cluster.witness()?] {
            load.wait_progress(100, LIMIT)?;
            check_ranges(&verify(cluster, node, &[], 1)?, false, &planted)?;
        }
        let text = cluster.cli("n2", &["volume", "verify", cluster.volume(), "--status"])?;
        refused(&text, &["--repair` lets the majority decide", "--repair --from NODE"])?;
        ensure!(
            text.stdout.contains("284 KiB different") && text.stdout.contains("differs from n1"),
            "{}",
            text.stdout
        );
        let last = cluster.status_of(&cluster.witness()?)?.volume("vol0")?.more["verify"]["last"].clone();
        ensure!(last["differing_bytes"] == 71 * BLOCK && last["time"].as_u64() > Some(0), "{last}");

        // The primary is outvoted in block 519.
        let wrong = [(0, 1, "n2"), (63, 66, "n2"), (129, 1, "n3"), (519, 1, "n1"), (LAST, 1, "n3")];
        check_ranges(&verify(cluster, "n3", &["--repair"], 0)?, true, &wrong)?;
        check_ranges(&verify(cluster, "n1", &[], 0)?, false, &[])?;
        load.stop()?;
        verifier.verify()?;
        for node in ["n1", "n2", "n3"] {
            let bytes = [0, 128, 129, 519, LAST].map(|block| first_byte(cluster, node, block).ok());
            ensure!(bytes == [GOOD, GOOD, GOOD, 0, 0].map(Some), "{node}: {bytes:?}");
        }

        plant(cluster, "n1", 5, &[ROTTEN])?;
        plant(cluster, "n2", 5, &[0])?;
        let text = cluster.cli("n2", &["volume", "verify", cluster.volume(), "--repair"])?;
        refused(&text, &["without a majority", "--from NODE"])?;
        let bytes = |cluster: &Cluster| ["n1", "n2", "n3"].map(|node| first_byte(cluster, node, 5).ok());
        ensure!(bytes(cluster) == [ROTTEN, 0, GOOD].map(Some), "{:?}", bytes(cluster));
        verify(cluster, "n2", &["--repair", "--from", "n3"], 0)?;
        ensure!(bytes(cluster) == [Some(GOOD); 3], "{:?}", bytes(cluster));
        Ok(())
    });
}

#[test]
fn the_timers_of_all_nodes_verify_once_and_the_operator_chooses_the_right_copy() {
    with_cluster("verify_choice", options(8 * MIB, 2), |cluster| {
        patient(cluster, &[])?;
        fill(cluster, 2)?;
        cluster.create_volume("other", MIB, &["n2", "n1"])?;
        cluster.wait_volumes_in_sync("n1", &["other"], SYNC_LIMIT)?;
        plant(cluster, "n1", 300, &[ROTTEN])?;
        // Nothing listens on this port: the notice waits in the outbox.
        let hook = format!("http://127.0.0.1:{}/", blkrepl_tests::claims::free_ports::<1>()?[0]);
        cluster.cli("n1", &["notify", "set", "--webhook", &hook])?.ok()?;

        let unit = fs::read_to_string(workspace().join("ctl/dist/blkrepl-verify.service"))?;
        let line =
            unit.lines().find_map(|line| line.strip_prefix("ExecStart=/usr/bin/blkrepl ")).unwrap_or("");
        let args: Vec<&str> = line.split(' ').chain(["--json"]).collect();
        for node in ["n3", "n1", "n2"] {
            let done = cluster.cli(node, &args)?;
            let all: Value = serde_json::from_str(&done.stdout)?;
            // archive, other, vol0, wal.
            let found = [0, 1, 2, 3].map(|at| all[at]["run"]["differing_bytes"].clone());
            ensure!(done.code() == 1 && found == [0, 0, BLOCK, 0], "{}", done.text());
        }
        let ends = |node| -> Result<Vec<Value>> {
            let kinds = cluster.events(node)?.into_iter().map(|event| event["kind"].clone());
            Ok(kinds.filter(|kind| kind == "verified" || kind == "copies_differ").collect())
        };
        ensure!(
            json!([ends("n1")?, ends("n2")?])
                == json!([["copies_differ", "verified"], ["verified", "verified"]])
        );
        wait_for("a notice", LIMIT, || {
            let shown: Value =
                serde_json::from_str(&cluster.cli("n1", &["--json", "notify", "show"])?.stdout)?;
            ensure!(shown[0]["waiting"] == 1, "{shown}");
            Ok(())
        })?;

        let why = cluster.cli("n3", &["why", cluster.volume(), "n2"])?.ok()?.stdout;
        ensure!(why.contains("the copies differ") && !why.contains("loses nothing"), "{why}");

        let repair = ["volume", "verify", cluster.volume(), "--repair", "--from"];
        refused(&cluster.cli("n1", &[&repair[..], &["n3"]].concat())?, &["n3 holds no replica"])?;
        let done = cluster.cli("n1", &[&repair[..], &["n2"]].concat())?.ok()?;
        ensure!(done.stderr.contains("the primary moves from n1 to n2"), "{}", done.text());
        check_ranges(&verify(cluster, "n1", &["--status"], 0)?, true, &[(300, 1, "n1")])?;
        ensure!(first_byte(cluster, "n1", 300)? == GOOD);

        cluster.cli("n2", &["demote", "other"])?.ok()?;
        let all = cluster.cli("n2", &["volume", "verify", "--all"])?.ok()?.stdout;
        ensure!(all.contains("other: skipped") && all.contains("no difference"), "{all}");
        cluster.compare_replicas()
    });
}

/// Waits until the record that `node` has saved is beyond `done` bytes, and says where it is.
fn wait_saved(cluster: &Cluster, node: &str, done: u64) -> Result<u64> {
    let dir = cluster.dir().join(node).join("verify");
    wait_for("saved progress", LIMIT, || {
        let id = cluster.volume_status()?.more["id"].as_str().unwrap_or("").to_owned();
        let record: Value = serde_json::from_slice(&fs::read(dir.join(format!("{id}.json")))?)?;
        let now = record["run"]["done_bytes"].as_u64().unwrap_or_default();
        ensure!(record["run"]["state"] == "running" && now > done, "{record}");
        Ok(now)
    })
}

/// Makes a run slow with clients that are always late: 5 MiB a second.
fn slowly<T>(cluster: &mut Cluster, body: impl FnOnce(&mut Cluster) -> Result<T>) -> Result<T> {
    let uri = cluster.node(&cluster.wait_primary(FAILOVER_LIMIT)?)?.unix()?.to_owned();
    let mut bench = Command::new(blkrepl()?);
    bench.args(["bench", &uri, "--rw", "read", "--block-size", "8MiB", "--depth", "4", "--seconds", "300"]);
    let _load = Proc::spawn("bench", &mut bench, &cluster.dir().join("bench.log"))?;
    wait_for("the load", LIMIT, || {
        let nodes = cluster.status_of("n3")?.nodes;
        ensure!(nodes.iter().any(|node| node["clients"]["open"].as_u64() > Some(0)), "{nodes:?}");
        Ok(())
    })?;
    body(cluster)
}

#[test]
fn a_run_goes_on_after_a_stop_and_a_failover_but_a_repair_keeps_its_source() {
    const FILLED: u64 = 192;
    const LAST: u64 = FILLED * MIB / BLOCK - 1;
    with_cluster("verify_resume", options(FILLED * MIB, 2), |cluster| {
        patient(cluster, &["--resync-latency", "1", "--resync-window", "256KiB"])?;
        fill(cluster, FILLED)?;
        [1, LAST].into_iter().try_for_each(|block| plant(cluster, "n2", block, &[ROTTEN]))?;
        slowly(cluster, |cluster| {
            let mut command = Command::new(blkrepl()?);
            command.arg("--admin").arg(cluster.node("n3")?.admin).args([
                "volume",
                "verify",
                cluster.volume(),
            ]);
            let mut watcher = Proc::spawn("verify", &mut command, &cluster.dir().join("verify.log"))?;
            wait_saved(cluster, "n2", 0)?;
            watcher.end(Signal::INT, LIMIT)?;
            ensure!(watcher.output().contains("verification is at"), "{}", watcher.output());
            let busy =
                cluster.cli("n1", &["volume", "verify", cluster.volume(), "--repair", "--from", "n2"])?;
            refused(&busy, &["another run", "--stop"])?;
            let stopped = verify(cluster, "n2", &["--stop"], 0)?;
            let again = verify(cluster, "n1", &["--no-wait"], 0)?;
            ensure!(stopped["state"] == "stopped" && again["state"] == "running", "{stopped} {again}");
            ensure!(again["done_bytes"].as_u64() >= stopped["done_bytes"].as_u64(), "{stopped} {again}");
            cluster.kill("n1")
        })?;
        // Only a run that begins anew would see this.
        plant(cluster, "n2", 3, &[ROTTEN])?;
        wait_for("the run to wait", LIMIT, || {
            let run = verify(cluster, "n3", &["--status"], 1)?;
            ensure!(run["note"] == "it waits: n1 is not in sync", "{run}");
            Ok(())
        })?;
        refused(&cluster.cli("n2", &["volume", "verify", cluster.volume()])?, &["n1 is not in sync"])?;
        cluster.restart("n1")?;
        wait_for("the run to finish by itself", LIMIT, || {
            check_ranges(&verify(cluster, "n1", &["--status"], 1)?, false, &[(1, 1, "n2"), (LAST, 1, "n1")])
        })?;

        cluster.cli("n1", &["move", cluster.volume(), "--to", "n1"])?.ok()?;
        slowly(cluster, |cluster| {
            verify(cluster, "n3", &["--repair", "--no-wait"], 0)?;
            wait_saved(cluster, "n2", 0)?;
            cluster.kill("n1")
        })?;
        wait_for("a failover", LIMIT, || {
            ensure!(cluster.volume_status()?.primary.as_deref() == Some("n2"));
            Ok(())
        })?;
        cluster.restart("n1")?;
        wait_for("the repair to stop", LIMIT, || {
            let run = verify(cluster, "n3", &["--status"], 0)?;
            ensure!(run["state"] == "stopped", "{run}");
            Ok(())
        })?;
        // The repair may stop before n2 has learned that n1 has restarted.
        settle(cluster)?;
        refused(&cluster.cli("n2", &["volume", "verify", cluster.volume(), "--repair"])?, &["--from n1"])?;
        let run = verify(cluster, "n2", &["--repair", "--from", "n1"], 0)?;
        check_ranges(&run, true, &[(1, 1, "n2"), (3, 1, "n2"), (LAST, 1, "n2")])?;
        ensure!(first_byte(cluster, "n2", LAST)? == GOOD);
        cluster.compare_replicas()
    });
}

#[test]
fn a_secondary_of_the_released_program_is_verified_and_repaired_once_it_is_upgraded() {
    with_released(Release::FIRST, "verify_released", |cluster, _| {
        cluster.stop_node("n2")?;
        cluster.install("n2", None);
        cluster.restart("n2")?;
        // The released program shows a replica as in sync until it has noticed its restart.
        wait_for("n2 to be in sync", LIMIT, || {
            refused(&cluster.cli("n2", &["volume", "verify", cluster.volume()])?, &["release on n1"])
        })?;
        wait_for("a move", LIMIT, || cluster.cli("n2", &["move", cluster.volume(), "--to", "n2"])?.ok())?;
        settle(cluster)?;
        plant(cluster, "n1", 64, &vec![ROTTEN; 64 * BLOCK as usize])?;
        plant(cluster, "n1", 9000, &[ROTTEN])?;
        let planted = [(64, 64, "n1"), (9000, 1, "n1")];
        check_ranges(&verify(cluster, "n2", &[], 1)?, false, &planted)?;
        refused(
            &cluster.cli("n2", &["volume", "verify", cluster.volume(), "--repair"])?,
            &["release on n1"],
        )?;
        cluster.stop_node("n1")?;
        cluster.install("n1", None);
        cluster.restart("n1")?;
        settle(cluster)?;
        check_ranges(&verify(cluster, "n2", &["--repair"], 0)?, true, &planted)?;
        cluster.compare_replicas()
    });
}
