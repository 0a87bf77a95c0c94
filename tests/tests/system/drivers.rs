//! What a driver needs: the stream of changes, blank and retired volumes, and clones that the nodes make.

use anyhow::{Context, Result, ensure};
use blkrepl_tests::cluster::SYNC_LIMIT;
use blkrepl_tests::fleet::{Fleet, with_fleet};
use blkrepl_tests::proc::refused;
use blkrepl_tests::remote::{Remote, add, typed};
use blkrepl_tests::status::{self, items};
use blkrepl_tests::verify::connect_any;
use blkrepl_tests::wait::wait_for;
use rustix::process::Signal;
use serde_json::{Value, json};

const MIB: usize = 1 << 20;

/// The provisioner csi, and its blank volume db on n1, which has 2 MiB of sevens.
fn set_up(fleet: &mut Fleet, nodes: &[&str]) -> Result<()> {
    fleet.found_empty(nodes)?;
    wait_for("the feature level", SYNC_LIMIT, || add(fleet, "csi", "provisioner"))?;
    fleet.json("n1", "cluster lease 4s")?;
    must(fleet, "volume create db --size 2MiB --replicas n1 --blank --label by=csi")?;
    connect_any(&fleet.targets_of("db", &["n1"]), SYNC_LIMIT)?.write(0, &vec![7; 2 * MIB])
}

fn must(fleet: &Fleet, line: &str) -> Result<Value> {
    Ok(serde_json::from_str(&typed(fleet, "csi", &format!("{line} --json"))?.ok()?.stdout)?)
}

/// Waits until a volume is served, and compares each MiB with a byte.
fn holds(fleet: &Fleet, volume: &str, bytes: &[u8]) -> Result<()> {
    let mut link = connect_any(&fleet.targets_of(volume, &["n1", "n3"]), SYNC_LIMIT)?;
    ensure!(link.size() == (bytes.len() * MIB) as u64);
    for (at, byte) in bytes.iter().enumerate() {
        ensure!(link.read((at * MIB) as u64, MIB as u32)? == vec![*byte; MIB], "MiB {at} of {volume}");
    }
    Ok(())
}

/// Reads a stream up to a line that `is_it`. No line may be about the volume `other`.
fn sees(stream: &mut Remote, is_it: impl Fn(&Value) -> bool) -> Result<()> {
    for _ in 0..60 {
        let line = stream.reply()?;
        ensure!(line["ok"].is_object() && line["ok"]["name"] != "other", "{line}");
        if is_it(&line["ok"]) {
            return Ok(());
        }
    }
    anyhow::bail!("the change is not told")
}

#[test]
fn a_larger_clone_of_a_live_volume_is_finished_by_the_next_primary() {
    with_fleet("drivers_clone", |fleet| {
        set_up(fleet, &["n1", "n2", "n3"])?;
        let mut driver = Remote::connect(fleet, "n1", "csi")?;
        let mut request = json!({
            "op": "volume_create", "volume": "copy", "from": "db", "size": MIB, "replicas": ["n2", "n3"],
            "if_missing": true,
        });
        ensure!(driver.ask(request.clone())?["error"]["kind"] == "invalid");
        request["size"] = json!(3 * MIB);
        driver.must(request.clone())?;
        fleet.wait_whole("n1")?;
        fleet.end("n2", Signal::KILL)?;
        holds(fleet, "copy", &[7, 7, 0])?;
        driver.must(request)?;
        let copy = must(fleet, "volume show copy")?;
        ensure!(copy["blank"] == true && copy["owner"] == "csi", "{copy}");

        must(fleet, "volume formatted db")?;
        driver.must(
            json!({"op": "volume_create", "volume": "short", "from": "db", "size": 0, "replicas": ["n1"]}),
        )?;
        ensure!(must(fleet, "volume show short")?["blank"].is_null());
        must(fleet, "volume delete short")?;
        wait_for("the end of the jobs' snapshots", SYNC_LIMIT, || {
            let list = must(fleet, "snapshot list db")?.to_string();
            (!list.contains("clone-")).then_some(()).context(list)
        })
    });
}

#[test]
fn a_job_goes_on_from_its_record_unless_the_lineage_has_changed() {
    with_fleet("drivers_resume", |fleet| {
        set_up(fleet, &["n1"])?;
        add(fleet, "alice", "operator")?;
        let mut alice = Remote::connect(fleet, "n1", "alice")?;
        let source = must(fleet, "volume show db")?;
        for name in ["same", "forced"] {
            must(fleet, &format!("volume create {name} --size 2MiB"))?;
            let volume = must(fleet, &format!("volume show {name}"))?;
            let lineage = &(if name == "same" { &volume } else { &source })["lineage"];
            let job = json!({"volume": source["id"], "is_live": true, "done_bytes": MIB, "lineage": lineage});
            let fill = json!({"source": "1", "what": "a copy", "is_finished": false, "job": job});
            alice.must(json!({"op": "volume_fill", "volume": name, "id": volume["id"], "fill": fill}))?;
        }
        holds(fleet, "same", &[0, 7])?;
        holds(fleet, "forced", &[7, 7])
    });
}

#[test]
fn a_schedule_keeps_the_snapshot_that_a_clone_waits_for() {
    with_fleet("drivers_pruning", |fleet| {
        set_up(fleet, &["n1"])?;
        fleet.json("n1", "volume create copy --size 2MiB")?;
        let id = fleet.json("n1", "volume show copy")?["id"].take();
        fleet.json("n1", "volume demote copy")?;
        fleet.json("n1", "snapshot schedule db --keep 3x1s")?;
        let newest = |after: u64| {
            wait_for("a snapshot", SYNC_LIMIT, || {
                let points = fleet.json("n1", "snapshot list db")?["volumes"][0]["points"].take();
                items(&points)
                    .last()
                    .filter(|point| point["time"].as_u64() > Some(after))
                    .cloned()
                    .context("none")
            })
        };
        let point = newest(0)?;
        let source = must(fleet, "volume show db")?["id"].take();
        let job =
            json!({"volume": source, "point": point["id"], "is_live": false, "done_bytes": 0, "lineage": ""});
        let fill = json!({"source": "1", "what": "a copy", "is_finished": false, "job": job});
        let request = json!({"op": "volume_fill", "volume": "copy", "id": id, "fill": fill});
        status::ask::<Value>(&fleet.home("n1/admin.sock"), &request)?;
        newest(point["time"].as_u64().context("no time")? + 4)?;
        fleet.json("n1", "volume promote copy")?;
        holds(fleet, "copy", &[7, 7])
    });
}

#[test]
fn pinned_snapshots_outlive_their_volume_and_the_stream_tells_each_step() {
    with_fleet("drivers_retired", |fleet| {
        set_up(fleet, &["n1"])?;
        let mut stream = Remote::connect(fleet, "n1", "csi")?;
        let first = stream.must(json!({"op": "volume_watch", "labels": ["by=csi"]}))?;
        ensure!(first["change"] == "added" && first["blank"] == true, "{first}");
        for line in [
            "volume create other --size 1MiB",
            "snapshot create db@a --pin",
            "volume formatted db",
            "snapshot create db@b",
            "snapshot create db@c --pin",
        ] {
            must(fleet, line)?;
        }
        fleet.json("n1", "snapshot schedule db --keep 1x1d")?;
        let done = must(fleet, "volume delete db --keep-pinned")?;
        let old = done["volume"].as_str().context("no name")?;
        sees(&mut stream, |line| {
            line["change"] == "changed" && line["retired"] == "db" && line["name"] == old
        })?;
        for line in [
            "snapshot create OLD@d",
            "snapshot rollback OLD@a",
            "volume resize OLD --size 4MiB",
            "volume grant OLD --to n1",
            "snapshot schedule OLD --keep 1x1d",
            "volume create new --from OLD",
            "volume rename OLD --to new",
            "volume set OLD --snapshot-space none",
        ] {
            refused(&fleet.typed("n1", &line.replace("OLD", old))?, &["was deleted"])?;
        }
        ensure!(!fleet.typed("n1", "export")?.ok()?.stdout.contains(old));
        must(fleet, &format!("snapshot delete {old}@c"))?;
        let request = json!({"op": "volume_create", "volume": "db", "from": format!("{old}@a"), "size": 0});
        Remote::connect(fleet, "n1", "csi")?.must(request)?;
        // The copy waits, so that it still needs its source.
        fleet.json("n1", "demote db")?;
        for line in [format!("snapshot delete {old}@a"), format!("volume delete {old}")] {
            refused(&typed(fleet, "csi", &line)?, &["being copied to volume db"])?;
        }
        fleet.json("n1", "promote db")?;
        holds(fleet, "db", &[7, 7])?;
        must(fleet, &format!("snapshot delete {old}@a"))?;
        sees(&mut stream, |line| line["change"] == "gone" && line["id"] == first["id"])?;
        must(fleet, &format!("volume create db --from {old}@a --if-missing"))?;
        ensure!(must(fleet, "volume show db")?["blank"] == true, "the snapshot is of the blank volume");
        fleet.json("n1", "client remove csi")?;
        ensure!(
            (0..20).any(|_| stream.reply().is_ok_and(|line| line.is_null())),
            "the stream outlives its client"
        );
        Ok(())
    });
}

#[test]
fn yesterdays_file_deletes_no_volume_of_a_provisioner() {
    with_fleet("drivers_apply", |fleet| {
        set_up(fleet, &["n1"])?;
        let file = fleet.home("cluster.toml");
        std::fs::write(&file, "[volume.other]\nsize = '1MiB'\n")?;
        // The second run would find a volume without an owner, if the first had removed the provisioner.
        for _ in 0..2 {
            let report = fleet.json("n1", &format!("apply {} --delete --yes", file.display()))?;
            must(fleet, "volume show db")?;
            ensure!(report["spared"] == json!({"db": "csi"}), "{report}");
        }
        Ok(())
    });
}
