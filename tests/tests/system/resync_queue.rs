//! The queue of resyncs, when a node returns without its replicas. The link to that node is slow, so that the resyncs
//! of the large volumes last longer than the test.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::OnceLock;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use blkrepl_tests::cluster::SYNC_LIMIT;
use blkrepl_tests::proxy::{Condition, Proxy, Traffic};
use blkrepl_tests::wait::wait_for;
use blkrepl_tests::{Cluster, ClusterOptions, scenario};

const GIB: u64 = 1 << 30;
/// These volumes have one copy left, and as many resyncs as a node runs at once.
const ALONE: [&str; 4] = ["alone1", "alone2", "alone3", "alone4"];
/// These have two copies left.
const SAFER: [(&str, u64); 3] = [("tiny", 1 << 20), ("small", 4 * GIB), ("large", 6 * GIB)];

/// Waits until the resyncs of `running` copy, and those of `queued` wait in this order.
fn wait_order(cluster: &Cluster, running: &[&str], queued: &[&str]) -> Result<()> {
    wait_for("the order of the resyncs", SYNC_LIMIT, || {
        let status = cluster.status_of("n1")?;
        for volume in running {
            let replica = status.volume(volume)?.replica("n2")?;
            let copies = replica.resync.as_ref().is_some_and(|resync| resync["done_bytes"] != 0);
            ensure!(copies && replica.more["resync_waits"].is_null(), "{volume}: {replica:?}");
        }
        for (ahead, volume) in (running.len()..).zip(queued) {
            let replica = status.volume(volume)?.replica("n2")?;
            ensure!(replica.more["resync_waits"]["ahead"] == ahead, "{volume}: {replica:?}");
            ensure!(replica.dirty_bytes >= Some(GIB), "{volume}: {replica:?}");
        }
        Ok(())
    })
}

fn wait_words(cluster: &Cluster, command: &[&str], words: &str) -> Result<()> {
    wait_for(words, SYNC_LIMIT, || {
        let text = cluster.cli("n3", command)?.stdout;
        ensure!(text.contains(words), "{text}");
        Ok(())
    })
}

#[test]
fn fewest_copies_go_first_and_a_tiny_resync_does_not_wait() {
    let options = ClusterOptions { witness: false, ..ClusterOptions::plain(1 << 20, 3) }.long_lease();
    let proxy = OnceLock::new();
    let prepare = || {
        Cluster::prepare_wired(options, |plans| {
            let any = SocketAddr::new(Ipv4Addr::LOCALHOST.into(), 0);
            let started = Proxy::start("to n2", Traffic::Peer, any, plans[1].peer_listen(), 1)?;
            plans[1].peer_at = Some(proxy.get_or_init(|| started).at());
            Ok(())
        })
    };
    scenario("resync_queue", prepare, |cluster| {
        cluster.start_all()?;
        ALONE.iter().try_for_each(|name| cluster.create_volume(name, 8 * GIB, &["n1", "n2"]))?;
        SAFER.iter().try_for_each(|(name, size)| cluster.create_volume(name, *size, &["n1", "n2", "n3"]))?;
        let all = [&ALONE[..], &SAFER.map(|(name, _)| name)].concat();
        cluster.wait_volumes_in_sync("n1", &all, SYNC_LIMIT)?;

        cluster.stop_node("n2")?;
        cluster.wait_removed("n1", &all, "n2", SYNC_LIMIT)?;
        let n2 = cluster.node("n2")?;
        for name in &all {
            std::fs::remove_file(n2.data()?.with_file_name(format!("{name}.data")))?;
            std::fs::remove_file(n2.meta()?.with_file_name(format!("{name}.meta")))?;
        }
        let slow = Condition { delay: Duration::from_millis(100), ..Condition::default() };
        proxy.get().context("no proxy")?.set(slow);
        cluster.restart("n2")?;

        wait_order(cluster, &ALONE, &["small", "large"])?;
        cluster.wait_volumes_in_sync("n1", &["tiny"], SYNC_LIMIT)?;
        wait_words(cluster, &["status", "large"], "it is queued behind 5 other resyncs")?;
        wait_words(cluster, &["why", "small"], "it is queued behind 4 other resyncs")?;

        cluster.cli("n1", &["volume", "delete", ALONE[0]])?.ok()?;
        wait_order(cluster, &[&ALONE[1..], &["small"]].concat(), &["large"])
    });
}
