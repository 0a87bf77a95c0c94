//! A support bundle has what it promises and no secret, also without a quorum and without a node.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use blkrepl_tests::Cluster;
use blkrepl_tests::cluster::{COMMAND_LIMIT, ClusterOptions};
use blkrepl_tests::proc::{self, refused};
use blkrepl_tests::services::{SERVICE_LIMIT, with_hosts};
use blkrepl_tests::wait::wait_for;

/// Every planted secret has this word in it.
const SECRET: &str = "s3cret";
/// Services that fail in each way, and print their command's password and their environment.
const FILE: &str = r#"
[service.leaky]
nodes = "n1"
restarts = 0
start = ["exec:PASSWORD=s3cret-start env", "daemon:echo s3cret-daemon; exec sleep 600"]
stop = "echo s3cret-stop; false"
check = { exec = "echo s3cret-check $PLANTED; false", every = "100ms", tries = 1 }
start_timeout = 2

[service.brief]
nodes = "n1"
restarts = 0
start = "exec:KEY=s3cret-key; echo $KEY $PLANTED; exit 1"

[service.idle]
stopped = true
volume = "vol0"
mount = "/srv/idle"
options = "password=s3cret-mount"
start = "ocf:heartbeat:mysql test_passwd=s3cret-agent"
check.http = "http://user:s3cret-url@127.0.0.1:1/"

[notify]
command = "echo s3cret-command >&2; false"
webhook = "http://127.0.0.1:1/s3cret-hook"
webhook_token = "s3cret-token"
mail = ["ops@localhost"]
smtp = "smtp://127.0.0.1:1"
smtp_user = "cluster"
smtp_password = "s3cret-password"
interval = 1
"#;

/// The lines of all private keys below `dir`.
fn keys(dir: &Path) -> Result<Vec<String>> {
    let grep =
        ["-rhIA1", "--devices=skip", "--no-group-separator", "BEGIN.*PRIVATE KEY", &dir.to_string_lossy()];
    let found = proc::run_ok("grep", &grep, COMMAND_LIMIT)?.stdout;
    Ok(found.lines().filter(|line| !line.contains("BEGIN")).map(str::to_owned).collect())
}

/// Makes a bundle on n1, and returns its files by name. Fails if it has one of the `secrets`.
fn bundle(cluster: &Cluster, name: &str, secrets: &[String]) -> Result<BTreeMap<String, String>> {
    let path = |name: &str| cluster.dir().join(name).display().to_string();
    let file = path(name);
    let log = path("copied.log");
    let config = cluster.node("n1")?.config;
    fs::write(&log, cluster.log("n1"))?;
    let words = ["support-bundle", "-o", &file, "--log", &log, "--config", &config.to_string_lossy()];
    let said = cluster.cli("n1", &words)?.ok()?.text();
    ensure!(fs::metadata(&file)?.permissions().mode() & 0o777 == 0o600, "others may read the bundle");
    refused(&cluster.cli("n1", &words)?, &["exists"])?;
    let tar = |words: &[&str]| {
        anyhow::Ok(proc::run_ok("tar", &[&["-f", &file], words].concat(), COMMAND_LIMIT)?.stdout)
    };
    let mut files = BTreeMap::from([("output".to_owned(), said)]);
    for entry in tar(&["-t"])?.lines() {
        files.insert(entry.split_once('/').context("no directory")?.1.to_owned(), tar(&["-xO", entry])?);
    }
    for (name, text) in &files {
        let leak = text.lines().find(|line| secrets.iter().any(|secret| line.contains(secret)));
        ensure!(leak.is_none(), "{name} has a secret: {leak:?}");
    }
    Ok(files)
}

fn has(files: &BTreeMap<String, String>, wanted: &[(&str, &str)]) -> Result<()> {
    for (name, words) in wanted {
        let text = files.get(*name).with_context(|| format!("no {name}: {}", files["output"]))?;
        ensure!(text.contains(words), "{name} lacks {words:?}: {text}");
    }
    Ok(())
}

#[test]
fn a_bundle_has_no_secret_and_says_what_is_missing() {
    with_hosts("support_bundle", ClusterOptions::sized(4 << 20).long_lease(), |hosts| {
        let dir = hosts.cluster.dir().to_owned();
        let config = hosts.cluster.node("n1")?.config;
        let valid = fs::read_to_string(&config)? + "# root's password is s3cret-comment\n";
        fs::write(&config, &valid)?;
        hosts.cluster.stop_node("n1")?;
        hosts.cluster.restart_with("n1", &[("PLANTED", "s3cret-environment"), ("BLKREPL_LOG", "debug")])?;
        hosts.cluster.wait_in_sync(SERVICE_LIMIT)?;
        let ask = |words: &[&str]| anyhow::Ok(hosts.cluster.cli("n1", words)?.ok()?.stdout);
        let path = |name: &str| dir.join(name).display().to_string();
        fs::write(path("cluster.toml"), FILE)?;
        ask(&["apply", &path("cluster.toml"), "--no-wait"])?;
        ask(&["client", "add", "web", "--volume", "vol0", "--dir", &path("web")])?;
        let token = ask(&["node", "add", "n9"])?.trim().to_owned();
        for service in ["leaky", "brief"] {
            hosts.wait(service, |shown| shown["state"] == "failed")?;
        }
        wait_for("the secrets to spread", SERVICE_LIMIT, || {
            let log = hosts.cluster.log("n1");
            let status = ask(&["status", "--json"])?;
            let spread = ["s3cret-start", "s3cret-environment", "s3cret-stop", "s3cret-key"];
            ensure!(
                spread.iter().all(|secret| log.contains(secret)) && status.contains("s3cret-environment")
            );
            let events = ["n1", "n2"].map(|node| format!("{:?}", hosts.cluster.events(node))).concat();
            ensure!(events.contains("s3cret-command"), "no notification has failed yet");
            Ok(())
        })?;
        let mut secrets = keys(&dir)?;
        ensure!(secrets.len() >= 5, "the keys of three nodes, the authority and a client are not all found");
        secrets.extend([token, SECRET.into()]);

        let whole = bundle(hosts.cluster, "whole.tgz", &secrets)?;
        has(
            &whole,
            &[
                ("versions.txt", "n3: "),
                ("status.txt", "leaky"),
                ("status.json", "\"failed\""),
                ("health.txt", "leaky"),
                ("history.txt", "brief"),
                ("doctor.txt", "n2"),
                ("why/vol0.txt", "vol0"),
                ("why/wal.txt", "wal"),
                ("events/n1.txt", "leaky"),
                ("events/n2.txt", "archive"),
                ("events/n3.txt", "probe"),
                ("cluster.toml", "/srv/idle"),
                ("node.toml", "watchdog"),
                ("log.txt", "leaky"),
                ("machine/meminfo.txt", "MemTotal"),
            ],
        )?;

        ["n2", "n3"].iter().try_for_each(|node| hosts.cluster.kill(node))?;
        wait_for("the loss of the quorum", SERVICE_LIMIT, || {
            refused(&hosts.cluster.cli("n1", &["export"])?, &[])
        })?;
        let alone = bundle(hosts.cluster, "alone.tgz", &secrets)?;
        has(
            &alone,
            &[("README.txt", "missing: a quorum"), ("output", "events/n2.txt"), ("cluster.toml", "leaky")],
        )?;

        hosts.cluster.kill("n1")?;
        fs::write(&config, format!("password = 's3cret-key'\n{valid}"))?;
        let down = bundle(hosts.cluster, "down.tgz", &secrets)?;
        has(
            &down,
            &[
                ("README.txt", "missing: status"),
                ("doctor.txt", "password"),
                ("node.toml", "password"),
                ("log.txt", "leaky"),
            ],
        )?;
        fs::write(&config, valid)?;
        ["n1", "n2", "n3"].iter().try_for_each(|node| hosts.cluster.restart(node))?;
        hosts.cluster.wait_in_sync(SERVICE_LIMIT).map(drop)
    });
}
