//! Runs qemu-img and qemu-nbd. They run in the directory of the backups and get bare file names, so that backing files
//! are named relatively, and no character of a path is taken for an option or a protocol. They end with this process.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufRead, BufReader};
use std::ops::Range;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail, ensure};
use blkrepl_host::child::{self, OnGivingUp};
use blkrepl_host::signals::Interrupt;
use blkrepl_nbd::client::{ClientOptions, NbdClient, NbdError, Request, RequestOp};
use blkrepl_nbd::{NbdErrno, NbdUri};
use blkrepl_transfer::go_on;
use serde::Deserialize;

use crate::hash::BLOCK_BYTES;
use blkrepl_host::tool;

/// How long qemu-nbd may stay silent during negotiation. Requests have no limit, because a slow disk is no failure.
const GREETING_TIMEOUT: Duration = Duration::from_secs(600);
const START_INTERVAL: Duration = Duration::from_millis(5);
const INTERRUPT_INTERVAL: Duration = Duration::from_millis(100);

/// Fails unless the programs are installed.
pub fn check_installed() -> Result<()> {
    [("qemu-img", "qemu-utils"), ("qemu-nbd", "qemu-utils"), ("setpriv", "util-linux")]
        .iter()
        .try_for_each(|(program, package)| Ok(tool::check_installed(program, package)?))
}

fn command(program: &str, dir: &Path, args: &[&str]) -> Command {
    let mut command = tool::tied(program);
    command.current_dir(dir).args(args);
    command
}

/// Runs qemu-img, and returns what it has printed.
fn qemu_img(dir: &Path, args: &[&str], interrupt: &Interrupt) -> Result<String> {
    let (out, err) = (child::in_memory("")?, child::in_memory("")?);
    let mut command = command("qemu-img", dir, args);
    command.stdout(out.try_clone()?).stderr(err.try_clone()?);
    let status = child::run(&mut command, OnGivingUp::Kill, |_| go_on(interrupt).map_err(io::Error::other))?;
    ensure!(status.success(), "{}", complaint("qemu-img", &err));
    Ok(child::read_output(out)?)
}

/// Why a program has failed, in its own words.
fn complaint(program: &str, output: &File) -> String {
    let words = tool::excerpt(&tool::printed(output).unwrap_or_default());
    if words.is_empty() { format!("{program} has ended unexpectedly") } else { words }
}

/// The cluster size of an increment: one block, so that it holds only what has changed, unless qcow2 needs larger
/// clusters for a volume of this size.
pub fn increment_cluster_bytes(size: u64) -> u64 {
    if size <= 4 << 40 { BLOCK_BYTES as u64 } else { 4 * BLOCK_BYTES as u64 }
}

/// Makes `file` an image that reads as `base`, or as zeroes.
pub(crate) fn create(
    dir: &Path,
    file: &str,
    size: u64,
    base: Option<&str>,
    interrupt: &Interrupt,
) -> Result<()> {
    let (size, clusters) = (size.to_string(), format!("cluster_size={}", increment_cluster_bytes(size)));
    let backing = base.map_or_else(Vec::new, |base| vec!["-o", &clusters, "-F", "qcow2", "-b", base]);
    let args = [&["create", "-q", "-f", "qcow2", "-o", "compat=1.1"][..], &backing, &[file, &size]].concat();
    qemu_img(dir, &args, interrupt).map(drop)
}

/// Writes the content of `file` into its backing file. `file` stays as it is, and reads the same at every moment.
pub(crate) fn commit(dir: &Path, file: &str, interrupt: &Interrupt) -> Result<()> {
    qemu_img(dir, &["commit", "-q", "-d", "-t", "writeback", "-f", "qcow2", file], interrupt).map(drop)
}

/// What the header of a file says.
#[derive(Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) struct Header {
    pub(crate) virtual_size: u64,
    pub(crate) backing_filename: Option<String>,
}

/// The headers of `file`, of its backing file, and so on.
pub(crate) fn headers(dir: &Path, file: &str, interrupt: &Interrupt) -> Result<Vec<Header>> {
    let json = qemu_img(dir, &["info", "--backing-chain", "--output=json", "-f", "qcow2", file], interrupt)?;
    blkrepl_host::system_text::parse_json(&json).context("the output of `qemu-img info` is not understood")
}

/// Ascending ranges of bytes that do not touch.
#[derive(Default)]
pub(crate) struct Ranges(pub(super) Vec<Range<u64>>);

impl Ranges {
    fn push(&mut self, range: Range<u64>) {
        match self.0.last_mut() {
            Some(last) if last.end == range.start => last.end = range.end,
            _ => self.0.push(range),
        }
    }

    /// The parts that lie within `bounds`.
    pub(crate) fn within(&self, bounds: Range<u64>) -> impl Iterator<Item = Range<u64>> + '_ {
        let Range { start, end } = bounds;
        let from = self.0[self.0.partition_point(|range| range.end <= start)..].iter();
        from.take_while(move |range| range.start < end)
            .map(move |range| range.start.max(start)..range.end.min(end))
    }

    /// What both have.
    pub(crate) fn common(&self, other: &Self) -> Self {
        Self(other.0.iter().flat_map(|range| self.within(range.clone())).collect())
    }
}

/// Where the content of an image comes from.
#[derive(Default)]
pub(crate) struct Layout {
    /// What may be other than zero, in the file or below it.
    pub(crate) data: Ranges,
    /// What the file does not take from its backing file.
    pub(crate) own: Ranges,
}

/// Asks `qemu-img map`. Its output can be huge, so it is read as it comes: one extent in each line.
pub(crate) fn layout(dir: &Path, file: &str, interrupt: &Interrupt) -> Result<Layout> {
    #[derive(Deserialize)]
    struct Extent {
        start: u64,
        length: u64,
        depth: u32,
        zero: bool,
    }
    let mut command = command("qemu-img", dir, &["map", "--output=json", "-f", "qcow2", file]);
    let output = tool::capture(&mut command)?;
    let mut process = Process(command.stdout(Stdio::piped()).spawn().context("cannot start qemu-img")?);
    let (mut layout, block) = (Layout::default(), BLOCK_BYTES as u64);
    for line in BufReader::new(process.0.stdout.take().context("qemu-img has no output")?).lines() {
        go_on(interrupt)?;
        let line = line?;
        let json = line.trim_matches(['[', ']', ',']);
        if json.is_empty() {
            continue;
        }
        let Extent { start, length, depth, zero } =
            serde_json::from_str(json).context("the output of `qemu-img map` is not understood")?;
        // The file system may report holes that are smaller than a block.
        let end =
            start.saturating_add(length).checked_next_multiple_of(block).context("an extent is too long")?;
        for (ranges, applies) in [(&mut layout.data, !zero), (&mut layout.own, depth == 0)] {
            let start = (start - start % block).max(ranges.0.last().map_or(0, |last| last.end));
            if applies && start < end {
                ranges.push(start..end);
            }
        }
    }
    ensure!(process.0.wait()?.success(), "{}", complaint("qemu-img", &output));
    Ok(layout)
}

/// A child that does not outlive this value.
struct Process(Child);

impl Drop for Process {
    fn drop(&mut self) {
        let _has_ended = self.0.kill().and_then(|()| self.0.wait());
    }
}

/// An image that qemu-nbd serves to this process.
pub(crate) struct Served {
    server: Process,
    client: NbdClient,
    output: File,
    interrupt: Interrupt,
}

impl Served {
    pub(crate) fn for_reading(dir: &Path, file: &str, interrupt: &Interrupt) -> Result<Self> {
        Self::start(dir, &["--read-only", file], interrupt)
    }

    pub(crate) fn for_writing(dir: &Path, file: &str, interrupt: &Interrupt) -> Result<Self> {
        Self::start(dir, &["--cache=writeback", file], interrupt)
    }

    fn start(dir: &Path, args: &[&str], interrupt: &Interrupt) -> Result<Self> {
        let private = tempfile::Builder::new()
            .prefix("blkrepl-")
            .permissions(std::os::unix::fs::PermissionsExt::from_mode(0o700))
            .tempdir()
            .context("cannot make a temporary directory for the socket of qemu-nbd")?;
        let socket = std::path::absolute(private.path().join("nbd"))?;
        let mut command = command("qemu-nbd", dir, &["--format=qcow2", "--socket"]);
        let output = tool::capture(command.arg(&socket).args(args))?;
        let mut server = Process(command.spawn().context("cannot start qemu-nbd")?);
        let uri = NbdUri::unix(socket, "");
        let options = ClientOptions { connect_timeout: GREETING_TIMEOUT, io_timeout: GREETING_TIMEOUT };
        loop {
            match NbdClient::connect(&uri, options) {
                Ok(client) => return Ok(Self { server, client, output, interrupt: interrupt.clone() }),
                Err(NbdError::Connect { .. } | NbdError::Disconnected(_)) => {}
                Err(error) => bail!("qemu-nbd cannot be used: {error}"),
            }
            ensure!(server.0.try_wait()?.is_none(), "{}", complaint("qemu-nbd", &output));
            go_on(interrupt)?;
            std::thread::sleep(START_INTERVAL);
        }
    }

    /// Sends a request without waiting. A later call reports its failure.
    pub(crate) fn submit(&mut self, request: Request<'_>) -> Result<()> {
        self.client.submit(request).map(drop).map_err(|error| self.lost(&error))
    }

    /// Reads ranges of at most [`crate::PIECE_BYTES_MAX`], and waits for all earlier requests.
    pub(crate) fn read(&mut self, ranges: &[Range<u64>]) -> Result<Vec<Vec<u8>>> {
        for range in ranges {
            self.submit(Request::Read { offset: range.start, len: u32::try_from(range.end - range.start)? })?;
        }
        // Handles ascend, so this is the order of the ranges.
        let mut read = BTreeMap::new();
        loop {
            go_on(&self.interrupt)?;
            let is_waiting = self.client.in_flight().len() > 0;
            let timeout = if is_waiting { INTERRUPT_INTERVAL } else { Duration::ZERO };
            match self.client.poll(timeout).map_err(|error| self.lost(&error))? {
                None if is_waiting => {}
                None => return Ok(read.into_values().collect()),
                Some(answer) => match answer.result {
                    Ok(data) if answer.op == RequestOp::Read => drop(read.insert(answer.handle, data)),
                    Ok(_) => {}
                    Err(NbdErrno::NoSpc) => bail!(io::Error::from_raw_os_error(libc::ENOSPC)),
                    Err(errno) => bail!("qemu-nbd has answered {errno}"),
                },
            }
        }
    }

    /// Makes all writes stable, and lets qemu-nbd close the file.
    pub(crate) fn close(mut self) -> Result<()> {
        // A flush covers only the writes that were answered before it.
        self.read(&[])?;
        self.submit(Request::Flush)?;
        self.read(&[])?;
        let Self { mut server, client, output, .. } = self;
        client.disconnect().map_err(|error| anyhow!("qemu-nbd does not close the file: {error}"))?;
        ensure!(server.0.wait()?.success(), "{}", complaint("qemu-nbd", &output));
        Ok(())
    }

    fn lost(&self, error: &NbdError) -> anyhow::Error {
        anyhow!("{} ({error})", complaint("qemu-nbd", &self.output))
    }
}
