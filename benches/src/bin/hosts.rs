//! `hosts`: what the heartbeats of many hosts cost the leader, and how long a grant takes to move meanwhile.
//!
//! `cargo run --profile dist -p blkrepl-benches --bin hosts`

use std::process::ExitCode;
use std::thread::{scope, sleep};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use blkrepl_tests::cluster::FAILOVER_LIMIT;
use blkrepl_tests::fleet::Fleet;
use blkrepl_tests::remote::{Remote, add};
use blkrepl_tests::usage::cpu_time;
use blkrepl_tests::verify::connect_any;
use clap::Parser;
use serde_json::json;

const SECONDS: u32 = 10;
const MOVES: usize = 100;

/// What the heartbeats of many hosts cost the leader, to which all of them are connected. Needs `ulimit -n` above that.
#[derive(Debug, Parser)]
struct Options {
    /// The number of hosts.
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u32).range(2..=8000))]
    hosts: u32,
}

/// The hosts begin evenly spread over a second, and pause after each answer as `client heartbeat` does.
fn beat(hosts: &mut [Remote]) -> Result<()> {
    let gap = Duration::from_secs(1) / hosts.len() as u32;
    let run = |host: &mut Remote, mut pause| {
        (0..SECONDS).try_for_each(|_| {
            sleep(std::mem::replace(&mut pause, Duration::from_millis(975)));
            host.must(json!({"op": "heartbeat"})).map(drop)
        })
    };
    scope(|scope| {
        let all = Vec::from_iter(
            hosts.iter_mut().zip(0..).map(|(host, at)| scope.spawn(move || run(host, gap * at))),
        );
        all.into_iter().try_for_each(|host| host.join().expect("no panic"))
    })
}

/// The sorted times of moves away from a host that is connected and has written.
fn move_grants(fleet: &Fleet) -> Result<Vec<Duration>> {
    let mut operator = Remote::connect(fleet, "n2", "operator")?;
    let mut times = Vec::new();
    operator.must(json!({"op": "volume_grant", "volume": "db", "to": "h0"}))?;
    for at in 0..MOVES {
        let [from, to] = [at, at + 1].map(|at| format!("h{}", at % 2));
        let uri =
            format!("nbds://{}/db?tls-certificates={}", fleet.address("n3"), fleet.home(&from).display());
        let mut holder = connect_any(&[uri], FAILOVER_LIMIT)?;
        holder.write(0, &[1; 4096])?;
        let begun = Instant::now();
        operator.must(json!({"op": "volume_grant", "volume": "db", "from": from, "to": to}))?;
        times.push(begun.elapsed());
    }
    times.sort_unstable();
    Ok(times)
}

fn run(options: &Options) -> Result<()> {
    let mut fleet = Fleet::new()?;
    fleet.found_empty(&["n1", "n2", "n3"])?;
    fleet.json("n1", "volume create db --size 4MiB --replicas n3,n2")?;
    fleet.wait_whole("n1")?;
    let leader = fleet.json("n1", "status")?["leader"].as_str().context("no leader")?.to_owned();
    let pid = fleet.running[&leader].pid();
    let percent = |work: &mut dyn FnMut() -> Result<()>| {
        let used = cpu_time(pid)?;
        let begun = Instant::now();
        work()?;
        anyhow::Ok(100.0 * cpu_time(pid)?.saturating_sub(used).div_duration_f64(begun.elapsed()))
    };
    let idle = percent(&mut || {
        sleep(Duration::from_secs(SECONDS.into()));
        Ok(())
    })?;
    add(&fleet, "operator", "operator")?;
    let host =
        |name: String| add(&fleet, &name, "host").and_then(|()| Remote::connect(&fleet, &leader, &name));
    let mut hosts = (0..options.hosts).map(|at| host(format!("h{at}"))).collect::<Result<Vec<_>>>()?;
    let busy = percent(&mut || beat(&mut hosts))?;
    ensure!(fleet.typed("n2", "status")?.stdout.contains("hosts, 0 silent"), "a host counts as silent");
    println!(
        "the leader uses {busy:.1} % of a processor with {} hosts, and {idle:.1} % without",
        hosts.len()
    );
    let times = scope(|scope| {
        let moves = scope.spawn(|| move_grants(&fleet));
        beat(&mut hosts).and(moves.join().expect("no panic"))
    })?;
    println!("a grant moves in {:.1?}; the slowest of {MOVES} in {:.1?}", times[MOVES / 2], times[MOVES - 1]);
    Ok(())
}

fn main() -> ExitCode {
    blkrepl_benches::exit_code("hosts", run(&Options::parse()))
}
