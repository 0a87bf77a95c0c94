//! Many volumes on one node, with four client connections each: all are served, an idle volume costs next to no memory,
//! and all get through a failover, a restart and a drain. And a volume that has had a hundred replicas.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::time::Duration;

use anyhow::{Result, anyhow, ensure};
use blkrepl_tests::client::{Link, Request};
use blkrepl_tests::cluster::{FAILOVER_LIMIT, SYNC_LIMIT};
use blkrepl_tests::depth::rounds;
use blkrepl_tests::fleet::{VOLUME, with_fleet};
use blkrepl_tests::many::name;
use blkrepl_tests::report::{human, measured};
use blkrepl_tests::verify::connect_any;
use blkrepl_tests::wait::wait_until;
use blkrepl_tests::{Cluster, ClusterOptions, with_cluster};
use rustix::process::{Pid, Resource, Rlimit, getrlimit, prlimit, setrlimit};

/// More than the 64 that earlier releases take. The long run has `VOLUMES_LONG`.
const VOLUMES: usize = 70;
const VOLUMES_LONG: usize = 1000;
const CONNECTIONS_EACH: usize = 4;
const SIZE: u64 = 8 << 20;
const BLOCK: usize = 4096;
const PRIMARY: &str = "n1";
/// Of a node with all volumes, before and after the connections: so much, and `RESIDENT_EACH_MAX` for each volume. With
/// buffers registered whole for each volume it were over 1 GiB.
const RESIDENT_MAX: u64 = 64 << 20;
const RESIDENT_EACH_MAX: u64 = 512 << 10;
const CONNECT_LIMIT: Duration = Duration::from_secs(10);

fn check_memory(cluster: &Cluster, volumes: usize, when: &str) -> Result<()> {
    let most = RESIDENT_MAX + RESIDENT_EACH_MAX * volumes as u64;
    for node in [PRIMARY, "n2"] {
        let resident = cluster.memory(node)?.resident;
        measured(
            "scale",
            &format!("{node} {when}: {:.1} MiB resident", resident as f64 / f64::from(1 << 20)),
        );
        ensure!(resident <= most, "{node} {when}: {resident} bytes resident, at most {most}");
    }
    Ok(())
}

fn content(connection: usize) -> Vec<u8> {
    vec![u8::try_from(connection % 251).unwrap_or(0) + 1; BLOCK]
}

fn offset(connection: usize) -> u64 {
    (connection % CONNECTIONS_EACH * BLOCK) as u64
}

fn connect(cluster: &Cluster, node: &str, volume: usize) -> Result<Link> {
    let uri = cluster.node(node)?.unix()?.replace("/vol0?", &format!("/{}?", name(volume)));
    Ok(Link::connect(&uri, CONNECT_LIMIT)?)
}

/// A node whose limit of open files just holds its replicas refuses another volume.
fn check_refusal(cluster: &Cluster, volumes: usize) -> Result<()> {
    let node = Pid::from_raw(cluster.process("n2")?.try_into()?);
    let low = Rlimit { current: Some(4 * volumes as u64 + 200), ..getrlimit(Resource::Nofile) };
    let before = prlimit(node, Resource::Nofile, low)?;
    let refused =
        cluster.cli(PRIMARY, &["volume", "create", "more", "--size", "8MiB", "--replicas", "n1,n2"])?;
    prlimit(node, Resource::Nofile, before)?;
    ensure!(refused.code() == 1, "a volume too many ended with {}", refused.code());
    let is_told = refused.stderr.contains("n2: ") && refused.stderr.contains("LimitNOFILE=");
    ensure!(is_told, "it is not told why: {}", refused.stderr);
    Ok(())
}

/// Every connection writes a block of its own and reads it back, all of them at once.
fn use_all(links: &mut [Link]) -> Result<()> {
    for (at, link) in links.iter_mut().enumerate() {
        link.submit(&Request::Write { offset: offset(at), data: content(at), fua: false })?;
    }
    for link in links.iter_mut() {
        link.next(SYNC_LIMIT)?.result.map_err(|reason| anyhow!("a write failed: {reason}"))?;
    }
    for (at, link) in links.iter_mut().enumerate() {
        let read = link.read(offset(at), u32::try_from(BLOCK)?)?;
        ensure!(read == content(at), "connection {at} reads something else than it wrote");
    }
    Ok(())
}

#[test]
fn many_volumes_get_through_a_failover_a_restart_and_a_drain() {
    let volumes = if rounds(1) > 1 { VOLUMES_LONG } else { VOLUMES };
    let options = ClusterOptions { create_volume: false, neighbours: false, ..ClusterOptions::sized(SIZE) };
    with_cluster("scale", options.long_lease().in_memory(), |cluster| {
        let limit = getrlimit(Resource::Nofile);
        setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit })?;
        cluster.wait_formed()?;
        cluster.create_volume(&name(0), SIZE, &[PRIMARY, "n2"])?;
        cluster.create_many(1..volumes, SIZE)?;
        cluster.wait_all_in_sync(PRIMARY, volumes, SYNC_LIMIT)?;
        check_memory(cluster, volumes, &format!("with {volumes} volumes"))?;
        check_refusal(cluster, volumes)?;

        let links =
            (0..volumes * CONNECTIONS_EACH).map(|at| connect(cluster, PRIMARY, at / CONNECTIONS_EACH));
        let mut links = links.collect::<Result<Vec<_>>>()?;
        use_all(&mut links)?;
        check_memory(cluster, volumes, &format!("with {} connections", links.len()))?;

        cluster.kill_process(PRIMARY)?;
        drop(links);
        cluster.wait_all_served_by("n2", volumes, SYNC_LIMIT)?;
        cluster.restart(PRIMARY)?;
        cluster.wait_all_in_sync("n2", volumes, SYNC_LIMIT)?;
        cluster.cli(PRIMARY, &["node", "drain", "n2"])?.ok()?;
        cluster.wait_all_served_by(PRIMARY, volumes, SYNC_LIMIT)?;
        cluster.cli(PRIMARY, &["node", "remove", "n2"])?.ok()?;
        for volume in 0..volumes {
            let mut link = connect(cluster, PRIMARY, volume)?;
            for at in volume * CONNECTIONS_EACH..(volume + 1) * CONNECTIONS_EACH {
                ensure!(link.read(offset(at), u32::try_from(BLOCK)?)? == content(at), "write {at} is lost");
            }
        }
        Ok(())
    });
}

/// Its 8 bitmap slots are no limit.
#[test]
fn a_volume_gets_its_replicas_replaced_a_hundred_times() {
    with_fleet("hundred_replicas", |fleet| {
        fleet.found("db1")?;
        fleet.join("db2", "db1", &[])?;
        fleet.join("db3", "db1", &[])?;
        let mut link = connect_any(&fleet.targets(&["db1"]), FAILOVER_LIMIT)?;
        let mut first = Duration::ZERO;
        let mut last = Duration::ZERO;
        // What would make each replacement dearer than the one before: a bitmap for each replica that there ever was.
        let metadata =
            || anyhow::Ok(fs::metadata(fleet.home("db1").join(format!("{VOLUME}.meta")))?.blocks());
        let mut early = 0;
        for round in 0..100u64 {
            let (new, old) = if round % 2 == 0 { ("db2", "db3") } else { ("db3", "db2") };
            link.write(round % 64 * 4096, &[round as u8; 4096])?;
            let begun = std::time::Instant::now();
            fleet.ask("db1", &["volume", "add-replica", VOLUME, "--on", new])?.ok()?;
            fleet.ask("db1", &["volume", "remove-replica", VOLUME, "--on", old])?.ok()?;
            last = begun.elapsed();
            match round {
                0 => first = last,
                3 => early = metadata()?,
                _ => {}
            }
            wait_until("the old files to go", SYNC_LIMIT, || {
                !fleet.home(old).join(format!("{VOLUME}.data")).exists()
            })?;
        }
        measured("scale", &format!("the first replica took {}, the hundredth {}", human(first), human(last)));
        ensure!(metadata()? == early, "the metadata grew from {early} to {} sectors", metadata()?);
        link.flush()?;
        fleet.compare_volume(VOLUME, "db1", "db3")
    });
}
