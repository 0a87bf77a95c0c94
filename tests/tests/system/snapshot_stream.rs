//! `snapshot send`, `snapshot receive` and `volume create --from`, between a cluster of three and a cluster of one.
//!
//! Where network namespaces are available, each node has one, so a command reaches another node's replica with TLS.

use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc;

use anyhow::{Context, Result, ensure};
use blkrepl_tests::binary::blkrepl;
use blkrepl_tests::bits::Random;
use blkrepl_tests::client::{Link, Request};
use blkrepl_tests::cluster::{COMMAND_LIMIT, FAILOVER_LIMIT};
use blkrepl_tests::fleet::{Fleet, with_fleet};
use blkrepl_tests::netns::{self, Bridge};
use blkrepl_tests::proc::{self, Finished, refused};
use blkrepl_tests::status;
use blkrepl_tests::verify::connect_any;
use blkrepl_tests::wait::wait_for;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};

const MIB: usize = 1 << 20;
/// The only node of the second cluster.
const FAR: &str = "far4";

/// The machines, and what the volume `db` of the first cluster holds.
struct Lab<'f> {
    fleet: &'f mut Fleet,
    db: Vec<u8>,
    random: Random,
}

/// A command whose standard input and output the test holds. It is killed when this value is dropped.
struct Piped(Child, PathBuf);

impl Piped {
    fn feed(&mut self, bytes: &[u8]) -> Result<()> {
        let fed = self.0.stdin.as_mut().context("no input")?.write_all(bytes);
        fed.with_context(|| fs::read_to_string(&self.1).unwrap_or_default())
    }

    /// Waits for the exit code, and returns what was printed to standard error.
    fn ends_with(&mut self, code: i32) -> Result<String> {
        let status =
            wait_for("the command's end", 2 * COMMAND_LIMIT, || self.0.try_wait()?.context("it runs"))?;
        let said = fs::read_to_string(&self.1)?;
        ensure!(status.code() == Some(code), "{status}: {said}");
        Ok(said)
    }
}

impl Drop for Piped {
    fn drop(&mut self) {
        let _has_ended = self.0.kill().and_then(|()| self.0.wait());
    }
}

impl<'f> Lab<'f> {
    /// n1, which is primary of `db`, n2, the witness n3, and [`FAR`].
    fn start(fleet: &'f mut Fleet, size: usize) -> Result<Self> {
        fleet.bridge = netns::unavailable().is_none().then(|| Bridge::new(4)).transpose()?;
        fs::create_dir(fleet.home("work"))?;
        for first in ["n1", FAR] {
            fleet.set_up(first, &["init", "--name", first])?.ok()?;
            fleet.serve(first)?;
        }
        fleet.join("n2", "n1", &[])?;
        fleet.join("n3", "n1", &["--witness"])?;
        fleet.wait_whole("n1")?;
        fleet.wait_part(FAR)?;
        let lab = Self { fleet, db: vec![0; size], random: Random::new(1) };
        lab.ok("n1", &format!("volume create db --size {size} --replicas n1,n2"))?;
        lab.fleet.wait_whole("n1")?;
        Ok(lab)
    }

    fn file(&self, name: &str) -> PathBuf {
        self.fleet.home("work").join(name)
    }

    /// Gives `start` a shell that runs `blkrepl LINE` on a node. In the line, `far` is `blkrepl` on [`FAR`].
    fn shell<T: Send>(
        &self,
        node: &str,
        line: &str,
        start: impl FnOnce(&mut Command) -> Result<T> + Send,
    ) -> Result<T> {
        let mut shell = Command::new("bash");
        let script =
            format!("set -o pipefail; far() {{ \"$0\" --admin \"$FAR\" \"$@\"; }}; exec \"$0\" {line}");
        shell.arg("-c").arg(script).arg(blkrepl()?).current_dir(self.fleet.home("work"));
        shell.env("BLKREPL_ADMIN", self.fleet.home(node).join("admin.sock"));
        shell.env("FAR", self.fleet.home(FAR).join("admin.sock")).env("TMPDIR", self.fleet.home("work"));
        match &self.fleet.bridge {
            Some(bridge) => bridge.host(Fleet::number(node)).within(|| start(&mut shell)),
            None => start(&mut shell),
        }
    }

    fn run(&self, node: &str, line: &str) -> Result<Finished> {
        self.shell(node, line, |shell| proc::run(shell, 2 * COMMAND_LIMIT))
    }

    fn ok(&self, node: &str, line: &str) -> Result<Finished> {
        self.run(node, line)?.ok()
    }

    fn piped(&self, node: &str, line: &str) -> Result<Piped> {
        let (stderr, log) =
            tempfile::Builder::new().suffix(".log").tempfile_in(self.fleet.home(node))?.keep()?;
        let spawn = |shell: &mut Command| {
            Ok(shell.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(stderr).spawn()?)
        };
        Ok(Piped(self.shell(node, line, spawn)?, log))
    }

    fn connect(&self, node: &str, export: &str) -> Result<Link> {
        let nodes = if node == FAR { &[FAR][..] } else { &["n1", "n2"] };
        connect_any(&self.fleet.targets_of(export, nodes), FAILOVER_LIMIT)
    }

    /// Writes noise to `db`.
    fn write(&mut self, offset: usize, len: usize) -> Result<()> {
        let data = self.random.bytes(len);
        self.db[offset..offset + len].copy_from_slice(&data);
        self.connect("n1", "db")?.write(offset as u64, &data)
    }

    fn trim(&mut self, offset: usize, len: usize) -> Result<()> {
        self.db[offset..offset + len].fill(0);
        self.connect("n1", "db")?.call(&Request::Trim { offset: offset as u64, len: len as u32 }).map(drop)
    }

    fn holds(&self, node: &str, export: &str, wanted: &[u8]) -> Result<()> {
        let mut link = self.connect(node, export)?;
        ensure!(link.size() == wanted.len() as u64, "{export} has {} bytes", link.size());
        ensure!(link.read(0, wanted.len() as u32)? == wanted, "{export} on {node} has other content");
        Ok(())
    }

    fn volumes(&self, node: &str) -> Result<Vec<String>> {
        Ok(self.fleet.status(node)?.volumes.into_iter().map(|volume| volume.name).collect())
    }

    fn points(&self, node: &str, volume: &str) -> Result<Vec<Value>> {
        let listed = self.ok(node, &format!("snapshot list {volume} --json"))?.stdout;
        serde_json::from_str::<Value>(&listed)?["volumes"][0]["points"].as_array().cloned().context(listed)
    }

    fn has_points(&self, node: &str, volume: &str, wanted: &[&str]) -> Result<()> {
        let names = Vec::from_iter(self.points(node, volume)?.into_iter().map(|point| point["name"].clone()));
        ensure!(names == wanted, "{volume} has {names:?}");
        Ok(())
    }

    /// Runs a command on [`FAR`], and kills it at its first request that contains `words`.
    fn kill_at(&self, words: &'static str, line: &str) -> Result<()> {
        let relay = UnixListener::bind(self.file("relay.sock"))?;
        let admin = self.fleet.home(FAR).join("admin.sock");
        let (tell, told) = mpsc::channel();
        std::thread::spawn(move || -> Result<()> {
            loop {
                let mut client = relay.accept()?.0;
                let mut request = String::new();
                let mut reply = String::new();
                BufReader::new(&client).read_line(&mut request)?;
                if request.contains(words) {
                    return Ok(tell.send(client)?);
                }
                let mut node = UnixStream::connect(&admin)?;
                node.write_all(request.as_bytes())?;
                BufReader::new(node).read_line(&mut reply)?;
                client.write_all(reply.as_bytes())?;
            }
        });
        let command = self.piped(FAR, &format!("--admin relay.sock {line}"))?;
        let _unanswered =
            told.recv_timeout(2 * COMMAND_LIMIT).with_context(|| format!("no request with {words}"))?;
        drop(command);
        Ok(fs::remove_file(self.file("relay.sock"))?)
    }
}

#[test]
fn a_chain_arrives_whole_and_nothing_else_arrives() {
    with_fleet("snapshot_stream_chain", |fleet| {
        let mut lab = Lab::start(fleet, 16 * MIB)?;
        for node in ["n1", FAR] {
            // A busy machine must not cause a failover here.
            let socket = lab.fleet.home(node).join("admin.sock");
            status::ask::<Value>(&socket, &json!({"op": "set_lease", "ms": 10_000}))?;
        }
        lab.write(MIB + 512, 3 * MIB)?;
        lab.write(16 * MIB - 4096, 4096)?;
        lab.ok("n1", "snapshot create db@mon")?;
        let monday = lab.db.clone();
        lab.write(8 * MIB, MIB)?;
        lab.trim(2 * MIB, MIB)?;
        lab.ok("n1", "snapshot create db@tue")?;
        lab.ok("n2", "snapshot send db@mon --to mon")?;
        lab.ok("n1", "snapshot send db@tue --since mon --to tue")?;
        ensure!(fs::metadata(lab.file("tue"))?.len() < 3 * MIB as u64 / 2, "the increment is too large");
        wrong_wishes_are_refused(&lab)?;
        spoiled_streams_are_refused(&lab, "mon", "other", "was not created")?;
        ensure!(lab.volumes(FAR)?.is_empty());
        refused(&lab.run(FAR, "snapshot receive copy --from tue")?, &["receive mon first"])?;

        lab.ok("n2", "snapshot send db@mon | far snapshot receive copy")?;
        spoiled_streams_are_refused(&lab, "tue", "copy", "Nothing was changed")?;
        lab.holds(FAR, "copy", &monday)?;
        lab.has_points(FAR, "copy", &["mon"])?;

        // A change that the increment would overwrite counts, too. After a rollback it is gone.
        lab.connect(FAR, "copy")?.write(8 * MIB as u64, b"changed")?;
        refused(&lab.run(FAR, "snapshot receive copy --from tue")?, &["snapshot rollback copy@mon"])?;
        lab.has_points(FAR, "copy", &["mon"])?;
        lab.ok(FAR, "snapshot rollback copy@mon")?;
        lab.ok(FAR, "snapshot receive copy < tue")?;
        lab.holds(FAR, "copy", &lab.db)?;

        lab.ok("n1", "snapshot delete db@tue --keep-bookmark")?;
        lab.ok("n1", "volume resize db --size 20MiB")?;
        lab.db.resize(20 * MIB, 0);
        lab.write(17 * MIB, 8192)?;
        lab.trim(16 * MIB - 4096, 4096)?;
        lab.ok("n1", "snapshot create db@wed")?;
        for said in ["is received", "already"] {
            let done = lab.ok("n2", "snapshot send db@wed --since db@tue | far snapshot receive copy")?;
            ensure!(done.stdout.contains(said), "{}", done.text());
        }
        lab.holds(FAR, "copy@wed", &lab.db)?;
        lab.holds(FAR, "copy@mon", &monday)?;
        lab.has_points(FAR, "copy", &["mon", "tue", "wed"])?;
        for (sent, received) in lab.points("n1", "db")?.iter().zip(lab.points(FAR, "copy")?) {
            let is_same = ["id", "time", "size"].iter().all(|field| sent[field] == received[field]);
            ensure!(is_same && received["origin"] == "received", "{sent} became {received}");
        }

        // A command that is killed right after the creation leaves a volume like this.
        lab.ok("n1", "volume create empty --size 16MiB --replicas n1")?;
        let data = |volume: &str| lab.fleet.home("n1").join(format!("{volume}.data"));
        let trial = data("trial");
        let blank = fs::metadata(data("empty"))?.blocks();
        let copies = ["trial", "empty"]
            .map(|volume| lab.piped("n2", &format!("volume create {volume} --from db@mon --replicas n1")));
        a_killed_increment_is_repeated(&mut lab)?;
        for copy in copies {
            copy?.ends_with(0)?;
        }
        lab.holds("n1", "trial", &monday)?;
        lab.holds("n1", "empty", &monday)?;
        ensure!(lab.volumes("n1")? == ["db", "empty", "trial"]);
        ensure!(fs::metadata(trial)?.blocks() < blank + 8 * MIB as u64 / 512, "the holes were filled");
        refused(&lab.run("n1", "volume create trial --from db@mon")?, &["exists"])?;
        the_members_of_a_group_are_told_apart(&lab)
    });
}

fn the_members_of_a_group_are_told_apart(lab: &Lab<'_>) -> Result<()> {
    lab.ok("n1", "snapshot create trial,empty@a")?;
    lab.ok("n1", "snapshot create trial,empty@b")?;
    lab.ok("n1", "snapshot send trial@a | far snapshot receive member")?;
    lab.ok("n1", "snapshot send empty@b --since a --to stranger")?;
    refused(&lab.run(FAR, "snapshot receive member --from stranger")?, &["only has its name"])?;
    lab.ok("n1", "snapshot send trial@b --since a | far snapshot receive member")?;
    lab.ok(FAR, "snapshot send member@b --since a --to back")?;
    let back = lab.ok("n1", "snapshot receive trial --from back")?;
    ensure!(back.stdout.contains("already"), "{}", back.text());
    Ok(())
}

fn wrong_wishes_are_refused(lab: &Lab<'_>) -> Result<()> {
    for (line, words) in [
        ("snapshot send db@mon --to mon", "mon exists"),
        ("snapshot send db@mon --since tue --to x", "not older"),
        ("snapshot send db@sun --to x", "it has: tue, mon"),
        ("snapshot send db@mon --to /dev/ptmx", "not for a terminal"),
        ("snapshot send db@mon --to /dev/full", "No space left"),
        ("snapshot send db@mon | true", "has ended before"),
        ("snapshot receive copy", "empty"),
        ("snapshot receive copy --from ../n1/node.toml", "not a stream"),
    ] {
        refused(&lab.run("n1", line)?, &[words])?;
    }
    ensure!(fs::read_dir(lab.file(""))?.count() == 2, "a refused command has left a file");
    Ok(())
}

/// Gives a cut stream to `volume`, and a damaged one to `copy`.
fn spoiled_streams_are_refused(lab: &Lab<'_>, name: &str, volume: &str, outcome: &str) -> Result<()> {
    let mut stream = fs::read(lab.file(name))?;
    let mut cut = lab.piped(FAR, &format!("snapshot receive {volume}"))?;
    cut.feed(&stream[..stream.len() - 1])?;
    drop(cut.0.stdin.take());
    let late = stream.len() - 200;
    stream[late] ^= 1;
    fs::write(lab.file("flipped"), stream)?;
    refused(&lab.run(FAR, "snapshot receive copy --from flipped")?, &["damaged", outcome])?;
    let said = cut.ends_with(1)?;
    ensure!(said.contains("cut off") && said.contains(outcome), "{said}");
    Ok(())
}

fn a_killed_increment_is_repeated(lab: &mut Lab<'_>) -> Result<()> {
    lab.write(0, MIB)?;
    lab.ok("n1", "snapshot create db@thu")?;
    lab.ok("n1", "snapshot send db@thu --since wed --to thu")?;
    lab.kill_at("\"name\":\"thu\"", "snapshot receive copy --from thu")?;
    lab.has_points(FAR, "copy", &["mon", "tue", "wed", "thu.unfinished"])?;
    // Only the stream's own ranges may differ from the base.
    let mut client = lab.connect(FAR, "copy")?;
    client.write(4096, b"not written yet")?;
    client.write(12 * MIB as u64, b"somebody else")?;
    drop(client);
    refused(&lab.run(FAR, "snapshot receive copy --from thu")?, &["has changed since wed", "not finished"])?;
    lab.connect(FAR, "copy")?.write(12 * MIB as u64, &[0; 4096])?;
    lab.ok(FAR, "snapshot receive copy --from thu")?;
    lab.has_points(FAR, "copy", &["mon", "tue", "wed", "thu"])?;
    lab.holds(FAR, "copy@thu", &lab.db)
}

#[test]
fn a_transfer_outlives_a_failover_and_can_be_interrupted() {
    with_fleet("snapshot_stream_failover", |fleet| {
        // More than a sender reads ahead, so that it needs the new primary.
        let mut lab = Lab::start(fleet, 16 * MIB)?;
        lab.write(0, 16 * MIB)?;
        lab.ok("n1", "snapshot create db@mon")?;
        let mut send = lab.piped("n1", "snapshot send db@mon")?;
        let mut output = send.0.stdout.take().context("no output")?;
        let mut stream = vec![0; MIB];
        output.read_exact(&mut stream)?;
        lab.fleet.end("n1", Signal::KILL)?;
        output.read_to_end(&mut stream)?;
        send.ends_with(0)?;
        lab.fleet.serve("n1")?;
        lab.fleet.wait_whole("n2")?;

        let (first, rest) = stream.split_at(4 * MIB);
        let mut receive = lab.piped(FAR, "snapshot receive copy")?;
        receive.feed(first)?;
        kill_process(Pid::from_child(&receive.0), Signal::INT)?;
        ensure!(receive.ends_with(1)?.contains("interrupted") && lab.volumes(FAR)?.is_empty());

        lab.piped(FAR, "snapshot receive copy")?.feed(first)?;
        let left = lab.volumes(FAR)?;
        ensure!(left == ["copy"] && lab.ok(FAR, "snapshot create copy@half").is_err(), "{left:?}");
        fs::write(lab.file("mon"), &stream)?;
        lab.ok(FAR, "snapshot receive copy --from mon")?;
        ensure!(lab.volumes(FAR)? == ["copy"]);
        lab.holds(FAR, "copy@mon", &lab.db)?;

        let mut receive = lab.piped("n2", "snapshot receive twin --replicas n1,n2")?;
        receive.feed(first)?;
        lab.fleet.wait_whole("n2")?;
        lab.fleet.end("n1", Signal::KILL)?;
        lab.fleet.serve("n1")?;
        lab.fleet.wait_whole("n2")?;
        receive.feed(rest)?;
        drop(receive.0.stdin.take());
        receive.ends_with(0)?;
        lab.holds("n2", "twin@mon", &lab.db)
    });
}
