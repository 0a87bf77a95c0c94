//! Who may do what on the admin socket of a real node, and the line that each command leaves. Needs root, to be others.

use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixStream;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use blkrepl_tests::binary::blkrepl;
use blkrepl_tests::proc::{self, Finished};
use blkrepl_tests::report::skipped;
use blkrepl_tests::scenario::scenario;
use blkrepl_tests::wait::wait_for;
use blkrepl_tests::{Cluster, ClusterOptions};
use rustix::thread::{Uid, set_thread_res_uid};
use serde_json::Value;

const LIMIT: Duration = Duration::from_secs(60);
const SECRET: &str = "hunter2";
/// Debian has this user and group, both with id 1. The group stands in for `blkrepl`.
const DAEMON: &str = "daemon";

const ROOT: &str = "--reuid=0";
const STRANGER: &str = "--reuid=54321 --regid=54321 --groups=54322,54323";
const MEMBER: &str = "--reuid=1 --regid=54321 --groups=54322,1,54323";
const MEMBER_BY_OWN_GROUP: &str = "--reuid=54321 --regid=1 --clear-groups";

/// Runs a command with `--json` as the user that the `setpriv` options in `who` describe.
fn ask(cluster: &Cluster, who: &str, node: &str, words: &str) -> Result<Finished> {
    let mut command = Command::new("setpriv");
    command.args(who.split(' ')).arg(cluster.dir().join("blkrepl"));
    command.arg("--admin").arg(cluster.node(node)?.admin).arg("--json").args(words.split(' '));
    proc::run(&mut command, LIMIT)
}

fn answer(cluster: &Cluster, who: &str, node: &str, words: &str) -> Result<Value> {
    Ok(serde_json::from_str(&ask(cluster, who, node, words)?.ok()?.stdout)?)
}

fn denied(cluster: &Cluster, node: &str, words: &str, says: &str) -> Result<()> {
    let done = ask(cluster, STRANGER, node, words)?;
    proc::refused(&done, &[says])?;
    let said: Value = serde_json::from_str(&done.stdout)?;
    ensure!(said["error"]["kind"] == "denied", "{words}: {said}");
    Ok(())
}

/// The `data` of the lines that commands have left on a node.
fn lines(cluster: &Cluster, node: &str) -> Result<Vec<Value>> {
    let events = cluster.events(node)?.into_iter().filter(|event| event["kind"] == "command");
    Ok(events.map(|event| event["data"].clone()).collect())
}

fn strangers_are_refused_logged_and_counted(cluster: &Cluster) -> Result<()> {
    let asked = ["status", "events", "service list", "demote vol0", "node add n9", "notify show"];
    for words in asked.repeat(3) {
        denied(cluster, "n1", words, "join group daemon")?;
    }
    proc::refused(&ask(cluster, STRANGER, "n1", "events --follow")?, &["uid 54321 may not"])?;
    let status = answer(cluster, ROOT, "n1", "status")?;
    ensure!(cluster.volume_status()?.more["demoted"] == false, "a refused command was carried out: {status}");
    // `notify show` sends two requests.
    ensure!(status["nodes"][0]["refusals"]["admin_denied"] == 22, "refusals are not counted: {status}");
    let logged = cluster.log("n1").matches("uid 54321").count();
    ensure!((1..19).contains(&logged), "22 refusals left {logged} lines in the log");
    // Where the file system refuses, the kind is the same.
    let dir = cluster.node("n3")?.admin.with_file_name("");
    fs::set_permissions(dir, PermissionsExt::from_mode(0o700))?;
    denied(cluster, "n3", "status", "may not open the admin socket")
}

fn members_change_things_and_leave_a_line(cluster: &Cluster) -> Result<()> {
    let before = lines(cluster, "n1")?.len();
    answer(cluster, MEMBER, "n1", "volume set vol0 --resync-latency 7")?;
    let token = answer(cluster, MEMBER_BY_OWN_GROUP, "n1", "node add n9")?["token"].clone();
    let token = token.as_str().context("a token")?;
    answer(cluster, MEMBER, "n1", "status")?;
    answer(cluster, MEMBER, "n1", "notify show")?;
    let mut own = connect(cluster, "n1")?;
    own.get_mut().write_all(b"{\"op\":\"demote\",\"volume\":\"none\"}\n")?;
    own.read_line(&mut String::new())?;
    answer(cluster, ROOT, "n1", "volume create v --size 4MiB --replicas n1")?;
    answer(cluster, ROOT, "n1", "volume add-replica v --on n2")?;
    let lines = lines(cluster, "n1")?.split_off(before);
    let told = |line: &Value| {
        let text = |key: &str| line[key].as_str().unwrap_or("-").to_owned();
        format!("{} {} {}: {}", text("user"), line["uid"], text("command"), text("outcome"))
    };
    let told: Vec<_> = lines.iter().map(told).collect();
    let expected = [
        r#"daemon 1 volume_set volume="vol0" change={"resync_latency_ms":7}: done"#,
        r#"- 54321 node_add node="n9": done"#,
        r#"root 0 demote volume="none": not_found"#,
        r#"root 0 volume_create volume="v" size=4194304 replicas=["n1"] durability="flush": done"#,
        r#"root 0 replica_add volume="v" on="n2": begun"#,
        r#"root 0 replica_add volume="v" on="n2": done"#,
    ];
    ensure!(told == expected, "{told:#?}");
    ensure!(lines[2]["pid"] == std::process::id(), "{}", lines[2]);
    let log = cluster.log("n1");
    ensure!(log.contains("daemon (uid 1, pid ") && !log.contains(token), "{log}");
    Ok(())
}

fn others_look_and_see_no_secret(cluster: &Cluster) -> Result<()> {
    let create = format!("service create job --stopped --start exec:{SECRET}");
    wait_for("a cluster that knows services", LIMIT, || answer(cluster, ROOT, "n2", &create))?;
    answer(cluster, ROOT, "n2", &format!("notify set --command {SECRET}"))?;
    // No node runs the command, and an event says so.
    wait_for("a failed notification", LIMIT, || {
        proc::refused(&ask(cluster, ROOT, "n2", "notify test")?, &["[services]"])
    })?;
    for (words, public, secret) in [
        ("status", "job", SECRET),
        ("service list", "job", SECRET),
        ("service show job", "job", SECRET),
        ("events", "notify_failed", "[services]"),
    ] {
        let all = answer(cluster, MEMBER, "n2", words)?.to_string();
        let seen = answer(cluster, STRANGER, "n2", words)?.to_string();
        ensure!(all.contains(secret), "an operator misses something in {words}: {all}");
        ensure!(seen.contains(public) && !seen.contains(secret) && !seen.contains(SECRET), "{words}: {seen}");
    }
    ensure!(answer(cluster, STRANGER, "n2", "why vol0")?["volume"] == "vol0", "others may ask why");
    let reports = ["doctor", "notify show", "notify test"];
    let changes = ["node add n8", "service start job", "demote vol0", "log debug"];
    let verifications = ["volume verify vol0", "volume verify vol0 --repair", "volume verify vol0 --stop"];
    for words in reports.into_iter().chain(changes).chain(verifications) {
        denied(cluster, "n2", words, "may only look")?;
    }
    let log = cluster.log("n2");
    ensure!(log.contains(r#"service name="job" action="create": done"#) && !log.contains(SECRET), "{log}");
    answer(cluster, ROOT, "n2", "notify off").map(drop)
}

fn connect(cluster: &Cluster, node: &str) -> Result<BufReader<UnixStream>> {
    let stream = UnixStream::connect(cluster.node(node)?.admin)?;
    stream.set_read_timeout(Some(LIMIT))?;
    Ok(BufReader::new(stream))
}

fn others_crowd_out_no_operator(cluster: &Cluster) -> Result<()> {
    let mut oldest = connect(cluster, "n2")?;
    let socket = cluster.node("n2")?.admin;
    let crowd = std::thread::spawn(move || -> Result<Vec<_>> {
        let uid = Uid::from_raw(54321);
        set_thread_res_uid(uid, uid, uid)?;
        (0..300).map(|_| Ok(UnixStream::connect(&socket)?)).collect()
    });
    let mut crowd = crowd.join().ok().context("the crowd's thread")??;
    // Connections are accepted in order, so this one comes after the crowd.
    answer(cluster, ROOT, "n2", "status")?;
    crowd[200].set_read_timeout(Some(LIMIT))?;
    ensure!(crowd[200].read(&mut [0])? == 0, "the crowd keeps its connections");
    oldest.get_mut().write_all(b"{\"op\":\"status\"}\n").context("root has lost its connection")?;
    let mut said = String::new();
    oldest.read_line(&mut said)?;
    ensure!(said.starts_with("{\"ok\""), "root has lost its connection: {said:?}");
    answer(cluster, STRANGER, "n2", "volume list").map(drop)
}

#[test]
fn the_admin_socket_knows_who_calls() {
    let name = "admin_access";
    let not_root = (!proc::is_root()).then(|| "needs root".to_owned());
    if let Some(reason) = not_root.or_else(|| proc::missing(&["setpriv"])) {
        return skipped(name, &reason);
    }
    let prepare = || {
        let cluster = Cluster::prepare(ClusterOptions::sized(16 << 20))?;
        fs::set_permissions(cluster.dir(), PermissionsExt::from_mode(0o755))?;
        // Others may be unable to reach the build.
        fs::copy(blkrepl()?, cluster.dir().join("blkrepl"))?;
        for node in cluster.nodes()? {
            let more = format!("\n[admin]\ngroup = \"{DAEMON}\"\nothers_may_look = {}\n", node.name == "n2");
            fs::write(&node.config, fs::read_to_string(&node.config)? + &more)?;
        }
        Ok(cluster)
    };
    scenario(name, prepare, |cluster| {
        cluster.start_all()?;
        strangers_are_refused_logged_and_counted(cluster)?;
        members_change_things_and_leave_a_line(cluster)?;
        others_look_and_see_no_secret(cluster)?;
        others_crowd_out_no_operator(cluster)
    });
}
