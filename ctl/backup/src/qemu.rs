//! Runs qemu-img and qemu-nbd. They run in the directory of the backups and get bare file names, so that backing files
//! are named relatively, and no character of a path is taken for an option or a protocol. They end with this process.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufRead, BufReader};
use std::ops::Range;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail, ensure};
use blkrepl_core::types::VOLUME_SIZE_MAX;
use blkrepl_host::child::{self, OnGivingUp};
use blkrepl_host::signals::Interrupt;
use blkrepl_host::tool;
use blkrepl_nbd::client::{ClientOptions, Completion, NbdClient, NbdError, Request};
use blkrepl_nbd::{NbdErrno, NbdUri};
use blkrepl_transfer::go_on;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::Damage;
use crate::directory::Directory;
use crate::hash::BLOCK;

/// The exit code of `qemu-img check` for a file that only has unused clusters.
const ONLY_LEAKS: i32 = 3;
/// The cluster sizes of new files, in bytes.
pub(crate) const CLUSTERS: [u64; 3] = [BLOCK, 16 << 10, 64 << 10];
/// The most bytes in one request.
pub(crate) const PIECE_BYTES_MAX: u64 = 1 << 20;
/// The most writes that wait for their answers.
pub(crate) const WRITES_MAX: usize = 32;
/// The longest first-level table, in bytes. qemu accepts twice as much.
const TOP_TABLE_BYTES_MAX: u64 = 16 << 20;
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

fn command(program: &str, directory: &Directory, args: &[&str]) -> Command {
    let mut command = tool::tied(program);
    command.current_dir(directory.path()).args(args);
    command
}

/// Runs qemu-img, and returns what it has printed. `judged`: a file that is damaged if qemu-img refuses it.
fn qemu_img(directory: &Directory, args: &[&str], judged: Option<&str>) -> Result<String> {
    let out = child::in_memory("")?;
    let err = child::in_memory("")?;
    let mut command = command("qemu-img", directory, args);
    command.stdout(out.try_clone()?).stderr(err.try_clone()?);
    let watch = |_| go_on(directory.interrupt()).map_err(io::Error::other);
    check_end(child::run(&mut command, OnGivingUp::Kill, watch)?, &err, judged)?;
    Ok(child::read_output(out)?)
}

/// The code 1 says that a file cannot be opened, and the code 2 of `qemu-img check` that it is corrupt. Any other end
/// is no verdict on a file: qemu-img was killed, or has not started.
fn check_end(status: ExitStatus, output: &File, judged: Option<&str>) -> Result<()> {
    let why = || complaint("qemu-img", output);
    match judged {
        _ if status.success() => Ok(()),
        Some(_) if status.code() == Some(ONLY_LEAKS) => Ok(()),
        Some(file) if matches!(status.code(), Some(1 | 2)) => {
            bail!(Damage(format!("{file} is damaged: {}", why())))
        }
        _ => bail!(why()),
    }
}

/// How qemu opens a file without its backing file.
fn alone(file: &str) -> Value {
    json!({"driver": "qcow2", "backing": null, "file": {"driver": "file", "filename": file}})
}

/// Why a program has failed, in its own words.
fn complaint(program: &str, output: &File) -> String {
    let words = tool::excerpt(&tool::printed(output).unwrap_or_default());
    if words.is_empty() { format!("{program} has ended unexpectedly") } else { words }
}

/// The bytes of a volume that one second-level table describes.
pub(crate) fn table_span(cluster: u64) -> u64 {
    cluster / 8 * cluster
}

/// The length of an image without content: the header, two clusters of reference counts, and the first-level table.
/// `None` if the clusters are too small for the size.
pub(crate) fn empty_bytes(size: u64, cluster: u64) -> Option<u64> {
    let table = size.div_ceil(table_span(cluster)) * 8;
    (table <= TOP_TABLE_BYTES_MAX).then(|| 3 * cluster + table.next_multiple_of(cluster))
}

/// Makes `file` an image that reads as `base`, or as zeroes. Does not open `base`.
pub(crate) fn create(
    directory: &Directory,
    file: &str,
    size: u64,
    cluster: u64,
    base: Option<&str>,
    compresses: bool,
) -> Result<()> {
    let compression = if compresses { ",compression_type=zstd" } else { "" };
    let size = size.to_string();
    let options = format!("compat=1.1,cluster_size={cluster}{compression}");
    let backing = base.map_or_else(Vec::new, |base| vec!["-u", "-F", "qcow2", "-b", base]);
    let args = [&["create", "-q", "-f", "qcow2", "-o", &options][..], &backing, &[file, &size]].concat();
    qemu_img(directory, &args, None).map(drop)
}

pub(crate) fn shrink(directory: &Directory, file: &str, size: u64) -> Result<()> {
    qemu_img(
        directory,
        &["resize", "-q", "--shrink", &format!("json:{}", alone(file)), &size.to_string()],
        None,
    )
    .map(drop)
}

/// What the header of a file says.
#[derive(Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) struct Header {
    pub(crate) virtual_size: u64,
    pub(crate) backing_filename: Option<String>,
}

/// Fails with [`Damage`] if the file is no image.
pub(crate) fn header(directory: &Directory, file: &str) -> Result<Header> {
    directory.open(file)?;
    let json =
        qemu_img(directory, &["info", "--force-share", "--output=json", "-f", "qcow2", file], Some(file))?;
    blkrepl_host::system_text::parse_json(&json).context("the output of `qemu-img info` is not understood")
}

/// Fails with [`Damage`] if the tables of a file are corrupt, as when the file was cut short. qemu would read the
/// missing tables as empty, and so give the content of the base.
pub(crate) fn check_tables(directory: &Directory, file: &str) -> Result<()> {
    let args = ["check", "--force-share", "--quiet", &format!("json:{}", alone(file))];
    qemu_img(directory, &args, Some(file)).map(drop)
}

/// The ascending ranges that a file does not take from its backing file, each with whether it has data, not zeroes.
/// The output of `qemu-img map` can be huge, so it is read as it comes: one extent in each line.
pub(crate) fn extents(directory: &Directory, file: &str) -> Result<Vec<(Range<u64>, bool)>> {
    #[derive(Deserialize)]
    struct Extent {
        start: u64,
        length: u64,
        present: bool,
        data: bool,
    }
    directory.open(file)?;
    let args = ["map", "--force-share", "--output=json", &format!("json:{}", alone(file))];
    let mut command = command("qemu-img", directory, &args);
    let output = tool::capture(&mut command)?;
    let mut process = Process(command.stdout(Stdio::piped()).spawn().context("cannot start qemu-img")?);
    let mut extents = Vec::<(Range<u64>, bool)>::new();
    let mut is_understood = true;
    for line in BufReader::new(process.0.stdout.take().context("qemu-img has no output")?).lines() {
        go_on(directory.interrupt())?;
        let line = line?;
        let json = line.trim_matches(['[', ']', ',']);
        // If qemu-img fails, its last line may be cut off.
        let Ok(Extent { start, length, present, data }) = serde_json::from_slice(json.as_bytes()) else {
            is_understood &= json.is_empty();
            continue;
        };
        match extents.last_mut() {
            Some((last, is_data)) if present && last.end == start && *is_data == data => {
                last.end = start.saturating_add(length)
            }
            _ => extents.extend(present.then(|| (start..start.saturating_add(length), data))),
        }
    }
    check_end(process.0.wait()?, &output, Some(file))?;
    ensure!(is_understood, "the output of `qemu-img map` is not understood; blkrepl needs QEMU 6.1 or later");
    let is_sound = |(range, _): &(Range<u64>, bool)| {
        (range.start | range.end) % BLOCK == 0 && range.end <= VOLUME_SIZE_MAX
    };
    ensure!(extents.iter().all(is_sound), Damage(format!("{file} is damaged: it has a part of a block")));
    Ok(extents)
}

/// A child that does not outlive this value.
struct Process(Child);

impl Drop for Process {
    fn drop(&mut self) {
        let _has_ended = self.0.kill().and_then(|()| self.0.wait());
    }
}

/// One file, without its backing file, that qemu-nbd serves to this process.
pub(crate) struct Served {
    server: Process,
    client: NbdClient,
    output: File,
    interrupt: Interrupt,
    /// The writes whose answers have not been looked at.
    writes: usize,
}

impl Served {
    /// Fails with [`Damage`] if the file is no image.
    pub(crate) fn for_reading(directory: &Directory, file: &str) -> Result<Self> {
        Self::start(directory, "--read-only", &alone(file)).or_else(|error| {
            // qemu-nbd can fail for its socket, too. qemu-img needs only the file.
            directory.open(file)?;
            let image = format!("json:{}", alone(file));
            qemu_img(
                directory,
                &["map", "--force-share", "--output=json", "--max-length=512", &image],
                Some(file),
            )?;
            Err(error)
        })
    }

    /// If it `compresses`, each cluster can be written only once, and only as a whole.
    pub(crate) fn for_writing(directory: &Directory, file: &str, compresses: bool) -> Result<Self> {
        let image = if compresses { json!({"driver": "compress", "file": alone(file)}) } else { alone(file) };
        Self::start(directory, "--cache=writeback", &image)
    }

    fn start(directory: &Directory, option: &str, image: &Value) -> Result<Self> {
        let interrupt = directory.interrupt();
        let private = tempfile::Builder::new()
            .prefix("blkrepl-")
            .permissions(std::os::unix::fs::PermissionsExt::from_mode(0o700))
            .tempdir()
            .context("cannot make a temporary directory for the socket of qemu-nbd")?;
        let socket = std::path::absolute(private.path().join("nbd"))?;
        let mut command = command("qemu-nbd", directory, &[option, "--socket"]);
        let output = tool::capture(command.arg(&socket).arg(format!("json:{image}")))?;
        let mut server = Process(command.spawn().context("cannot start qemu-nbd")?);
        let uri = NbdUri::unix(socket, "");
        let options = ClientOptions { connect_timeout: GREETING_TIMEOUT, io_timeout: GREETING_TIMEOUT };
        loop {
            match NbdClient::connect(&uri, options) {
                Ok(client) => {
                    return Ok(Self { server, client, output, interrupt: interrupt.clone(), writes: 0 });
                }
                Err(NbdError::Connect { .. } | NbdError::Disconnected(_)) => {}
                Err(error) => bail!("qemu-nbd cannot be used: {error}"),
            }
            ensure!(server.0.try_wait()?.is_none(), "{}", complaint("qemu-nbd", &output));
            go_on(interrupt)?;
            std::thread::sleep(START_INTERVAL);
        }
    }

    fn answer(&mut self) -> Result<Completion> {
        loop {
            go_on(&self.interrupt)?;
            if let Some(answer) = self.client.poll(INTERRUPT_INTERVAL).map_err(|error| self.lost(&error))? {
                return Ok(answer);
            }
        }
    }

    /// Reads ranges of at most [`PIECE_BYTES_MAX`]; `None` for each that the file does not give.
    pub(crate) fn read(&mut self, ranges: &[Range<u64>]) -> Result<Vec<Option<Vec<u8>>>> {
        let mut read = vec![None; ranges.len()];
        let mut places = BTreeMap::new();
        let size = self.client.size();
        for (at, range) in ranges.iter().enumerate().filter(|(_, range)| range.end <= size) {
            let request = Request::Read { offset: range.start, len: u32::try_from(range.end - range.start)? };
            places.insert(self.client.submit(request).map_err(|error| self.lost(&error))?, at);
        }
        while !places.is_empty() {
            let Completion { handle, result, .. } = self.answer()?;
            ensure!(result != Err(NbdErrno::NoMem), "qemu-nbd lacks memory");
            read[places.remove(&handle).context("qemu-nbd has answered no request")?] = result.ok();
        }
        Ok(read)
    }

    /// Sends a request without waiting for its answer. A later call reports its failure.
    pub(crate) fn write(&mut self, request: Request<'_>) -> Result<()> {
        self.client.submit(request).map_err(|error| self.lost(&error))?;
        self.writes += 1;
        self.settle(WRITES_MAX)
    }

    /// Waits until at most `open` writes are unanswered.
    pub(crate) fn settle(&mut self, open: usize) -> Result<()> {
        while self.writes > open {
            self.writes -= 1;
            match self.answer()?.result {
                Ok(_) => {}
                Err(NbdErrno::NoSpc) => bail!(io::Error::from_raw_os_error(libc::ENOSPC)),
                Err(errno) => bail!("qemu-nbd has answered {errno}"),
            }
        }
        Ok(())
    }

    /// Makes all writes stable, and lets qemu-nbd close the file.
    pub(crate) fn close(mut self) -> Result<()> {
        // A flush covers only the writes that were answered before it.
        self.settle(0)?;
        self.write(Request::Flush)?;
        self.settle(0)?;
        let Self { mut server, client, output, .. } = self;
        client.disconnect().map_err(|error| anyhow!("qemu-nbd does not close the file: {error}"))?;
        ensure!(server.0.wait()?.success(), "{}", complaint("qemu-nbd", &output));
        Ok(())
    }

    fn lost(&self, error: &NbdError) -> anyhow::Error {
        anyhow!("{} ({error})", complaint("qemu-nbd", &self.output))
    }
}
