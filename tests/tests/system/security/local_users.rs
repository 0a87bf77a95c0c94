//! Users of a node's own machine who have no certificate. Needs root, to be others.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::process::Command;

use anyhow::{Result, ensure};
use blkrepl_tests::binary::blkrepl;
use blkrepl_tests::cluster::{COMMAND_LIMIT, FAILOVER_LIMIT};
use blkrepl_tests::proc::{self, Finished, refused};
use blkrepl_tests::report::skipped;
use blkrepl_tests::wait::wait_for;
use blkrepl_tests::{Cluster, ClusterOptions, scenario};

/// Debian has the users `daemon` and `bin`, each with a group of its name.
const CONFIG: &str = "\n[admin]\ngroup = 'daemon'\n[nbd]\nlocal_users = ['bin', 54322]\n";

fn read_as(cluster: &Cluster, uid: u32, uri: &str) -> Result<Finished> {
    let mut command = Command::new("setpriv");
    command.args([format!("--reuid={uid}"), format!("--regid={uid}"), "--clear-groups".into()]);
    command.arg(cluster.dir().join("blkrepl")).args(["bench", uri, "--count", "1", "--warm-up", "0"]);
    proc::run(&mut command, COMMAND_LIMIT)
}

fn only_chosen_users_are_served(cluster: &Cluster) -> Result<()> {
    let node = cluster.node(&cluster.wait_primary(FAILOVER_LIMIT)?)?;
    for uri in [node.tcp()?, node.unix()?] {
        wait_for("a refusal", FAILOVER_LIMIT, || {
            refused(&read_as(cluster, 54321, uri)?, &["user 54321", "local_users", "group daemon"])
        })?;
        [0, 1, 2, 54322].into_iter().try_for_each(|uid| read_as(cluster, uid, uri)?.ok().map(drop))?;
    }
    let said = cluster.cli("n1", &["status"])?.ok()?.stdout;
    ensure!(!said.contains("insecure"), "{said}");
    Ok(())
}

fn with_users(name: &str, options: ClusterOptions, body: impl FnOnce(&mut Cluster) -> Result<()>) {
    let not_root = (!proc::is_root()).then(|| "needs root".to_owned());
    if let Some(reason) = not_root.or_else(|| proc::missing(&["setpriv"])) {
        return skipped(name, &reason);
    }
    scenario(
        name,
        || Cluster::prepare(options),
        |cluster| {
            fs::set_permissions(cluster.dir(), PermissionsExt::from_mode(0o755))?;
            // Others may be unable to reach the build.
            fs::copy(blkrepl()?, cluster.dir().join("blkrepl"))?;
            for node in cluster.nodes()? {
                fs::write(&node.config, fs::read_to_string(&node.config)? + CONFIG)?;
            }
            cluster.start_all()?;
            body(cluster)
        },
    );
}

#[test]
fn a_new_cluster_serves_only_chosen_users() {
    with_users("security_users_new", ClusterOptions::sized(16 << 20), |cluster| {
        only_chosen_users_are_served(cluster)
    });
}

#[test]
fn an_older_cluster_serves_every_user_and_says_so_until_one_command_ends_that() {
    with_users("security_users_old", ClusterOptions::sized(16 << 20).listed(), |cluster| {
        cluster.secure()?;
        let primary = cluster.node(&cluster.wait_primary(FAILOVER_LIMIT)?)?;
        read_as(cluster, 54321, primary.tcp()?)?.ok()?;
        let said = cluster.cli("n2", &["status"])?.ok()?.stdout;
        ensure!(said.contains("insecure: every user") && said.contains("secure --local-users"), "{said}");
        cluster.cli("n1", &["secure", "--local-users"])?.ok()?;
        wait_for("a refusal", FAILOVER_LIMIT, || {
            refused(&read_as(cluster, 54321, primary.tcp()?)?, &["local_users"])
        })?;
        // The unix socket gets its rights at the start.
        cluster.stop()?;
        cluster.start_all()?;
        only_chosen_users_are_served(cluster)
    });
}
