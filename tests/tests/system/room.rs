//! Work that brings a known amount of data leaves room for the volumes that are in a pool already.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Result, ensure};
use blkrepl_tests::cluster::{FAILOVER_LIMIT, SYNC_LIMIT, scratch_dir};
use blkrepl_tests::fleet::{Fleet, with_fleet};
use blkrepl_tests::mount::{self, SmallDisk};
use blkrepl_tests::proc::{Finished, missing, refused, run_ok};
use blkrepl_tests::report::skipped;
use blkrepl_tests::verify::connect_any;
use blkrepl_tests::wait::wait_for;
use rustix::process::Signal;
use serde_json::Value;

const MIB: u64 = 1 << 20;

fn ask(fleet: &Fleet, line: &str) -> Result<Finished> {
    fleet.ask("n1", &Vec::from_iter(line.split(' ')))
}

fn must(fleet: &Fleet, line: &str) -> Result<String> {
    Ok(ask(fleet, line)?.ok()?.stdout)
}

/// Creates a volume on n1 that is full of data, and waits until n1 has measured it.
fn create_full(fleet: &Fleet, volume: &str, mib: u64) -> Result<()> {
    must(fleet, &format!("volume create {volume} --size {mib}MiB --replicas n1"))?;
    let mut client = connect_any(&fleet.targets_of(volume, &["n1"]), FAILOVER_LIMIT)?;
    (0..mib).try_for_each(|at| client.write(at * MIB, &vec![7; 1 << 20]))?;
    client.flush()
}

fn wait_measured(fleet: &Fleet, volume: &str) -> Result<()> {
    wait_for("a measurement", SYNC_LIMIT, || {
        let shown: Value = serde_json::from_str(&must(fleet, &format!("volume show {volume} --json"))?)?;
        ensure!(shown["replicas"][0]["place"]["taken_bytes"].as_u64() >= shown["size"].as_u64());
        Ok(())
    })
}

fn has_finding(fleet: &Fleet, kind: &str) -> Result<()> {
    wait_for(kind, SYNC_LIMIT, || {
        ensure!(ask(fleet, "health --json")?.stdout.contains(&format!("\"{kind}\"")));
        Ok(())
    })
}

#[test]
fn copies_and_clones_are_refused_before_they_fill_a_pool() {
    if let Some(reason) = mount::unavailable() {
        return skipped("room", &reason);
    }
    let scratch = scratch_dir().expect("a directory for the disk");
    let small =
        SmallDisk::mount(&scratch.path().join("image"), 48 * MIB, &scratch.path().join("small")).unwrap();
    with_fleet("room", |fleet| {
        fleet.set_up("n1", &["init", "--name", "n1"])?.ok()?;
        fleet.serve("n1")?;
        ["n2", "n3"].iter().try_for_each(|node| fleet.join(node, "n1", &[]))?;
        fs::create_dir(fleet.home("large"))?;
        must(fleet, &format!("pool add fast --on n1 --dir {}", fleet.home("large").display()))?;
        must(fleet, &format!("pool add fast --on n2 --dir {}", small.path().display()))?;
        // As if its file system were not mounted.
        let again = format!("pool add fast --on n1 --dir {}", fleet.home("large").display());
        must(fleet, &again)?;
        fs::remove_file(fleet.home("large").join(".blkrepl-pool"))?;
        refused(&ask(fleet, &again)?, &["mount its file system", "--replaced"])?;
        must(fleet, &format!("{again} --replaced"))?;
        must(fleet, "volume create live --size 4MiB --replicas n2,n1")?;
        create_full(fleet, "big", 48)?;
        must(fleet, "snapshot create big@mon")?;
        let clone = ask(fleet, "volume create copy --from big@mon --replicas n1,n2 --json")?;
        refused(&clone, &["brings 48 MiB to n2"])?;
        ensure!(clone.stdout.contains("no_room") && ask(fleet, "volume show copy")?.code() == 1);
        let live = ask(fleet, "volume create copy --from big --replicas n1,n2")?;
        refused(&live, &["brings 48 MiB to n2"])?;
        must(fleet, "volume add-replica big --on n3 --as-file")?;
        must(fleet, "volume create elsewhere --from big@mon")?;
        ensure!(fleet.status("n1")?.volume("elsewhere")?.replica("n2").is_err(), "the clone fills n2");
        must(fleet, "volume delete elsewhere")?;
        must(fleet, "volume remove-replica big --on n3")?;
        let backups = fleet.home("backups");
        fs::create_dir(&backups)?;
        must(fleet, &format!("backup big --to {}", backups.display()))?;
        let restore = format!("restore --from {} --as copy --dry-run --replicas", backups.display());
        refused(&ask(fleet, &format!("{restore} n1,n2"))?, &["brings 48 MiB to n2"])?;
        must(fleet, &format!("{restore} n1"))?;
        ensure!(ask(fleet, "volume show copy")?.code() == 1, "a dry run has made the volume");

        let stream = fleet.home("big.stream").display().to_string();
        must(fleet, &format!("snapshot send big@mon --to {stream}"))?;
        let received = ask(fleet, &format!("snapshot receive copy --from {stream} --replicas n1,n2"))?;
        refused(&received, &["to n2", "stay free for the volumes there", "was not created"])?;

        // There is room for two of them, because the claim of a deleted volume has ended.
        let volumes = ["a", "b", "c", "d", "e"];
        volumes.iter().try_for_each(|volume| create_full(fleet, volume, 14))?;
        wait_measured(fleet, "e")?;
        let fleet = &*fleet;
        let added = std::thread::scope(|scope| {
            let add =
                |volume| scope.spawn(move || ask(fleet, &format!("volume add-replica {volume} --on n2")));
            volumes.map(add).map(|added| added.join().expect("no panic"))
        });
        let added = added.into_iter().collect::<Result<Vec<_>>>()?;
        ensure!(
            added.iter().filter(|done| done.code() == 0).count() == 2,
            "{:?}",
            Vec::from_iter(added.iter().map(Finished::text))
        );
        added
            .iter()
            .filter(|done| done.code() != 0)
            .try_for_each(|done| refused(done, &["brings 14 MiB"]))?;
        ensure!(!ask(fleet, "health --json")?.stdout.contains("replica_failed"));
        refused(
            &ask(fleet, "node replace n2 --by n3")?,
            &["is in a pool, but would be a file", "--as-file"],
        )?;

        // n2 has volumes of 32 MiB in a pool of about 40 MiB.
        must(fleet, "pool set fast --overbook 150% --warn-at 95%")?;
        for line in ["volume create over --size 48MiB --replicas n2", "volume resize live --size 64MiB"] {
            refused(&ask(fleet, line)?, &["its limit is 150%"])?;
        }
        refused(
            &ask(fleet, "volume create over --size 48MiB --copies 2 --pool fast")?,
            &["its limit is 150%"],
        )?;
        must(fleet, "volume create within --size 8MiB --replicas n2")?;
        // There is room for one of them.
        let grown = std::thread::scope(|scope| {
            let grow =
                |volume| scope.spawn(move || ask(fleet, &format!("volume resize {volume} --size +12MiB")));
            ["live", "within"]
                .map(grow)
                .map(|grown| grown.join().expect("no panic").map(|done| done.code()).ok())
        });
        ensure!(grown.contains(&Some(0)) && grown.contains(&Some(1)), "{grown:?}");
        let file = fleet.home("cluster.toml");
        let exported = must(fleet, "export")?;
        fs::write(&file, format!("{exported}\n[volume.over]\nsize = \"48MiB\"\nreplicas = [\"n2\"]\n"))?;
        refused(&ask(fleet, &format!("apply {} --dry-run", file.display()))?, &["on n2 would add up to"])?;
        fs::write(&file, &exported)?;
        must(fleet, "pool set fast --overbook none")?;
        must(fleet, &format!("apply {}", file.display()))?;
        ensure!(exported.contains("overbook = \"150%\"") && must(fleet, "export")? == exported, "{exported}");

        must(fleet, "health accept overfill n2")?;
        small.fill()?;
        has_finding(fleet, "pool_full")?;

        // The file system still tells its size, as after the death of its disk.
        ensure!(
            Command::new("sh")
                .args(["-c", "chattr +i \"$0\"/.blkrepl-pool"])
                .arg(small.path())
                .status()?
                .success()
        );
        refused(
            &ask(fleet, "volume create two --size 1MiB --copies 2 --pool fast")?,
            &["n2: cannot write to"],
        )
    });
}

#[test]
fn restores_increments_and_backups_leave_room_and_a_new_disk_is_refilled() {
    if let Some(reason) = mount::unavailable().or_else(|| missing(&["qemu-img", "qemu-nbd", "setpriv"])) {
        return skipped("room_in_place", &reason);
    }
    let scratch = scratch_dir().expect("a directory for the disk");
    let small =
        SmallDisk::mount(&scratch.path().join("image"), 96 * MIB, &scratch.path().join("small")).unwrap();
    with_fleet("room_in_place", |fleet| {
        fleet.set_up("n1", &["init", "--name", "n1"])?.ok()?;
        fleet.serve("n1")?;
        fleet.wait_part("n1")?;
        let [large, backups, stream] =
            ["large", "backups", "stream"].map(|name| fleet.home(name).display().to_string());
        fs::create_dir(&large)?;
        must(fleet, &format!("pool add large --on n1 --dir {large}"))?;
        must(fleet, "volume create source --size 48MiB --replicas n1")?;
        must(fleet, "snapshot create source@blank")?;
        let mut client = connect_any(&fleet.targets_of("source", &["n1"]), FAILOVER_LIMIT)?;
        (0..48).try_for_each(|at| client.write(at * MIB, &vec![7; 1 << 20]))?;
        drop(client);
        must(fleet, "snapshot create source@full")?;
        must(fleet, &format!("backup source --to {backups}"))?;
        for pool in ["small", "twin"] {
            fs::create_dir(small.path().join(pool))?;
            must(fleet, &format!("pool add {pool} --on n1 --dir {}", small.path().join(pool).display()))?;
        }
        must(fleet, "volume create live --size 50MiB --pool twin")?;
        wait_for("the promise", SYNC_LIMIT, || {
            ensure!(must(fleet, "status --json")?.contains(&format!("\"promised_bytes\": {}", 50 * MIB)));
            Ok(())
        })?;
        let beside = format!("backup source --to {} --no-compress", small.path().join("backups").display());
        refused(&ask(fleet, &beside)?, &["shares its disk with volumes"])?;

        must(fleet, &format!("snapshot send source@blank --to {stream}"))?;
        must(fleet, &format!("snapshot receive thin --from {stream} --pool small"))?;
        fs::write(small.path().join("ballast"), vec![1; 34 << 20])?;
        must(fleet, &format!("snapshot send source@full --since blank --to {stream}.2"))?;
        refused(
            &ask(fleet, &format!("snapshot receive thin --from {stream}.2"))?,
            &["stay free for the volumes there"],
        )?;
        let restore = ask(fleet, &format!("restore --from {backups} --as thin --in-place"))?;
        refused(&restore, &["stay free for the volumes there", "Nothing was changed"])?;

        fleet.join("n2", "n1", &[])?;
        fleet.join("n3", "n1", &["--witness"])?;
        let disk = fleet.home("disk");
        let add = format!("pool add large --on n2 --dir {}", disk.display());
        fs::create_dir(&disk)?;
        must(fleet, &add)?;
        fs::remove_file(disk.join(".blkrepl-pool"))
            .and_then(|()| fs::create_dir(disk.join(".blkrepl-pool")))?;
        fleet.end("n2", Signal::KILL).and_then(|()| fleet.serve("n2"))?;
        has_finding(fleet, "pool_unusable")?;
        fs::remove_dir(disk.join(".blkrepl-pool"))?;
        must(fleet, &format!("{add} --replaced"))?;
        must(fleet, "volume add-replica source --on n2")?;
        fleet.end("n2", Signal::KILL)?;
        fs::remove_dir_all(&disk).and_then(|()| fs::create_dir(&disk))?;
        fleet.serve("n2")?;
        has_finding(fleet, "replica_failed")?;
        must(fleet, &format!("{add} --replaced"))?;
        wait_for("the copy", SYNC_LIMIT, || fleet.status("n1")?.volume("source")?.all_in_sync())
    });
}

#[test]
fn a_disk_that_dies_or_hangs_under_an_idle_volume_is_noticed() {
    if let Some(reason) = mount::unavailable() {
        return skipped("room_dead_disk", &reason);
    }
    let scratch = scratch_dir().expect("a directory for the disks");
    let names = ["pooled", "plain", "hung"];
    let [pooled, plain, hung] = names.map(|name| {
        let dir = scratch.path().join(name);
        SmallDisk::mount(&dir.with_extension("image"), 32 * MIB, &dir).unwrap()
    });
    with_fleet("room_dead_disk", |fleet| {
        fleet.set_up("n1", &["init", "--name", "n1"])?.ok()?;
        fleet.serve("n1")?;
        fleet.wait_part("n1")?;
        fleet.join("n2", "n1", &[])?;
        for (name, disk) in [("pooled", &pooled), ("hung", &hung)] {
            must(fleet, &format!("pool add {name} --on n2 --dir {}", disk.path().display()))?;
            must(fleet, &format!("volume create {name} --size 1MiB --replicas n1"))?;
            must(fleet, &format!("volume add-replica {name} --on n2 --pool {name}"))?;
        }
        must(fleet, "volume create left --size 1MiB --replicas n1")?;
        must(fleet, "volume add-replica left --on n2 --pool hung")?;
        let file = plain.path().join("plain");
        must(
            fleet,
            &format!("volume create plain --size 1MiB --replicas n1,n2 --disk n2:{}", file.display()),
        )?;
        let are_in_sync = |wanted: bool| {
            let status = fleet.status("n1")?;
            for name in names {
                ensure!(status.volume(name)?.all_in_sync().is_ok() == wanted, "{name}");
            }
            Ok(())
        };
        wait_for("the copies", SYNC_LIMIT, || are_in_sync(true))?;
        for disk in [&pooled, &plain] {
            run_ok("mount", &[Path::new("-oremount,abort"), disk.path()], SYNC_LIMIT)?;
        }
        run_ok("fsfreeze", &[Path::new("-f"), hung.path()], SYNC_LIMIT)?;
        // The node probes its disks every 30 s, and gives a probe as long.
        let noticed = wait_for("the failures", SYNC_LIMIT + Duration::from_secs(70), || are_in_sync(false));
        // The leftover on the disk that hangs holds up no other pool.
        let beside = fs::create_dir(fleet.home("sound")).map_err(Into::into).and_then(|()| {
            must(fleet, &format!("pool add sound --on n2 --dir {}", fleet.home("sound").display()))?;
            must(fleet, "volume remove-replica left --on n2")?;
            std::thread::sleep(Duration::from_secs(3));
            must(fleet, "volume create beside --size 1MiB --replicas n2 --pool sound")
        });
        run_ok("fsfreeze", &[Path::new("-u"), hung.path()], SYNC_LIMIT)?;
        noticed.and(beside)?;
        ensure!(ask(fleet, "health --json")?.stdout.contains("replica_failed"));
        wait_for("the disk that has hung", SYNC_LIMIT, || fleet.status("n1")?.volume("hung")?.all_in_sync())
    });
}

#[test]
fn an_idle_replica_whose_file_is_cut_short_or_deleted_is_replaced() {
    with_fleet("room_cut_short", |fleet| {
        fleet.set_up("n1", &["init", "--name", "n1"])?.ok()?;
        fleet.serve("n1")?;
        fleet.wait_part("n1")?;
        for node in ["n2", "n3"] {
            fleet.join(node, "n1", &[])?;
        }
        let volumes = ["cut", "gone", "meta", "store"];
        for volume in volumes {
            must(fleet, &format!("volume create {volume} --size 1MiB --replicas n1,n2 --restore-after 5s"))?;
            wait_for("the copies", SYNC_LIMIT, || fleet.status("n1")?.volume(volume)?.all_in_sync())?;
        }
        must(fleet, "snapshot create store@a")?;
        for name in ["meta.meta", "store.store"] {
            fs::remove_file(fleet.home("n2").join(name))?;
        }
        let file = |node: &str, volume: &str| fleet.home(node).join(format!("{volume}.data"));
        fs::File::options().write(true).open(file("n2", "cut"))?.set_len(4096)?;
        for node in ["n1", "n2"] {
            fs::remove_file(file(node, "gone"))?;
        }
        wait_for("the repairs", SYNC_LIMIT, || {
            let status = fleet.status("n1")?;
            for volume in volumes {
                status.volume(volume)?.all_in_sync()?;
                let nodes = ["n1", "n2", "n3"]
                    .map(|node| status.volume(volume).is_ok_and(|it| it.replica(node).is_ok()));
                ensure!(nodes[2] && nodes[0] != nodes[1], "{volume}: {nodes:?}");
                for (node, _) in ["n1", "n2", "n3"].into_iter().zip(nodes).filter(|(_, has)| *has) {
                    ensure!(fs::metadata(file(node, volume))?.len() == MIB, "{volume} on {node}");
                }
            }
            Ok(())
        })
    });
}

#[test]
fn a_voter_whose_own_disk_hangs_in_a_quiet_cluster_counts_as_down() {
    if let Some(reason) = mount::unavailable() {
        return skipped("room_own_disk", &reason);
    }
    let scratch = scratch_dir().expect("a directory for the disk");
    let disk =
        SmallDisk::mount(&scratch.path().join("image"), 64 * MIB, &scratch.path().join("disk")).unwrap();
    with_fleet("room_own_disk", |fleet| {
        fleet.found_empty(&["n1", "n2"])?;
        fs::create_dir(disk.path().join("n3"))?;
        std::os::unix::fs::symlink(disk.path().join("n3"), fleet.home("n3"))?;
        fleet.join("n3", "n1", &["--witness"])?;
        fleet.wait_whole("n1")?;
        let is_told = |wanted: bool| {
            let health = ask(fleet, "health")?.stdout;
            ensure!(health.contains("n3 can neither vote") == wanted, "{health}");
            ensure!(health.contains("quorum at risk") == wanted, "{health}");
            Ok(())
        };
        run_ok("fsfreeze", &[Path::new("-f"), disk.path()], SYNC_LIMIT)?;
        let noticed = wait_for("the finding", SYNC_LIMIT + Duration::from_secs(70), || is_told(true));
        run_ok("fsfreeze", &[Path::new("-u"), disk.path()], SYNC_LIMIT)?;
        noticed.and_then(|()| wait_for("its end", SYNC_LIMIT, || is_told(false)))
    });
}
