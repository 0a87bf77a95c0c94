//! Notifications of real nodes, through real curl, to a mail server and a webhook on loopback.

use std::fs;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use blkrepl_tests::binary::blkrepl;
use blkrepl_tests::cluster::SYNC_LIMIT;
use blkrepl_tests::report::skipped;
use blkrepl_tests::scenario::scenario;
use blkrepl_tests::wait::wait_for;
use blkrepl_tests::{Cluster, ClusterOptions, proc, with_cluster};
use rustix::fs::{StatVfsMountFlags, statvfs};
use serde_json::Value;

const LIMIT: Duration = Duration::from_secs(90);

#[derive(Default)]
struct Inbox {
    text: String,
    /// The webhook answers with this status, and takes nothing.
    refusal: Option<u16>,
    /// The mail server names STARTTLS.
    offers_tls: bool,
}

#[derive(Clone)]
struct Server {
    address: SocketAddr,
    inbox: Arc<Mutex<Inbox>>,
}

impl Server {
    fn start(talk: fn(&Self, &TcpStream) -> io::Result<()>) -> Result<Self> {
        let listener = TcpListener::bind("127.0.0.1:0")?;
        let server = Self { address: listener.local_addr()?, inbox: Arc::default() };
        let own = server.clone();
        std::thread::spawn(move || {
            listener.incoming().take(1000).flatten().for_each(|s| drop(talk(&own, &s)))
        });
        Ok(server)
    }

    fn inbox(&self) -> MutexGuard<'_, Inbox> {
        self.inbox.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn text(&self) -> String {
        self.inbox().text.clone()
    }

    fn smtp(&self, mut stream: &TcpStream) -> io::Result<()> {
        let mut reader = BufReader::new(stream);
        stream.write_all(b"220 ready\r\n")?;
        loop {
            let mut said = read_through(&mut reader, "\r\n")?;
            if said == "DATA\r\n" {
                stream.write_all(b"354 go on\r\n")?;
                said = read_through(&mut reader, "\r\n.\r\n")?;
            }
            self.inbox().text += &said;
            stream.write_all(match said.split([' ', '@', '\r']).take(2).collect::<Vec<_>>()[..] {
                ["RCPT", "TO:<gone"] => b"550 no\r\n",
                ["EHLO", _] if self.inbox().offers_tls => b"250-ok\r\n250 STARTTLS\r\n",
                ["STARTTLS", _] => b"454 not now\r\n",
                _ => b"250 ok\r\n",
            })?;
        }
    }

    fn http(&self, mut stream: &TcpStream) -> io::Result<()> {
        let mut reader = BufReader::new(stream);
        let mut request = read_through(&mut reader, "\r\n\r\n")?;
        let length = request.lines().find_map(|line| line.strip_prefix("Content-Length: ")?.parse().ok());
        reader.take(length.unwrap_or(0)).read_to_string(&mut request)?;
        let mut inbox = self.inbox();
        if inbox.refusal.is_none() {
            inbox.text += &request;
        }
        let status = inbox.refusal.unwrap_or(200);
        write!(stream, "HTTP/1.1 {status} -\r\nLocation: /login\r\nContent-Length: 0\r\n\r\n")
    }
}

fn read_through(reader: &mut impl BufRead, end: &str) -> io::Result<String> {
    let mut text = String::new();
    while !text.ends_with(end) {
        if reader.read_line(&mut text)? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
    Ok(text)
}

/// The events in a mailbox, without their times.
fn mailed(mailbox: &str) -> Vec<String> {
    mailbox.lines().filter_map(|line| Some(line.split_once(" UTC  ")?.1.to_owned())).collect()
}

/// One field of the events in lines of JSON.
fn posted(lines: &str, field: &str) -> Vec<String> {
    let messages = lines.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
    let events = messages.filter_map(|message| message["events"].as_array().cloned()).flatten();
    events.filter_map(|event| Some(event[field].as_str()?.to_owned())).collect()
}

fn wait_text(words: &str, text: impl Fn() -> Result<String>) -> Result<String> {
    wait_for(words, LIMIT, || {
        let text = text()?;
        ensure!(text.contains(words), "there is only: {text}");
        Ok(text)
    })
}

/// Waits until a node knows that no channel has anything left to send.
fn wait_sent(cluster: &Cluster, node: &str) -> Result<()> {
    wait_for("an empty outbox", LIMIT, || {
        let shown: Vec<Value> =
            serde_json::from_str(&cluster.cli(node, &["notify", "show", "--json"])?.stdout)?;
        ensure!(!shown.is_empty() && shown.iter().all(|channel| channel["waiting"] == 0), "{shown:?}");
        Ok(())
    })
}

/// A new cluster refuses until its feature level has risen.
fn set(cluster: &Cluster, flags: &[&str]) -> Result<()> {
    wait_for("the settings", LIMIT, || {
        cluster.cli("n1", &[&["notify", "set"], flags].concat())?.ok().map(drop)
    })
}

fn set_table(cluster: &Cluster, keys: &str) -> Result<()> {
    let file = cluster.dir().join("notify.toml");
    fs::write(&file, format!("[notify]\ninterval = 1\n{keys}"))?;
    set(cluster, &["--file", &file.to_string_lossy()])
}

fn test_fails(cluster: &Cluster, words: &str) -> Result<()> {
    let said = cluster.cli("n1", &["notify", "test"])?;
    ensure!(said.code() == 1 && said.stderr.contains(words) && !said.stderr.contains("s3c"), "{said:?}");
    Ok(())
}

fn script(path: &Path, body: &str) -> Result<()> {
    fs::write(path, format!("#!/bin/sh\n{body}\n"))?;
    Ok(fs::set_permissions(path, PermissionsExt::from_mode(0o755))?)
}

#[test]
fn a_test_message_arrives_or_says_why_not_and_secrets_stay_hidden() {
    let name = "notify_test";
    if let Some(reason) = proc::missing(&["curl"]) {
        return skipped(name, &reason);
    }
    with_cluster(name, ClusterOptions::sized(4 << 20), |cluster| {
        let mail = Server::start(Server::smtp)?;
        let hook = Server::start(Server::http)?;
        let keys = format!(
            "mail = ['gone@localhost', 'ops@localhost']\nsmtp = 'smtp://{}'\nwebhook = 'http://{}/s3cret[1-2]'\n\
             webhook_token = 's3c\"r\\net'\n",
            mail.address, hook.address
        );
        set_table(cluster, &keys)?;
        test_fails(cluster, "gone@localhost is refused")?;
        let both = mail.text() + &hook.text();
        for words in [
            "TO:<ops@localhost>",
            "Subject: blkrepl: a test from n1\r\n",
            "POST /s3cret[1-2] ",
            "Bearer s3c\"r\\net\r\n",
        ] {
            ensure!(both.contains(words), "no {words} in {both}");
        }
        set_table(cluster, &keys.replace("'gone@localhost', ", ""))?;
        cluster.cli("n1", &["notify", "test"])?.ok()?;
        hook.inbox().refusal = Some(302);
        test_fails(cluster, "redirects")?;

        // The server offers TLS, and then cannot: without a login the mail goes all the same.
        let offering = Server::start(Server::smtp)?;
        offering.inbox().offers_tls = true;
        set_table(cluster, &format!("mail = ['ops@localhost']\nsmtp = 'smtp://{}'\n", offering.address))?;
        cluster.cli("n1", &["notify", "test"])?.ok()?;
        ensure!(offering.text().contains("STARTTLS\r\nMAIL FROM"), "{}", offering.text());

        let ran = cluster.dir().join("ran");
        set_table(
            cluster,
            &format!("{keys}smtp_user = 'u'\nsmtp_password = 's3cret'\ncommand = 'touch {}'", ran.display()),
        )?;
        test_fails(cluster, "STARTTLS")?;
        test_fails(cluster, "[services]")?;
        ensure!(!ran.exists(), "a node without [services] ran the command");
        let shown = cluster.cli("n1", &["notify", "show", "--json"])?.ok()?.stdout + &cluster.log("n1");
        ensure!(shown.contains("ops@localhost") && !shown.contains("s3c"), "{shown}");
        let store = cluster.node("n1")?.config.with_file_name("control.redb");
        ensure!(fs::metadata(store)?.permissions().mode() & 0o077 == 0, "others can read the store");

        cluster.cli("n1", &["notify", "off"])?.ok()?;
        test_fails(cluster, "are off")
    });
}

#[test]
fn the_leader_dies_with_the_primary_and_each_event_arrives_once() {
    let name = "notify_failover";
    if let Some(reason) = proc::missing(&["curl"]) {
        return skipped(name, &reason);
    }
    with_cluster(
        name,
        ClusterOptions { witness: false, ..ClusterOptions::with_data_nodes(4 << 20, 3) },
        |cluster| {
            let mail = Server::start(Server::smtp)?;
            let hook = Server::start(Server::http)?;
            let smtp = format!("smtp://{}", mail.address);
            let url = format!("http://{}", hook.address);
            set(
                cluster,
                &["--mail", "ops@localhost", "--smtp", &smtp, "--webhook", &url, "--interval", "1"],
            )?;
            let wait_mail = |words: String| wait_text(&words, || Ok(mail.text()));
            let leader = wait_for("a leader", LIMIT, || {
                let status: Value = serde_json::from_str(&cluster.cli("n1", &["status", "--json"])?.stdout)?;
                status["leader"].as_str().map(String::from).context("none")
            })?;
            let other = if leader == "n1" { "n2" } else { "n1" };
            if cluster.wait_primary(LIMIT)? != leader {
                cluster.cli(&leader, &["move", "vol0", "--to", &leader])?.ok()?;
            }
            hook.inbox().refusal = Some(503);
            cluster.kill(&leader)?;
            wait_mail(format!("volume vol0 failed over from {leader} to "))?;
            wait_mail(format!("volume vol0 is degraded: {leader} is out"))?;
            wait_text("error: 503", || Ok(cluster.cli(other, &["notify", "show"])?.stdout))?;
            hook.inbox().refusal = None;

            fs::File::options().write(true).open(cluster.node(&leader)?.data()?)?.set_len(4096)?;
            cluster.restart(&leader)?;
            wait_mail(format!("the replica of volume vol0 on {leader} has failed: "))?;
            cluster.cli(&leader, &["volume", "recreate", "vol0", "--discard-data"])?.ok()?;
            cluster.wait_in_sync(SYNC_LIMIT)?;
            wait_mail(format!("volume vol0 is in sync on {leader}"))?;
            wait_sent(cluster, other)?;

            // A busy machine may add a failover of its own, but no event may come twice.
            let ids = posted(&hook.text(), "id");
            let numbers = ids.iter().filter_map(|id| id.split_once('.')?.1.parse::<usize>().ok());
            ensure!(numbers.eq(1..=ids.len()), "{ids:?}");
            ensure!(posted(&hook.text(), "kind").iter().filter(|kind| *kind == "disk_failing").count() == 1);
            ensure!(posted(&hook.text(), "text") == mailed(&mail.text()), "{}\n{}", hook.text(), mail.text());
            Ok(())
        },
    );
}

/// Five nodes without a volume. Their `sendmail` appends to the file `mailbox`. `config` is added to their
/// node.toml, and they run under the command `under`.
fn five_nodes(config: &str, under: &str) -> Result<Cluster> {
    // In memory: a disk that others keep busy would cost leases, and so add events.
    let runs_programs = statvfs("/dev/shm").is_ok_and(|fs| !fs.f_flag.contains(StatVfsMountFlags::NOEXEC));
    let base = runs_programs.then(|| "/dev/shm".into());
    let options = ClusterOptions {
        base,
        witness: false,
        create_volume: false,
        neighbours: false,
        ..ClusterOptions::with_data_nodes(0, 5)
    };
    let mut cluster = Cluster::prepare(options)?;
    let dir = cluster.dir().display().to_string();
    let program = cluster.dir().join("blkrepl");
    script(
        &cluster.dir().join("sendmail"),
        &format!("[ \"$*\" = '-i -f ops -- ops' ] && cat >>'{dir}/mailbox'"),
    )?;
    script(&program, &format!("PATH=\"{dir}:$PATH\" exec {under} '{}' \"$@\"", blkrepl()?.display()))?;
    for node in cluster.nodes()? {
        fs::write(&node.config, fs::read_to_string(&node.config)? + config)?;
        cluster.install(&node.name, Some(&program));
    }
    Ok(cluster)
}

fn wait_mailbox(cluster: &Cluster, words: &str) -> Result<Vec<String>> {
    Ok(mailed(&wait_text(words, || Ok(fs::read_to_string(cluster.dir().join("mailbox"))?))?))
}

#[test]
fn one_of_the_nodes_that_are_left_tells_of_a_lost_quorum() {
    let body = |cluster: &mut Cluster| {
        cluster.start_all()?;
        set(cluster, &["--mail", "ops"])?;
        ["n2", "n4"].iter().try_for_each(|node| wait_sent(cluster, node))?;
        cluster.kill_at_once(&["n1", "n3", "n5"].map(String::from))?;
        wait_mailbox(cluster, "n2 has lost the quorum and serves nothing; it cannot reach n1, n3,")?;
        cluster.restart("n1")?;
        let mut events = wait_mailbox(cluster, "UTC  n2 has a quorum again")?;
        // The nodes that stay away are findings.
        events.retain(|event| !event.contains("does not answer") && !event.contains("quorum at risk"));
        ensure!(events.len() == 2, "{events:#?}");
        Ok(())
    };
    scenario("notify_quorum", || five_nodes("", ""), body);
}

#[test]
fn ten_failures_in_a_row_are_restarted_then_moved_then_given_up() {
    let name = "notify_ten_failures";
    let has_cgroups = fs::read_to_string("/proc/self/mounts").is_ok_and(|all| all.contains(" cgroup2 rw"));
    if !proc::is_root() || !has_cgroups {
        return skipped(name, "services need root and cgroup v2");
    }
    let body = |cluster: &mut Cluster| {
        cluster.start_all()?;
        let dir = cluster.dir().display();
        set_table(
            cluster,
            &format!("mail = ['ops']\ncommand = 'cat >>{dir}/json; echo \"$BLKREPL_TEXT\" >>{dir}/text'"),
        )?;
        let file = format!("{dir}/job.toml");
        fs::write(
            &file,
            format!("restarts = 1\nstart = ['daemon:echo $BLKREPL_NODE >>{dir}/starts; exit 3']"),
        )?;
        let service = |words: &[&str]| cluster.cli("n1", &[&["service"], words].concat())?.ok();
        service(&["create", "job", "--file", &file, "--stopped"])?;
        for node in cluster.nodes()? {
            wait_for("a node to run services", LIMIT, || service(&["move", "job", "--to", &node.name]))?;
        }
        service(&["start", "job", "--no-wait"])?;
        wait_mailbox(cluster, "is given up")?;
        wait_sent(cluster, "n1")?;

        let read = |file| fs::read_to_string(cluster.dir().join(file));
        let starts = read("starts")?;
        let all = mailed(&read("mailbox")?);
        // On a busy machine, the ten starts take so long that they become a finding.
        let events: Vec<_> =
            all.iter().filter(|event| !event.contains("`blkrepl service show job`")).collect();
        let starts: Vec<&str> = starts.lines().collect();
        ensure!(starts.len() == 10 && events.len() == 15, "{starts:?} {events:#?}");
        for (at, events) in (0..).step_by(2).zip(events.chunks(3)) {
            let expected = [
                format!("failed on {} and is restarted", starts[at]),
                format!("failed on {} and is barred from that node", starts[at + 1]),
                starts
                    .get(at + 2)
                    .map_or("is given up".into(), |to| format!("moved from {} to {to}", starts[at])),
            ];
            ensure!(events.iter().zip(&expected).all(|(event, words)| event.contains(words)), "{events:#?}");
        }
        ensure!(posted(&read("json")?, "text") == all && mailed(&read("text")?) == all);
        Ok(())
    };
    let config = "\n[services]\nwatchdog = \"off: a hung node may run a service twice\"\n";
    let own_run = r#"unshare --mount sh -c 'mount -t tmpfs tmpfs /run && exec "$@"' sh"#;
    scenario(name, || five_nodes(config, own_run), body);
}
