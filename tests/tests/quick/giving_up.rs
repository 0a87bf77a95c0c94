//! Commands that give up a copy of a volume: they judge first, tell what they would do, and are done when they end.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;

use anyhow::{Result, ensure};
use blkrepl_tests::cluster::SYNC_LIMIT;
use blkrepl_tests::fleet::{Fleet, VOLUME, volumes, with_fleet};
use blkrepl_tests::neighbours::NEIGHBOURS;
use blkrepl_tests::proc::{Finished, refused};
use blkrepl_tests::wait::wait_for;
use blkrepl_tests::{ClusterOptions, with_cluster};
use rustix::process::Signal;

fn ask(fleet: &Fleet, line: &str) -> Result<Finished> {
    fleet.ask("wit3", &line.split(' ').collect::<Vec<_>>())
}

fn copies_on(fleet: &Fleet, node: &str) -> usize {
    volumes().filter(|(name, _)| fleet.home(node).join(format!("{name}.data")).exists()).count()
}

#[test]
fn while_copies_differ_none_is_given_up_without_a_flag() {
    with_fleet("differing_copies", |fleet| {
        fleet.found_three()?;
        // Checksums would heal the difference.
        ask(fleet, &format!("volume set {VOLUME} --checksums off"))?.ok()?;
        fleet.join("db4", "db1", &[])?;
        let wrong = File::options().write(true).open(fleet.home("db1").join(format!("{VOLUME}.data")))?;
        wrong.write_all_at(&[0xbd; 8192], 0)?;
        wrong.sync_all()?;
        ensure!(ask(fleet, &format!("volume verify {VOLUME}"))?.code() == 1, "no difference is found");
        let remove = format!("volume remove-replica {VOLUME} --on db2");
        for line in ["node replace db2 --by db4", "node remove db2", "node remove db2 --dry-run", &remove] {
            refused(&ask(fleet, line)?, &[VOLUME, "8 KiB different", "--discard-differing"])?;
        }
        ensure!(
            (copies_on(fleet, "db2"), copies_on(fleet, "db4")) == (3, 0),
            "a refused command did its work"
        );

        refused(&fleet.ask("db2", &["volume", "recreate", VOLUME, "--compare"])?, &["--discard-differing"])?;
        refused(&ask(fleet, &format!("volume add-replica {VOLUME} --on db4"))?, &["--copy-differing"])?;

        ask(fleet, &format!("volume remove-replica {} --on db2", NEIGHBOURS[1].0))?.ok()?;
        ask(fleet, "node replace db2 --by db4 --discard-differing")?.ok()?;
        ensure!(copies_on(fleet, "db4") == 2, "db4 has {} copies", copies_on(fleet, "db4"));
        Ok(())
    });
}

#[test]
fn a_dry_run_tells_the_whole_plan_and_changes_nothing() {
    with_fleet("dry_runs", |fleet| {
        fleet.found_three()?;
        let epochs = |fleet: &Fleet| -> Result<Vec<u64>> {
            Ok(fleet.status("wit3")?.volumes.iter().map(|volume| volume.epoch).collect())
        };
        let before = epochs(fleet)?;
        let moved = NEIGHBOURS[0].0;
        let plan = ask(fleet, "node remove db2 --dry-run")?.ok()?.stdout;
        let line =
            plan.lines().find(|line| line.starts_with(&format!("volume {moved} ("))).unwrap_or_default();
        ensure!(
            line.contains("last written 2") && line.contains("would move to db1, and would lose"),
            "{plan}"
        );
        ensure!(plan.matches("left: db1").count() == 3 && plan.contains("db2 would leave"), "{plan}");
        let plan = ask(fleet, &format!("volume delete {VOLUME} --dry-run"))?.ok()?.stdout;
        ensure!(plan.contains("MiB, empty) would be deleted on db1, db2"), "{plan}");
        ask(fleet, &format!("volume remove-replica {VOLUME} --on db1 --dry-run"))?.ok()?;
        ensure!(epochs(fleet)? == before && copies_on(fleet, "db2") == 3, "a dry run has changed something");
        Ok(())
    });
}

#[test]
fn what_was_given_up_can_be_made_again_at_once() {
    with_fleet("made_again", |fleet| {
        fleet.found_three()?;
        for _ in 0..5 {
            // What follows a creation meets the epoch in which the second replica joins.
            let create = "volume create x --size 1MiB";
            let delete = "volume delete x";
            for line in [create, delete, create, "volume set x --peer-timeout 5000", delete] {
                ask(fleet, line)?.ok()?;
            }
            ask(fleet, create)?.ok()?;
            for _ in 0..2 {
                ask(fleet, "volume add-replica x --on db2")?.ok()?;
                ask(fleet, "volume remove-replica x --on db2")?.ok()?;
                ensure!(!fleet.home("db2").join("x.data").exists(), "the removed replica is still there");
            }
            ask(fleet, delete)?.ok()?;
            ensure!(!fleet.home("db1").join("x.data").exists(), "the deleted volume is still there");
        }
        Ok(())
    });
}

#[test]
fn a_node_that_was_away_removes_its_own_files_of_deleted_volumes_but_not_a_last_copy() {
    with_fleet("deleted_while_away", |fleet| {
        fleet.found_three()?;
        let home = fleet.home("db2");
        let content = vec![0xbd; 1 << 20];
        let adopted = home.with_file_name("adopted.img");
        fs::write(&adopted, &content)?;
        ask(fleet, &format!("volume create x-adopted --adopt db2:{}", adopted.display()))?.ok()?;
        ask(fleet, "volume create x-lost --size 1MiB --replicas db2")?.ok()?;
        for name in ["x-plain", "x-replaced", "x-again"] {
            ask(fleet, &format!("volume create {name} --size 1MiB --checksums on"))?.ok()?;
        }
        fleet.wait_whole("wit3")?;
        ask(fleet, "move x-adopted --to db1")?.ok()?;
        fleet.end("db2", Signal::TERM)?;
        fs::remove_file(home.join("x-replaced.data"))?;
        fs::write(home.join("x-replaced.data"), &content)?;

        for name in ["x-adopted", "x-plain", "x-replaced", "x-again"] {
            let deleted =
                wait_for("a leader", SYNC_LIMIT, || ask(fleet, &format!("volume delete {name}"))?.ok())?;
            ensure!(
                deleted.stdout.contains("on db2 is removed when that node is back"),
                "{}",
                deleted.stdout
            );
        }
        let told = ask(fleet, "volume delete x-lost --lost")?.ok()?.stdout;
        ensure!(told.contains("its files stay on db2"), "{told}");
        ask(fleet, "volume create x-again --size 2MiB --replicas db1,db2")?.ok()?;
        fleet.serve("db2")?;
        fleet.wait_whole("wit3")?;
        wait_for("db2 to tidy up", SYNC_LIMIT, || {
            let names = fs::read_dir(&home)?.flatten().flat_map(|entry| entry.file_name().into_string());
            let is_gone =
                |name: &String| ["x-adopted", "x-plain", "x-replaced"].iter().any(|x| name.starts_with(x));
            let left = Vec::from_iter(names.filter(is_gone));
            ensure!(left == ["x-replaced.data"], "db2 has {left:?}");
            Ok(())
        })?;
        ensure!(fs::read(&adopted)? == content && home.join("x-lost.data").exists(), "a file is gone");
        ask(fleet, &format!("volume create x-adopted --adopt db2:{}", adopted.display()))?.ok().map(drop)
    });
}

#[test]
fn the_files_of_a_deleted_volume_go_when_their_file_system_is_mounted_late() {
    with_fleet("deleted_and_late", |fleet| {
        fleet.found_three()?;
        let home = fleet.home("db2");
        let keys = ["data", "meta"];
        let mount = home.with_file_name("mount");
        let aside = home.with_file_name("aside");
        fs::create_dir(&mount)?;
        let sections = keys.map(|key| format!("\n[volume.{key}]\n{key} = '{}/{key}'\n", mount.display()));
        fs::write(home.join("node.toml"), fs::read_to_string(home.join("node.toml"))? + &sections.concat())?;
        fleet.end("db2", Signal::TERM)?;
        fleet.serve("db2")?;
        fleet.wait_whole("db1")?;
        for name in keys {
            ask(fleet, &format!("volume create {name} --size 1MiB"))?.ok()?;
        }
        fleet.wait_whole("wit3")?;
        fleet.end("db2", Signal::TERM)?;
        for name in keys {
            wait_for("a leader", SYNC_LIMIT, || ask(fleet, &format!("volume delete {name}"))?.ok())?;
        }
        fs::rename(&mount, &aside)?;
        fs::create_dir(&mount)?;
        fleet.serve("db2")?;
        wait_for("db2 to miss both files", SYNC_LIMIT, || {
            let told = fleet.ask("db2", &["events", "--local"])?.ok()?.stdout;
            ensure!(told.matches("mount its file system").count() == 2, "{told}");
            Ok(())
        })?;
        fs::rename(&aside, &mount)?;
        wait_for("db2 to tidy up", SYNC_LIMIT, || {
            let at_home = ["data.meta", "meta.data"].iter().any(|name| home.join(name).exists());
            ensure!(!at_home && fs::read_dir(&mount)?.next().is_none(), "files are left");
            Ok(())
        })
    });
}

#[test]
fn a_replica_that_was_removed_while_its_node_was_away_goes_unless_it_may_be_the_last_copy() {
    with_fleet("removed_while_away", |fleet| {
        fleet.found_three()?;
        let data = fleet.home("db2").join(format!("{VOLUME}.data"));
        fleet.end("db2", Signal::TERM)?;
        wait_for("a leader", SYNC_LIMIT, || {
            ask(fleet, &format!("volume remove-replica {VOLUME} --on db2"))?.ok()
        })?;
        // The disk of db1 is missing when db2 returns.
        let only = fleet.home("db1").join(format!("{VOLUME}.data"));
        let aside = fleet.home("aside");
        fleet.end("db1", Signal::TERM)?;
        fs::rename(&only, &aside)?;
        ["db1", "db2"].into_iter().try_for_each(|node| fleet.serve(node))?;
        wait_for("db2 to keep its copy", SYNC_LIMIT, || {
            let events = fleet.ask("db2", &["events", "--local"])?.ok()?.stdout;
            ensure!(events.contains("may be the last copy"), "{events}");
            Ok(())
        })?;
        let examined = fleet.ask("db2", &["doctor"])?.stdout;
        ensure!(data.exists() && examined.contains(&data.display().to_string()), "{examined}");

        fleet.end("db1", Signal::TERM)?;
        fs::rename(&aside, &only)?;
        fleet.serve("db1")?;
        wait_for("db2 to remove its copy", SYNC_LIMIT, || {
            ensure!(!data.exists(), "it is still there");
            Ok(())
        })?;
        ask(fleet, &format!("volume add-replica {VOLUME} --on db2"))?.ok()?;
        let examined = fleet.ask("db2", &["doctor"])?.stdout;
        ensure!(!examined.contains("no longer has"), "{examined}");
        fleet.compare("db1", "db2")
    });
}

#[test]
fn delete_names_the_node_that_keeps_the_files_of_a_replica_that_it_cannot_open() {
    let options = ClusterOptions { neighbours: false, ..ClusterOptions::sized(4 << 20).long_lease() };
    with_cluster("delete_unopened", options, |cluster| {
        cluster.create_volume("old", 4 << 20, &["n1", "n2"])?;
        cluster.wait_volumes_in_sync("n1", &["old"], SYNC_LIMIT)?;
        let meta = cluster.node("n2")?.meta()?.with_file_name("old.meta");
        cluster.stop_node("n2")?;
        File::options().write(true).open(&meta)?.set_len(100)?;
        cluster.restart("n2")?;
        cluster.wait_failed("n2", "old", &[])?;
        let told = cluster.cli("n2", &["volume", "delete", "old"])?.ok()?.stdout;
        ensure!(told.contains("its files may stay on n2, which could not open them"), "{told}");
        ensure!(meta.exists() && !cluster.node("n1")?.meta()?.with_file_name("old.meta").exists());
        Ok(())
    });
}
