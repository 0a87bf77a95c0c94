//! The program under test, typed at a node of each release: what that node cannot keep is refused.

use std::fs;
use std::process::Command;

use anyhow::ensure;
use blkrepl_tests::binary::blkrepl;
use blkrepl_tests::cluster::COMMAND_LIMIT;
use blkrepl_tests::released::{Release, with_released_program};
use blkrepl_tests::{Cluster, ClusterOptions, proc, scenario};
use serde_json::Value;

/// Command lines, each with the feature level that it needs.
const LATER: &[(u64, &str)] = &[
    (6, "service create new --stopped --start ocf:heartbeat:Dummy"),
    (6, "service set job --start ocf:heartbeat:Dummy"),
    (6, "service update job --start ocf:heartbeat:Dummy"),
    (6, "service create new --stopped --start exec:true --every-node"),
    (7, "service create new --stopped --volume vol0 --before-snapshot true"),
    (12, "service create new --stopped --file ublk.toml"),
    (12, "apply cluster.toml"),
    (6, "volume set vol0 --restore-after 30m"),
    (10, "volume set vol0 --label app=shop"),
    (11, "volume set vol0 --checksums on"),
    (12, "volume set vol0 --follow-writer on"),
    (12, "volume set vol0 --snapshot-limit 1GiB"),
    (11, "volume create new --size 1MiB --checksums on"),
    (12, "volume create new --size 1MiB --blank"),
    (12, "volume delete vol0 --keep-pinned --yes"),
    (12, "snapshot create vol0@new --pin"),
    (12, "client add new --role viewer --dir new"),
    (12, "node set n1 --zone a"),
    (12, "backup plan vol0 --to /none"),
];

fn what_an_older_node_cannot_keep_is_refused(release: Release) {
    const NAME: &str = "compatible_older_nodes";
    with_released_program(release, NAME, |program| {
        let options =
            ClusterOptions { witness: false, data_nodes: 1, neighbours: false, ..release.options() };
        let make = || Cluster::prepare(options);
        scenario(NAME, make, |cluster| {
            cluster.install("n1", Some(program));
            cluster.start_all()?;
            if release != Release::FIRST {
                cluster.must("service create job --start exec:true --stopped")?;
            }
            let ublk = "volume = 'vol0'\nvia = 'ublk'\n";
            fs::write(cluster.dir().join("ublk.toml"), ublk)?;
            fs::write(cluster.dir().join("cluster.toml"), format!("[service.new]\nstopped = true\n{ublk}"))?;
            let typed = |line: &str| {
                let mut command = Command::new(blkrepl()?);
                command.current_dir(cluster.dir()).arg("--admin").arg(cluster.node("n1")?.admin);
                let done = proc::run(command.args(line.split(' ')).arg("--json"), COMMAND_LIMIT)?;
                anyhow::Ok((serde_json::from_str::<Value>(&done.stdout).unwrap_or_default(), done))
            };
            let (answer, done) = typed("demote none")?;
            let kind = if release == Release::FIRST { "failed" } else { "not_found" };
            ensure!(answer["error"]["kind"] == kind && done.stderr.contains("'none'"), "{}", done.text());
            let mut wrong = Vec::new();
            for (_, line) in LATER.iter().filter(|(level, _)| *level > release.level) {
                let (_, done) = typed(line)?;
                let names_cause = ["does not understand", "upgrade that node", "this release on every node"]
                    .iter()
                    .any(|it| done.stderr.contains(it));
                if done.code() != 1 || !names_cause {
                    wrong.push(done.text());
                }
            }
            ensure!(wrong.is_empty(), "{}", wrong.join("\n"));
            Ok(())
        });
        Ok(())
    });
}

blkrepl_tests::test_each_release!(what_an_older_node_cannot_keep_is_refused);
