//! A node that lags behind the cluster does not judge a command by its old state.

use std::thread;
use std::time::Duration;

use anyhow::{Context, ensure};
use blkrepl_tests::cluster::FAILOVER_LIMIT;
use blkrepl_tests::wait::wait_for;
use blkrepl_tests::{Cluster, ClusterOptions, with_cluster};
use rustix::process::Signal;

#[test]
fn a_command_that_takes_back_a_change_which_its_node_has_missed_takes_effect() {
    with_cluster("stale", ClusterOptions::sized(1 << 20), |cluster| {
        let leader = cluster.status_of("n1")?.more["leader"].as_str().context("no leader")?.to_owned();
        let behind = if leader == "n3" { "n2" } else { "n3" };
        let file = cluster.dir().join("cluster.toml");
        std::fs::write(&file, cluster.cli(&leader, &["export"])?.ok()?.stdout)?;
        let apply = format!("apply {} --yes", file.display());
        for (change, back, place, value) in [
            (
                "set vol0 --resync-latency 77",
                "volume set vol0 --resync-latency 10",
                "/settings/resync_latency_ms",
                "10",
            ),
            ("set vol0 --sharing shared", "volume set vol0 --sharing exclusive", "/sharing", "\"exclusive\""),
            ("set vol0 --label a=b", "volume set vol0 --remove-label a", "/labels/a", ""),
            ("set vol0 --sharing shared", &apply, "/sharing", "\"exclusive\""),
            ("resize vol0 --size 2MiB", "volume resize vol0 --size +1MiB", "/size", "3145728"),
        ] {
            let run = |node: &str, line: &str| cluster.cli(node, &Vec::from_iter(line.split(' ')))?.ok();
            let signal = |signal| blkrepl_tests::proc::signal_pid(cluster.process(behind)?, "serve", signal);
            signal(Signal::STOP)?;
            run(&leader, &format!("volume {change}"))?;
            thread::scope(|scope| {
                // The request waits in the node's socket, and is there before the node has stored the change.
                let command = scope.spawn(|| run(behind, back));
                thread::sleep(Duration::from_millis(300));
                signal(Signal::CONT)?;
                command.join().expect("the command's thread has not panicked")
            })?;
            let shown = cluster.cli(&leader, &["volume", "show", "vol0", "--json"])?.ok()?.stdout;
            let found =
                serde_json::from_str::<serde_json::Value>(&shown)?.pointer(place).map(ToString::to_string);
            ensure!(found.unwrap_or_default() == value, "`{back}` has built on an old state: {shown}");
        }
        Ok(())
    });
}

#[test]
fn a_node_without_a_quorum_says_that_its_lists_may_be_old() {
    with_cluster("stale_lists", ClusterOptions::sized(1 << 20), |cluster| {
        let lists = ["volume list", "volume show vol0", "node list", "pool list", "snapshot schedule"];
        let run = |cluster: &Cluster, line: &str| cluster.cli("n1", &Vec::from_iter(line.split(' ')));
        ensure!(run(cluster, lists[0])?.ok()?.stderr.is_empty(), "it warns with a quorum");
        ["n2", "n3"].into_iter().try_for_each(|node| cluster.kill(node))?;
        for line in lists {
            wait_for(line, FAILOVER_LIMIT, || {
                let warning = run(cluster, line)?.ok()?.stderr;
                ensure!(warning.contains("may be out of date") && warning.contains("majority"), "{warning}");
                Ok(())
            })?;
        }
        Ok(())
    });
}
