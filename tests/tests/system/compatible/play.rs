//! Plays the steps of a corpus to a cluster. A step is `VERB NODE REST`:
//!
//! | verb | rest |
//! |---|---|
//! | `do` | a command line, which gets `--json`; or a request, which is repeated while its answer has `again` |
//! | `look` | the same if it changes nothing, so that a replay may repeat it until the answer has caught up |
//! | `glance` | a `look` whose details depend on the machine, so only the outer fields are recorded |
//! | `get` | a path of HTTP |
//! | `nbd` | the exchanges of one connection, see [`super::nbd`] |
//! | `until` | a JSON pointer and a command line: waits until that field is neither null nor false |
//! | `hold` | a volume: attaches a client, which stays |
//! | `file` | a name and the content, with `\n` for a new line |
//! | `stop`, `start` | nothing |
//!
//! `$DIR` is the cluster's directory, and `$NOW` the time. `$TOKEN` and `$EARLIER_TOKEN` are from the last two answers
//! that had a token, and `$FILE` is from the last one that named the file of a backup.

use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::UNIX_EPOCH;

use anyhow::{Context, Result, bail, ensure};
use blkrepl_cluster::Level;
use blkrepl_tests::client::Link;
use blkrepl_tests::cluster::{COMMAND_LIMIT, FAILOVER_LIMIT, START_LIMIT, SYNC_LIMIT};
use blkrepl_tests::released::{NODES, Release};
use blkrepl_tests::status::Status;
use blkrepl_tests::wait::wait_for;
use blkrepl_tests::{Cluster, ClusterOptions, scenario};
use serde_json::Value;

use super::answers::{Facts, add_json};
use super::config::with_http;
use super::nbd;

/// The only node of the second site, which starts when a step names it.
const FAR_NODE: &str = "b1";

/// The facts of an answer, and the answer itself.
type Played = (Facts, String);

pub(super) struct Player<'a> {
    cluster: &'a mut Cluster,
    far_site: Option<Cluster>,
    release: Release,
    /// The program under test if `None`.
    program: Option<&'a Path>,
    http: String,
    tokens: Vec<String>,
    file: String,
    held: Vec<(String, Link)>,
    has_stopped_a_node: bool,
}

/// Whether a step may be repeated.
pub(super) fn only_looks(step: &str) -> bool {
    ["look ", "glance ", "get "].iter().any(|verb| step.starts_with(verb))
}

fn options(release: Release) -> ClusterOptions {
    ClusterOptions { create_volume: false, neighbours: false, ..release.options() }.long_lease().in_memory()
}

/// Runs `body` with a new cluster of `program`, which is set up as the users of `release` did it.
pub(super) fn with_player(
    release: Release,
    program: Option<&Path>,
    body: impl FnOnce(&mut Player<'_>) -> Result<()>,
) {
    let make = || Cluster::prepare(options(release));
    scenario(&format!("compatible_{}", release.commit), make, |cluster| {
        let config = cluster.node("n1")?.config;
        let (text, http) = with_http(&fs::read_to_string(&config)?)?;
        if release != Release::FIRST {
            fs::write(config, text)?;
        }
        start(cluster, release, program)?;
        body(&mut Player {
            cluster,
            far_site: None,
            release,
            program,
            http,
            tokens: Vec::new(),
            file: String::new(),
            held: Vec::new(),
            has_stopped_a_node: false,
        })
    });
}

fn start(cluster: &mut Cluster, release: Release, program: Option<&Path>) -> Result<()> {
    NODES.iter().for_each(|node| cluster.install(node, program));
    cluster.start_all()?;
    cluster.wait_formed()?;
    let level = program.map_or(u32::from(Level::NEWEST).into(), |_| release.level);
    wait_for("the feature level", START_LIMIT, || {
        let has = cluster.status_of("n1")?.more.get("feature_level").and_then(Value::as_u64);
        ensure!(has.unwrap_or(0) == level, "it is {has:?}");
        Ok(())
    })
}

impl Player<'_> {
    pub(super) fn play(&mut self, step: &str) -> Result<Played> {
        let step = self.filled_in(step)?;
        let mut parts = step.splitn(3, ' ');
        let [verb, node, rest] = [(); 3].map(|()| parts.next().unwrap_or_default());
        if node == FAR_NODE && self.far_site.is_none() {
            let options = ClusterOptions { witness: false, data_nodes: 1, ..options(self.release) };
            start(self.far_site.insert(Cluster::prepare(options)?), self.release, self.program)?;
        }
        match verb {
            "do" => {
                let played = self.ask(node, rest)?;
                self.settle(node)?;
                return Ok(played);
            }
            "look" | "glance" => return self.ask(node, rest),
            "get" => return self.get(rest),
            "nbd" => {
                let (site, name) = self.site(node);
                let facts = nbd::play(site.node(name)?.unix()?, rest)?;
                self.settle(node)?;
                return Ok((facts.clone(), format!("{facts:#?}")));
            }
            "until" => self.until(node, rest)?,
            "hold" => {
                let address = self.cluster.node(node)?.unix()?.replacen("vol0", rest, 1);
                let mut link = Link::connect(&address, FAILOVER_LIMIT)?;
                link.write(0, &[1; 4096])?;
                self.held.push((rest.into(), link));
                self.until(node, &format!("/attached volume show {rest}"))?;
            }
            "file" => {
                let (name, content) = rest.split_once(' ').context("a file without content")?;
                let path = self.cluster.dir().join(name);
                fs::create_dir_all(path.with_file_name(""))?;
                fs::write(path, content.replace("\\n", "\n"))?;
            }
            "stop" => {
                self.has_stopped_a_node = true;
                self.cluster.stop_node(node)?;
            }
            "start" => self.start_again(node)?,
            _ => bail!("{verb} is no verb"),
        }
        Ok(Played::default())
    }

    fn filled_in(&self, step: &str) -> Result<String> {
        let token = |back: usize| self.tokens.iter().rev().nth(back).map_or("", String::as_str);
        Ok(step
            .replace("$DIR", &self.cluster.dir().to_string_lossy())
            .replace("$NOW", &UNIX_EPOCH.elapsed()?.as_secs().to_string())
            .replace("$FILE", &self.file)
            .replace("$TOKEN", token(0))
            .replace("$EARLIER_TOKEN", token(1)))
    }

    /// The cluster of a node, and the node's name there.
    fn site<'a>(&'a self, node: &'a str) -> (&'a Cluster, &'a str) {
        match &self.far_site {
            Some(site) if node == FAR_NODE => (site, "n1"),
            _ => (self.cluster, node),
        }
    }

    fn ask(&mut self, node: &str, line: &str) -> Result<Played> {
        let (site, node) = self.site(node);
        let mut facts = Facts::new();
        let (answer, said) = if line.starts_with('{') {
            let answer = request(&site.node(node)?.admin, line)?;
            let said = answer.to_string();
            if !said.contains("does not understand the request") {
                facts.insert("understood".into());
            }
            (answer, said)
        } else {
            let done = site.cli(node, &Vec::from_iter(line.split(' ').chain(["--json"])))?;
            facts.insert(format!("exit {}", done.code()));
            (serde_json::from_str(&done.stdout).unwrap_or_default(), done.text())
        };
        add_json("", &answer, &mut facts);
        self.tokens.extend(answer["token"].as_str().or(answer["ok"]["token"].as_str()).map(String::from));
        if let Some(file) = answer["volumes"][0]["file"].as_str() {
            self.file = file.into();
        }
        Ok((facts, said))
    }

    fn get(&self, path: &str) -> Result<Played> {
        let mut stream = TcpStream::connect(&self.http)?;
        stream.set_read_timeout(Some(FAILOVER_LIMIT))?;
        stream.write_all(format!("GET {path} HTTP/1.1\r\nHost: {}\r\n\r\n", self.http).as_bytes())?;
        let mut said = String::new();
        stream.read_to_string(&mut said)?;
        let (head, body) = said.split_once("\r\n\r\n").context("no HTTP")?;
        let mut facts = Facts::from([format!("status {}", head.split(' ').nth(1).unwrap_or_default())]);
        add_json("", &serde_json::from_str(body).unwrap_or_default(), &mut facts);
        if path == "/metrics" {
            for (series, _) in
                body.lines().filter(|line| !line.starts_with('#')).filter_map(|it| it.rsplit_once(' '))
            {
                // Every second piece is a label's value.
                facts.insert(format!("series {}", String::from_iter(series.split('"').step_by(2))));
            }
        }
        Ok((facts, said))
    }

    fn until(&self, node: &str, rest: &str) -> Result<()> {
        let (pointer, line) = rest.split_once(' ').context("no command to wait with")?;
        let (site, node) = self.site(node);
        wait_for(rest, SYNC_LIMIT, || {
            let done = site.cli(node, &Vec::from_iter(line.split(' ').chain(["--json"])))?.ok()?;
            let answer: Value = serde_json::from_str(&done.stdout)?;
            ensure!(answer.pointer(pointer).is_some_and(|it| !it.is_null() && it != false), "{answer}");
            Ok(())
        })
    }

    /// Waits until the nodes agree on all volumes, which are served, in sync and free. So no step depends on speed.
    fn settle(&self, node: &str) -> Result<()> {
        if self.has_stopped_a_node {
            return Ok(());
        }
        let site = self.site(node).0;
        wait_for("the cluster to settle", SYNC_LIMIT, || {
            let mut seen = Vec::new();
            for node in site.data_nodes()? {
                let volumes = site.status_of(&node.name)?.volumes;
                for volume in volumes.iter().filter(|volume| volume.primary.as_ref() == Some(&node.name)) {
                    volume.all_in_sync()?;
                    let is_held = self.held.iter().any(|(name, _)| *name == volume.name);
                    let is_free = is_held || volume.more["attached"].is_null();
                    ensure!(volume.more["serving"] == true && is_free, "{volume:?}");
                }
                seen.push(Vec::from_iter(volumes.into_iter().map(|volume| (volume.name, volume.epoch))));
            }
            ensure!(seen.iter().all(|volumes| *volumes == seen[0]), "the nodes see {seen:?}");
            Ok(())
        })
    }

    /// Starts a node, and waits until it has registered and opened its replicas.
    fn start_again(&mut self, node: &str) -> Result<()> {
        let boot = |status: &Status| status.nodes.iter().find(|it| it["name"] == node)?["boot"].as_u64();
        let before = boot(&self.cluster.status_of("n1")?);
        self.cluster.restart(node)?;
        wait_for("the node's replicas", START_LIMIT, || {
            let status = self.cluster.status_of(node)?;
            ensure!(status.more["leader"].is_string() && boot(&status) > before, "{status:?}");
            for replica in status.volumes.iter().filter_map(|volume| volume.replica(node).ok()) {
                ensure!(replica.role.is_some(), "{replica:?}");
            }
            Ok(())
        })
    }
}

/// The answer of an admin socket to a request, after its last step.
fn request(socket: &Path, line: &str) -> Result<Value> {
    wait_for(line, COMMAND_LIMIT, || {
        let mut stream = UnixStream::connect(socket)?;
        stream.set_read_timeout(Some(COMMAND_LIMIT))?;
        stream.write_all(format!("{line}\n").as_bytes())?;
        let mut answer = String::new();
        BufReader::new(stream).read_line(&mut answer)?;
        let answer: Value = serde_json::from_str(&answer)?;
        ensure!(answer["ok"]["again"] != true, "{answer}");
        Ok(answer)
    })
}
