//! Tests of the keeper against in-process servers and a fake device: when it reconnects, and when it refuses to.
//! The tests against a real kernel are in `tests/tests/guest`.

use std::collections::VecDeque;
use std::io::{self, Read, Write};
use std::os::fd::OwnedFd;
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use blkrepl_host::signals::Interrupt;
use blkrepl_host::sync::lock;
use blkrepl_nbd::{
    Admission, Admitting, Applicant, Attached, ClientOrigin, ExportInfo, ExportRefusal, Exports, Grant,
    ListenAddr, NbdErrno, ReplicaAddress, Server, ServerAddress, ServerOptions, proto,
};

use super::{Keeper, KeeperExit, has_ended};
use crate::device::{DeviceIdentity, session_in};
use crate::front_end::{FrontEnd, RequestCounters};
use crate::locator::{Locator, target_of};
use crate::record::{self, Recorder};

const SIZE: u64 = 1 << 20;
const LINEAGE: u128 = 77;
const WAIT_TIMEOUT: Duration = Duration::from_secs(20);

/// The state of `vol0` on a fake node.
struct NodeState {
    serves: bool,
    /// The node says that it has no export of that name.
    lacks: bool,
    size: u64,
    lineage: u128,
    tenure: Option<u64>,
    primary: Option<String>,
    fallback: Option<String>,
    served: u64,
    /// The newest connection generation seen. `successors` counts how often that generation has risen.
    generation: u64,
    successors: u64,
    /// Connections of that generation.
    connections: Vec<OwnedFd>,
}

/// A fake node whose answers the test controls.
#[derive(Clone)]
struct Node(Arc<Mutex<NodeState>>);

impl Node {
    fn with<R>(&self, body: impl FnOnce(&mut NodeState) -> R) -> R {
        body(&mut lock(&self.0))
    }
}

impl Exports for Node {
    fn list(&self) -> Vec<String> {
        vec!["vol0".into()]
    }

    fn open(&self, name: &str) -> Result<ExportInfo, ExportRefusal> {
        self.with(|says| {
            if !says.serves {
                return Err(ExportRefusal::Policy("another node is primary".into()));
            }
            if says.lacks {
                return Err(ExportRefusal::Unknown("no such export".into()));
            }
            Ok(ExportInfo { lineage: Some(says.lineage), ..ExportInfo::new(name, says.size) })
        })
    }

    fn places(&self, _: &str) -> Result<Vec<ReplicaAddress>, ExportRefusal> {
        Ok(self.with(|says| {
            says.primary
                .iter()
                .map(|a| ReplicaAddress {
                    address: a.clone(),
                    fallback: says.fallback.clone(),
                    primary: true,
                })
                .collect()
        }))
    }

    fn admit(&self, _: &str, _: ClientOrigin) -> Admitting {
        unreachable!("more of a client counts than its address")
    }

    fn admit_as(&self, _: &str, client: Applicant) -> Admitting {
        let now = self.with(|says| says.tenure);
        let over = client.tenure.zip(now).is_some_and(|(mine, now)| mine != now);
        let judged: Result<Box<dyn Admission>, _> = match over {
            true => Err(ExportRefusal::Tenure("others wrote to it since".into())),
            false => Ok(Box::new(Admitted { node: self.clone(), tenure: now })),
        };
        Box::pin(std::future::ready(judged))
    }
}

/// The fake node's admission of a client, with the tenure that the client is granted.
struct Admitted {
    node: Node,
    tenure: Option<u64>,
}

impl Admission for Admitted {
    fn grant(&self) -> Grant {
        Grant { tenure: self.tenure, ..Grant::default() }
    }

    fn attach(self: Box<Self>, connection: Attached) {
        let generation = connection.session.expect("a keeper has a client session").generation;
        self.node.with(|says| {
            says.served += 1;
            if generation > says.generation {
                says.successors += 1;
                says.generation = generation;
                says.connections.clear();
            }
            if generation == says.generation {
                says.connections.push(connection.socket.fd);
            }
        });
    }
}

/// Nodes, and where they listen.
struct Cluster {
    nodes: Vec<Node>,
    targets: Vec<ServerAddress>,
    servers: Vec<Server>,
    runtime: tokio::runtime::Runtime,
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for server in std::mem::take(&mut self.servers) {
            self.runtime.block_on(server.stop());
        }
    }
}

impl Cluster {
    /// Starts `count` fake nodes, of which the first is primary.
    fn new(count: usize) -> Self {
        let runtime =
            tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        let says = |serves| NodeState {
            serves,
            lacks: false,
            size: SIZE,
            lineage: LINEAGE,
            tenure: None,
            primary: None,
            fallback: None,
            served: 0,
            generation: 0,
            successors: 0,
            connections: Vec::new(),
        };
        let nodes: Vec<Node> = (0..count).map(|n| Node(Arc::new(Mutex::new(says(n == 0))))).collect();
        let listen = [ListenAddr::Tcp("127.0.0.1:0".parse().unwrap())];
        let start = |node: &Node| {
            runtime
                .block_on(Server::start(&listen, Arc::new(node.clone()), ServerOptions::default()))
                .unwrap()
        };
        let servers: Vec<Server> = nodes.iter().map(start).collect();
        let targets: Vec<ServerAddress> = servers.iter().map(address).collect();
        let cluster = Self { nodes, targets, servers, runtime };
        cluster.primary(0);
        cluster
    }

    /// Makes the node at `index` the only one that serves, and makes all nodes report it as primary.
    fn primary(&self, index: usize) {
        for (n, node) in self.nodes.iter().enumerate() {
            node.with(|says| {
                says.serves = n == index;
                says.primary = Some(self.targets[index].to_string());
            });
        }
    }

    fn served(&self) -> Vec<u64> {
        self.nodes.iter().map(|node| node.with(|says| says.served)).collect()
    }
}

fn address(server: &Server) -> ServerAddress {
    match &server.addrs()[0] {
        ListenAddr::Tcp(address) => target_of(&address.to_string()).unwrap(),
        ListenAddr::Unix(_) => unreachable!("it listens on TCP"),
    }
}

/// A fake block device that records the connections given to it.
struct FakeDevice {
    identity: DeviceIdentity,
    state: Arc<Mutex<DeviceState>>,
}

#[derive(Default)]
struct DeviceState {
    gone: bool,
    /// The device rejects every new connection.
    refuses: bool,
    /// The device is unmapped just before it gets its next connection, but still accepts that connection.
    unmapped_meanwhile: bool,
    /// The device's live connection.
    connection: Option<OwnedFd>,
    /// Reports of dead connections that `wait_dead` has not delivered yet.
    deaths: VecDeque<()>,
    replaced: Vec<Option<(u64, u32)>>,
    /// Bytes by which the device has grown beyond `SIZE`.
    grown: u64,
    progress: Option<RequestCounters>,
    looks: u32,
}

impl DeviceState {
    /// The connection ends, and the device notices at once.
    fn die(&mut self) {
        let connection = self.connection.take().expect("it has a connection");
        rustix::net::shutdown(&connection, rustix::net::Shutdown::Both).unwrap();
        self.deaths.push_back(());
    }
}

impl FrontEnd for FakeDevice {
    fn identity(&self) -> &DeviceIdentity {
        &self.identity
    }

    fn is_there(&self) -> io::Result<bool> {
        let mut state = self.state.lock().unwrap();
        state.looks += 1;
        Ok(!state.gone)
    }

    fn progress(&self) -> Option<RequestCounters> {
        self.state.lock().unwrap().progress
    }

    fn size(&self) -> Option<(u64, u32)> {
        Some((SIZE + self.state.lock().unwrap().grown, 4096))
    }

    fn replace(&mut self, resize: Option<(u64, u32)>, connection: &OwnedFd) -> io::Result<()> {
        let mut state = self.state.lock().unwrap();
        if state.refuses {
            return Err(io::ErrorKind::Other.into());
        }
        if state.connection.is_none() {
            state.connection = Some(connection.try_clone()?);
            state.gone |= state.unmapped_meanwhile;
            if state.gone && resize.is_some() {
                return Err(io::ErrorKind::InvalidInput.into());
            }
            state.grown = resize.map_or(state.grown, |(size, _)| size - SIZE);
            state.replaced.push(resize);
        }
        Ok(())
    }

    fn wait_dead(&mut self, timeout: Duration) -> io::Result<bool> {
        let mut state = self.state.lock().unwrap();
        // Like the kernel, the fake device notices by itself that its connection has ended.
        if state.connection.as_ref().is_some_and(has_ended) {
            state.connection = None;
            state.deaths.push_back(());
        }
        if state.deaths.pop_front().is_some() {
            return Ok(true);
        }
        drop(state);
        thread::sleep(timeout.min(Duration::from_millis(20)));
        Ok(false)
    }
}

/// The initial conditions of a keeper under test.
#[derive(Clone, Copy, Default)]
struct KeeperSetup {
    /// An earlier keeper made the device, and has ended.
    taken_over: bool,
    /// The primary of that earlier keeper, if it is not the cluster's.
    earlier_primary: Option<&'static str>,
    give_up_after: Option<Duration>,
    /// The tenure embedded in the device's identity.
    tenure: Option<u64>,
    /// The device shows the snapshot `vol0@mon`.
    of_snapshot: bool,
}

/// Runs a keeper for a new device that is connected to the first node, calls `body`, and then unmaps the device.
fn with_keeper(cluster: &Cluster, body: impl FnOnce(&Mutex<DeviceState>, &std::path::Path)) -> KeeperExit {
    with_keeper_of(cluster, KeeperSetup::default(), body)
}

/// Like `with_keeper`, with the initial conditions `given`.
fn with_keeper_of(
    cluster: &Cluster,
    given: KeeperSetup,
    body: impl FnOnce(&Mutex<DeviceState>, &std::path::Path),
) -> KeeperExit {
    let dir = tempfile::tempdir().unwrap();
    let session = session_in(given.tenure, 1 << 64);
    let name = if given.of_snapshot { "vol0@mon" } else { "vol0" };
    let identity = DeviceIdentity { volume: name.into(), lineage: LINEAGE, session };
    let state = Arc::new(Mutex::new(DeviceState::default()));
    let mut front = FakeDevice { identity, state: Arc::clone(&state) };
    let mut locator = Locator::new(name, session, cluster.targets.clone());
    let mut recorder = Recorder::locked(dir.path(), name).unwrap();
    let found = locator.find().unwrap();
    state.lock().unwrap().connection = Some(found.connection.try_clone().unwrap());
    thread::scope(|scope| {
        let keeping = scope.spawn(move || {
            let keeper = if given.taken_over {
                let called = given.earlier_primary.and_then(target_of).or_else(|| found.called.clone());
                recorder.connected(&found.target, called.as_ref());
                drop(found);
                Keeper::of_old(&mut front, locator, &mut recorder)
            } else {
                Keeper::of_new(&mut front, locator, &mut recorder, found)
            };
            keeper.giving_up_after(given.give_up_after).keep(&Interrupt::default()).unwrap()
        });
        let seen = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| body(&state, dir.path())));
        lock(&state).gone = true;
        let ending = keeping.join().unwrap();
        seen.unwrap_or_else(|panic| std::panic::resume_unwind(panic));
        ending
    })
}

fn eventually(what: &str, holds: impl Fn() -> bool) {
    let end = Instant::now() + WAIT_TIMEOUT;
    while !holds() {
        assert!(Instant::now() < end, "never came true: {what}");
        thread::sleep(Duration::from_millis(5));
    }
}

fn replaced(state: &Mutex<DeviceState>) -> usize {
    state.lock().unwrap().replaced.len()
}

/// Waits until the keeper has checked its device `times` more times.
fn look_on(state: &Mutex<DeviceState>, times: u32) {
    let now = state.lock().unwrap().looks;
    eventually("the keeper looks on", || state.lock().unwrap().looks >= now + times);
}

#[test]
fn a_dead_connection_is_replaced_by_one_to_whoever_serves() {
    let cluster = Cluster::new(3);
    let ending = with_keeper(&cluster, |state, dir| {
        cluster.primary(2);
        state.lock().unwrap().die();
        eventually("it goes on at the third", || replaced(state) == 1);
        eventually("it says so", || {
            record::read(dir, "vol0").is_some_and(|r| r.primary == Some(cluster.targets[2].to_string()))
        });
        // The third node may have served more than one connection: an earlier attempt may have arrived after it became
        // primary.
        let served = cluster.served();
        assert!(served[..2] == [1, 0] && served[2] >= 1, "{served:?}");
        assert_eq!(state.lock().unwrap().replaced, [None], "its size is what it was");
    });
    assert_eq!(ending, KeeperExit::Unmapped);
}

#[test]
fn a_connection_that_reaches_an_unmapped_device_is_shut_down() {
    // With a larger volume, the device accepts the connection and then refuses the size.
    for size in [SIZE, 2 * SIZE] {
        let cluster = Cluster::new(2);
        cluster.nodes[1].with(|says| says.size = size);
        let ending = with_keeper(&cluster, |state, _| {
            state.lock().unwrap().unmapped_meanwhile = true;
            cluster.primary(1);
            eventually("the device is released", || {
                let state = state.lock().unwrap();
                state.gone && state.connection.as_ref().is_some_and(has_ended)
            });
        });
        assert_eq!(ending, KeeperExit::Unmapped);
    }
}

#[test]
fn a_node_with_two_addresses_does_not_replace_its_own_connection() {
    let mut cluster = Cluster::new(1);
    let listen = [ListenAddr::Tcp("127.0.0.1:0".parse().unwrap())];
    let node = Arc::new(cluster.nodes[0].clone());
    let server = cluster.runtime.block_on(Server::start(&listen, node, ServerOptions::default())).unwrap();
    cluster.targets.push(address(&server));
    cluster.servers.push(server);
    with_keeper(&cluster, |state, _| {
        eventually("it is reached by both", || cluster.served() == [2]);
        state.lock().unwrap().die();
        eventually("it goes on", || replaced(state) == 1);
        look_on(state, 3);
        assert_eq!(replaced(state), 1);
        assert_eq!(cluster.nodes[0].with(|says| says.successors), 2, "one at first, and one for the death");
    });
}

#[test]
fn a_device_of_an_earlier_keeper_gets_a_connection_that_can_be_looked_at() {
    // Nothing is in flight, and no dead connection is reported: the earlier keeper may have received that report.
    for dies in [false, true] {
        let cluster = Cluster::new(1);
        with_keeper_of(&cluster, KeeperSetup { taken_over: true, ..KeeperSetup::default() }, |state, _| {
            if dies {
                state.lock().unwrap().connection = None;
            }
            eventually("it gets another one", || replaced(state) == 1);
            look_on(state, 3);
            assert_eq!((replaced(state), cluster.served()), (1, vec![2]));
        });
    }
}

#[test]
fn a_death_that_is_told_late_ends_no_connection() {
    let cluster = Cluster::new(1);
    with_keeper(&cluster, |state, _| {
        state.lock().unwrap().die();
        eventually("it goes on", || replaced(state) == 1);
        state.lock().unwrap().deaths.push_back(());
        look_on(state, 3);
        assert_eq!((replaced(state), cluster.served()), (1, vec![2]));
    });
}

#[test]
fn a_device_that_noticed_a_death_too_late_gets_the_connection_again() {
    let cluster = Cluster::new(1);
    with_keeper(&cluster, |state, _| {
        state.lock().unwrap().die();
        eventually("it goes on", || replaced(state) == 1);
        {
            // Simulate a kernel that ignored the new connection, because it had not yet noticed that the old one was
            // dead.
            state.lock().unwrap().connection = None;
        }
        eventually("it is given to it again", || replaced(state) == 2);
        look_on(state, 3);
        assert_eq!((replaced(state), cluster.served()), (2, vec![2]), "and no other one");
    });
}

#[test]
fn a_primary_that_is_one_no_more_is_left_without_a_word_of_its_own() {
    let cluster = Cluster::new(2);
    with_keeper(&cluster, |state, _| {
        look_on(state, 3);
        assert_eq!(replaced(state), 0, "nothing is amiss");
        cluster.primary(1);
        eventually("it goes on at the second", || replaced(state) == 1);
        look_on(state, 3);
        assert_eq!((replaced(state), cluster.served()), (1, vec![1, 1]), "and stays there");
    });
}

#[test]
fn a_device_uses_the_fallback_address_only_while_the_preferred_one_is_dead() {
    let mut cluster = Cluster::new(2);
    // The second fake node plays the first one at its fallback address, which only the answers name.
    let fallback = cluster.targets.remove(1).to_string();
    for node in &cluster.nodes {
        node.with(|says| {
            says.serves = true;
            says.fallback = Some(fallback.clone());
        });
    }
    let preferred = cluster.servers.remove(0);
    with_keeper(&cluster, |state, _| {
        state.lock().unwrap().die();
        eventually("it connects again", || replaced(state) == 1 && cluster.served() == [2, 0]);

        let listen = preferred.addrs().to_vec();
        cluster.runtime.block_on(preferred.stop());
        state.lock().unwrap().die();
        eventually("it takes the fallback", || replaced(state) == 2 && cluster.served() == [2, 1]);
        look_on(state, 20);
        assert_eq!(replaced(state), 2, "and stays there");

        let again = Server::start(&listen, Arc::new(cluster.nodes[0].clone()), ServerOptions::default());
        let preferred = cluster.runtime.block_on(again).unwrap();
        eventually("it returns", || replaced(state) == 3 && cluster.served() == [3, 1]);
        cluster.runtime.block_on(preferred.stop());
    });
}

#[test]
fn one_node_that_is_behind_moves_nobody() {
    let cluster = Cluster::new(3);
    with_keeper(&cluster, |state, _| {
        let other = cluster.targets[1].to_string();
        cluster.nodes[2].with(|says| says.primary = Some(other));
        look_on(state, 8);
        assert_eq!(replaced(state), 0);
    });
}

/// Makes the device report `done` completed requests, and one request that stays in flight.
fn stand_still(state: &Mutex<DeviceState>, done: u64) {
    state.lock().unwrap().progress = Some(RequestCounters { done, in_flight: 1 });
}

#[test]
fn a_request_that_takes_long_is_left_to_a_primary_that_answers() {
    let cluster = Cluster::new(1);
    let address = cluster.targets[0].to_string();
    // The node may list its own address as the primary's, no address, or an invalid address.
    for called in [Some(address.as_str()), None, Some("no address")] {
        cluster.nodes[0].with(|says| says.primary = called.map(str::to_owned));
        with_keeper(&cluster, |state, _| {
            stand_still(state, 5);
            look_on(state, 30);
            assert_eq!(replaced(state), 0, "{called:?}");
        });
    }
}

#[test]
fn a_device_that_does_not_go_on_gets_a_new_connection_if_its_primary_says_nothing() {
    let mut cluster = Cluster::new(2);
    // The connections of the first node stay open, and no node reports that it is no longer primary.
    let first = cluster.servers.remove(0);
    with_keeper(&cluster, |state, _| {
        eventually("the device is served", || cluster.served() == [1, 0]);
        cluster.runtime.block_on(first.stop());
        cluster.nodes[1].with(|says| says.serves = true);
        stand_still(state, 5);
        eventually("a new connection", || replaced(state) == 1);
        state.lock().unwrap().progress = Some(RequestCounters { done: 6, in_flight: 0 });
        look_on(state, 4);
        assert_eq!(replaced(state), 1, "nothing is in flight");
    });
}

#[test]
fn what_was_sent_fails_too_when_there_was_no_primary_for_long_enough() {
    let cluster = Cluster::new(1);
    let timeout = Duration::from_millis(300);
    with_keeper_of(
        &cluster,
        KeeperSetup { give_up_after: Some(timeout), ..KeeperSetup::default() },
        |state, _| {
            cluster.nodes[0].with(|says| says.serves = false);
            let died = Instant::now();
            state.lock().unwrap().die();
            eventually("it gets a connection without a primary", || replaced(state) == 1);
            assert!(died.elapsed() >= timeout, "after {:?}", died.elapsed());
            let connection = state.lock().unwrap().connection.as_ref().unwrap().try_clone().unwrap();
            let mut connection = std::os::unix::net::UnixStream::from(connection);
            // Act as the kernel, which resends its unanswered requests on the new connection.
            for (command, len) in [(proto::NBD_CMD_WRITE, 4096), (proto::NBD_CMD_READ, 4096)] {
                let request = proto::RequestHeader { flags: 0, command, handle: 9, offset: 0, len };
                connection.write_all(&request.encode()).unwrap();
                if command == proto::NBD_CMD_WRITE {
                    connection.write_all(&[7; 4096]).unwrap();
                }
                let mut reply = [0; proto::SIMPLE_REPLY_LEN];
                connection.read_exact(&mut reply).unwrap();
                assert_eq!(proto::decode_simple_reply(&reply), Ok((Some(NbdErrno::Io), 9)));
            }
            cluster.nodes[0].with(|says| says.serves = true);
            eventually("it goes on at its primary", || replaced(state) == 2);
            look_on(state, 3);
            assert_eq!(replaced(state), 2);
        },
    );
}

#[test]
fn requests_to_a_snapshot_fail_when_it_is_gone_or_its_name_is_taken_by_another() {
    type Loss = fn(&mut NodeState);
    let losses: [(Loss, &str); 2] =
        [(|says| says.lacks = true, "no such export"), (|says| says.lineage += 1, "another snapshot")];
    for (lose, words) in losses {
        let cluster = Cluster::new(2);
        with_keeper_of(
            &cluster,
            KeeperSetup { of_snapshot: true, ..KeeperSetup::default() },
            |state, dir| {
                cluster.nodes[0].with(lose);
                state.lock().unwrap().die();
                eventually("it gets a connection that fails", || replaced(state) == 1);
                let connection = state.lock().unwrap().connection.as_ref().unwrap().try_clone().unwrap();
                let mut connection = std::os::unix::net::UnixStream::from(connection);
                let command = proto::NBD_CMD_READ;
                let read = proto::RequestHeader { flags: 0, command, handle: 9, offset: 0, len: 4096 };
                connection.write_all(&read.encode()).unwrap();
                let mut reply = [0; proto::SIMPLE_REPLY_LEN];
                connection.read_exact(&mut reply).unwrap();
                assert_eq!(proto::decode_simple_reply(&reply), Ok((Some(NbdErrno::Io), 9)));
                let waiting = || record::read(dir, "vol0@mon").and_then(|record| record.waiting);
                eventually("it says why", || waiting().is_some_and(|why| why.contains(words)));
            },
        );
    }
}

#[test]
fn a_node_that_does_not_know_the_volume_cannot_say_that_a_snapshot_is_gone() {
    let cluster = Cluster::new(1);
    cluster.nodes[0].with(|says| {
        says.lacks = true;
        says.primary = None;
    });
    let mut locator = Locator::new("vol0@mon", 1, cluster.targets.clone());
    let mut answers = std::iter::repeat_with(|| locator.find().unwrap_err());
    let refusals = answers.find(|refusals| super::explain(refusals).contains("no such export")).unwrap();
    assert_eq!(locator.lacks_snapshot(&refusals), None);
}

/// Waits until the keeper says that the device waits because of its tenure.
fn told_of_its_tenure(dir: &std::path::Path) {
    eventually("it says why", || {
        let why = record::read(dir, "vol0").and_then(|r| r.waiting).unwrap_or_default();
        why.contains("others wrote to it since") && why.contains("`blkrepl unmap vol0 --force`")
    });
}

#[test]
fn a_device_writes_nothing_over_what_others_wrote_since_it_was_connected() {
    let cluster = Cluster::new(1);
    cluster.nodes[0].with(|says| says.tenure = Some(4));
    with_keeper(&cluster, |state, dir| {
        cluster.nodes[0].with(|says| says.tenure = Some(6));
        state.lock().unwrap().die();
        told_of_its_tenure(dir);
        look_on(state, 3);
        assert_eq!((replaced(state), cluster.served()), (0, vec![1]));
        cluster.nodes[0].with(|says| says.tenure = Some(4));
        eventually("nobody wrote, and it goes on", || replaced(state) == 1);
    });
}

#[test]
fn a_keeper_that_takes_a_device_over_knows_its_tenure_from_the_kernel() {
    let cluster = Cluster::new(1);
    cluster.nodes[0].with(|says| says.tenure = Some(6));
    let given = |tenure| KeeperSetup { taken_over: true, tenure, ..KeeperSetup::default() };
    with_keeper_of(&cluster, given(Some(4)), |state, dir| {
        told_of_its_tenure(dir);
        assert_eq!(replaced(state), 0);
    });
    // A device that an earlier release mapped has no tenure. It reconnects, and adopts the current tenure.
    with_keeper_of(&cluster, given(None), |state, dir| {
        eventually("it goes on", || replaced(state) == 1);
        eventually("it is recorded", || record::read(dir, "vol0").is_some_and(|r| r.tenure == Some(6)));
        cluster.nodes[0].with(|says| says.tenure = Some(7));
        state.lock().unwrap().die();
        told_of_its_tenure(dir);
    });
}

#[test]
fn a_keeper_that_may_ask_another_cluster_says_so_before_it_advises_force() {
    for (lineage, tenure) in [(LINEAGE + 1, 4), (LINEAGE, 1)] {
        let cluster = Cluster::new(1);
        cluster.nodes[0].with(|says| {
            says.lineage = lineage;
            says.tenure = Some(tenure);
        });
        for earlier_primary in [Some("127.0.0.1:1"), None] {
            let given =
                KeeperSetup { taken_over: true, earlier_primary, tenure: Some(4), ..Default::default() };
            with_keeper_of(&cluster, given, |_, dir| {
                let why = || record::read(dir, "vol0").and_then(|r| r.waiting).unwrap_or_default();
                eventually("it says why", || why().contains("--force"));
                let doubts = why().starts_with("the device shows the volume of 127.0.0.1:1,");
                assert_eq!((doubts, why().contains("another cluster")), (earlier_primary.is_some(), doubts));
            });
        }
    }
}

/// The keeper may die at any moment, and the next keeper must name the tenure in which the device wrote.
#[test]
fn a_tenure_is_recorded_before_the_device_can_write_in_it() {
    let cluster = Cluster::new(1);
    with_keeper(&cluster, |state, dir| {
        cluster.nodes[0].with(|says| says.tenure = Some(6));
        state.lock().unwrap().refuses = true;
        state.lock().unwrap().die();
        eventually("it is recorded", || record::read(dir, "vol0").is_some_and(|r| r.tenure == Some(6)));
        assert_eq!(replaced(state), 0);
    });
}

#[test]
fn a_new_device_bears_the_tenure_that_its_primary_tells() {
    let cluster = Cluster::new(1);
    for (tenure, connections) in [(None, 1), (Some(9), 2)] {
        cluster.nodes[0].with(|says| {
            says.tenure = tenure;
            says.served = 0;
        });
        let attached =
            crate::map::attach("vol0", &cluster.targets, &Default::default(), &Interrupt::default()).unwrap();
        let (session, _, found) = attached.expect("nobody interrupts it");
        let identity = DeviceIdentity { volume: "vol0".into(), lineage: LINEAGE, session };
        assert_eq!((identity.tenure(), found.facts.tenure), (tenure, tenure));
        eventually("it is served", || cluster.served() == [connections]);
    }
}

#[test]
fn another_lineage_is_not_gone_on_with() {
    let cluster = Cluster::new(1);
    with_keeper(&cluster, |state, dir| {
        cluster.nodes[0].with(|says| says.lineage += 1);
        state.lock().unwrap().die();
        eventually("it says why", || {
            record::read(dir, "vol0")
                .and_then(|r| r.waiting)
                .is_some_and(|why| why.contains("another lineage"))
        });
        look_on(state, 3);
        assert_eq!(replaced(state), 0);
        cluster.nodes[0].with(|says| says.lineage = LINEAGE);
        eventually("its own is", || replaced(state) == 1);
    });
}

#[test]
fn a_smaller_volume_is_refused_and_a_larger_one_is_taken() {
    let cluster = Cluster::new(1);
    with_keeper(&cluster, |state, dir| {
        cluster.nodes[0].with(|says| says.size = SIZE - 4096);
        state.lock().unwrap().die();
        eventually("it says why", || {
            record::read(dir, "vol0").and_then(|r| r.waiting).is_some_and(|why| why.contains("bytes of it"))
        });
        assert_eq!(replaced(state), 0);
        cluster.nodes[0].with(|says| says.size = SIZE + 8192 + 100);
        eventually("the larger one is", || replaced(state) == 1);
        assert_eq!(state.lock().unwrap().replaced, [Some((SIZE + 8192, 4096))], "in whole blocks");
    });
}

#[test]
fn a_device_gets_the_size_of_a_volume_that_grows() {
    let cluster = Cluster::new(1);
    with_keeper(&cluster, |state, _| {
        look_on(state, 3);
        assert_eq!(replaced(state), 0);
        cluster.nodes[0].with(|says| says.size = 3 * SIZE);
        eventually("it gets a connection, and the size with it", || replaced(state) == 1);
        look_on(state, 5);
        assert_eq!(state.lock().unwrap().replaced, [Some((3 * SIZE, 4096))], "once");
    });
}

#[test]
fn nodes_that_are_gone_are_waited_for() {
    let cluster = Cluster::new(1);
    with_keeper(&cluster, |state, dir| {
        cluster.nodes[0].with(|says| says.serves = false);
        state.lock().unwrap().die();
        eventually("it says that it waits", || {
            record::read(dir, "vol0").is_some_and(|r| r.waiting.is_some())
        });
        assert_eq!(replaced(state), 0);
        cluster.nodes[0].with(|says| says.serves = true);
        eventually("it goes on", || replaced(state) == 1);
        eventually("it says so", || record::read(dir, "vol0").is_some_and(|r| r.waiting.is_none()));
    });
}
