//! A handover whose requests do not drain. The primary holds new requests during a handover, so it tries only once.

use anyhow::ensure;
use blkrepl_tests::client::Request;
use blkrepl_tests::cluster::{FAILOVER_LIMIT, SYNC_LIMIT};
use blkrepl_tests::proc::refused;
use blkrepl_tests::verify::connect_any;
use blkrepl_tests::{ClusterOptions, with_cluster};
use rustix::process::Signal;

#[test]
fn a_handover_that_has_timed_out_is_not_restarted() {
    with_cluster("slow_handover", ClusterOptions::sized(8 << 20).long_lease().in_memory(), |cluster| {
        // The primary keeps its role, and waits for the paused secondary, for as long as the command runs.
        cluster.make_crashes_dear()?;
        cluster.wait_in_sync(SYNC_LIMIT)?;
        let primary = cluster.wait_primary(FAILOVER_LIMIT)?;
        let secondary = cluster.secondary()?;
        let mut link = connect_any(&cluster.targets()?, FAILOVER_LIMIT)?;
        link.write(0, &[7; 4096])?;
        cluster.signal(&secondary, Signal::STOP)?;
        link.submit(&Request::Write { offset: 0, data: vec![8; 4096], fua: false })?;
        let demote = cluster.cli(&primary, &["demote", cluster.volume()]);
        let events = cluster.volume_events(&primary);
        cluster.signal(&secondary, Signal::CONT)?;
        refused(&demote?, &["did not take effect"])?;
        let timeouts = events?.iter().filter(|event| event.to_string().contains("did not drain")).count();
        ensure!(timeouts == 1, "the handover timed out {timeouts} times");
        link.next(FAILOVER_LIMIT)?;
        ensure!(link.read(0, 4096)? == [8; 4096], "the write that waited is lost");
        Ok(())
    });
}
