//! The parts of a bundle that describe this machine. Command lines, environments and mount options are left out,
//! because they may hold passwords.

use std::ffi::OsStr;
use std::fs::File;
use std::io::Read;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, anyhow, ensure};
use blkrepl_host::child;
use blkrepl_host::config::{self, text::decode};
use toml::{Table, Value};

use super::archive::Bundle;
use super::secrets::WITHHELD;

/// Timeout for a tool. One that looks at disks may hang with them.
const TOOL_TIMEOUT: Duration = Duration::from_secs(10);
/// Most bytes that are read of a file.
const FILE_BYTES_MAX: u64 = 1 << 20;

const FILES: [&str; 7] = [
    "/etc/os-release",
    "/proc/version",
    "/proc/uptime",
    "/proc/loadavg",
    "/proc/meminfo",
    "/proc/cpuinfo",
    "/proc/diskstats",
];

const TOOLS: [(&str, &str); 5] = [
    ("disks", "lsblk --ascii --output NAME,TYPE,SIZE,ROTA,RO,MODEL,FSTYPE,MOUNTPOINT"),
    ("room", "df --local --human-readable --print-type"),
    ("addresses", "ip -stats address"),
    ("routes", "ip route show table all"),
    ("units", "systemctl list-units --all --no-pager --plain blkrepl*"),
];

pub(super) fn gather(bundle: &mut Bundle) {
    for file in FILES.map(Path::new) {
        let name = file.file_name().unwrap_or_default().display();
        let text = read(file).map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
        bundle.try_add(&format!("machine/{name}.txt"), text);
    }
    for (name, line) in TOOLS {
        bundle.try_add(&format!("machine/{name}.txt"), output(line));
    }
}

fn read(file: &Path) -> anyhow::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    let read = File::open(file).and_then(|file| file.take(FILE_BYTES_MAX).read_to_end(&mut bytes));
    read.with_context(|| format!("cannot read {}", file.display())).map(|_| bytes)
}

/// What a tool prints. One that fails half way, as `df` does on one bad mount, still counts.
pub(super) fn output(line: &str) -> anyhow::Result<String> {
    let (tool, words) = line.split_once(' ').unwrap_or((line, ""));
    let words: Vec<&OsStr> = words.split_whitespace().map(OsStr::new).collect();
    let said = child::ask(tool, &words, TOOL_TIMEOUT).with_context(|| format!("cannot run {tool}"))?;
    ensure!(
        said.status.success() || !said.out.is_empty(),
        "{tool}: {}",
        said.err.lines().next().unwrap_or("it failed")
    );
    Ok(said.out)
}

/// The node's config. No key of it is a secret, but a comment or a key that does not belong there may be.
pub(super) fn config(file: &Path) -> anyhow::Result<String> {
    let text = decode(&read(file).context("name the node's file with --config")?)?;
    let mut table: Table =
        text.parse().map_err(|_| anyhow!("{} is not TOML; see doctor.txt", file.display()))?;
    let mut head = format!("# {}, without its comments.\n", file.display());
    if config::load(file).is_err() {
        head += "# It is not valid, so only its keys are shown; see doctor.txt.\n";
        table.iter_mut().for_each(|(_, value)| withhold(value));
    }
    Ok(format!("{head}\n{table}"))
}

fn withhold(value: &mut Value) {
    match value {
        Value::Table(table) => table.iter_mut().for_each(|(_, value)| withhold(value)),
        Value::Array(list) => list.iter_mut().for_each(withhold),
        other => *other = WITHHELD.into(),
    }
}
