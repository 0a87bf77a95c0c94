//! Users of a node's own machine who have no certificate. Needs root, to be others.

use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use blkrepl_tests::binary::blkrepl;
use blkrepl_tests::client::Link;
use blkrepl_tests::cluster::{COMMAND_LIMIT, FAILOVER_LIMIT};
use blkrepl_tests::proc::{self, Finished, refused};
use blkrepl_tests::report::skipped;
use blkrepl_tests::wait::wait_for;
use blkrepl_tests::{Cluster, ClusterOptions, scenario};
use rustix::thread::{Gid, Uid, set_thread_res_gid, set_thread_res_uid};
use serde_json::{Value, json};

/// Debian has the users `daemon` and `bin`, each with a group of its name.
const CONFIG: &str = "\n[admin]\ngroup = 'daemon'\n[nbd]\nlocal_users = ['bin', 54322]\n";
/// Shorter than the time for an NBD handshake, after which an idle relay ends anyway.
const CLOSING_LIMIT: Duration = Duration::from_secs(8);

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

/// Opens a connection as the user and group with this id.
fn open_as<T: Send>(id: u32, open: impl FnOnce() -> Result<T> + Send) -> Result<T> {
    let as_user = || {
        let gid = Gid::from_raw(id);
        let uid = Uid::from_raw(id);
        set_thread_res_gid(gid, gid, gid)?;
        set_thread_res_uid(uid, uid, uid)?;
        open()
    };
    std::thread::scope(|scope| scope.spawn(as_user).join()).ok().context("the user's thread")?
}

fn link_as(id: u32, uri: &str) -> Result<Link> {
    open_as(id, || Ok(Link::connect(uri, FAILOVER_LIMIT)?))
}

/// A connection to the admin socket on which a member of the group has sent a request, and got a first reply.
fn begin_as_member(socket: &Path, request: Value) -> Result<BufReader<UnixStream>> {
    let mut stream = open_as(1, || Ok(UnixStream::connect(socket)?))?;
    stream.set_read_timeout(Some(CLOSING_LIMIT))?;
    stream.write_all(format!("{request}\n").as_bytes())?;
    let mut stream = BufReader::new(stream);
    let mut reply = String::new();
    stream.read_line(&mut reply)?;
    ensure!(reply.starts_with("{\"ok\""), "{request}: {reply}");
    Ok(stream)
}

fn a_reload_closes_the_connections_of_those_that_it_leaves_out(cluster: &Cluster) -> Result<()> {
    let node = cluster.node(&cluster.wait_primary(FAILOVER_LIMIT)?)?;
    let mut stays = link_as(2, node.tcp()?)?;
    let goes = [link_as(54322, node.tcp()?)?, link_as(54322, node.unix()?)?, link_as(1, node.unix()?)?];
    let requests = [json!({"op": "events", "follow": true}), json!({"op": "nbd_relay", "node": node.name})];
    let streams = requests.map(|request| begin_as_member(&node.admin, request));
    let text = fs::read_to_string(&node.config)?;
    let rules = "\n[admin]\ngroup = ''\n[nbd]\nlocal_users = ['bin']\n";
    fs::write(&node.config, text.replace(CONFIG, rules))?;
    cluster.cli(&node.name, &["config", "reload"])?.ok()?;
    for stream in streams {
        stream?.read_to_end(&mut Vec::new()).context("a former operator keeps a connection")?;
    }
    goes.into_iter().try_for_each(|mut link| link.wait_closed(CLOSING_LIMIT))?;
    stays.read(0, 4096).map(drop)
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
        only_chosen_users_are_served(cluster)?;
        a_reload_closes_the_connections_of_those_that_it_leaves_out(cluster)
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
        let mut stays = link_as(2, primary.tcp()?)?;
        let mut goes = link_as(54321, primary.tcp()?)?;
        cluster.cli("n1", &["secure", "--local-users"])?.ok()?;
        goes.wait_closed(CLOSING_LIMIT)?;
        stays.read(0, 4096)?;
        drop(stays);
        wait_for("a refusal", FAILOVER_LIMIT, || {
            refused(&read_as(cluster, 54321, primary.tcp()?)?, &["local_users"])
        })?;
        // The unix socket gets its rights at the start.
        cluster.stop()?;
        cluster.start_all()?;
        only_chosen_users_are_served(cluster)
    });
}
