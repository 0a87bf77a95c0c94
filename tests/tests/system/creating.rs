//! Commands that create volumes: cut short at any moment, repeated, and many at once.

use std::process::Command;
use std::{fs, thread};

use anyhow::{Context, Result, ensure};
use blkrepl_tests::binary::blkrepl;
use blkrepl_tests::client::Link;
use blkrepl_tests::cluster::{FAILOVER_LIMIT, SYNC_LIMIT};
use blkrepl_tests::depth;
use blkrepl_tests::fleet::{Fleet, with_fleet};
use blkrepl_tests::proc::{Finished, Proc, missing, refused, run_ok};
use blkrepl_tests::report::{skipped, step};
use blkrepl_tests::steps::Steps;
use blkrepl_tests::verify::connect_any;
use blkrepl_tests::wait::wait_for;
use rustix::process::Signal;
use serde_json::{Value, json};

const MIB: usize = 1 << 20;
/// A description with each of its parts.
const SPEC: &str =
    "--replicas n1,n2 --checksums on --peer-timeout 3s --label a=b --restore-after 1h --allow web";

fn ask(fleet: &Fleet, node: &str, line: &str) -> Result<Finished> {
    fleet.ask(node, &Vec::from_iter(line.split(' ')))
}

fn must(fleet: &Fleet, line: &str) -> Result<String> {
    Ok(ask(fleet, "n1", line)?.ok()?.stdout)
}

fn shown(fleet: &Fleet, volume: &str) -> Result<Value> {
    Ok(serde_json::from_str(&must(fleet, &format!("volume show {volume} --json"))?)?)
}

fn found(fleet: &mut Fleet, count: usize) -> Result<()> {
    fleet.set_up("n1", &["init", "--name", "n1"])?.ok()?;
    fleet.serve("n1")?;
    (2..=count).try_for_each(|n| fleet.join(&format!("n{n}"), "n1", &[]))
}

/// Makes the volume `db` with some data, its snapshot `db@mon`, and the client `web`.
fn with_source(fleet: &mut Fleet, count: usize) -> Result<()> {
    found(fleet, count)?;
    must(fleet, "volume create db --size 4MiB --replicas n1")?;
    must(fleet, &format!("client add web --volume db --dir {}", fleet.home("web").display()))?;
    connect_any(&fleet.targets_of("db", &["n1"]), FAILOVER_LIMIT)?.write(0, &vec![7; 2 * MIB])?;
    must(fleet, "snapshot create db@mon").map(drop)
}

fn check_content(fleet: &Fleet, volume: &str, byte: u8) -> Result<()> {
    let read = connect_any(&fleet.targets_of(volume, &["n1"]), FAILOVER_LIMIT)?.read(0, 2 * MIB as u32)?;
    ensure!(read == vec![byte; 2 * MIB], "{volume} has other content");
    Ok(())
}

fn begin(fleet: &Fleet, node: &str, line: &str) -> Result<Proc> {
    let mut command = Command::new(blkrepl()?);
    command.arg("--admin").arg(fleet.home(node).join("admin.sock")).args(line.split(' '));
    Proc::spawn("command", &mut command, &fleet.home("command.log"))
}

/// Kills the asked node and the command at a step of that node, repeats the command, and calls `check`. Does so for
/// each step if there are rounds enough, else for evenly spread steps. Each run has another name for `NEW`, which
/// begins with `stem`. A directory of that name is made first, and a volume if the command uses one.
fn cut_short(
    fleet: &mut Fleet,
    line: &str,
    stem: &str,
    check: impl Fn(&Fleet, &str) -> Result<()>,
) -> Result<()> {
    let prepare = |fleet: &Fleet, name: &str| {
        if ["--volume NEW", "--volumes NEW", "NEW@"].iter().any(|used| line.contains(used)) {
            must(fleet, &format!("volume create {name} --size 4MiB --replicas n1,n3"))?;
            must(fleet, &format!("volume add-replica {name} --on n3"))?;
        }
        fs::create_dir(fleet.home(name))?;
        let steps = Steps::follow(fleet.running["n3"].pid(), &fleet.home("steps.log"))?;
        anyhow::Ok((line.replace("NEW", name), steps))
    };
    let (whole, steps) = prepare(fleet, &format!("{stem}0"))?;
    ask(fleet, "n3", &whole)?.ok()?;
    let all = steps.count();
    drop(steps);
    ensure!(all >= 2, "{line} has neither a request nor a commit");
    let rounds = depth::rounds(6).min(all);
    step(stem, &format!("cut short at {rounds} of {all} steps"));
    for at in (0..rounds).map(|round| 1 + (round * all + depth::seed() % all) / rounds) {
        let name = format!("{stem}{at}");
        let (line, steps) = prepare(fleet, &name)?;
        let mut command = begin(fleet, "n3", &line)?;
        steps.wait_for(at, &mut command)?;
        fleet.end("n3", Signal::KILL)?;
        let _may_have_ended = command.end(Signal::KILL, SYNC_LIMIT);
        drop(steps);
        fleet.serve("n3")?;
        wait_for(&line, SYNC_LIMIT, || ask(fleet, "n3", &format!("{line} --if-missing"))?.ok())?;
        wait_for(&line, FAILOVER_LIMIT, || check(fleet, &name))?;
    }
    Ok(())
}

fn check_spec(fleet: &Fleet, name: &str) -> Result<()> {
    let volume = shown(fleet, name)?;
    let has = ["checksums", "labels", "restore_after_s", "allow"].map(|key| volume[key].clone());
    ensure!(has == [json!(true), json!({"a": "b"}), json!(3600), json!({"web": "read_write"})], "{volume}");
    ensure!(
        volume["settings"]["peer_timeout_ms"] == 3000 && volume["replicas"][1]["node"] == "n2",
        "{volume}"
    );
    Ok(())
}

/// Fails unless the directory of a client has the key that the cluster admits.
fn has_its_key(fleet: &Fleet, client: &str) -> Result<()> {
    let uri = format!("nbds://{}/db?tls-certificates={}", fleet.address("n1"), fleet.home(client).display());
    run_ok("nbdinfo", &["--size", &uri], FAILOVER_LIMIT).map(drop)
}

/// The commands are spread over three tests, which run side by side.
fn with_steps(name: &str, body: impl FnOnce(&mut Fleet) -> Result<()>) {
    if let Some(reason) = missing(&["strace", "nbdinfo"]) {
        return skipped(name, &reason);
    }
    with_fleet(name, |fleet| with_source(fleet, 3).and_then(|()| body(fleet)));
}

fn cut_fill_short(fleet: &mut Fleet, line: &str, stem: &str) -> Result<()> {
    cut_short(fleet, &format!("{line} {SPEC}"), stem, |fleet, name| {
        check_spec(fleet, name).and_then(|()| check_content(fleet, name, 7))
    })
}

#[test]
fn cut_short_and_repeated_a_creation_or_a_clone_gives_what_was_asked_for() {
    with_steps("creating_cut_volumes", |fleet| {
        let line = format!("volume create NEW --size 4MiB --sharing shared {SPEC}");
        cut_short(fleet, &line, "plain", |fleet, name| {
            ensure!(shown(fleet, name)?["sharing"] == "shared");
            check_spec(fleet, name)
        })?;
        cut_fill_short(fleet, "volume create NEW --from db@mon", "clone")
    });
}

#[test]
fn cut_short_and_repeated_a_restore_or_a_stream_gives_what_was_asked_for() {
    with_steps("creating_cut_fills", |fleet| {
        let backups = fleet.home("backups");
        let stream = fleet.home("stream");
        must(fleet, &format!("backup db --to {}", backups.display()))?;
        must(fleet, &format!("snapshot send db@mon --to {}", stream.display()))?;
        cut_fill_short(fleet, &format!("restore --from {} --as NEW", backups.display()), "restored")?;
        cut_fill_short(fleet, &format!("snapshot receive NEW --from {}", stream.display()), "received")
    });
}

#[test]
fn cut_short_and_repeated_the_other_commands_give_what_was_asked_for() {
    with_steps("creating_cut_others", |fleet| {
        cut_short(
            fleet,
            &format!("client add NEW --volume db --dir {}", fleet.home("NEW").display()),
            "app",
            has_its_key,
        )?;
        for (line, stem, look, words) in [
            ("snapshot create NEW@kept --pin", "shot", "snapshot list NEW", "kept"),
            (
                "service create NEW --volume NEW --start exec:sync --stopped",
                "used",
                "service show NEW",
                "sync",
            ),
            ("mirror create NEW --volumes NEW --every 7m", "far", "mirror show NEW --json", "420"),
            ("node add NEW --witness", "spare", "node tokens", "NEW"),
        ] {
            cut_short(fleet, line, stem, |fleet, name| {
                let shown = must(fleet, &look.replace("NEW", name))?;
                ensure!(shown.contains(&words.replace("NEW", name)), "{shown}");
                // A cluster may have fewer mirrors, and fewer pools, than their commands have steps.
                (stem == "far").then(|| must(fleet, &format!("mirror delete {name}"))).transpose().map(drop)
            })?;
        }
        let pool = format!("pool add NEW --on n1,n3 --dir {}", fleet.home("NEW").display());
        cut_short(fleet, &pool, "pool", |fleet, name| {
            let file = must(fleet, "export")?.parse::<toml::Table>()?;
            ensure!(["n1", "n3"].iter().all(|node| file["pool"][name].get(node).is_some()), "{file}");
            must(fleet, &format!("pool remove {name} --on n1,n3")).map(drop)
        })
    });
}

#[test]
fn a_fill_can_be_repeated_while_it_runs_and_after_a_newer_backup() {
    with_fleet("creating_beside", |fleet| {
        with_source(fleet, 2)?;
        let fleet = &*fleet;
        thread::scope(|scope| {
            let clone = |_| scope.spawn(|| must(fleet, "volume create twin --from db@mon --if-missing"));
            [1, 2, 3].map(clone).into_iter().try_for_each(|clone| clone.join().expect("no panic").map(drop))
        })?;
        check_content(fleet, "twin", 7)?;

        let backups = fleet.home("backups");
        fs::create_dir(&backups)?;
        let backup = format!("backup db --to {}", backups.display());
        let restore = format!("restore --from {} --as old", backups.display());
        must(fleet, &backup)?;
        must(fleet, &restore)?;
        connect_any(&fleet.targets_of("db", &["n1"]), FAILOVER_LIMIT)?.write(0, &[8; 4096])?;
        must(fleet, &backup)?;
        refused(&ask(fleet, "n1", &restore)?, &["is of the older backup", "add --if-missing"])?;
        ensure!(must(fleet, &format!("{restore} --if-missing"))?.contains("exists already"));
        check_content(fleet, "old", 7)
    });
}

#[test]
fn an_existing_volume_is_taken_only_if_it_is_what_was_asked_for() {
    with_fleet("creating_again", |fleet| {
        with_source(fleet, 2)?;
        let plain = "volume create new --size 4MiB --replicas n1 --checksums off";
        for _twice in 0..2 {
            must(fleet, &format!("{plain} --if-missing"))?;
        }
        refused(&ask(fleet, "n1", plain)?, &["exists; choose another name"])?;
        let differences = ["replicas on n1, not n1,n2", "checksums off, not on", "the label a unset"];
        for line in ["volume create new --size 4MiB --if-missing", "volume create new --from db@mon"] {
            refused(&ask(fleet, "n1", &format!("{line} {SPEC}"))?, &differences)?;
        }
        refused(
            &ask(fleet, "n1", "volume set new --sharing shared --peer-timeout 2s --allow nobody")?,
            &["nobody"],
        )?;
        ensure!(shown(fleet, "new")?["sharing"] == "exclusive", "a part of a refused change was made");

        // As in a new cluster after `apply`.
        must(fleet, "service create app --volume new --start exec:true --stopped")?;
        must(fleet, "volume create new --from db@mon --replicas n1")?;
        check_content(fleet, "new", 7)?;
        ensure!(
            must(fleet, "volume create new --from db@mon --if-missing")?
                .contains("began as a copy of db@mon")
        );
        must(fleet, "snapshot create db@tue")?;
        refused(&ask(fleet, "n1", "volume create new --from db@tue --if-missing")?, &["exists"])?;

        // The command waits for the rest of its stream.
        let stream = fleet.home("stream");
        let pipe = fleet.home("pipe");
        must(fleet, &format!("snapshot send db@mon --to {}", stream.display()))?;
        ensure!(Command::new("mkfifo").arg(&pipe).status()?.success());
        let mut open = fs::OpenOptions::new().read(true).write(true).open(&pipe)?;
        let bytes = fs::read(&stream)?;
        std::io::Write::write_all(&mut open, &bytes[..bytes.len() - 1])?;
        let mut receive = begin(fleet, "n1", &format!("snapshot receive half --from {}", pipe.display()))?;
        wait_for("its volume", FAILOVER_LIMIT, || shown(fleet, "half"))?;
        receive.end(Signal::KILL, SYNC_LIMIT)?;
        wait_for("a finding", SYNC_LIMIT, || {
            ensure!(ask(fleet, "n1", "health")?.stdout.contains("half is not finished"));
            Ok(())
        })?;
        let words = ["half is not finished: it is to hold the snapshot mon"];
        refused(&ask(fleet, "n1", "volume resize half --size 8MiB")?, &words)?;
        ensure!(must(fleet, "volume list")?.contains("unfinished"));
        ensure!(ask(fleet, "n1", "why half")?.stdout.contains(words[0]));
        for line in ["volume create half --from db@tue", "volume create half --size 4MiB --if-missing"] {
            refused(&ask(fleet, "n1", line)?, &words)?;
        }
        refused(&ask(fleet, "n1", "mirror create far --volumes half")?, &words)?;
        let target = &fleet.targets_of("half", &["n1"])[0];
        let refusal = Link::connect(target, FAILOVER_LIMIT).err().context("a client got in")?;
        ensure!(
            refusal.to_string().contains(words[0]),
            "the client has failed for another reason: {refusal}"
        );
        must(fleet, &format!("snapshot receive half --from {}", stream.display()))?;
        check_content(fleet, "half", 7)
    });
}

/// Types the commands at once, on the nodes in turn.
fn at_once(fleet: &Fleet, nodes: usize, lines: &[String]) -> Result<Vec<Finished>> {
    thread::scope(|scope| {
        let typed = lines
            .iter()
            .enumerate()
            .map(|(at, line)| scope.spawn(move || ask(fleet, &format!("n{}", at % nodes + 1), line)));
        Vec::from_iter(typed)
            .into_iter()
            .map(|typed| typed.join().ok().context("a thread has panicked")?)
            .collect()
    })
}

#[test]
fn fifty_creations_at_once_all_succeed_and_spread_evenly() {
    with_fleet("creating_fifty", |fleet| {
        found(fleet, 5)?;
        let lines =
            Vec::from_iter((0..50).map(|n| format!("volume create v{n} --size 4MiB --copies 2 -l n={n}")));
        at_once(fleet, 5, &lines)?.into_iter().try_for_each(|done| done.ok().map(drop))?;
        let mut counts = [0; 5];
        let volumes: Vec<Value> = serde_json::from_str(&must(fleet, "volume list --json")?)?;
        for replica in volumes.iter().filter_map(|volume| volume["replicas"].as_array()).flatten() {
            counts[usize::from(Fleet::number(replica["node"].as_str().context("no node")?)) - 1] += 1;
        }
        ensure!(counts.iter().all(|count| (19..=21).contains(count)), "{counts:?}");

        fs::create_dir(fleet.home("pool"))?;
        must(fleet, &format!("pool add fast --on n1,n2,n3 --dir {}", fleet.home("pool").display()))?;
        for (round, flags) in
            ["--replicas n4,n5", "--replicas n1,n2", "--copies 2 --if-missing"].iter().enumerate()
        {
            let same = vec![format!("volume create same{round} --size 4MiB {flags}"); 3];
            let (made, others): (Vec<_>, Vec<_>) =
                at_once(fleet, 3, &same)?.into_iter().partition(|done| done.code() == 0);
            ensure!(made.len() == if round == 2 { 3 } else { 1 }, "{} have made it with {flags}", made.len());
            others.iter().try_for_each(|done| refused(done, &["exists"]))?;
        }
        Ok(())
    });
}

#[test]
fn a_script_that_sets_two_sites_up_runs_twice() {
    with_fleet("creating_twice", |fleet| {
        let token = fleet.home("token");
        let web = fleet.home("web");
        let pool = fleet.home("pool");
        fs::create_dir(&pool)?;
        let pool = format!("pool add fast --on n1,n2 --dir {}", pool.display());
        let client = format!("client add web --volume db --dir {}", web.display());
        // Each command, and a flag that makes it describe something else.
        let script = [
            ("volume create db --size 4MiB", "--durability always"),
            (&*client, "--read-only"),
            ("snapshot create db@mon", "--bookmark"),
            ("service create app --volume db --start exec:true --stopped", "--mount /srv/db"),
        ];
        for is_first in [true, false] {
            for node in ["n1", "far3"] {
                fleet.set_up(node, &["init", "--name", node, "--if-missing"])?.ok()?;
                is_first.then(|| fleet.serve(node)).transpose()?;
            }
            let invited = wait_for("a token", FAILOVER_LIMIT, || must(fleet, "node add n2 --if-missing"))?;
            ensure!(invited.trim().is_empty() != is_first, "{invited}");
            fs::write(&token, invited)?;
            fleet.set_up("n2", &["join", "--token-file", &token.to_string_lossy(), "--if-missing"])?.ok()?;
            is_first.then(|| fleet.serve("n2")).transpose()?;
            fleet.wait_part("n2")?;
            must(fleet, &format!("{pool} --if-missing"))?;
            script.iter().try_for_each(|(line, _)| must(fleet, &format!("{line} --if-missing")).map(drop))?;
            let invited = must(fleet, "mirror create far --volumes db --if-missing")?;
            ensure!(invited.trim().is_empty() != is_first, "{invited}");
            wait_for("the far site", FAILOVER_LIMIT, || {
                fleet.ask("far3", &["mirror", "join", invited.trim(), "--if-missing"])?.ok()
            })?;
        }
        for (line, other) in script {
            refused(&ask(fleet, "n1", &format!("{line} {other} --if-missing"))?, &["exists, and differs"])?;
        }
        refused(&ask(fleet, "n1", "pool add fast --on n1 --dir / --if-missing")?, &["has the pool fast on"])?;
        refused(&ask(fleet, "n1", "node add n2 --witness --if-missing")?, &["the kind data, not witness"])?;
        refused(
            &ask(fleet, "n1", "mirror create far --volumes db --every 5m --if-missing")?,
            &["60s, not 300s"],
        )?;
        refused(&fleet.set_up("n1", &["init", "--name", "n9", "--if-missing"])?, &["the name n1, not n9"])
    });
}

#[test]
fn a_copy_from_a_primary_without_a_tcp_listener_says_why_it_fails() {
    with_fleet("creating_no_tcp", |fleet| {
        with_source(fleet, 3)?;
        must(fleet, "volume add-replica db --on n2")?;
        fleet.wait_whole("n1")?;
        fleet.end("n1", Signal::TERM)?;
        let config = fleet.home("n1/node.toml");
        fs::write(&config, fs::read_to_string(&config)?.replace("\nnbd_tcp", "\n#nbd_tcp"))?;
        fleet.serve("n1")?;
        wait_for("n1 to serve", FAILOVER_LIMIT, || ask(fleet, "n2", "move db --to n1")?.ok())?;
        let send = format!("snapshot send db@mon --to {}", fleet.home("stream").display());
        refused(&ask(fleet, "n2", &send)?, &["its primary n1 has no listen.nbd_tcp"])
    });
}
