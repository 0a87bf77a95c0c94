//! Pools in directories, `--disk`, `--copies`, capacity and the restoring of copies, on one cluster. Pools on LVM are
//! tested in a guest.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use blkrepl_tests::cluster::{FAILOVER_LIMIT, SYNC_LIMIT};
use blkrepl_tests::files::{compare, make_random};
use blkrepl_tests::fleet::{Fleet, with_fleet};
use blkrepl_tests::proc;
use blkrepl_tests::verify::connect_any;
use blkrepl_tests::wait::wait_for;
use rustix::process::Signal;
use serde_json::Value;

const MIB: u64 = 1 << 20;

fn must(fleet: &Fleet, line: &str) -> Result<String> {
    Ok(fleet.ask("n1", &line.split(' ').collect::<Vec<_>>())?.ok()?.stdout)
}

fn refused(fleet: &Fleet, line: &str, words: &[&str]) -> Result<()> {
    proc::refused(&fleet.ask("n1", &line.split(' ').collect::<Vec<_>>())?, words)
}

fn json(fleet: &Fleet, line: &str) -> Result<Value> {
    Ok(serde_json::from_str(&must(fleet, &format!("{line} --json"))?)?)
}

/// Waits until exactly these nodes have a replica, all in sync. Returns where the replicas lie.
fn settled(fleet: &Fleet, volume: &str, nodes: &[&str]) -> Result<Vec<PathBuf>> {
    wait_for(&format!("{volume} on {nodes:?}"), SYNC_LIMIT, || {
        let shown = json(fleet, &format!("volume show {volume}"))?;
        let replicas = shown["replicas"].as_array().context("no replicas")?;
        ensure!(shown["in_sync"] == Value::from(nodes) && replicas.len() == nodes.len(), "{shown}");
        let path = |replica: &Value| replica["place"]["path"].as_str().map(PathBuf::from);
        replicas.iter().map(path).collect::<Option<_>>().context("a place is not known")
    })
}

fn gone(path: &Path) -> Result<()> {
    wait_for("a removal", FAILOVER_LIMIT, || {
        ensure!(!path.exists(), "{} is there", path.display());
        Ok(())
    })
}

/// Writes one MiB, and leaves the volume to the next client.
fn write(fleet: &Fleet, volume: &str, byte: u8) -> Result<()> {
    let mut client = connect_any(&fleet.targets_of(volume, &["n1"]), FAILOVER_LIMIT)?;
    client.write(0, &vec![byte; 1 << 20])?;
    client.flush()
}

fn delete(fleet: &Fleet, volume: &str) -> Result<String> {
    wait_for("the client to have left", FAILOVER_LIMIT, || must(fleet, &format!("volume delete {volume}")))
}

#[test]
fn nodes_make_and_remove_what_their_replicas_need() {
    with_fleet("pools", |fleet| {
        fleet.set_up("n1", &["init", "--name", "n1"])?.ok()?;
        fleet.serve("n1")?;
        fleet.join("n2", "n1", &[])?;
        fleet.join("n3", "n1", &[])?;
        fleet.wait_whole("n1")?;
        let pool = fleet.home("pool");
        adding(fleet, &pool).context("pool add")?;
        life_of_a_volume(fleet, &pool).context("life of a volume")?;
        a_node_away(fleet, &pool).context("a node away")?;
        restoring(fleet).context("restoring")?;
        disks(fleet).context("disks")
    });
}

fn adding(fleet: &Fleet, pool: &Path) -> Result<()> {
    let add = format!("pool add fast --on n1,n2 --dir {}", pool.display());
    wait_for("the feature level", FAILOVER_LIMIT, || refused(fleet, &add, &["n2: there is no directory"]))?;
    refused(fleet, "pool add fast --on n1 --dir srv", &["whole path"])?;
    refused(fleet, "pool add fast --on n1 --lvm vg0/a/b", &["vg0/thin"])?;
    refused(fleet, "volume create db --size 4MiB --pool fast", &["n1 has no pool fast"])?;
    ensure!(must(fleet, "pool list")?.contains("No pools"));
    fs::create_dir_all(pool.join("n3"))?;
    must(fleet, &format!("pool add fast --on n3 --dir {}/n3", pool.display()))?;
    must(fleet, &add)?;
    must(fleet, &add)?;
    let listed = json(fleet, "pool list")?;
    ensure!(listed[2]["node"] == "n3" && listed[2]["room"]["free_bytes"].as_u64() > Some(0), "{listed}");
    Ok(())
}

fn life_of_a_volume(fleet: &Fleet, pool: &Path) -> Result<()> {
    must(fleet, "volume create db --size 4MiB --replicas n1,n2")?;
    write(fleet, "db", 1)?;
    must(fleet, "volume resize db --size 8MiB")?;
    must(fleet, "volume add-replica db --on n3")?;
    let paths = settled(fleet, "db", &["n1", "n2", "n3"])?;
    ensure!(
        paths.iter().all(|path| path.starts_with(pool)) && !fleet.home("n1/db.data").exists(),
        "{paths:?}"
    );
    compare(&paths[0], &paths[2], 8 * MIB)?;
    wait_for("the figures", FAILOVER_LIMIT, || {
        let status = json(fleet, "status")?;
        let taken = status["volumes"][0]["replicas"][2]["place"]["taken_bytes"].as_u64().unwrap_or(0);
        let promised = &status["nodes"][2]["storage"][0]["room"]["promised_bytes"];
        ensure!((MIB..2 * MIB).contains(&taken) && *promised == 8 * MIB - taken, "{status}");
        Ok(())
    })?;
    let text = must(fleet, "status")?;
    ensure!(text.contains(&*paths[2].to_string_lossy()) && text.contains("PROMISED"), "{text}");
    refused(fleet, "pool remove fast --on n3", &["holds a replica of db"])?;
    for _twice in 0..2 {
        must(fleet, "volume remove-replica db --on n3")?;
        ensure!(!paths[2].exists());
        must(fleet, "volume add-replica db --on n3")?;
        compare(&paths[0], &paths[2], 8 * MIB)?;
    }
    // The nodes share a file system, so what they have promised decides.
    let free = json(fleet, "pool list")?[0]["room"]["free_bytes"].as_u64().context("no room")?;
    must(fleet, &format!("volume create big --size {}GiB --replicas n1", (free >> 30) + 16))?;
    finding(fleet, "overfill", "may overfill: n1", true)?;
    let said = must(fleet, "volume create two --size 4MiB --copies 2")?;
    settled(fleet, "two", &["n2", "n3"]).context(said)?;
    refused(fleet, "volume create four --size 4MiB --copies 4", &["4 copies need 4 data nodes"])?;
    ["big", "two"].iter().try_for_each(|volume| delete(fleet, volume).map(drop))?;
    finding(fleet, "overfill", "may overfill: n1", false)
}

/// Waits until a finding has begun once and, unless it `is_open`, has ended once. `status` and `check` agree.
fn finding(fleet: &Fleet, kind: &str, words: &str, is_open: bool) -> Result<()> {
    wait_for(kind, SYNC_LIMIT, || {
        let events = json(fleet, "events --cluster")?;
        let meant = events.as_array().into_iter().flatten().filter(|event| event["data"]["finding"] == kind);
        let told: Vec<bool> = meant.map(|event| event["kind"] == "resolved").collect();
        ensure!(told == [false, true][..if is_open { 1 } else { 2 }], "{told:?}");
        for view in ["status", "check"] {
            let shown = fleet.ask("n2", &[view])?.stdout;
            ensure!(shown.contains(words) == is_open, "{shown}");
        }
        Ok(())
    })
}

/// A node catches up on a deletion, a new volume with the same name and a growth, also if its pool comes late.
fn a_node_away(fleet: &mut Fleet, pool: &Path) -> Result<()> {
    let old = settled(fleet, "db", &["n1", "n2", "n3"])?;
    fleet.end("n3", Signal::TERM)?;
    ensure!(delete(fleet, "db")?.contains("removed when that node is back"));
    ensure!(!old[0].exists() && old[2].exists());
    must(fleet, "volume create db --size 4MiB --replicas n1,n3")?;
    must(fleet, "volume resize db --size 6MiB")?;
    write(fleet, "db", 2)?;
    let mark = pool.join("n3/.blkrepl-pool");
    let aside = fleet.home("mark");
    fs::rename(&mark, &aside)?;
    fleet.serve("n3")?;
    wait_for("the missing pool to be named", FAILOVER_LIMIT, || {
        let shown = must(fleet, "volume show db")?;
        ensure!(shown.contains("mount its file system"), "{shown}");
        Ok(())
    })?;
    finding(fleet, "pool_unusable", "pool unusable", true)?;
    fs::rename(&aside, &mark)?;
    let new = settled(fleet, "db", &["n1", "n3"])?;
    compare(&new[0], &new[1], 6 * MIB)?;
    gone(&old[2])?;
    finding(fleet, "pool_unusable", "pool unusable", false)
}

fn restoring(fleet: &mut Fleet) -> Result<()> {
    must(fleet, "volume create stays --size 4MiB --replicas n1,n3")?;
    settled(fleet, "stays", &["n1", "n3"])?;
    must(fleet, "volume create everywhere --size 4MiB --replicas n1,n2,n3")?;
    settled(fleet, "everywhere", &["n1", "n2", "n3"])?;
    must(fleet, "volume set everywhere --restore-after 5s")?;
    must(fleet, "volume set db --restore-after 5s")?;
    ensure!(json(fleet, "volume show db")?["restore_after_s"] == 5);
    let before = settled(fleet, "db", &["n1", "n3"])?;
    fleet.end("n3", Signal::KILL)?;
    let after = settled(fleet, "db", &["n1", "n2"])?;
    compare(&after[0], &after[1], 6 * MIB)?;
    wait_for("the history to tell of a copy that no node can take", FAILOVER_LIMIT, || {
        let history = must(fleet, "events --cluster")?;
        ensure!(history.contains("cannot be restored yet"), "{history}");
        Ok(())
    })?;
    fleet.serve("n3")?;
    gone(&before[1])?;
    settled(fleet, "everywhere", &["n1", "n2", "n3"])?;
    delete(fleet, "everywhere")?;
    settled(fleet, "stays", &["n1", "n3"])?;
    must(fleet, "volume set db --restore-after never")?;
    ensure!(json(fleet, "volume show db")?["restore_after_s"].is_null());
    Ok(())
}

fn disks(fleet: &Fleet) -> Result<()> {
    let [one, two, three] = ["one.img", "two.img", "three.img"].map(|name| fleet.home(name));
    let [at_one, at_two, at_three] = [&one, &two, &three].map(|path| path.display());
    refused(
        fleet,
        &format!("volume create own --size 4MiB --replicas n1 --disk n2:{at_two}"),
        &["gets no replica"],
    )?;
    must(fleet, &format!("volume create own --size 4MiB --replicas n1 --disk n1:{at_one}"))?;
    write(fleet, "own", 3)?;
    fs::write(&three, "precious")?;
    let add = format!("volume add-replica own --on n3 --disk n3:{at_three}");
    refused(fleet, &add, &["may hold data", &format!("--disk n3:{at_three} --overwrite")])?;
    ensure!(fs::read(&three)? == b"precious");
    must(fleet, &format!("{add} --overwrite"))?;
    ensure!(settled(fleet, "own", &["n1", "n3"])? == [one.as_path(), &three]);
    let image = fleet.home("adopted.img");
    make_random(&image, MIB, 7)?;
    must(fleet, &format!("volume create adopted --adopt n1:{} --replicas n1,n2", image.display()))?;
    let copy = settled(fleet, "adopted", &["n1", "n2"])?.swap_remove(1);
    ensure!(copy.starts_with(fleet.home("pool")), "{}", copy.display());
    compare(&image, &copy, MIB)?;
    delete(fleet, "adopted")?;
    refused(fleet, &format!("node replace n3 --by n2 --disk n2:{at_two}"), &["VOLUME=NODE:PATH"])?;
    must(fleet, &format!("node replace n3 --by n2 --disk own=n2:{at_two}"))?;
    ensure!(settled(fleet, "own", &["n1", "n2"])? == [one.as_path(), &two]);
    ["own", "db", "stays"].iter().try_for_each(|volume| delete(fleet, volume).map(drop))?;
    [&two, &three].iter().try_for_each(|other| compare(&one, other, 4 * MIB)).context("named files stay")?;
    let left = fs::read_dir(fleet.home("pool"))?.chain(fs::read_dir(fleet.home("pool/n3"))?);
    let left: Vec<_> = left.flatten().filter(|entry| entry.path().extension().is_some()).collect();
    ensure!(left.is_empty(), "{left:?}");
    must(fleet, "pool remove fast")?;
    refused(fleet, "pool remove fast", &["no such pool"])
}
