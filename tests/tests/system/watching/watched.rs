//! A cluster whose nodes serve the page, and clients that follow its primaries.

use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use blkrepl_tests::claims::free_ports;
use blkrepl_tests::client::Link;
use blkrepl_tests::cluster::SYNC_LIMIT;
use blkrepl_tests::{Cluster, ClusterOptions, scenario};

/// For anything that a view is to show.
pub(crate) const LIMIT: Duration = Duration::from_secs(60);
/// No client outlives this.
const LOAD_LIMIT: Duration = Duration::from_secs(900);

/// Runs `body` with n1, n2 and the witness n3, their HTTP addresses, and these volumes in sync and served by n1.
pub(crate) fn with_watched(
    name: &str,
    volumes: &[(&str, u64)],
    body: impl FnOnce(&mut Cluster, &[String]) -> Result<()>,
) {
    let size = volumes.iter().map(|(_, size)| size).sum();
    let options = ClusterOptions { create_volume: false, neighbours: false, ..ClusterOptions::sized(size) };
    let start = |cluster: &mut Cluster| {
        let addresses: Vec<_> = free_ports::<3>()?.iter().map(|port| format!("127.0.0.1:{port}")).collect();
        for (node, address) in cluster.nodes()?.iter().zip(&addresses) {
            let listen = format!("[listen]\nhttp = \"{address}\"");
            fs::write(&node.config, fs::read_to_string(&node.config)?.replace("[listen]", &listen))?;
        }
        cluster.start_all()?;
        for (volume, size) in volumes {
            cluster.create_volume(volume, *size, &["n1", "n2"])?;
        }
        let names: Vec<_> = volumes.iter().map(|(name, _)| *name).collect();
        cluster.wait_volumes_in_sync("n1", &names, SYNC_LIMIT)?;
        body(cluster, &addresses)
    };
    scenario(name, || Cluster::prepare(options.in_memory()), start);
}

/// Head and body of the answer to a request such as `GET /`.
pub(crate) fn http(address: &str, request: &str) -> Result<(String, String)> {
    let mut stream = TcpStream::connect(address)?;
    let mut answer = String::new();
    stream.set_read_timeout(Some(LIMIT))?;
    stream.write_all(format!("{request} HTTP/1.1\r\nHost: {address}\r\n\r\n").as_bytes())?;
    stream.read_to_string(&mut answer)?;
    let (head, body) = answer.split_once("\r\n\r\n").context("no whole answer")?;
    Ok((head.into(), body.into()))
}

/// Reads, writes and flushes on whichever node serves a volume, until it is dropped.
pub(crate) struct Client {
    stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl Client {
    /// It rests for `pause` after each round of seven reads, three writes and a flush.
    pub(crate) fn start(cluster: &Cluster, volume: &str, pause: Duration) -> Result<Self> {
        let uri = |uri: &String| uri.replace("/vol0?", &format!("/{volume}?"));
        let uris: Vec<String> = cluster.targets()?.iter().map(uri).collect();
        let stop = Arc::new(AtomicBool::new(false));
        let end = Instant::now() + LOAD_LIMIT;
        let stopped = Arc::clone(&stop);
        let thread = std::thread::spawn(move || {
            let goes_on = || !stopped.load(Ordering::Relaxed) && Instant::now() < end;
            let mut at = 0;
            for uri in uris.iter().cycle().take_while(|_| goes_on()) {
                if let Ok(mut link) = Link::connect(uri, Duration::from_secs(5)) {
                    while goes_on() && round(&mut link, &mut at).is_ok() {
                        std::thread::sleep(pause);
                    }
                }
                std::thread::sleep(Duration::from_millis(100));
            }
        });
        Ok(Self { stop, thread: Some(thread) })
    }
}

fn round(link: &mut Link, at: &mut u64) -> Result<()> {
    const BYTES: u32 = 8192;
    for step in 0..10 {
        *at = (*at + 7919) % (link.size() / u64::from(BYTES));
        match (step, *at * u64::from(BYTES)) {
            (..7, offset) => drop(link.read(offset, BYTES)?),
            (_, offset) => link.write(offset, &[step; BYTES as usize])?,
        }
    }
    link.flush()
}

impl Drop for Client {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        let _ended = self.thread.take().map(JoinHandle::join);
    }
}
