//! One client host at a time may write: a second is refused with the name of the first, also after the primary moved or
//! died; an attachment ends with its last connection or by an operator's command, and a shared volume admits every
//! host. A host that only reads locks no other host out, and may read beside the host that writes.
//!
//! Nodes and clients are in network namespaces, each a host with an address of its own.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::os::fd::OwnedFd;
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use blkrepl_nbd::proto::{NBD_CMD_WRITE, RequestHeader, SIMPLE_REPLY_LEN, decode_simple_reply};
use blkrepl_nbd::{ClientOptions, NbdError, NbdUri, OptionErrorKind, connect_in_tenure, connect_session};
use blkrepl_reactor::ClientSession;
use blkrepl_tests::binary::blkrepl;
use blkrepl_tests::client::{Link, LinkError};
use blkrepl_tests::cluster::{FAILOVER_LIMIT, SYNC_LIMIT};
use blkrepl_tests::nbd::spec::{NBD_CMD_TRIM, NBD_EPERM, NBD_FLAG_READ_ONLY, NBD_OPT_INFO};
use blkrepl_tests::nbd::{Address, Export, Form, Request, Session, Talk, export_data};
use blkrepl_tests::netns::{self, Bridge, NetNs};
use blkrepl_tests::plan::NodePlan;
use blkrepl_tests::proc::{Finished, missing, run};
use blkrepl_tests::report::skipped;
use blkrepl_tests::wait::wait_for;
use blkrepl_tests::{Cluster, ClusterOptions, scenario};

const SIZE: u64 = 64 << 20;
const LIMIT: Duration = Duration::from_secs(20);
/// Names of the client hosts: ours, where the switch is, and one more on it.
const HERE: &str = "10.83.0.254";
const THERE: &str = "10.83.0.4";

/// Three nodes, each on a host of its own, and the host [`THERE`]. `more` goes into each node's config.
fn hosts(more: &str) -> Result<(Arc<NetNs>, Cluster)> {
    let bridge = Bridge::new(4)?;
    let options = ClusterOptions::sized(SIZE);
    let cluster = Cluster::prepare_wired(options, |plans| NodePlan::on_hosts(plans, &bridge))?;
    for node in cluster.data_nodes()? {
        let config = std::fs::read_to_string(&node.config)?;
        std::fs::write(&node.config, format!("{config}\n{more}"))?;
    }
    Ok((bridge.host(4), cluster))
}

struct Hosts<'a> {
    cluster: &'a mut Cluster,
    there: Arc<NetNs>,
}

impl Hosts<'_> {
    /// The primary by its status, which attaches nothing.
    fn primary(&self) -> Result<String> {
        wait_for("a primary that serves", FAILOVER_LIMIT, || {
            let status = self.cluster.volume_status()?;
            ensure!(status.more.get("serving").and_then(|s| s.as_bool()) == Some(true), "nobody serves");
            status.primary.context("no primary")
        })
    }

    /// Its address over TCP.
    fn address(&self) -> Result<String> {
        Ok(self.cluster.node(&self.primary()?)?.tcp()?.to_owned())
    }

    fn link_here(&self) -> Result<Link> {
        let address = self.address()?;
        // A new primary may not serve yet.
        wait_for("a connection from here", FAILOVER_LIMIT, || Ok(Link::connect(&address, LIMIT)?))
    }

    fn link_there(&self) -> Result<Result<Link, LinkError>> {
        let address = self.address()?;
        self.there.within(|| Ok(Link::connect(&address, LIMIT)))
    }

    /// The other host comes in, as soon as it may.
    fn wait_link_there(&self) -> Result<Link> {
        wait_for("a connection from the other host", LIMIT, || Ok(self.link_there()??))
    }

    /// The other host is refused with the name of who has the volume.
    fn refused_there(&self, holder: &str) -> Result<()> {
        refused(self.link_there()?, holder)
    }

    /// A program on the other host, which gets the address of the volume behind its arguments.
    fn run_there(&self, program: &str, args: &[&str]) -> Result<Finished> {
        let address = self.address()?;
        self.there.within(|| run(Command::new(program).args(args).arg(&address), LIMIT))
    }

    /// A connection from the other host that understands replies in chunks, as those of libraries do, and that asked
    /// for the same flags before.
    fn session_there(&self) -> Result<(Session, Export)> {
        let (address, name) = Address::parse(&self.address()?)?;
        self.there.within(|| {
            let mut talk = Talk::agreed(&address, Form::Structured)?;
            let told = talk.acked(NBD_OPT_INFO, &export_data(&name, &[]))?;
            let (session, export) = talk.go(&name)?;
            let flags = export.flags.to_be_bytes();
            ensure!(told.iter().any(|reply| reply.data.ends_with(&flags)), "{told:x?}, then {export:x?}");
            Ok((session, export))
        })
    }

    fn attached(&self) -> Result<Option<String>> {
        let status = self.cluster.volume_status()?;
        let attached = status.more.get("attached").context("status without `attached`")?;
        Ok(attached.as_str().map(str::to_owned))
    }

    /// Waits until `status` names no attached host.
    fn wait_unattached(&self) -> Result<()> {
        wait_for("the end of the attachment", LIMIT, || {
            ensure!(self.attached()?.is_none(), "still attached: {:?}", self.attached()?);
            Ok(())
        })
    }

    /// One of the primary's counters of what its clients do.
    fn count(&self, name: &str) -> Result<u64> {
        let primary = self.primary()?;
        let status = self.cluster.status_of(&primary)?;
        let node = status.nodes.iter().find(|node| node["name"] == primary.as_str());
        node.context("the primary in its status")?["clients"][name]
            .as_u64()
            .with_context(|| format!("the counter {name}"))
    }

    fn cli(&self, args: &[&str]) -> Result<()> {
        let primary = self.primary()?;
        self.cluster.cli(&primary, args)?.ok().map(drop)
    }
}

fn refused(tried: Result<Link, LinkError>, holder: &str) -> Result<()> {
    match tried {
        Err(LinkError::NotPrimary(text)) => {
            ensure!(
                text.contains(&format!("attached by {holder}")),
                "the refusal does not name {holder}: {text}"
            );
            ensure!(text.contains(&format!("blkrepl detach vol0 --client {holder}")), "no way out: {text}");
            Ok(())
        }
        Err(other) => bail!("refused in another way: {other}"),
        Ok(_) => bail!("another host was let in while {holder} is attached"),
    }
}

/// The server has closed the connection: nothing more is answered.
fn assert_closed(mut link: Link) -> Result<()> {
    match link.write(0, &[9; 512]) {
        Err(error) if matches!(error.downcast_ref(), Some(NbdError::Disconnected(_))) => Ok(()),
        Err(other) => bail!("a connection that was ended is not closed: {other:#}"),
        Ok(()) => bail!("a connection that was ended still serves"),
    }
}

/// Runs `body` with hosts of its own, or says why not.
fn with_hosts(name: &str, tools: &[&str], body: impl FnOnce(&mut Hosts<'_>) -> Result<()>) {
    with_hosts_and(name, tools, "", body);
}

/// The same, with more in the config of each data node.
fn with_hosts_and(name: &str, tools: &[&str], more: &str, body: impl FnOnce(&mut Hosts<'_>) -> Result<()>) {
    if let Some(reason) = netns::unavailable().or_else(|| missing(tools)) {
        return skipped(name, &reason);
    }
    let there = std::cell::Cell::new(None);
    scenario(
        name,
        || {
            let (host, cluster) = hosts(more)?;
            there.set(Some(host));
            Ok(cluster)
        },
        |cluster| {
            cluster.start_all()?;
            let there = there.take().context("the other host")?;
            body(&mut Hosts { cluster, there })
        },
    );
}

#[test]
fn one_host_at_a_time_across_moves_and_failovers_until_it_ends_or_is_detached() {
    with_hosts("attachments", &[], |hosts| {
        follows_its_client(hosts)?;
        ends_by_its_end_and_by_an_operator(hosts)?;
        shared(hosts)?;
        hosts.cluster.wait_in_sync(SYNC_LIMIT)?;
        hosts.cluster.compare_replicas()
    });
}

#[test]
fn who_only_reads_keeps_nobody_out() {
    with_hosts("readers", &["nbdinfo", "nbdcopy", "qemu-io"], |hosts| {
        finished_readers_are_forgotten(hosts)?;
        readers_stand_beside_the_writer(hosts)?;
        the_first_write_attaches(hosts)
    });
}

/// Writes as the kernel does that has the connection.
fn write(device: &OwnedFd) -> Result<()> {
    let mut device = TcpStream::from(device.try_clone()?);
    device.set_nonblocking(false)?;
    device.set_read_timeout(Some(LIMIT))?;
    let request = RequestHeader { flags: 0, command: NBD_CMD_WRITE, handle: 1, offset: 0, len: 4096 };
    device.write_all(&request.encode())?;
    device.write_all(&[7; 4096])?;
    let mut reply = [0; SIMPLE_REPLY_LEN];
    device.read_exact(&mut reply)?;
    ensure!(decode_simple_reply(&reply) == Ok((None, 1)), "a write is answered {reply:?}");
    Ok(())
}

/// What a client host has not written yet must not go out when another one wrote since.
#[test]
fn a_device_belongs_to_its_tenure() {
    with_hosts("tenures", &[], |hosts| {
        let session = |id| ClientSession { id, generation: 1 };
        let options = ClientOptions::default();
        let uri = |hosts: &Hosts<'_>| -> Result<NbdUri> { Ok(hosts.address()?.parse()?) };
        let connect = |uri: &NbdUri, id, tenure| connect_in_tenure(uri, session(id), tenure, options);
        let first = wait_for("a tenure", LIMIT, || {
            let (_device, facts) = connect(&uri(hosts)?, 1, None)?;
            facts.tenure.context("tenures are not counted yet")
        })?;
        // The same host, however often it comes, and behind a new primary from another address, too.
        ensure!(connect(&uri(hosts)?, 1, Some(first))?.1.tenure == Some(first), "the tenure has changed");
        let dead = hosts.primary()?;
        hosts.cluster.kill(&dead)?;
        let next = uri(hosts)?;
        let moved = wait_for("the device from another address", FAILOVER_LIMIT, || {
            hosts.there.within(|| Ok(connect(&next, 1, Some(first))?))
        })?;
        ensure!(hosts.attached()?.as_deref() == Some(HERE), "it goes on under its name");
        drop(moved);
        let other =
            || wait_for("another host", LIMIT, || hosts.there.within(|| Ok(connect(&next, 2, None)?)));
        let tenure = other()?.1.tenure;
        ensure!(tenure == Some(first + 1), "{tenure:?} after {first}");
        // That one has written nothing.
        let mine = wait_for("the device again", LIMIT, || Ok(connect(&next, 1, Some(first))?))?;
        ensure!(mine.1.tenure == Some(first + 2), "{:?} after {first}", mine.1.tenure);
        write(&mine.0)?;
        drop(mine);
        let (device, facts) = other()?;
        ensure!(facts.tenure == Some(first + 3), "{:?} after {first}", facts.tenure);
        write(&device)?;
        drop(device);
        for mine in [first, first + 2] {
            match connect(&next, 1, Some(mine)) {
                Err(NbdError::Refused { kind: OptionErrorKind::Tenure, message }) => {
                    ensure!(message.contains("written to by others"), "{message}");
                }
                Err(other) => bail!("refused in another way: {other}"),
                Ok(_) => bail!("a device of an earlier tenure was let in"),
            }
        }
        let anew = wait_for("a new device", LIMIT, || Ok(connect(&next, 3, None)?.1))?;
        ensure!(anew.tenure == Some(first + 4), "{:?} after {first}", anew.tenure);
        a_device_goes_on_after_a_time_of_sharing(hosts)
    });
}

/// It is connected all the time, and has to know its tenure when it comes back later.
fn a_device_goes_on_after_a_time_of_sharing(hosts: &Hosts<'_>) -> Result<()> {
    let uri: NbdUri = hosts.address()?.parse()?;
    let connect = |id, tenure| {
        let session = ClientSession { id, generation: 1 };
        let (connection, facts) = connect_in_tenure(&uri, session, tenure, ClientOptions::default())?;
        anyhow::Ok((TcpStream::from(connection), facts.tenure.context("no tenure")?))
    };
    let (mut device, mut tenure) = connect(4, None)?;
    for sharing in ["shared", "exclusive"] {
        hosts.cli(&["volume", "set", "vol0", "--sharing", sharing])?;
        device.set_read_timeout(Some(LIMIT))?;
        ensure!(device.read(&mut [0])? == 0, "{sharing}: the server speaks unasked");
        let (again, now) = connect(4, Some(tenure)).with_context(|| format!("{sharing}: shut out"))?;
        ensure!(now == tenure + 1, "{sharing}: tenure {now} after {tenure}");
        device = again;
        tenure = now;
    }
    ensure!(hosts.attached()?.as_deref() == Some(HERE), "attached: {:?}", hosts.attached()?);
    // Another host that was there while it was shared is not taken for this one.
    match hosts.there.within(|| Ok(connect(5, Some(tenure - 1)).map(drop)))? {
        Err(error) if format!("{error:#}").contains("written to by others") => Ok(()),
        other => bail!("a second device of a time of sharing: {other:?}"),
    }
}

/// Its machine was off the network for a moment. Another one that waits for the volume must not be quicker.
#[test]
fn a_device_that_was_cut_off_comes_back_before_another_host() {
    with_hosts("cut_off", &[], |hosts| {
        let uri: NbdUri = hosts.address()?.parse()?;
        let connect =
            |id| connect_session(&uri, ClientSession { id, generation: 1 }, ClientOptions::default());
        let (device, _) = connect(1)?;
        write(&device)?;
        // Its end is a reset, not a goodbye.
        rustix::net::sockopt::set_socket_linger(&device, Some(Duration::ZERO))?;
        drop(device);
        hosts.refused_there(HERE)?;
        let (device, _) = connect(1).context("the device comes back")?;
        write(&device)?;
        drop(device);
        drop(hosts.wait_link_there()?);
        Ok(())
    });
}

fn finished_readers_are_forgotten(hosts: &mut Hosts<'_>) -> Result<()> {
    hosts.run_there("nbdinfo", &["--size"])?.ok()?;
    bench_there(hosts, &[])?.ok()?;
    ensure!(hosts.attached()?.is_none(), "a reader is attached: {:?}", hosts.attached()?);
    // After the kill, only the new primary can know what the old primary knew.
    let dead = hosts.primary()?;
    hosts.cluster.kill(&dead)?;
    let mut link = hosts.link_here()?;
    link.write(0, &[1; 4096])?;
    drop(link);
    hosts.cluster.restart(&dead)?;
    hosts.cluster.wait_in_sync(SYNC_LIMIT).map(drop)
}

/// Measures from the other host for a moment.
fn bench_there(hosts: &Hosts<'_>, more: &[&str]) -> Result<Finished> {
    let program = blkrepl()?.to_str().context("a path in UTF-8")?;
    hosts.run_there(program, &[&["bench", "--count", "10", "--warm-up", "0"], more].concat())
}

fn readers_stand_beside_the_writer(hosts: &Hosts<'_>) -> Result<()> {
    let mut link = hosts.link_here()?;
    link.write(SIZE - 4096, &[7; 4096])?;
    let copy = hosts.cluster.dir().join("copy");
    let address = hosts.address()?;
    let backup = |copy: &str| run(Command::new("nbdcopy").args(["--connections=4", &address, copy]), LIMIT);
    hosts.there.within(|| backup(&copy.display().to_string())?.ok())?;
    let copied = std::fs::read(&copy)?;
    ensure!(copied.len() as u64 == SIZE && copied.ends_with(&[7; 4096]), "the copy is not the volume");
    hosts.run_there("nbdinfo", &["--size"])?.ok()?;
    bench_there(hosts, &[])?.ok()?;
    let denied = bench_there(hosts, &["--rw", "randwrite", "--destroys-data"])?;
    ensure!(denied.code() == 1 && denied.stderr.contains(HERE), "{}", denied.text());
    // Who wants to write is told at once, a program by a flag and a kernel by a refusal.
    let denied = hosts.run_there("qemu-io", &["-f", "raw", "-c", "write 0 4k"])?;
    ensure!(denied.code() != 0, "qemu wrote beside {HERE}: {}", denied.text());
    ensure!(denied.text().contains("denied"), "qemu does not say why: {}", denied.text());
    let (mut session, export) = hosts.session_there()?;
    ensure!(export.flags & NBD_FLAG_READ_ONLY != 0, "flags {:#x}", export.flags);
    session.fails(Request::new(NBD_CMD_TRIM, 0, 0, 4096), NBD_EPERM)?;
    hosts.refused_there(HERE)?;
    link.write(0, &[8; 4096])?;
    ensure!(session.read(0, 4096)? == [8; 4096], "a reader does not see what was written");
    ensure!(hosts.attached()?.as_deref() == Some(HERE), "attached: {:?}", hosts.attached()?);
    Ok(())
}

fn the_first_write_attaches(hosts: &Hosts<'_>) -> Result<()> {
    let (mut session, export) = wait_for("a volume that nobody has", LIMIT, || {
        let (session, export) = hosts.session_there()?;
        ensure!(export.flags & NBD_FLAG_READ_ONLY == 0, "flags {:#x}", export.flags);
        Ok((session, export))
    })?;
    ensure!(export.size == SIZE, "{} bytes", export.size);
    session.read(0, 4096)?;
    let mut link = hosts.link_here().context("while another host has only read")?;
    link.write(0, &[1; 4096])?;
    session.fails(Request::write(Form::Structured, 0, &[2; 4096]), NBD_EPERM)?;
    ensure!(session.read(0, 4096)? == [1; 4096], "a write that was refused has written");
    drop(link);
    hosts.wait_unattached()?;
    // What it has read is older than what the other one wrote.
    session.fails(Request::write(Form::Structured, 0, &[2; 4096]), NBD_EPERM)?;
    // One that comes now may write, and has the volume from then on.
    let (mut session, _) = hosts.session_there()?;
    ensure!(session.read(0, 4096)? == [1; 4096], "a write that was refused has written");
    session.write(0, &[3; 4096])?;
    ensure!(hosts.attached()?.as_deref() == Some(THERE), "attached: {:?}", hosts.attached()?);
    refused(Link::connect(&hosts.address()?, LIMIT), THERE)?;
    drop(session);
    hosts.wait_unattached()?;
    // It is known as the writer now, and holds the volume before it writes again, like a guest that boots.
    let (booting, _) = hosts.session_there()?;
    refused(Link::connect(&hosts.address()?, LIMIT), THERE)?;
    drop(booting);
    hosts.link_here()?.write(0, &[4; 4096])?;
    hosts.wait_unattached()?;
    // An operator who takes the volume from a host need not know what that one has done so far.
    let (reader, _) = hosts.session_there()?;
    sent_away(hosts, reader)
}

/// A connection of the other host that is attached to nothing ends by an operator's word.
fn sent_away(hosts: &Hosts<'_>, mut session: Session) -> Result<()> {
    session.read(0, 4096)?;
    let asked = hosts.cluster.secondary()?;
    let detach = |client| hosts.cluster.cli(&asked, &["detach", "vol0", "--client", client]);
    let wrong = detach("10.83.0.99")?;
    ensure!(wrong.code() == 1, "detaching who is not connected: {}", wrong.text());
    detach(THERE)?.ok()?;
    session.wire.expect_end().context("it is served on")?;
    match hosts.link_there()? {
        Err(LinkError::NotPrimary(text)) if text.contains("detached from") => Ok(()),
        Err(other) => bail!("refused in another way: {other}"),
        Ok(_) => bail!("a client that was detached just now is let in"),
    }
}

/// A laptop, a host with several cards, or one whose address was given to it for a while only.
#[test]
fn a_client_session_is_let_in_from_another_address() {
    with_hosts("sessions", &[], |hosts| {
        let uri = hosts.address()?.parse()?;
        let options = ClientOptions::default();
        let connect = |generation| connect_session(&uri, ClientSession { id: 5, generation }, options);
        let (_lost, _) = hosts.there.within(|| Ok(connect(1)?))?;
        refused(Link::connect(&hosts.address()?, LIMIT), THERE)?;
        let started = Instant::now();
        let (_socket, _) = connect(2).context("the same session from another address")?;
        ensure!(started.elapsed() < Duration::from_secs(5), "it took {:?}", started.elapsed());
        ensure!(hosts.attached()?.as_deref() == Some(THERE), "it goes on under its name");
        Ok(())
    });
}

/// The attachment ends even though no other host asks for the volume.
#[test]
fn an_attachment_ends_by_itself_three_seconds_after_its_client() {
    with_hosts("attachment_ends", &[], |hosts| {
        for _ in 0..2 {
            let mut link = hosts.link_here()?;
            link.write(0, &[1; 4096])?;
            let gone = Instant::now();
            drop(link);
            hosts.wait_unattached()?;
            ensure!(gone.elapsed() >= Duration::from_secs(3), "it ended after {:?}", gone.elapsed());
        }
        Ok(())
    });
}

/// The restarted primary would wait a minute for the client, and refuse to delete the volume meanwhile.
#[test]
fn a_node_that_stops_ends_the_attachment_of_a_client_that_has_just_gone() -> Result<()> {
    let mut cluster = Cluster::start(ClusterOptions::plain(1 << 20, 1).in_memory())?;
    let node = cluster.wait_primary(LIMIT)?;
    blkrepl_tests::verify::connect_any(&cluster.targets()?, LIMIT)?.write(0, &[1; 4096])?;
    std::thread::sleep(Duration::from_secs(1));
    cluster.stop_node(&node)?;
    cluster.restart(&node)?;
    // A connection would attach this host again.
    let shown = wait_for("the volume to be served", LIMIT, || {
        let shown = cluster.cli(&node, &["volume", "show", cluster.volume()])?.ok()?.text();
        ensure!(shown.contains("  serving  "), "{shown}");
        Ok(shown)
    })?;
    ensure!(shown.contains("no client host is attached"), "{shown}");
    Ok(())
}

/// The next primary would wait a minute for the client, and so would a clone or `mirror follow`.
#[test]
fn a_move_ends_the_attachment_of_a_client_that_has_just_gone() -> Result<()> {
    let cluster = Cluster::start(ClusterOptions::plain(1 << 20, 2).in_memory())?;
    cluster.wait_in_sync(LIMIT)?;
    let to = if cluster.wait_primary(LIMIT)? == "n1" { "n2" } else { "n1" };
    blkrepl_tests::verify::connect_any(&cluster.targets()?, LIMIT)?.write(0, &[1; 4096])?;
    std::thread::sleep(Duration::from_secs(1));
    cluster.cli(to, &["move", cluster.volume(), "--to", to])?.ok()?;
    wait_for("the end of the attachment", Duration::from_secs(20), || {
        let shown = cluster.cli(to, &["volume", "show", cluster.volume()])?.ok()?.text();
        ensure!(shown.contains("no client host is attached"), "{shown}");
        Ok(())
    })
}

/// Limits that are not the defaults, each of which shows.
const LIMITS: &str = "[nbd]\nconnections_max = 3\nconnections_per_client_max = 2\nhandshake_timeout_s = 4\n\
                      idle_timeout_s = 12\n";

#[test]
fn the_limits_of_the_config_are_kept() {
    with_hosts_and("limits", &[], LIMITS, |hosts| {
        let mut busy = hosts.link_here()?;
        let idle = hosts.link_here()?;
        let since = Instant::now();
        let refusal = |tried: Result<Link, LinkError>, key: &str| match tried {
            Err(LinkError::NotPrimary(text)) if text.contains(key) => Ok(()),
            Err(other) => bail!("not refused for {key}: {other}"),
            Ok(_) => bail!("let in beyond {key}"),
        };
        refusal(Link::connect(&hosts.address()?, LIMIT), "nbd.connections_per_client_max")?;
        // The third connection of all is one that says nothing, until its time is over.
        let (address, _) = Address::parse(&hosts.address()?)?;
        let mut silent = hosts.there.within(|| Talk::greeted(&address))?;
        let begun = Instant::now();
        refusal(hosts.link_there()?, "nbd.connections_max")?;
        silent.wire.expect_end().context("a handshake without end")?;
        let took = begun.elapsed();
        ensure!((3..9).contains(&took.as_secs()), "the handshake's time was over after {took:?}, not 4 s");
        wait_for("the end of the idle connection", LIMIT, || {
            busy.read(0, 4096)?;
            ensure!(hosts.count("closed_idle")? == 1, "nobody was idle for too long");
            Ok(())
        })?;
        ensure!(since.elapsed() >= Duration::from_secs(12), "idle for {:?} only", since.elapsed());
        assert_closed(idle)?;
        busy.write(0, &[1; 4096])
    });
}

fn follows_its_client(hosts: &mut Hosts<'_>) -> Result<()> {
    ensure!(hosts.attached()?.is_none(), "attached before anybody came");
    let mut first = hosts.link_here()?;
    let mut second = hosts.link_here().context("a second connection of one host")?;
    first.write(0, &[1; 4096])?;
    second.write(4096, &[2; 4096])?;
    ensure!(hosts.attached()?.as_deref() == Some(HERE), "attached: {:?}", hosts.attached()?);
    hosts.refused_there(HERE)?;
    // A client on a node's own machine is another host, too.
    let primary = hosts.primary()?;
    refused(Link::connect(hosts.cluster.node(&primary)?.unix()?, LIMIT), HERE)?;
    drop(second);
    hosts.refused_there(HERE)?;

    let to = hosts.cluster.secondary()?;
    hosts.cli(&["move", "vol0", "--to", &to])?;
    hosts.refused_there(HERE).context("after a move")?;
    assert_closed(first)?;
    let mut first = hosts.link_here()?;
    first.write(8192, &[3; 4096])?;

    let dead = hosts.primary()?;
    hosts.cluster.kill(&dead)?;
    let refusal = || match hosts.link_there()? {
        Err(LinkError::NotPrimary(text)) if text.contains("attached by") => Ok(text),
        Err(other) => bail!("not served yet: {other}"),
        Ok(_) => Ok("let in".to_owned()),
    };
    let text = wait_for("the next primary", FAILOVER_LIMIT, refusal)?;
    ensure!(text.contains(&format!("attached by {HERE}")), "after a failover: {text}");
    drop(first);
    let mut first = hosts.link_here()?;
    ensure!(first.read(8192, 4096)? == [3; 4096], "what was written before the failover is lost");
    hosts.cluster.restart(&dead)?;
    hosts.cluster.wait_in_sync(SYNC_LIMIT)?;
    drop(first);
    Ok(())
}

fn ends_by_its_end_and_by_an_operator(hosts: &Hosts<'_>) -> Result<()> {
    // The last connection ended just now.
    let link = hosts.wait_link_there()?;
    ensure!(hosts.attached()?.as_deref() == Some(THERE), "attached: {:?}", hosts.attached()?);
    refused(Link::connect(&hosts.address()?, LIMIT), THERE)?;

    let asked = hosts.cluster.secondary()?;
    let wrong = hosts.cluster.cli(&asked, &["detach", "vol0", "--client", HERE])?;
    ensure!(
        wrong.code() == 1 && wrong.text().contains(THERE),
        "detaching who is not attached: {}",
        wrong.text()
    );
    hosts.cluster.cli(&asked, &["detach", "vol0", "--client", THERE])?.ok()?;
    assert_closed(link)?;
    // A client that lives and comes back at once does not take the volume from the one that is to have it.
    match hosts.link_there()? {
        Err(LinkError::NotPrimary(text)) if text.contains("detached from") => {}
        Err(other) => bail!("refused in another way: {other}"),
        Ok(_) => bail!("a client that was detached just now is let in"),
    }
    let mut link = hosts.link_here()?;
    link.write(12288, &[4; 4096])?;
    drop(link);
    drop(hosts.wait_link_there().context("after the pause")?);
    Ok(())
}

fn shared(hosts: &Hosts<'_>) -> Result<()> {
    hosts.cli(&["volume", "set", "vol0", "--sharing", "shared"])?;
    let mut one = hosts.link_here()?;
    let mut other = hosts.link_there()??;
    one.write(16384, &[5; 4096])?;
    other.write(20480, &[6; 4096])?;
    ensure!(hosts.attached()?.is_none(), "a shared volume is attached to {:?}", hosts.attached()?);
    // Asked of a node that does not serve the volume: it has to ask the one that does.
    let asked = hosts.cluster.secondary()?;
    let exclusive = ["volume", "set", "vol0", "--sharing", "exclusive"];
    let refused = hosts.cluster.cli(&asked, &exclusive)?;
    ensure!(refused.code() == 1, "exclusive with two hosts: {}", refused.text());
    ensure!(
        refused.text().contains(HERE) && refused.text().contains(THERE),
        "it does not say who is connected: {}",
        refused.text()
    );
    one.write(16384, &[7; 4096])?;
    // The client may hang, so it is detached without being asked.
    hosts.cluster.cli(&asked, &["detach", "vol0", "--client", HERE])?.ok()?;
    hosts.cluster.cli(&asked, &exclusive)?.ok()?;
    assert_closed(one)?;
    other.write(20480, &[8; 4096]).context("the only client was disconnected")?;
    wait_for("the attachment of who was left", LIMIT, || {
        ensure!(hosts.attached()?.as_deref() == Some(THERE), "attached: {:?}", hosts.attached()?);
        Ok(())
    })?;
    self::refused(Link::connect(&hosts.address()?, LIMIT), THERE)?;
    other.write(24576, &[9; 4096])
}
