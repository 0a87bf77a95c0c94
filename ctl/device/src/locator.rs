//! Finds the primary of a volume: every known node is asked at once, and the one that serves it answers.
//!
//! Starts from the addresses that it is given and learns the others from whichever node answers, so one reachable node
//! is enough. A node's fallback address is tried only while its preferred address cannot be reached. The locator keeps
//! no connection, and decides nothing about the device.

use std::collections::{BTreeMap, BTreeSet};
use std::os::fd::OwnedFd;
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

use blkrepl_nbd::{
    ClientOptions, ExportFacts, NbdError, NbdUri, OptionErrorKind, ReplicaAddress, ServerAddress,
};
use blkrepl_reactor::{ClientSession, boot_time};

use crate::access::{DeviceConnection, NbdAccess};
use crate::device;
use crate::record::Encryptor;

/// Timeout of one attempt. Attempts at other nodes run in parallel.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);
/// How long one round of the search for the primary waits for answers. The next round retries the failed attempts, and
/// keeps waiting for the unanswered ones.
const ROUND_TIMEOUT: Duration = Duration::from_millis(250);
/// The locator learns no further node addresses once it knows this many.
const ADDRESSES_MAX: usize = 64;

/// A connection to the node that serves the volume.
#[derive(Debug)]
pub(crate) struct PrimaryConnection {
    /// The address at which the primary was reached.
    pub target: ServerAddress,
    /// What the primary reported about the volume during the negotiation.
    pub facts: ExportFacts,
    /// A negotiated connection. The primary starts no further request of the session's earlier connections.
    pub connection: OwnedFd,
    /// The address that the nodes list for this primary; `None` if the node does not report it.
    pub called: Option<ServerAddress>,
    /// What encrypts the connection.
    pub encrypted: Option<Encryptor>,
}

/// Why each of the nodes does not serve the volume.
pub(crate) type Refusals = BTreeMap<String, NbdError>;

type AttemptResult = (ServerAddress, Result<DeviceConnection, NbdError>);

/// A search for the primary: from the first attempt until one of them succeeds.
#[derive(Debug)]
struct PrimarySearch {
    /// The session and generation that all attempts of this search share. A node closes connections older than the
    /// newest generation that it has seen, so a late attempt with a newer generation would close the connection that
    /// the device was given.
    session: ClientSession,
    /// Nodes with an attempt under way. A silent node must not delay the retries at the other nodes.
    asked: BTreeSet<String>,
    /// Addresses that could not be reached in the last round.
    unreached: BTreeSet<String>,
    answer: mpsc::Sender<AttemptResult>,
    answers: mpsc::Receiver<AttemptResult>,
}

impl PrimarySearch {
    fn new(id: u128) -> Self {
        let (answer, answers) = mpsc::channel();
        // The generation is the time since boot: it increases even across restarts of the keeper, and no device
        // survives a reboot.
        let session = ClientSession { id, generation: boot_time().0 };
        Self { session, asked: BTreeSet::new(), unreached: BTreeSet::new(), answer, answers }
    }

    /// Begins an attempt at a node, unless one is under way.
    fn ask(&mut self, access: &NbdAccess, target: &ServerAddress, volume: &str, tenure: Option<u64>) {
        if !self.asked.insert(target.to_string()) {
            return;
        }
        let answer = self.answer.clone();
        let session = self.session;
        let access = access.clone();
        let asked = target.clone();
        let volume = volume.to_owned();
        let attempt = move || {
            let found = access.link(&asked, &volume, session, tenure, Locator::options());
            // The receiver is gone if another node was found first.
            let _unheard = answer.send((asked, found));
        };
        if !ask_beside(attempt) {
            self.asked.remove(&target.to_string());
        }
    }

    /// Waits for the next answer until the deadline `until`; `None` on timeout, or if no attempt is under way.
    fn hear(&mut self, until: Instant) -> Option<AttemptResult> {
        if self.asked.is_empty() {
            return None;
        }
        let answer = self.answers.recv_timeout(until.saturating_duration_since(Instant::now())).ok()?;
        self.asked.remove(&answer.0.to_string());
        Some(answer)
    }
}

/// Tracks the nodes that may serve a volume, and searches them for the primary.
#[derive(Debug)]
pub(crate) struct Locator {
    volume: String,
    session: u128,
    /// The device's tenure (see `DeviceIdentity::tenure`), which each new connection names to the primary.
    tenure: Option<u64>,
    targets: Vec<ServerAddress>,
    /// The fallback addresses of the targets that have one.
    fallbacks: Vec<(ServerAddress, ServerAddress)>,
    /// Pending result of the probe whether the preferred address answers again.
    comeback: Option<mpsc::Receiver<bool>>,
    access: NbdAccess,
    search: Option<PrimarySearch>,
    /// Pending answer to the last query for the primary.
    opinion: Option<mpsc::Receiver<Vec<ReplicaAddress>>>,
    /// Index in `targets` of the node that was last asked for the primary.
    turn: usize,
    /// Pending result of the probe whether the primary answers.
    sign: Option<mpsc::Receiver<bool>>,
    /// Pending answer of the primary about the volume's size.
    size: Option<mpsc::Receiver<Option<u64>>>,
}

impl Locator {
    /// Creates the locator of a volume. `seeds`: the NBD addresses to ask first, in the order of preference. A unix
    /// socket among them belongs to a node on this machine.
    pub(crate) fn new(volume: &str, session: u128, seeds: Vec<ServerAddress>) -> Self {
        let volume = volume.to_owned();
        let access = NbdAccess::default();
        let search = None;
        let opinion = None;
        let sign = None;
        let size = None;
        Self {
            volume,
            session,
            tenure: None,
            targets: seeds,
            fallbacks: Vec::new(),
            comeback: None,
            access,
            search,
            opinion,
            turn: 0,
            sign,
            size,
        }
    }

    /// Connects to the nodes through `access`, instead of in plain text only.
    pub(crate) fn with(self, access: NbdAccess) -> Self {
        Self { access, ..self }
    }

    pub(crate) fn access(&self) -> &NbdAccess {
        &self.access
    }

    /// True if `target` was given, or a node has named it.
    pub(crate) fn knows(&self, target: &ServerAddress) -> bool {
        self.targets.contains(target)
    }

    /// Sets the tenure that later connections name. A primary refuses them if another client host has written since
    /// that tenure. `None` keeps the previous value.
    pub(crate) fn belong_to(&mut self, tenure: Option<u64>) {
        self.tenure = tenure.or(self.tenure);
    }

    fn options() -> ClientOptions {
        ClientOptions { connect_timeout: ATTEMPT_TIMEOUT, io_timeout: ATTEMPT_TIMEOUT }
    }

    /// Runs one round of the search, and returns a connection if a node serves the volume. The new connection
    /// supersedes the device's earlier connections.
    ///
    /// # Errors
    /// Each node's error; a timeout for a node that has not answered yet.
    pub(crate) fn find(&mut self) -> Result<PrimaryConnection, Refusals> {
        let mut search = self.search.take().unwrap_or_else(|| PrimarySearch::new(self.session));
        let detours =
            self.fallbacks.iter().filter(|(first, _)| search.unreached.contains(&first.to_string()));
        let detours: Vec<&ServerAddress> = detours.map(|(_, fallback)| fallback).collect();
        for target in self.targets.iter().chain(detours) {
            search.ask(&self.access, target, &self.volume, self.tenure);
        }
        let until = Instant::now() + ROUND_TIMEOUT;
        let mut refusals = Refusals::new();
        while let Some((target, found)) = search.hear(until) {
            match found {
                Ok(DeviceConnection { connection, facts, encrypted }) => {
                    let called = self.learn(&target).into_iter().find(|place| place.primary);
                    let called = called.and_then(|place| target_of(&place.address));
                    return Ok(PrimaryConnection { target, facts, connection, called, encrypted });
                }
                Err(error) => {
                    refusals.insert(target.to_string(), error);
                }
            }
        }
        for silent in &search.asked {
            refusals.insert(silent.clone(), NbdError::TimedOut("an answer"));
        }
        search.unreached =
            refusals.iter().filter(|(_, error)| is_silence(error)).map(|(at, _)| at.clone()).collect();
        self.search = Some(search);
        // A node that answered with a refusal may know further nodes.
        for target in self.targets.clone() {
            if refusals.get(&target.to_string()).is_some_and(|e| matches!(e, NbdError::Refused { .. })) {
                self.learn(&target);
            }
        }
        Err(refusals)
    }

    /// The primary's words, if the locator looks for a snapshot and the primary has said that there is none of that
    /// name. A node that is behind may not know the volume at all, which does not count.
    pub(crate) fn lacks_snapshot(&self, refusals: &Refusals) -> Option<String> {
        if !device::is_snapshot(&self.volume) {
            return None;
        }
        let fallbacks = self.fallbacks.iter().map(|(_, fallback)| fallback);
        self.targets.iter().chain(fallbacks).find_map(|target| match refusals.get(&target.to_string())? {
            NbdError::Refused { kind: OptionErrorKind::Unknown, message } => {
                let places = ask_places(&self.access, target, &self.volume)?;
                (!places.is_empty()).then(|| message.clone())
            }
            _ => None,
        })
    }

    /// The primary according to the node that the previous call asked; `None` if that node has not answered. Never
    /// blocks: it starts a query to the next node in turn, for the next call.
    pub(crate) fn primary(&mut self) -> Option<ServerAddress> {
        let answer = match self.opinion.as_ref().map(mpsc::Receiver::try_recv) {
            Some(Err(mpsc::TryRecvError::Empty)) => return None,
            Some(Ok(known)) => known,
            Some(Err(mpsc::TryRecvError::Disconnected)) | None => Vec::new(),
        };
        self.note(&answer);
        self.turn = (self.turn + 1) % self.targets.len().max(1);
        let asked = self.targets.get(self.turn)?.clone();
        self.opinion =
            self.ask(asked, |access, asked, volume| ask_places(access, asked, volume).unwrap_or_default());
        target_of(&answer.into_iter().find(|place| place.primary)?.address)
    }

    /// Whether a node answered the previous probe at all; `None` while that is not known. Never blocks: it starts the
    /// probe for the next call.
    pub(crate) fn answers(&mut self, target: &ServerAddress) -> Option<bool> {
        let answers = match self.sign.as_ref().map(mpsc::Receiver::try_recv) {
            Some(Err(mpsc::TryRecvError::Empty)) => return None,
            Some(Ok(answers)) => Some(answers),
            Some(Err(mpsc::TryRecvError::Disconnected)) | None => None,
        };
        self.sign =
            self.ask(target.clone(), |access, asked, volume| ask_places(access, asked, volume).is_some());
        answers
    }

    /// If `at` is a fallback address: whether that node answered the previous probe at its preferred address; `None`
    /// while that is not known. Never blocks: it starts the probe for the next call.
    pub(crate) fn preferred_answers(&mut self, at: &ServerAddress) -> Option<bool> {
        let (preferred, _) = self.fallbacks.iter().find(|(_, fallback)| fallback == at)?;
        let answers = match self.comeback.as_ref().map(mpsc::Receiver::try_recv) {
            Some(Err(mpsc::TryRecvError::Empty)) => return None,
            Some(Ok(answers)) => Some(answers),
            Some(Err(mpsc::TryRecvError::Disconnected)) | None => None,
        };
        self.comeback =
            self.ask(preferred.clone(), |access, asked, volume| ask_places(access, asked, volume).is_some());
        answers
    }

    /// The volume's size according to the previous query to `target`; `None` if there is no answer yet. Never blocks:
    /// it starts the query for the next call.
    pub(crate) fn size(&mut self, target: &ServerAddress) -> Option<u64> {
        let size = match self.size.as_ref().map(mpsc::Receiver::try_recv) {
            Some(Err(mpsc::TryRecvError::Empty)) => return None,
            Some(Ok(size)) => size,
            Some(Err(mpsc::TryRecvError::Disconnected)) | None => None,
        };
        self.size = self.ask(target.clone(), |access, asked, volume| {
            access.ask(asked, Self::options(), |server| server.size_of(volume)).ok()
        });
        size
    }

    /// Runs a query about the volume on a new thread, and returns the channel for its answer.
    fn ask<T: Send + 'static>(
        &self,
        asked: ServerAddress,
        query: fn(&NbdAccess, &ServerAddress, &str) -> T,
    ) -> Option<mpsc::Receiver<T>> {
        let (tell, told) = mpsc::channel();
        let access = self.access.clone();
        let volume = self.volume.clone();
        let ask = move || {
            // The receiver is gone if the keeper has ended.
            let _unheard = tell.send(query(&access, &asked, &volume));
        };
        ask_beside(ask).then_some(told)
    }

    /// Asks a node for the addresses of the volume's replicas, and adds them to `targets`.
    fn learn(&mut self, target: &ServerAddress) -> Vec<ReplicaAddress> {
        let known = ask_places(&self.access, target, &self.volume).unwrap_or_default();
        self.note(&known);
        known
    }

    fn note(&mut self, known: &[ReplicaAddress]) {
        for target in known.iter().filter_map(|place| target_of(&place.address)) {
            if !self.targets.contains(&target) && self.targets.len() < ADDRESSES_MAX {
                tracing::info!("learnt that volume {} may be at {target}", self.volume);
                self.targets.push(target);
            }
        }
        let both =
            |place: &ReplicaAddress| target_of(&place.address).zip(target_of(place.fallback.as_deref()?));
        for (first, fallback) in
            known.iter().filter_map(both).filter(|(first, _)| self.targets.contains(first))
        {
            self.fallbacks.retain(|(other, _)| *other != first);
            self.fallbacks.push((first, fallback));
        }
    }
}

/// Runs `ask` on a new thread, so that the caller does not block; false if the thread cannot be started.
fn ask_beside(ask: impl FnOnce() + Send + 'static) -> bool {
    let started = thread::Builder::new().name("locate".into()).spawn(ask);
    if let Err(error) = &started {
        tracing::warn!("cannot start a thread to ask a node: {error}");
    }
    started.is_ok()
}

/// Which nodes have the volume, as a node sees it; an empty list if it answers without that information, and `None` if
/// it does not answer at all.
fn ask_places(access: &NbdAccess, target: &ServerAddress, volume: &str) -> Option<Vec<ReplicaAddress>> {
    match access.ask(target, Locator::options(), |server| server.places(volume)) {
        Ok(known) => Some(known),
        Err(error) => {
            tracing::debug!("{target} does not say where volume {volume} is: {error}");
            (!is_silence(&error)).then(Vec::new)
        }
    }
}

/// True if the error shows that no node has answered.
fn is_silence(error: &NbdError) -> bool {
    matches!(error, NbdError::Connect { .. } | NbdError::Disconnected(_) | NbdError::TimedOut(_))
}

/// Parses `HOST` or `HOST:PORT` as the TCP address of an NBD server; `None` if it is malformed.
pub fn target_of(address: &str) -> Option<ServerAddress> {
    if address.contains(|c: char| c.is_whitespace() || c == '/') {
        return None;
    }
    format!("nbd://{address}").parse::<NbdUri>().ok().map(|uri| uri.target)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_are_read_as_nodes_tell_them() {
        let tcp = |host: &str, port| Some(ServerAddress::Tcp { host: host.into(), port });
        assert_eq!(target_of("10.0.0.1:10809"), tcp("10.0.0.1", 10809));
        assert_eq!(target_of("[fd00::1]:1"), tcp("fd00::1", 1));
        assert_eq!(target_of("a host"), None);
    }

    #[test]
    fn nodes_that_do_not_answer_are_told_of() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        drop(listener);
        let nobody = ServerAddress::Tcp { host: "127.0.0.1".into(), port };
        let mut locator = Locator::new("vol0", 1, vec![nobody.clone()]);
        let refusals = locator.find().unwrap_err();
        assert!(refusals[&nobody.to_string()].is_transient());
        assert_eq!(locator.primary(), None);
    }

    #[test]
    fn a_machine_that_says_nothing_does_not_hold_up_the_others() {
        // The kernel accepts connections for this listener, but no server ever answers.
        let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let refusing = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let at = |listener: &std::net::TcpListener| {
            let port = listener.local_addr().unwrap().port();
            ServerAddress::Tcp { host: "127.0.0.1".into(), port }
        };
        let mut locator = Locator::new("vol0", 1, vec![at(&silent), at(&refusing)]);
        let (count, counted) = mpsc::channel();
        thread::spawn(move || {
            // Each connection is closed at once: the node is starting.
            refusing.incoming().try_for_each(|connection| {
                drop(connection);
                count.send(())
            })
        });
        let mut asked = 0;
        let mut generations = BTreeSet::new();
        while asked < 3 {
            assert!(locator.find().is_err());
            asked += counted.try_iter().count();
            let search = locator.search.as_ref().expect("nobody was found");
            generations.insert(search.session.generation);
            assert!(
                search.asked.contains(&at(&silent).to_string()),
                "{asked} times only while one was silent"
            );
        }
        assert_eq!(generations.len(), 1, "no attempt ends a connection that another one finds");
    }
}
