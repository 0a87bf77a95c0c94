//! A client that writes a file to a volume and continues across a change of primary.
//!
//! Keeps a window of requests in flight. When the connection ends it finds out who is primary by asking
//! every node, and replays what was not acknowledged: a replay is a new operation, and writing the same
//! content twice is harmless. It treats a request as done only when it was acknowledged.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use blkrepl_host::signals::Interrupt;
use blkrepl_nbd::{ClientOptions, Handle, NbdClient, NbdErrno, NbdError, NbdUri, Request};

/// Largest request.
pub(super) const CHUNK_BYTES_MAX: u64 = 256 << 10;
/// Smallest request.
const CHUNK_BYTES_MIN: u64 = 4096;
/// Maximum number of requests in flight.
pub(super) const WINDOW: usize = 16;
/// How long a client looks for a primary before it gives up.
const FIND_TIMEOUT: Duration = Duration::from_secs(60);
/// Pause between two searches for the primary.
const FIND_INTERVAL: Duration = Duration::from_millis(5);

/// The volume at one node.
#[derive(Clone, Debug)]
pub(super) struct NodeUri {
    /// Name of the node.
    pub(super) node: String,
    pub(super) uri: NbdUri,
}

/// Connects to the node that serves the volume.
///
/// # Errors
/// No node serves the volume within [`FIND_TIMEOUT`], or a node answers with a permanent error.
pub(super) fn connect(targets: &[NodeUri], interrupt: &Interrupt) -> anyhow::Result<(String, NbdClient)> {
    let options =
        ClientOptions { connect_timeout: Duration::from_secs(1), io_timeout: Duration::from_secs(30) };
    let give_up = Instant::now() + FIND_TIMEOUT;
    loop {
        let mut last = None;
        for target in targets {
            match NbdClient::connect(&target.uri, options) {
                Ok(client) => return Ok((target.node.clone(), client)),
                Err(error) if error.is_transient() => last = Some(error),
                Err(error) => {
                    return Err(anyhow::Error::new(error).context(format!("{} refuses", target.node)));
                }
            }
        }
        if interrupt.is_set() {
            bail!("interrupted");
        }
        if Instant::now() >= give_up {
            let reason = last.map_or_else(String::new, |e| format!(": {e}"));
            bail!("no node serves the volume for {} s{reason}", FIND_TIMEOUT.as_secs());
        }
        std::thread::sleep(FIND_INTERVAL);
    }
}

/// Progress that the writer reports.
pub(super) enum WriterEvent<'a> {
    /// Requests are in flight; `acked` of `total` chunks are acknowledged.
    InFlight {
        /// Chunks acknowledged.
        acked: u64,
        /// Chunks in total.
        total: u64,
    },
    /// The connection ended.
    Lost,
    /// A chunk was acknowledged.
    Acked {
        /// The chunk's size in bytes.
        bytes: u64,
        /// Name of the node that answered.
        node: &'a str,
    },
    /// Everything is acknowledged and flushed.
    Flushed {
        /// Name of the node that answered.
        node: &'a str,
    },
}

/// Writes the first `len` bytes of a file to the start of a volume.
pub(super) struct Writer<'a> {
    /// The nodes that may serve the volume.
    pub(super) targets: &'a [NodeUri],
    pub(super) file: &'a File,
    /// The number of bytes to write.
    pub(super) len: u64,
    /// Stops the writer early.
    pub(super) interrupt: &'a Interrupt,
}

impl Writer<'_> {
    /// Bytes per request: a small file gets smaller chunks, so that the primary can be killed halfway through.
    pub(super) fn chunk(&self) -> u64 {
        (self.len / 64 / CHUNK_BYTES_MIN * CHUNK_BYTES_MIN).clamp(CHUNK_BYTES_MIN, CHUNK_BYTES_MAX)
    }

    /// Writes the whole file, and flushes. `seen` is called with each [`WriterEvent`].
    ///
    /// # Errors
    /// The file cannot be read, a request is answered with an error, no node serves the volume, or `seen` returns an
    /// error.
    pub(super) fn run(
        &self,
        mut seen: impl FnMut(WriterEvent<'_>) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let chunk = self.chunk();
        let total = self.len.div_ceil(chunk);
        let mut todo: VecDeque<u64> = (0..total).collect();
        let mut acked = 0;
        loop {
            let (node, mut client) = connect(self.targets, self.interrupt)?;
            let mut flying: BTreeMap<Handle, u64> = BTreeMap::new();
            let end = loop {
                if self.interrupt.is_set() {
                    bail!("interrupted");
                }
                if let Err(error) = self.fill(&mut client, chunk, &mut todo, &mut flying)? {
                    break error;
                }
                // The writer is done only after a successful flush on this connection. Writes that an earlier primary
                // acknowledged are on the present primary too, and the flush makes them stable there.
                if flying.is_empty() {
                    match client.flush() {
                        Ok(()) => return seen(WriterEvent::Flushed { node: &node }),
                        Err(error) => break error,
                    }
                }
                seen(WriterEvent::InFlight { acked, total })?;
                match client.poll(Duration::from_millis(100)) {
                    Ok(Some(done)) => {
                        let Some(index) = flying.remove(&done.handle) else { continue };
                        match done.result {
                            Ok(_) => {
                                acked += 1;
                                let bytes = chunk.min(self.len - index * chunk);
                                seen(WriterEvent::Acked { bytes, node: &node })?;
                            }
                            Err(NbdErrno::Shutdown) => {
                                todo.push_front(index);
                                break NbdError::Server(NbdErrno::Shutdown);
                            }
                            Err(errno) => bail!("{node} answered a write with {errno}"),
                        }
                    }
                    Ok(None) => {}
                    Err(error) => break error,
                }
            };
            if !end.is_transient() {
                return Err(anyhow::Error::new(end).context(format!("{node} failed")));
            }
            seen(WriterEvent::Lost)?;
            // Queue the unacknowledged chunks at the front, in their original order.
            let replay: BTreeSet<u64> = flying.into_values().collect();
            for index in replay.into_iter().rev() {
                todo.push_front(index);
            }
        }
    }

    /// Submits writes until `WINDOW` requests are in flight. The inner error comes from the connection, the outer error
    /// from the file.
    fn fill(
        &self,
        client: &mut NbdClient,
        chunk: u64,
        todo: &mut VecDeque<u64>,
        flying: &mut BTreeMap<Handle, u64>,
    ) -> anyhow::Result<Result<(), NbdError>> {
        while flying.len() < WINDOW {
            let Some(&index) = todo.front() else { break };
            let offset = index * chunk;
            let mut data = vec![0; usize::try_from(chunk.min(self.len - offset))?];
            self.file.read_exact_at(&mut data, offset).context("cannot read the file to write")?;
            match client.submit(Request::Write { offset, data: &data, fua: false }) {
                Ok(handle) => {
                    todo.pop_front();
                    flying.insert(handle, index);
                }
                Err(error) => return Ok(Err(error)),
            }
        }
        Ok(Ok(()))
    }
}

/// Rewrites one chunk of the file again and again, and measures the longest pause between two
/// acknowledgements, reconnects included.
pub(super) struct Prober {
    stop: std::sync::Arc<std::sync::atomic::AtomicBool>,
    worst_ms: std::sync::Arc<std::sync::atomic::AtomicU64>,
    thread: std::thread::JoinHandle<anyhow::Result<()>>,
}

impl Prober {
    /// Starts a thread that writes `content` to the start of the volume, over and over.
    pub(super) fn start(targets: Vec<NodeUri>, content: Vec<u8>, interrupt: Interrupt) -> Self {
        use std::sync::atomic::Ordering::Relaxed;
        let stop = std::sync::Arc::new(std::sync::atomic::AtomicBool::new(false));
        let worst_ms = std::sync::Arc::new(std::sync::atomic::AtomicU64::new(0));
        let halt = stop.clone();
        let worst = worst_ms.clone();
        let thread = std::thread::spawn(move || {
            let mut last = Instant::now();
            let mut first = true;
            'connection: while !halt.load(Relaxed) {
                let (node, mut client) = connect(&targets, &interrupt)?;
                while !halt.load(Relaxed) {
                    match client.write(0, &content) {
                        Ok(()) => {}
                        Err(error) if error.is_transient() => continue 'connection,
                        Err(error) => return Err(anyhow::Error::new(error).context(node)),
                    }
                    if !first {
                        worst.fetch_max(super::timeline::millis(last.elapsed()), Relaxed);
                    }
                    first = false;
                    last = Instant::now();
                }
            }
            Ok(())
        });
        Self { stop, worst_ms, thread }
    }

    /// The longest pause since the last call, in milliseconds.
    pub(super) fn take_worst_ms(&self) -> u64 {
        self.worst_ms.swap(0, std::sync::atomic::Ordering::Relaxed)
    }

    /// Stops the prober, and waits for its thread.
    ///
    /// # Errors
    /// The client failed.
    pub(super) fn stop(self) -> anyhow::Result<()> {
        self.stop.store(true, std::sync::atomic::Ordering::Relaxed);
        self.thread.join().map_err(|_| anyhow::anyhow!("the measuring client panicked"))?
    }
}
