//! Jobs go on without their commands and their first leader, and volumes reach their wishes.

use std::fs;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use blkrepl_tests::binary::blkrepl;
use blkrepl_tests::cluster::{COMMAND_LIMIT, FAILOVER_LIMIT, SYNC_LIMIT};
use blkrepl_tests::fleet::{Fleet, with_fleet};
use blkrepl_tests::proc::{Finished, Proc, refused, run_signalled};
use blkrepl_tests::status::{self, VolumeStatus, items, text};
use blkrepl_tests::verify::connect_any;
use blkrepl_tests::wait::{wait_for, wait_until};
use rustix::process::Signal;
use serde_json::{Value, json};

const NODES: [&str; 3] = ["n1", "n2", "n3"];
/// The flags of a volume whose client may use the socket of any node, and whose replicas outlast a busy machine.
const VOLUME: &str = "--size 1MiB --sharing shared --peer-timeout 3s";

fn found(fleet: &mut Fleet) -> Result<()> {
    fleet.found_empty(&NODES)?;
    fleet.json("n1", "cluster lease 4s").map(drop)
}

fn must(fleet: &Fleet, node: &str, line: &str) -> Result<Value> {
    wait_for(line, FAILOVER_LIMIT, || fleet.json(node, line))
}

fn last_job(fleet: &Fleet) -> Result<Value> {
    let all = status::ask::<Value>(&fleet.home("n3/admin.sock"), &json!({"op": "jobs"}))?;
    Ok(items(&all).last().cloned().unwrap_or_default())
}

/// Types a command on n3, and sends it a signal as soon as its job runs.
fn interrupt(fleet: &Fleet, line: &str, signal: Signal) -> Result<Finished> {
    let mut command = Command::new(blkrepl()?);
    command.arg("--admin").arg(fleet.home("n3/admin.sock")).args(line.split(' '));
    let mut signal = Some(signal);
    let runs = || last_job(fleet).is_ok_and(|job| job["state"] == "running");
    let ended = run_signalled(&mut command, COMMAND_LIMIT, || signal.take_if(|_| runs()))?;
    ensure!(signal.is_none(), "no job has run: {}", ended.text());
    Ok(ended)
}

fn leader(fleet: &Fleet) -> Result<String> {
    wait_for("a leader", FAILOVER_LIMIT, || {
        let leader = fleet.status("n3")?.more["leader"].as_str().map(String::from);
        leader.filter(|node| fleet.running.contains_key(node)).context("there is none")
    })
}

fn restart(fleet: &mut Fleet, node: &str) -> Result<()> {
    fleet.end(node, Signal::KILL).and_then(|()| fleet.serve(node))
}

/// Waits until the last job is done, and all replicas are in sync.
fn wait_done(fleet: &Fleet, command: &str) -> Result<()> {
    wait_for(command, SYNC_LIMIT, || {
        let job = last_job(fleet)?;
        ensure!(job["command"] == command && job["state"] == "done", "{job}");
        fleet.status("n3")?.volumes.iter().try_for_each(VolumeStatus::all_in_sync)
    })
}

/// Sends the request of a command only once, as a command does that is killed at once.
fn begin(fleet: &Fleet, request: &Value) -> Result<()> {
    let reply =
        wait_for("a job", FAILOVER_LIMIT, || status::ask::<Value>(&fleet.home("n3/admin.sock"), request))?;
    ensure!(reply["again"] == true && reply["job"]["id"].is_u64(), "{reply}");
    Ok(())
}

/// Kills the leader during a job that cannot finish before `release`.
fn outlive(fleet: &mut Fleet, command: &str, release: impl FnOnce(&mut Fleet) -> Result<()>) -> Result<()> {
    restart(fleet, &leader(fleet)?)?;
    let job = wait_for("the list of jobs", FAILOVER_LIMIT, || last_job(fleet))?;
    ensure!(job["state"] == "running" || job["state"] == "stuck", "{job}");
    release(fleet)?;
    wait_done(fleet, command)
}

/// Kills the leader just after a job has begun that nothing can hold up.
fn outrun(fleet: &mut Fleet, command: &str, request: &Value) -> Result<()> {
    let leader = leader(fleet)?;
    begin(fleet, request)?;
    restart(fleet, &leader)?;
    wait_done(fleet, command)
}

/// Promotes a member that has not restarted.
fn promote(fleet: &Fleet) -> Result<()> {
    wait_for("a promotion", FAILOVER_LIMIT, || {
        NODES
            .iter()
            .find_map(|node| fleet.json(node, "volume promote db").ok())
            .context("all refuse")
            .map(drop)
    })
}

fn lies_on(fleet: &Fleet, volume: &str, nodes: &[&str]) -> Result<()> {
    wait_for("the members", SYNC_LIMIT, || {
        let status = fleet.status("n3")?;
        ensure!(status.volume(volume)?.in_sync == nodes, "{:?}", status.volume(volume));
        Ok(())
    })
}

fn has_finding(fleet: &Fleet, kind: &str, words: &str) -> Result<()> {
    wait_for(kind, SYNC_LIMIT, || {
        let findings = &fleet.status("n3")?.more["health"]["findings"];
        let is_it = |it: &Value| it["kind"] == kind && text(&it["text"]).contains(words);
        ensure!(items(findings).iter().any(is_it), "{findings}");
        Ok(())
    })
}

#[test]
fn an_undrain_ends_the_emptying_of_its_node_unless_it_follows_the_drain_of_a_reboot() {
    with_fleet("jobs_undrain", |fleet| {
        found(fleet)?;
        fleet.json("n1", &format!("volume create db {VOLUME} --replicas n1,n2"))?;
        lies_on(fleet, "db", &["n1", "n2"])?;
        // Nothing can be copied from a demoted volume.
        must(fleet, "n3", "volume demote db")?;
        for is_rebooted in [false, true] {
            begin(fleet, &json!({"op": "node_empty", "node": "n2"}))?;
            if is_rebooted {
                must(fleet, "n3", "node drain n2")?;
            }
            must(fleet, "n3", "node undrain n2")?;
            let jobs = fleet.json("n3", "job list")?;
            let job = items(&jobs).iter().rfind(|job| job["command"] == "node empty n2").context("no job")?;
            ensure!((job["state"] != "cancelled") == is_rebooted, "{jobs}");
            ensure!((fleet.json("n3", "node show n2")?["duty"] == "drained") == is_rebooted);
        }
        Ok(())
    });
}

#[test]
fn jobs_that_move_replicas_outlive_their_commands_and_the_leader() {
    with_fleet("jobs_move", |fleet| {
        found(fleet)?;
        for pool in ["slow", "fast"] {
            fs::create_dir(fleet.home(pool))?;
            fleet
                .json("n1", &format!("pool add {pool} --on n1,n2,n3 --dir {}", fleet.home(pool).display()))?;
        }
        let pools = fleet.json("n1", "pool list")?;
        ensure!(items(&pools).iter().all(|pool| pool["file_system"].is_u64()), "{pools}");
        fleet.json("n1", &format!("volume create db {VOLUME} --replicas n1,n2 --pool slow"))?;
        lies_on(fleet, "db", &["n1", "n2"])?;
        connect_any(&fleet.targets_of("db", &NODES), FAILOVER_LIMIT)?.write(0, &[7; 4096])?;

        // Nothing can be copied from a demoted volume.
        for (line, request) in [
            ("node empty n2", json!({"op": "node_empty", "node": "n2"})),
            ("pool empty slow --into fast", json!({"op": "pool_empty", "pool": "slow", "into": "fast"})),
        ] {
            fleet.json("n3", "node undrain n2")?;
            must(fleet, "n3", "volume demote db")?;
            begin(fleet, &request)?;
            outlive(fleet, line, |fleet| promote(fleet))?;
        }
        must(fleet, "n3", &format!("volume create later {VOLUME} --copies 2"))?;
        ensure!(
            fleet.json("n3", "volume show later")?["wish"]["pool"] == "fast",
            "an export would lack the pool"
        );
        must(fleet, "n3", "volume delete later --yes")?;
        let shown = fleet.json("n3", "volume show db")?;
        ensure!(shown["wish"]["copies"] == 2 && shown["wish"]["pool"] == "fast", "{shown}");
        let said = fleet.typed("n3", "rebalance --dry-run")?.ok()?.stdout;
        ensure!(said.contains("because emptied: pool slow of n1"), "{said}");
        must(fleet, "n3", &format!("pool add slow --on n1,n2,n3 --dir {}", fleet.home("slow").display()))?;
        for name in ["a", "b", "c"] {
            must(fleet, "n3", &format!("volume create {name} {VOLUME} --replicas n1,n3 --pool slow"))?;
            lies_on(fleet, name, &["n1", "n3"])?;
        }
        outrun(fleet, "rebalance", &json!({"op": "rebalance"}))?;
        let status = fleet.status("n3")?;
        let on_n2 = status.volumes.iter().filter(|it| it.name != "db" && it.replica("n2").is_ok());
        ensure!(on_n2.count() > 0, "n2 has got no replica");

        let leader = leader(fleet)?;
        must(
            fleet,
            "n3",
            "volume create copy --from db --replicas n1,n3 --pool slow --sharing shared --no-wait",
        )?;
        restart(fleet, &leader)?;
        wait_done(fleet, "volume create copy --from db")?;
        for name in ["db", "copy"] {
            ensure!(
                connect_any(&fleet.targets_of(name, &NODES), FAILOVER_LIMIT)?.read(0, 4096)? == [7; 4096]
            );
        }
        Ok(())
    });
}

#[test]
fn jobs_that_take_a_node_out_outlive_their_commands_and_the_leader() {
    with_fleet("jobs_nodes", |fleet| {
        found(fleet)?;
        fleet.json("n1", &format!("volume create db {VOLUME} --replicas n1,n2"))?;
        lies_on(fleet, "db", &["n1", "n2"])?;
        connect_any(&fleet.targets_of("db", &NODES), FAILOVER_LIMIT)?.write(0, &[7; 4096])?;
        fleet.end("n2", Signal::TERM)?;
        lies_on(fleet, "db", &["n1"])?;
        must(fleet, "n3", "node undrain n1")?;
        interrupt(fleet, "node drain n1 --force", Signal::KILL)?;
        outlive(fleet, "node drain n1", |fleet| fleet.serve("n2"))?;
        ensure!(fleet.status("n3")?.volume("db")?.primary.as_deref() == Some("n2"));
        must(fleet, "n3", "node undrain n1")?;

        fleet.join("n4", "n1", &[])?;
        fleet.end("n4", Signal::TERM)?;
        interrupt(fleet, "node replace n2 --by n4 --as-file", Signal::KILL)?;
        refused(&fleet.typed("n3", "node remove n4 --dry-run")?, &["copies replicas to n4"])?;
        wait_for("n2 to leave", FAILOVER_LIMIT, || {
            refused(&fleet.typed("n3", "node add n2 --if-missing")?, &["is leaving"])
        })?;
        must(fleet, "n3", "node undrain n2")?;
        ensure!(last_job(fleet)?["state"] == "cancelled", "n2 is still being removed");
        wait_for("the move to be given up", FAILOVER_LIMIT, || {
            ensure!(fleet.status("n3")?.volume("db")?.replicas.len() == 2);
            Ok(())
        })?;
        // For two seconds, n3 takes this command for the killed one, and tells it of the cancellation.
        wait_for("a new job", FAILOVER_LIMIT, || {
            interrupt(fleet, "node replace n2 --by n4 --as-file", Signal::HUP)
        })?;
        outlive(fleet, "node replace n2 --by n4 --as-file", |fleet| fleet.serve("n4"))?;
        lies_on(fleet, "db", &["n1", "n4"])?;
        fleet.end("n2", Signal::KILL)?;
        outrun(fleet, "node remove n1", &json!({"op": "node_remove", "node": "n1"}))?;
        lies_on(fleet, "db", &["n4"])?;
        ensure!(connect_any(&fleet.targets_of("db", &["n4"]), FAILOVER_LIMIT)?.read(0, 4096)? == [7; 4096]);
        Ok(())
    });
}

#[test]
fn ctrl_c_cancels_a_job_and_health_warns_of_one_that_is_stuck() {
    with_fleet("jobs_cancel", |fleet| {
        found(fleet)?;
        fleet.json("n1", &format!("volume create db {VOLUME} --replicas n1,n2"))?;
        lies_on(fleet, "db", &["n1", "n2"])?;
        fleet.end("n2", Signal::TERM)?;
        lies_on(fleet, "db", &["n1"])?;
        must(fleet, "n3", "node undrain n1")?;
        let ended = interrupt(fleet, "node drain n1 --force", Signal::INT)?;
        ensure!(ended.stderr.contains("job 1 is cancelled"), "{}", ended.text());
        refused(&fleet.typed("n1", "job watch 1")?, &["job 1 was cancelled by"])?;

        fleet.json("n1", "volume demote db")?;
        begin(fleet, &json!({"op": "node_empty", "node": "n2"}))?;
        has_finding(fleet, "job_stuck", "job 2, `node empty n2`, is stuck")?;
        ensure!(fleet.typed("n1", "status")?.stdout.contains("node empty n2"));
        fleet.json("n1", "job cancel 2")?;
        let states =
            Vec::from_iter(items(&fleet.json("n1", "job list")?).iter().map(|job| job["state"].clone()));
        ensure!(states == ["cancelled"; 2], "{states:?}");
        refused(&fleet.typed("n1", "job cancel 3")?, &["no job 3"])?;

        promote(fleet)?;
        must(fleet, "n1", "node undrain n2")?;
        begin(fleet, &json!({"op": "node_drain", "node": "n1", "force": true}))?;
        let mut command = Command::new(blkrepl()?);
        command.arg("--admin").arg(fleet.home("n1/admin.sock")).args(["node", "drain", "n1", "--force"]);
        let mut start = || {
            let process = Proc::spawn("blkrepl", &mut command, &fleet.home("command.log"))?;
            wait_until("its first line", COMMAND_LIMIT, || !process.output().is_empty()).map(|()| process)
        };
        let mut second = start()?;
        second.end(Signal::INT, COMMAND_LIMIT)?;
        ensure!(second.output().contains("job 3 goes on"), "{}", second.output());

        // A command that is suspended for longer than the node remembers it does not undo the cancellation.
        let mut third = start()?;
        third.signal(Signal::STOP)?;
        std::thread::sleep(Duration::from_secs(1));
        fleet.json("n1", "job cancel 3")?;
        std::thread::sleep(Duration::from_secs(2));
        third.signal(Signal::CONT)?;
        ensure!(!third.wait(COMMAND_LIMIT)?.success() && last_job(fleet)?["id"] == 3, "{}", third.output());
        Ok(())
    });
}

#[test]
fn a_command_that_nobody_reads_leaves_its_job_running_at_an_obstacle() {
    with_fleet("jobs_unread", |fleet| {
        found(fleet)?;
        fleet.json("n1", &format!("volume create db {VOLUME} --replicas n1,n2"))?;
        lies_on(fleet, "db", &["n1", "n2"])?;
        fleet.json("n1", "volume demote db")?;
        let (reader, writer) = std::io::pipe()?;
        drop(reader);
        let mut command = Command::new(blkrepl()?);
        command.arg("--admin").arg(fleet.home("n3/admin.sock")).args(["node", "empty", "n2"]);
        let mut child = command.stdout(writer.try_clone()?).stderr(writer).spawn()?;
        let stuck = has_finding(fleet, "job_stuck", "`node empty n2`, is stuck");
        child.kill()?;
        child.wait()?;
        stuck?;
        promote(fleet)?;
        wait_done(fleet, "node empty n2")
    });
}

#[test]
fn a_volume_gets_its_missing_copy_and_an_emptied_node_gets_none() {
    with_fleet("wishes", |fleet| {
        found(fleet)?;
        fleet.wait_whole("n1")?;
        fleet.json("n1", "node drain n2")?;
        for line in ["node drain n3 --dry-run", "node drain n3"] {
            refused(&fleet.typed("n1", line)?, &["the drained n2 stops too", "Nothing was changed"])?;
        }
        fleet.json("n1", "node undrain n2")?;
        fleet.json("n1", "node empty n3")?;
        let named = format!("volume create db {VOLUME} --replicas n1,n3");
        refused(&fleet.typed("n1", &named)?, &["n3 was emptied", "node undrain n3"])?;
        fleet.end("n2", Signal::TERM)?;
        let create = format!("volume create db {VOLUME} --copies 2");
        must(fleet, "n1", "node undrain n1")?;
        refused(&fleet.typed("n1", &create)?, &["n2 does not answer"])?;
        fleet.json("n1", &format!("{create} --min-copies 1"))?;
        fleet.json("n1", &format!("{create} --min-copies 1 --if-missing"))?;
        refused(&fleet.typed("n1", "volume add-replica db --on n3")?, &["n3 was emptied"])?;
        has_finding(fleet, "copies_missing", "has 1 of its 2 copies")?;
        wait_for("`why` to tell what the copy waits for", FAILOVER_LIMIT, || {
            let said = must(fleet, "n1", "why db")?.to_string();
            ensure!(said.contains("no other data node can take a replica"), "{said}");
            Ok(())
        })?;
        refused(&fleet.typed("n1", "node drain n1 --force --dry-run")?, &["no other node can serve db"])?;
        let file = fleet.home("cluster.toml");
        fs::write(&file, fleet.typed("n1", "export")?.ok()?.stdout)?;
        ensure!(fs::read_to_string(&file)?.contains("copies = 2"));
        fleet.json("n1", "volume set db --copies 1")?;
        ensure!(fleet.json("n1", "volume show db")?["wish"]["copies"] == 1);
        let apply = format!("apply {}", file.display());
        ensure!(fleet.json("n1", &apply)?["applied"] == true);
        fleet.serve("n2")?;
        lies_on(fleet, "db", &["n1", "n2"])?;
        ensure!(fleet.typed("n1", "export")?.ok()?.stdout == fs::read_to_string(&file)?);
        ensure!(fleet.json("n1", &apply)?["changes"] == json!([]));
        refused(&fleet.typed("n1", "volume set db --copies 1")?, &["has 2 replicas", "remove-replica"])?;
        fleet.json("n1", "volume set db --copies 3")?;
        let said = fleet.typed("n1", "volume remove-replica db --on n2 --dry-run")?.ok()?.stdout;
        ensure!(said.contains("keeps only 2 copies") && said.contains("--copies 3"), "{said}");
        Ok(())
    });
}

#[test]
fn a_removal_warns_of_the_feature_level_and_takes_no_later_node_of_its_name_for_the_same() {
    with_fleet("jobs_names", |fleet| {
        fleet.set_up("n1", &["init", "--name", "n1"])?.ok()?;
        let config = fleet.home("n1/node.toml");
        let text = fs::read_to_string(&config)?;
        fs::write(&config, text.replace("[node]", "[node]\nfeature_level_max = 12"))?;
        fleet.serve("n1")?;
        fleet.wait_part("n1")?;
        ["n2", "n3"].iter().try_for_each(|node| fleet.join(node, "n1", &[]))?;
        fleet.wait_whole("n1")?;
        for (node, holds_level) in [("n1", true), ("n2", false)] {
            let said = must(fleet, "n3", &format!("node remove {node} --dry-run"))?.to_string();
            ensure!(said.contains("feature level") == holds_level, "{said}");
        }

        fs::write(&config, text)?;
        restart(fleet, "n1")?;
        wait_for("the level", SYNC_LIMIT, || {
            ensure!(fleet.status("n3")?.more["feature_level"] != 12);
            Ok(())
        })?;
        for _ in 0..2 {
            fleet.json("n3", "node remove n2")?;
            ensure!(fleet.status("n3")?.nodes.len() == 2, "n2 is still there");
            fleet.destroy("n2")?;
            fleet.join("n2", "n1", &[])?;
        }

        // A drain that has ended does not mean that the node may stop now.
        fleet.wait_whole("n1")?;
        fleet.json("n3", &format!("volume create db {VOLUME} --replicas n3"))?;
        fleet.json("n3", "node drain n1")?;
        let watch = format!("job watch {}", last_job(fleet)?["id"]);
        fleet.json("n3", &watch)?;
        fleet.end("n2", Signal::KILL)?;
        wait_for("the warning", FAILOVER_LIMIT, || refused(&fleet.typed("n3", &watch)?, &["do not stop n1"]))
    });
}
