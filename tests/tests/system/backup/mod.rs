//! `blkrepl backup` and `blkrepl restore`, with the machine's qemu-img and qemu-nbd.

mod chain;
mod history;
mod in_place;
mod keeping;
mod life;
mod lost;
mod manual;
mod mishaps;
mod owners;
mod places;
mod plans;
mod s3;
mod way_back;
mod whole_service;

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use blkrepl_tests::binary::blkrepl;
use blkrepl_tests::bits::Random;
use blkrepl_tests::client::Request;
use blkrepl_tests::cluster::{FAILOVER_LIMIT, SYNC_LIMIT, scratch_dir};
use blkrepl_tests::proc::{Finished, Proc, missing, run};
use blkrepl_tests::report::skipped;
use blkrepl_tests::status::{items, text};
use blkrepl_tests::verify::connect_any;
use blkrepl_tests::wait::{wait_for, wait_until};
use blkrepl_tests::{Cluster, ClusterOptions, with_cluster};
use serde_json::Value;

const BLOCK: usize = 4096;
const MIB: usize = 1 << 20;

/// Runs `body` with a cluster, and with a directory whose name would confuse a careless call of qemu-img.
fn with_backups(name: &str, options: ClusterOptions, body: impl FnOnce(&mut Cluster, &Path) -> Result<()>) {
    if let Some(reason) = missing(&["qemu-img", "qemu-nbd", "setpriv"]) {
        return skipped(name, &reason);
    }
    with_cluster(name, ClusterOptions { neighbours: false, ..options }, |cluster| {
        let scratch = scratch_dir()?;
        let top = scratch.path().join("nbd:a, b");
        fs::create_dir(&top)?;
        body(cluster, &top)
    });
}

/// A volume, and what it should hold.
struct Model {
    name: &'static str,
    content: Vec<u8>,
    random: Random,
}

impl Model {
    fn blank(name: &'static str, size: usize, seed: u64) -> Self {
        Self { name, content: vec![0; size], random: Random::new(seed) }
    }

    /// Writes random data to some ranges, and trims others. Repeats all that if the primary changes meanwhile.
    fn change(
        &mut self,
        cluster: &Cluster,
        written: &[(usize, usize)],
        trimmed: &[(usize, usize)],
    ) -> Result<()> {
        let mut requests = Vec::new();
        for &(at, len) in trimmed {
            self.content[at..at + len].fill(0);
            requests.push(Request::Trim { offset: at as u64, len: len as u32 });
        }
        for &(at, len) in written {
            let data = self.random.bytes(len);
            self.content[at..at + len].copy_from_slice(&data);
            requests.push(Request::Write { offset: at as u64, data, fua: false });
        }
        wait_for("the writes", SYNC_LIMIT, || {
            let mut link = connect_any(&cluster.targets_of(self.name)?, FAILOVER_LIMIT)?;
            requests.iter().try_for_each(|request| link.call(request).map(drop))?;
            link.flush()
        })
    }

    /// Writes one block anywhere.
    fn touch(&mut self, cluster: &Cluster) -> Result<()> {
        let block = self.random.below((self.content.len() / BLOCK) as u64) as usize;
        self.change(cluster, &[(block * BLOCK, BLOCK)], &[])
    }
}

/// The program, asking `node`. The word DIR in `line` stands for `dir`.
fn command(cluster: &Cluster, node: &str, dir: &Path, line: &str) -> Result<Command> {
    let mut command = offline(dir, line)?;
    command.env("BLKREPL_ADMIN", cluster.node(node)?.admin);
    Ok(command)
}

/// The program, without a node that it could ask.
fn offline(dir: &Path, line: &str) -> Result<Command> {
    let mut command = Command::new(blkrepl()?);
    command.args(line.split(' ').map(|word| if word == "DIR" { dir.as_os_str() } else { word.as_ref() }));
    command.env("BLKREPL_ADMIN", dir.join("no-node.sock"));
    Ok(command)
}

fn finish(command: Result<Command>) -> Result<Finished> {
    run(&mut command?, SYNC_LIMIT)
}

/// The result of a command that has to succeed.
fn json(command: Result<Command>) -> Result<Value> {
    let mut command = command?;
    Ok(serde_json::from_str(&run(command.arg("--json"), SYNC_LIMIT)?.ok()?.stdout)?)
}

/// The name of the file of a backup's first volume.
fn file_of(backup: &Value) -> &str {
    text(&backup["volumes"][0]["file"])
}

/// A value of `--at` that names this backup.
fn time_of(backup: &Value) -> &str {
    file_of(backup).split(['@', '.']).nth(1).unwrap_or_default()
}

fn listed(dir: &Path) -> Result<Vec<Value>> {
    Ok(items(&json(offline(dir, "backup list DIR"))?["backups"]).to_vec())
}

/// Fails unless the directory holds the files that its backups need, and no others.
fn check_no_remains(dir: &Path) -> Result<()> {
    let backups = listed(dir)?;
    let manifest = serde_json::from_slice::<Value>(&fs::read(dir.join("manifest.json"))?)?;
    let files = backups.iter().flat_map(|backup| items(&backup["volumes"])).map(|image| text(&image["file"]));
    let mut needed = BTreeSet::from_iter(files);
    for image in items(&manifest["images"]).iter().rev() {
        if needed.contains(text(&image["file"])) {
            needed.extend(image["base"].as_str());
        }
    }
    let endings = if manifest["format"] == 3 { &["", ".sums", ".json"][..] } else { &["", ".sums"] };
    let needed =
        needed.iter().flat_map(|file| endings.iter().map(move |ending| dir.join(format!("{file}{ending}"))));
    let others = ["lock", "manifest.json", "manifest-copy.json"].map(|name| dir.join(name));
    let mut expected = Vec::from_iter(needed.chain(others));
    let mut found = fs::read_dir(dir)?.map(|entry| Ok(entry?.path())).collect::<Result<Vec<_>>>()?;
    found.retain(|path| !path.ends_with("last-check") && !path.ends_with(".blkrepl-target"));
    expected.sort();
    found.sort();
    ensure!(found == expected, "the directory has {found:?}, not {expected:?}");
    Ok(())
}

/// Waits until the findings about backups and protection are of these kinds. Returns them.
fn findings(cluster: &Cluster, kinds: &[&str]) -> Result<Vec<Value>> {
    wait_for(&format!("the findings {kinds:?}"), SYNC_LIMIT, || {
        let health: Value = serde_json::from_str(&cluster.cli("n3", &["health", "--json"])?.stdout)?;
        let mut all = items(&health["findings"]).to_vec();
        all.retain(|it| {
            ["backup", "protect", "unfinished"].iter().any(|word| text(&it["kind"]).contains(word))
        });
        let found =
            BTreeSet::from_iter(all.iter().filter(|it| it["accepted"] != true).map(|it| text(&it["kind"])));
        ensure!(found == kinds.iter().copied().collect(), "{all:?}");
        Ok(all)
    })
}

/// Types the commands that a text advises, word for word.
fn follow(cluster: &Cluster, advice: &str) -> Result<()> {
    let commands = Vec::from_iter(advice.split('`').filter_map(|part| part.strip_prefix("blkrepl ")));
    ensure!(!commands.is_empty(), "no advice in: {advice}");
    commands
        .iter()
        .try_for_each(|line| shell(cluster, "n1", cluster.dir(), &format!("blkrepl {line}"))?.ok().map(drop))
}

/// Runs a script in `dir`, in which `blkrepl` asks `node`.
fn shell(cluster: &Cluster, node: &str, dir: &Path, script: &str) -> Result<Finished> {
    let mut shell = Command::new("sh");
    shell.arg("-ec").arg(format!("blkrepl() {{ \"$0\" \"$@\"; }}\n{script}")).arg(blkrepl()?);
    run(shell.current_dir(dir).env("BLKREPL_ADMIN", cluster.node(node)?.admin), SYNC_LIMIT)
}

/// Flips a bit of `block` in a file that has it as it is.
fn spoil(file: &Path, block: &[u8]) -> Result<()> {
    let mut bytes = fs::read(file)?;
    let at =
        bytes.windows(32).position(|window| *window == block[..32]).context("the file lacks the block")?;
    bytes[at] ^= 1;
    Ok(fs::write(file, bytes)?)
}

/// Creates the volume wal, and the stopped service shop on vol0 and wal. Returns the models of both, with some data.
fn open_shop(cluster: &Cluster) -> Result<[Model; 2]> {
    cluster.must(&format!(
        "volume create wal --size {MIB} --checksums on --durability always --label app=shop"
    ))?;
    cluster.wait_volumes_in_sync("n1", &["wal"], SYNC_LIMIT)?;
    describe_shop(cluster, "create --stopped", &["vol0", "wal"])?;
    let mut models = [Model::blank("vol0", cluster.size() as usize, 1), Model::blank("wal", MIB, 2)];
    models.iter_mut().try_for_each(|model| model.change(cluster, &[(0, MIB / 2)], &[]))?;
    Ok(models)
}

/// Creates or updates the service shop.
fn describe_shop(cluster: &Cluster, verb: &str, volumes: &[&str]) -> Result<()> {
    let file = cluster.dir().join("shop.toml");
    let volumes = volumes.iter().map(|name| format!("{{ name = '{name}' }},"));
    fs::write(
        &file,
        format!("volumes = [{}]\nmap = false\nstart = 'exec:true'\n", String::from_iter(volumes)),
    )?;
    cluster.must(&format!("service {verb} shop --file {}", file.display())).map(drop)
}

/// The kinds of a volume's points, oldest first.
fn points(cluster: &Cluster, volume: &str) -> Result<Vec<String>> {
    let line = format!("snapshot list {volume}");
    let view = wait_for("the points", FAILOVER_LIMIT, || json(command(cluster, "n3", cluster.dir(), &line)))?;
    Ok(items(&view["volumes"][0]["points"]).iter().map(|point| text(&point["kind"]).to_owned()).collect())
}

/// Fails unless qemu-img alone reads this content from a file.
fn check_file(dir: &Path, file: &str, content: &[u8]) -> Result<()> {
    let raw = dir.with_extension("raw");
    let mut convert = Command::new("qemu-img");
    run(convert.args(["convert", "-O", "raw"]).arg(dir.join(file)).arg(&raw), SYNC_LIMIT)?.ok()?;
    ensure!(fs::read(&raw)? == content, "qemu-img reads other content from {file}");
    Ok(())
}

fn check_volume(cluster: &Cluster, volume: &str, content: &[u8]) -> Result<()> {
    let found = wait_for("the content", SYNC_LIMIT, || {
        let mut link = connect_any(&cluster.targets_of(volume)?, FAILOVER_LIMIT)?;
        link.read(0, u32::try_from(link.size())?)
    })?;
    ensure!(found == content, "volume {volume} has other content");
    Ok(())
}

/// A command that stands still at a known step, because a program that it calls waits.
struct Held {
    process: Proc,
    gate: PathBuf,
}

impl Held {
    /// Before the first qemu-nbd starts: the snapshot of a backup exists, or the volume of a restore.
    fn before_copying(command: Result<Command>, top: &Path) -> Result<Self> {
        Self::before_file(1, command, top)
    }

    /// Before the qemu-nbd with this number starts.
    fn before_file(number: usize, command: Result<Command>, top: &Path) -> Result<Self> {
        let mut command = command?;
        let program = "qemu-nbd";
        let script =
            format!(r#"echo >>"$0.runs"; [ $(wc -l <"$0.runs") -lt {number} ] || hold; exec qemu-nbd "$@""#);
        // Beside `top`, because a directory in PATH can have no colon.
        let gate = tempfile::tempdir_in(top.parent().context("no parent")?)?.keep();
        let hold = r#"hold() { : >"${0%/*}/reached"; until [ -e "${0%/*}/open" ]; do sleep 0.05; done; }"#;
        fs::write(gate.join(program), format!("#!/bin/sh\nPATH=${{PATH#*:}}\n{hold}\n{script}\n"))?;
        fs::set_permissions(gate.join(program), fs::Permissions::from_mode(0o755))?;
        command.env("PATH", format!("{}:{}", gate.display(), std::env::var("PATH")?)).env("TMPDIR", &gate);
        let process = Proc::spawn("blkrepl", &mut command, &gate.join("log"))?;
        wait_until(program, SYNC_LIMIT, || gate.join("reached").exists())
            .with_context(|| process.output())?;
        Ok(Self { process, gate })
    }

    /// Lets the command go on, and waits for its success.
    fn release(mut self) -> Result<()> {
        fs::write(self.gate.join("open"), "")?;
        ensure!(self.process.wait(SYNC_LIMIT)?.success(), "{}", self.process.output());
        Ok(())
    }
}
