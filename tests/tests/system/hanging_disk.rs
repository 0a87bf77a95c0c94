//! A disk that hangs under load, first as the primary's and then as the secondary's. Clients go on while it hangs, and
//! lose nothing. The program `hang` of the benchmarks measures how long they wait.

use std::time::Duration;

use anyhow::{Result, ensure};
use blkrepl_tests::cluster::{FAILOVER_LIMIT, SYNC_LIMIT, scratch_dir};
use blkrepl_tests::disk::{self, Device, Sickness};
use blkrepl_tests::report::{human, measured, skipped};
use blkrepl_tests::verify::{Verifier, VerifierOptions};
use blkrepl_tests::{Cluster, ClusterOptions, scenario};

const NAME: &str = "hanging_disk";
const SIZE: u64 = 16 << 20;
/// The load runs for this long before a hang, so that the nodes know what the disk usually takes.
const LEARNING: Duration = Duration::from_secs(3);

#[test]
fn clients_go_on_while_the_disk_of_either_replica_hangs() -> Result<()> {
    if let Some(reason) = disk::unavailable() {
        skipped(NAME, &reason);
        return Ok(());
    }
    let scratch = scratch_dir()?;
    let device = Device::new(scratch.path(), "data", SIZE, 1)?;
    let make = || {
        Cluster::prepare_wired(ClusterOptions::sized(SIZE).long_lease().in_memory(), |plans| {
            plans[0].data_path = Some(device.path());
            Ok(())
        })
    };
    scenario(NAME, make, |cluster| {
        cluster.start_all()?;
        if cluster.wait_primary(FAILOVER_LIMIT)? != "n1" {
            cluster.cli("n1", &["move", cluster.volume(), "--to", "n1"])?.ok()?;
        }
        let options = VerifierOptions { workers: 2, depth: 2, ..VerifierOptions::default() };
        let mut verifier = Verifier::new(cluster.targets()?, options);
        for role in ["primary", "secondary"] {
            let load = verifier.start();
            std::thread::sleep(LEARNING);
            let hang = device.sicken(Sickness { hung: true, ..Sickness::default() });
            cluster.wait_removed("n2", &[cluster.volume()], "n1", FAILOVER_LIMIT)?;
            load.wait_progress(200, FAILOVER_LIMIT)?;
            let stall = load.stop()?.stall_max;
            drop(hang);
            measured(NAME, &format!("the {role}'s disk hangs: clients waited {}", human(stall)));
            let primary = cluster.wait_in_sync(SYNC_LIMIT)?.primary;
            ensure!(primary.as_deref() == Some("n2"), "the primary is {primary:?}");
            verifier.verify()?;
        }
        let handed_over = |event: &serde_json::Value| event.to_string().contains("its disk hangs");
        ensure!(cluster.volume_events("n1")?.iter().any(handed_over), "n1 did not hand its role over");
        Ok(())
    });
    Ok(())
}
