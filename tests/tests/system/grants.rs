//! Grants: only the named hosts write, through moves, migrations and failovers.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use blkrepl_tests::client::{Link, Request};
use blkrepl_tests::cluster::FAILOVER_LIMIT;
use blkrepl_tests::fleet::{Fleet, with_fleet};
use blkrepl_tests::proc::refused;
use blkrepl_tests::proxy::{Blow, Condition, Proxy, Traffic};
use blkrepl_tests::verify::connect_any;
use blkrepl_tests::wait::wait_for;
use blkrepl_tests::{Cluster, ClusterOptions, scenario};
use rustix::process::Signal;
use serde_json::json;

const LIMIT: Duration = Duration::from_secs(20);

/// The volume db on n1 and n2, and the clients a, b and c, which are allowed no volume.
fn set_up(fleet: &mut Fleet) -> Result<()> {
    fleet.found_empty(&["n1", "n2", "n3"])?;
    fleet.json("n1", "volume create db --size 4MiB --replicas n1,n2 --peer-timeout 3s")?;
    for host in ["a", "b", "c"] {
        fleet.json("n1", &format!("client add {host} --dir {}", fleet.home(host).display()))?;
    }
    fleet.json("n1", "cluster lease 4s")?;
    fleet.wait_whole("n1").map(drop)
}

fn uri(fleet: &Fleet, node: &str, host: &str) -> String {
    format!("nbds://{}/db?tls-certificates={}", fleet.address(node), fleet.home(host).display())
}

fn is_refused(uri: &str, words: &str) -> Result<()> {
    let why = Link::connect(uri, LIMIT).err().context("it is admitted")?.to_string();
    ensure!(why.contains(words), "{why}");
    Ok(())
}

#[test]
fn r37_only_the_hosts_with_a_grant_use_a_volume() {
    with_fleet("grants", |fleet| {
        set_up(fleet)?;
        let grant = |flags: &str| fleet.json("n3", &format!("volume grant db {flags}"));
        let own = fleet.targets_of("db", &["n1"]);
        let connect = |host| Link::connect(&uri(fleet, "n1", host), LIMIT);
        let mut local = connect_any(&own, LIMIT)?;
        local.write(0, &[1; 4096])?;
        is_refused(&uri(fleet, "n1", "a"), "may use no volume")?;
        refused(&fleet.typed("n2", "volume grant db --to a")?, &["attached by n1", "--from n1"])?;
        grant(&format!("--to a --from {}", fleet.address("n1")))?;
        local.wait_closed(LIMIT)?;
        is_refused(&own[0], "n1 may not write: volume db is granted to a")?;

        let mut a = connect("a")?;
        a.write(0, &[1; 4096])?;
        refused(&fleet.typed("n2", "volume grant db --off")?, &["would be cut off"])?;
        for (end, byte) in [("--release b", 2), ("--to b --from a", 3)] {
            grant("--also b")?;
            let mut b = connect("b")?;
            a.write(0, &[byte; 4096])?;
            ensure!(b.read(0, 4096)? == [byte; 4096]);
            is_refused(&own[0], "granted to a and b")?;
            refused(&fleet.typed("n2", "volume grant db --also c")?, &["--release"])?;
            grant(end).and_then(|_| grant(end))?;
            let (left, stays) = if byte == 2 { (&mut b, &mut a) } else { (&mut a, &mut b) };
            ensure!(left.write(0, &[9; 4096]).is_err(), "the former holder writes");
            stays.write(4096, &[byte; 4096])?;
        }
        refused(&fleet.typed("n1", "service create pg --volume db --start exec:true")?, &["--off"])?;
        fleet.json("n2", "detach db --client b")?;
        grant("--to a --read-only").and_then(|_| grant("--to c --read-only"))?;
        ensure!(
            fleet.json("n1", "volume show db")?["grants"] == json!({"writers": [], "readers": ["a", "c"]})
        );
        let mut a = connect("a")?;
        let mut c = connect("c")?;
        ensure!(a.read(0, 8192)? == [3; 8192] && a.write(0, &[9; 4096]).is_err());
        fleet.json("n1", "client remove a").and_then(|_| grant("--release c"))?;
        c.wait_closed(LIMIT)?;

        // Of several moves from one host, one succeeds.
        grant("--to n1")?;
        let moves = std::thread::scope(|scope| {
            let all =
                ["b", "c", "n2", "n3"].map(|to| scope.spawn(move || grant(&format!("--to {to} --from n1"))));
            all.map(|one| one.join().is_ok_and(|moved| moved.is_ok()))
        });
        ensure!(moves.iter().filter(|is_done| **is_done).count() == 1, "{moves:?}");
        grant("--off")?;
        connect_any(&own, LIMIT)?.write(0, &[4; 4096])
    });
}

#[test]
fn r37_a_write_that_waits_in_a_frozen_primary_never_lands_after_the_move() {
    with_fleet("grants_frozen", |fleet| {
        set_up(fleet)?;
        fleet.json("n1", "move db --to n2")?;
        fleet.json("n1", "volume grant db --to a")?;
        let mut a = connect_any(&[uri(fleet, "n2", "a")], LIMIT)?;
        a.write(0, &[1; 4096])?;
        fleet.running.get_mut("n2").context("n2")?.signal(Signal::STOP)?;
        a.submit(&Request::Write { offset: 0, data: vec![2; 4096], fua: false })?;
        let moved = fleet.json("n1", "volume grant db --to b --from a")?;
        ensure!(moved["primary"] == "n1", "it has not waited for the failover: {moved}");
        let seen = connect_any(&[uri(fleet, "n1", "b")], FAILOVER_LIMIT)?.read(0, 4096)?;
        fleet.running.get_mut("n2").context("n2")?.signal(Signal::CONT)?;
        is_refused(&uri(fleet, "n1", "a"), "may use no volume")?;
        fleet.wait_whole("n1")?;
        ensure!(connect_any(&[uri(fleet, "n1", "b")], LIMIT)?.read(0, 4096)? == seen, "the write has landed");
        fleet.compare_volume("db", "n1", "n2")
    });
}

#[test]
fn r37_a_primary_whose_node_lags_does_not_admit_the_former_holder() -> Result<()> {
    let options =
        ClusterOptions { witness: false, lease_ms: Some(20_000), ..ClusterOptions::plain(1 << 20, 3) };
    let mut proxies = Vec::new();
    let cluster = Cluster::prepare_wired(options.listed(), |plans| {
        let all = Vec::from_iter(plans.iter().map(|plan| (plan.id, plan.name.clone())));
        for plan in plans {
            let peer =
                Proxy::start("peer", Traffic::Peer, ([127, 0, 0, 1], 0).into(), plan.peer_listen(), 1)?;
            plan.peer_at = Some(proxies.push_mut(peer).at());
            for (id, from) in all.iter().filter(|(id, _)| *id != plan.id) {
                let ends = format!("{from} {}", plan.name);
                let at = ([127, 0, 0, 1], 0).into();
                let proxy = Proxy::start(&ends, Traffic::Control, at, plan.control_listen(), 1)?;
                plan.control_at.insert(*id, proxies.push_mut(proxy).at());
            }
        }
        Ok(())
    })?;
    scenario(
        "grants_lagging",
        || Ok(cluster),
        |cluster| {
            cluster.start_all()?;
            cluster.must("move vol0 --to n1")?;
            cluster.must("volume grant vol0 --to n1")?;
            let (at, lagging) = if cluster.must("status")?["leader"] == "n2" { (2, "n3") } else { (1, "n2") };
            let targets = cluster.targets()?;
            let mut holder = connect_any(&targets, LIMIT)?;
            holder.write(0, &[1; 4096])?;
            // This makes the node catch up, so that it knows the attachment.
            cluster.cli(lagging, &["export"])?.ok()?;
            proxies
                .iter()
                .filter(|it| it.name().contains(lagging))
                .for_each(|it| it.set(Condition::black_hole()));
            cluster.cli("n1", &["volume", "grant", "vol0", "--to", "192.0.2.1", "--from", "n1"])?.ok()?;
            std::thread::scope(|scope| {
                scope.spawn(|| cluster.cli("n1", &["move", "vol0", "--to", lagging]));
                wait_for("the move", LIMIT, || {
                    is_refused(&targets[0], &format!("{lagging} is: connect there"))
                })?;
                // Each new session between replicas begins with the newest config.
                proxies.iter().filter(|it| it.name() == "peer").for_each(|it| it.strike(Blow::Reset));
                let seen = wait_for("the refusal", LIMIT, || is_refused(&targets[at], "lags behind"));
                proxies.iter().for_each(|proxy| proxy.heal(true));
                seen
            })?;
            wait_for("the grant", LIMIT, || is_refused(&targets[at], "granted to 192.0.2.1"))
        },
    );
    Ok(())
}
