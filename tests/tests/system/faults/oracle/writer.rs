//! The client of a group of volumes. It sends batches of writes, trims, zeroes and reads, aligned or not, and enters
//! them in the timeline. Each read must return what was written. After a broken connection it checks the whole
//! volumes, and repeats what was not answered.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, bail, ensure};
use blkrepl_tests::bits::Random;
use blkrepl_tests::client::{Link, LinkError, Request};
use blkrepl_tests::disk::SECTOR;

use super::timeline::{Change, Image, Timeline, hash};
use crate::faults::locked;
use crate::faults::world::LIMIT;

/// After this long without an answer, the client looks for another primary.
const ANSWER_LIMIT: Duration = Duration::from_secs(4);
const CONNECT_LIMIT: Duration = Duration::from_millis(700);
const BATCH_PAUSE: Duration = Duration::from_millis(40);
const RETRY_PAUSE: Duration = Duration::from_millis(150);
const BLOCK: usize = 4096;
const READ_LEN: usize = 1 << 20;

/// Whether a disk may be full now, so that a write may be refused for lack of space.
pub(crate) type MayBeFull = Arc<AtomicBool>;

/// Why a request has no answer.
pub(crate) enum Trouble {
    /// The client has to connect again.
    Passing(String),
    /// The volume has done what it must not.
    Finding(anyhow::Error),
}

impl From<LinkError> for Trouble {
    fn from(error: LinkError) -> Self {
        match error {
            LinkError::Protocol(_) => Self::Finding(error.into()),
            _ => Self::Passing(error.to_string()),
        }
    }
}

/// Connects to the first of these addresses that accepts.
pub(crate) fn connect(targets: &[String]) -> Result<Link, Trouble> {
    let mut answers = Vec::new();
    for target in targets {
        match Link::connect(target, CONNECT_LIMIT).map_err(Trouble::from) {
            Err(Trouble::Passing(answer)) => answers.push(answer),
            other => return other,
        }
    }
    Err(Trouble::Passing(answers.join("; ")))
}

/// Reads a whole export.
pub(crate) fn read_all(link: &mut Link) -> Result<Vec<u8>, Trouble> {
    let mut bytes = Vec::new();
    while (bytes.len() as u64) < link.size() {
        let offset = bytes.len() as u64;
        link.submit(&Request::Read { offset, len: (link.size() - offset).min(READ_LEN as u64) as u32 })?;
        let read = link.next(ANSWER_LIMIT)?.result;
        bytes.extend(read.map_err(|error| Trouble::Finding(anyhow!("a read at {offset} fails: {error}")))?);
    }
    Ok(bytes)
}

/// What a writer shares with the test.
#[derive(Default)]
struct Shared {
    is_to_stop: AtomicBool,
    is_abandoned: AtomicBool,
    flushes: AtomicU64,
}

/// A writer that runs.
pub(super) struct Running {
    thread: Option<JoinHandle<Result<()>>>,
    shared: Arc<Shared>,
}

impl Running {
    /// Starts a writer. `targets` has the addresses of each volume.
    pub(super) fn start(
        timeline: Arc<Mutex<Timeline>>,
        targets: Vec<Vec<String>>,
        may_be_full: MayBeFull,
        seed: u64,
    ) -> Self {
        let shared = Arc::new(Shared::default());
        let random = Random::new(seed);
        let links = Vec::new();
        let content = Vec::new();
        let writer =
            Writer { timeline, targets, may_be_full, random, links, content, shared: Arc::clone(&shared) };
        Self { thread: Some(thread::spawn(move || writer.run())), shared }
    }

    /// The batches that have ended with a flush. Fails if the writer has found something.
    pub(super) fn flushes(&mut self) -> Result<u64> {
        if self.thread.as_ref().is_none_or(JoinHandle::is_finished) {
            self.join()?;
        }
        Ok(self.shared.flushes.load(Ordering::SeqCst))
    }

    /// Waits until the writer has flushed and left.
    pub(super) fn stop(mut self) -> Result<()> {
        self.shared.is_to_stop.store(true, Ordering::SeqCst);
        self.join()
    }

    fn join(&mut self) -> Result<()> {
        let thread = self.thread.take().context("the writer has failed")?;
        thread.join().map_err(|_| anyhow!("the writer has panicked"))?
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        self.shared.is_abandoned.store(true, Ordering::SeqCst);
    }
}

/// A request, and the place of its volume in the group.
type Planned = (usize, Request);

struct Writer {
    timeline: Arc<Mutex<Timeline>>,
    targets: Vec<Vec<String>>,
    may_be_full: MayBeFull,
    random: Random,
    /// One for each volume, or none.
    links: Vec<Link>,
    /// What each volume holds once the present batch is acknowledged.
    content: Vec<Vec<u8>>,
    shared: Arc<Shared>,
}

impl Writer {
    fn run(mut self) -> Result<()> {
        self.persist(|writer| writer.reconnect().map(|found| writer.content = found))?;
        loop {
            let is_last = self.shared.is_to_stop.load(Ordering::SeqCst);
            let batch = self.draw_batch();
            let is_flushed = is_last || self.random.chance(1, 5);
            self.persist(|writer| writer.carry_out(&batch, is_flushed))?;
            locked(&self.timeline).end(is_flushed);
            self.shared.flushes.fetch_add(u64::from(is_flushed), Ordering::SeqCst);
            if is_last {
                return Ok(());
            }
            thread::sleep(BATCH_PAUSE);
        }
    }

    /// Repeats `attempt` with new connections until it succeeds.
    fn persist(&mut self, mut attempt: impl FnMut(&mut Self) -> Result<(), Trouble>) -> Result<()> {
        let end = Instant::now() + LIMIT;
        loop {
            ensure!(!self.shared.is_abandoned.load(Ordering::SeqCst), "the test has ended");
            match attempt(self) {
                Ok(()) => return Ok(()),
                Err(Trouble::Finding(finding)) => return Err(finding),
                Err(Trouble::Passing(why)) if Instant::now() > end => {
                    bail!("no service for {LIMIT:?}: {why}")
                }
                Err(Trouble::Passing(_)) => self.links.clear(),
            }
            thread::sleep(RETRY_PAUSE);
        }
    }

    /// Connects to all volumes, and returns what they hold, which the present step must explain.
    fn reconnect(&mut self) -> Result<Vec<Vec<u8>>, Trouble> {
        self.links = self.targets.iter().map(|targets| connect(targets)).collect::<Result<_, _>>()?;
        let found: Vec<Vec<u8>> = self.links.iter_mut().map(read_all).collect::<Result<_, _>>()?;
        let images = Vec::from_iter(found.iter().map(|bytes| Image::of(bytes)).enumerate());
        let timeline = locked(&self.timeline);
        let checked = timeline.check(&images, timeline.now()..=timeline.now());
        checked.context("after a new connection").map_err(Trouble::Finding).map(|()| found)
    }

    fn carry_out(&mut self, batch: &[Planned], is_flushed: bool) -> Result<(), Trouble> {
        if self.links.is_empty() {
            let found = self.reconnect()?;
            self.exchange(&self.rewrites(&found))?;
            self.content.iter_mut().zip(&found).for_each(|(content, found)| content.resize(found.len(), 0));
        }
        self.exchange(batch)?;
        let volumes = 0..if is_flushed { self.links.len() } else { 0 };
        self.exchange(&Vec::from_iter(volumes.map(|volume| (volume, Request::Flush))))
    }

    /// Writes for the blocks that a power cut has taken back, or that the present batch has not reached.
    fn rewrites(&self, found: &[Vec<u8>]) -> Vec<Planned> {
        let mut rewrites = Vec::new();
        for (volume, (content, found)) in self.content.iter().zip(found).enumerate() {
            for (offset, (wanted, found)) in
                (0..).step_by(BLOCK).zip(content.chunks(BLOCK).zip(found.chunks(BLOCK)))
            {
                if wanted != found {
                    rewrites.push((volume, Request::Write { offset, data: wanted.to_vec(), fua: false }));
                }
            }
        }
        rewrites
    }

    /// Sends all requests at once, and checks their answers.
    fn exchange(&mut self, requests: &[Planned]) -> Result<(), Trouble> {
        let mut open = BTreeMap::new();
        for (volume, request) in requests {
            open.insert((*volume, self.links[*volume].submit(request)?), request);
        }
        while let Some(&(volume, _)) = open.keys().next() {
            let answer = self.links[volume].next(ANSWER_LIMIT)?;
            let wrong = |what: String| Trouble::Finding(anyhow!("volume {volume} of the group: {what}"));
            let request =
                open.remove(&(volume, answer.handle)).ok_or_else(|| wrong("a stray answer".into()))?;
            match (request, answer.result) {
                (Request::Read { offset, len }, Ok(data)) => {
                    if data != self.content[volume][*offset as usize..][..*len as usize] {
                        return Err(wrong(format!("a read of {len} bytes at {offset} has wrong bytes")));
                    }
                }
                (_, Ok(_)) => {}
                (Request::Read { offset, .. }, Err(error)) => {
                    return Err(wrong(format!("a read at {offset} fails: {error}")));
                }
                (_, Err(error)) if error.contains("space") && self.may_be_full.load(Ordering::SeqCst) => {
                    return Err(Trouble::Passing(error));
                }
                (_, Err(error)) => return Err(wrong(format!("a write or a flush fails: {error}"))),
            }
        }
        Ok(())
    }

    fn below(&mut self, limit: usize) -> usize {
        self.random.below(limit as u64) as usize
    }

    /// Whole blocks, whole sectors or any bytes; now and then many.
    fn draw_range(&mut self, size: usize) -> Range<usize> {
        let unit = [BLOCK, BLOCK, SECTOR, 1][self.below(4)];
        let most = if self.random.chance(1, 16) { 64 * BLOCK } else { 3 * BLOCK };
        let len = (1 + self.below(most / unit)) * unit;
        let start = self.below((size - len) / unit + 1) * unit;
        start..start + len
    }

    /// Draws requests that share no sector, and begins their step.
    fn draw_batch(&mut self) -> Vec<Planned> {
        let mut batch = Vec::new();
        let mut changes = Vec::new();
        let mut taken = Vec::<(usize, Range<usize>)>::new();
        for _ in 0..=self.below(6) {
            let volume = self.below(self.content.len());
            let range = self.draw_range(self.content[volume].len());
            let sectors = range.start / SECTOR..range.end.div_ceil(SECTOR);
            if taken
                .iter()
                .any(|(of, other)| *of == volume && other.start < sectors.end && sectors.start < other.end)
            {
                continue;
            }
            taken.push((volume, sectors.clone()));
            let offset = range.start as u64;
            let len = range.len() as u32;
            let request = match self.below(10) {
                0..=2 => Request::Read { offset, len },
                3 => Request::Trim { offset, len },
                4 => Request::WriteZeroes { offset, len },
                _ => {
                    let mut data = self.random.bytes(range.len().next_multiple_of(8));
                    data.truncate(range.len());
                    Request::Write { offset, data, fua: self.random.chance(1, 12) }
                }
            };
            let content = &mut self.content[volume];
            let is_fua = matches!(request, Request::Write { fua: true, .. });
            match &request {
                Request::Write { data, .. } => content[range].copy_from_slice(data),
                Request::Trim { .. } | Request::WriteZeroes { .. } => content[range].fill(0),
                Request::Read { .. } | Request::Flush => {}
            }
            if !matches!(request, Request::Read { .. }) {
                let hash = |sector: usize| hash(&content[sector * SECTOR..][..SECTOR]);
                changes.extend(sectors.map(|sector| Change { volume, sector, hash: hash(sector), is_fua }));
            }
            batch.push((volume, request));
        }
        locked(&self.timeline).begin_batch(changes);
        batch
    }
}
