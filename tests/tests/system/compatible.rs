//! What scripts rely on works as with each released program: both run side by side, and what they answer is compared.

use std::collections::BTreeSet;
use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use blkrepl_tests::binary::blkrepl;
use blkrepl_tests::claims::free_ports;
use blkrepl_tests::client::Link;
use blkrepl_tests::cluster::{COMMAND_LIMIT, FAILOVER_LIMIT, START_LIMIT, SYNC_LIMIT};
use blkrepl_tests::commands::{HIDDEN, HIDDEN_FLAGS, in_row_of_help};
use blkrepl_tests::proc::{self, Finished};
use blkrepl_tests::released::{
    NODES, Release, SIZE, mirror_to_released, with_released, with_released_program,
};
use blkrepl_tests::verify::connect_any;
use blkrepl_tests::wait::wait_for;
use blkrepl_tests::{Cluster, ClusterOptions, scenario};
use serde_json::{Value, json};

/// What the help of a program names, of all its commands: ` volume create`, ` volume create --size VALUE`,
/// ` volume create --durability VALUE flush`. `hidden` are the commands that no help lists.
fn named_in_help(program: &Path, hidden: &[&str]) -> Result<BTreeSet<String>> {
    let is_short_form = |word: &&str| word.starts_with('-') && word.ends_with(',');
    let mut named = BTreeSet::new();
    let mut commands = vec![String::new()];
    commands.extend(hidden.iter().map(|command| format!(" {command}")));
    while let Some(command) = commands.pop() {
        let mut asked = Command::new(program);
        asked.args(command.split_whitespace()).arg("--help");
        let help = proc::run(&mut asked, COMMAND_LIMIT)?.ok()?.stdout;
        let (mut section, mut flag) = ("", String::new());
        for line in help.lines() {
            let indent = line.len() - line.trim_start().len();
            if indent == 0 && !line.is_empty() {
                section = line;
            }
            let words: Vec<&str> = line.split_whitespace().skip_while(is_short_form).collect();
            match (section, words.as_slice()) {
                ("Commands:", _) => {
                    commands.extend(in_row_of_help(line).map(|name| format!("{command} {name}")));
                }
                ("Options:", ["-", value, ..]) => {
                    named.insert(format!("{flag} {}", value.trim_end_matches(':')));
                }
                ("Options:", [name, rest @ ..]) if name.starts_with("--") => {
                    let has_value = rest.first().is_some_and(|word| word.starts_with('<'));
                    flag = format!("{command} {name}{}", if has_value { " VALUE" } else { "" });
                    named.insert(flag.clone());
                }
                _ => {}
            }
            // Values without a description stand in one line.
            if let Some((_, values)) = line.split_once("[possible values: ") {
                let values = values.trim_end_matches(']').split(", ");
                named.extend(values.map(|value| format!("{flag} {value}")));
            }
        }
        named.insert(command);
    }
    Ok(named)
}

fn each_command_flag_and_value_in_the_released_help_is_still_there(release: Release) {
    with_released_program(release, "compatible_help", |program| {
        let (before, mut now) = (named_in_help(program, &[])?, named_in_help(blkrepl()?, HIDDEN)?);
        // tests/tests/quick/spellings.rs shows that the program takes these.
        now.extend(HIDDEN_FLAGS.iter().map(|(command, flag)| format!(" {command} {flag} VALUE")));
        ensure!(before.contains(" volume create --durability VALUE always"), "help is not read: {before:#?}");
        let lost: Vec<&String> = before.difference(&now).collect();
        ensure!(lost.is_empty(), "lost: {lost:#?}");
        Ok(())
    });
}

/// What the harness leaves out of a `node.toml`, but for the paths of a volume.
const LIMITS: &str = "[nbd]\nconnections_max = 64\nconnections_per_client_max = 32\n\
                      handshake_timeout_s = 10\nidle_timeout_s = 3600\n\n";

/// What the second release added. A node with `[services]` needs root, so that section is only read.
const SECTIONS: &str = "[admin]\ngroup = ''\nothers_may_look = true\n[tls]\nnbd = 'on'\ninsecure = true\n\
                        names = ['db.example']\ncertificate_lifetime = '30d'\nkernel = false\n";
const SERVICES: &str = "[services]\nwatchdog = '/dev/watchdog1'\n";

/// What the third release added: each line, and the header of its section.
const KEYS: [(&str, &str); 5] = [
    ("[node]", "sums_cache = '64MiB'"),
    ("[listen]", "advertise = '127.0.0.1'"),
    ("[listen]", "second = '127.0.0.2'"),
    ("[nbd]", "local_users = ['root']"),
    ("[volume.vol0]", "store = 'other.store'"),
];
const LOG: &str = "[log]\nlevels = 'info'\n";

/// A config with `listen.http`, and that address.
fn with_http(config: &str) -> Result<(String, String)> {
    let address = format!("127.0.0.1:{}", free_ports::<1>()?[0]);
    Ok((config.replace("[listen]", &format!("[listen]\nhttp = '{address}'")), address))
}

/// Requires that a config has every key that a program knows: it names them when it refuses another one.
fn has_every_key(config: &Path, program: &Path) -> Result<()> {
    let text = fs::read_to_string(config)?;
    let whole = toml::Value::Table(toml::from_str(&text)?);
    let tables = [
        ("", &whole),
        ("[node]", &whole["node"]),
        ("[listen]", &whole["listen"]),
        ("[timing]", &whole["timing"]),
        ("[nbd]", &whole["nbd"]),
        ("[[cluster]]", &whole["cluster"][0]),
        ("[volume.vol0]", &whole["volume"]["vol0"]),
    ];
    let later = ["[admin]", "[tls]", "[services]", "[log]"]
        .map(|header| Some((header, whole.get(header.trim_matches(['[', ']']))?)));
    for (header, table) in tables.into_iter().chain(later.into_iter().flatten()) {
        fs::write(config, text.replacen(header, &format!("{header}\nnone = 1\n"), 1))?;
        let done = proc::run(Command::new(program).args(["init", "--config"]).arg(config), COMMAND_LIMIT)?;
        let refusal = done.stderr.split_once("unknown field `none`, expected ");
        let (_, known) = refusal.with_context(|| format!("{header}: {}", done.text()))?;
        let known = known.lines().next().unwrap_or_default();
        for key in known.split('`').skip(1).step_by(2) {
            ensure!(table.get(key).is_some(), "the config lacks {key} in {header}");
        }
    }
    Ok(fs::write(config, text)?)
}

fn a_config_with_every_released_key_starts_both_programs(release: Release) {
    const NAME: &str = "compatible_config";
    with_released_program(release, NAME, |program| {
        let alone = ClusterOptions { witness: false, ..ClusterOptions::plain(SIZE, 1) };
        let options = ClusterOptions { lease_ms: Some(900), ..alone };
        let make = || Cluster::prepare(options);
        scenario(NAME, make, |cluster| {
            let config = cluster.node("n1")?.config;
            let [data, meta] = ["other.data", "other.meta"].map(|name| cluster.dir().join(name));
            let paths = format!("data = \"{}\"\nmeta = \"{}\"\n", data.display(), meta.display());
            let text = fs::read_to_string(&config)?;
            let mut text = format!("{text}{LIMITS}[volume.vol0]\n{paths}");
            let mut only_read = "";
            if release != Release::FIRST {
                text = with_http(&text)?.0 + SECTIONS;
                only_read = SERVICES;
            }
            if release.level >= Release::THIRD.level {
                let add = |text: String, (header, line)| text.replace(header, &format!("{header}\n{line}"));
                text = KEYS.into_iter().fold(text, add) + LOG;
            }
            fs::write(&config, format!("{text}{only_read}"))?;
            has_every_key(&config, program)?;
            cluster.command(&["config".as_ref(), "check".as_ref(), config.as_os_str()])?.ok()?;
            fs::write(&config, text)?;
            cluster.install("n1", Some(program));
            cluster.start_all()?;
            cluster.stop()?;
            cluster.install("n1", None);
            cluster.start_all()?;
            ensure!(data.exists() && meta.exists(), "the volume is not where the config says");
            Ok(())
        });
        Ok(())
    });
}

/// What programs ask of the command line, with `--json`. Each works on a cluster that has just been used.
const ASKED: [&[&str]; 9] = [
    &["status"],
    &["node", "list"],
    &["volume", "list"],
    &["volume", "show", "vol0"],
    &["volume", "set", "vol0", "--resync-latency", "20"],
    &["events"],
    &["move", "vol0", "--to", "n2"],
    &["demote", "vol0"],
    &["promote", "vol0"],
];
/// What is refused, or no command.
const REFUSED: [&[&str]; 5] = [
    &["volume", "show", "none"],
    &["move", "vol0", "--to", "n3"],
    &["volume", "create", "vol0", "--size", "1MiB"],
    &["move", "vol0"],
    &["volume", "set", "vol0", "--peer-timeout", "x"],
];

/// Lines that programs write to the admin socket, and that are refused.
const REFUSED_LINES: [&str; 4] = [
    r#"{"op":"demote","volume":"none"}"#,
    r#"{"op":"move","volume":"vol0","to":"n3"}"#,
    r#"{"op":"volume_create","volume":"vol0","size":1048576}"#,
    r#"{"op":"demote","volume":"vol0","at":"once"}"#,
];

/// The line that a node's admin socket answers.
fn answer_line(cluster: &Cluster, node: &str, request: &str) -> Result<String> {
    let mut socket = UnixStream::connect(cluster.node(node)?.admin)?;
    socket.set_read_timeout(Some(FAILOVER_LIMIT))?;
    writeln!(socket, "{request}")?;
    let mut answer = String::new();
    BufReader::new(socket).read_line(&mut answer)?;
    Ok(answer)
}

/// What the cluster answers to all that programs ask, and how refusals end.
fn answers(cluster: &Cluster) -> Result<(Vec<Value>, Vec<i32>)> {
    if cluster.wait_primary(FAILOVER_LIMIT)? != "n1" {
        cluster.cli("n2", &["move", "vol0", "--to", "n1"])?.ok()?;
    }
    let ask = |args: &&[&str]| {
        let args: Vec<&str> = args.iter().copied().chain(["--json"]).collect();
        cluster.cli("n2", &args)
    };
    // The first release answers a move before the new primary serves, and until then refuses the next change of role.
    let insist = |args| {
        wait_for("an answer", FAILOVER_LIMIT, || {
            let done = ask(args)?;
            ensure!(!done.stderr.contains("does not serve yet"), "{}", done.text());
            Ok(done)
        })
    };
    let answers = ASKED.iter().map(|args| Ok(serde_json::from_str(&insist(args)?.ok()?.stdout)?));
    let answers = answers.collect::<Result<_>>()?;
    let codes = REFUSED.iter().map(|args| Ok(ask(args)?.code())).collect::<Result<_>>()?;
    Ok((answers, codes))
}

/// Changes that succeed, on a volume that is made for them, and what they answer.
fn changes(cluster: &mut Cluster, volume: &str) -> Result<[(&'static str, Value); 4]> {
    // While the nodes elect a leader, a change may be refused.
    let ask = |cluster: &Cluster, node: &str, args: &[&str]| {
        wait_for(&args.join(" "), FAILOVER_LIMIT, || {
            let done = cluster.cli(node, &[args, &["--json"]].concat())?.ok()?;
            Ok(serde_json::from_str::<Value>(&done.stdout)?)
        })
    };
    let create = ["volume", "create", volume, "--size", "8MiB", "--replicas", "n1,n2"];
    let created = ask(cluster, "n1", &create)?;
    cluster.wait_volumes_in_sync("n1", &[volume], SYNC_LIMIT)?;

    let address = cluster.node("n1")?.unix()?.replacen("vol0", volume, 1);
    let mut link = Link::connect(&address, FAILOVER_LIMIT)?;
    link.write(0, &[1; 4096])?;
    let client = wait_for("a client in the status", FAILOVER_LIMIT, || {
        let status = cluster.status_of("n1")?;
        let attached = status.volume(volume)?.more.get("attached").and_then(Value::as_str);
        Ok(attached.context("nobody is attached")?.to_owned())
    })?;
    let detached = ask(cluster, "n1", &["detach", volume, "--client", &client])?;

    let recreated = ask(cluster, "n2", &["volume", "recreate", volume, "--discard-data"])?;
    cluster.wait_volumes_in_sync("n2", &[volume], SYNC_LIMIT)?;

    // Without a primary there is no resync: n2 stays behind, and only force makes it primary.
    cluster.stop_node("n2")?;
    cluster.wait_removed("n1", &[volume], "n2", FAILOVER_LIMIT)?;
    ask(cluster, "n1", &["demote", volume])?;
    cluster.restart("n2")?;
    let forced = ask(cluster, "n2", &["promote", volume, "--force"])?;
    cluster.wait_volumes_in_sync("n2", &["vol0", volume], SYNC_LIMIT)?;
    Ok([
        ("volume create", created),
        ("detach", detached),
        ("volume recreate", recreated),
        ("promote --force", forced),
    ])
}

/// Every field of `before` that `now` lacks, or has with another type. Of a list the first entry counts.
fn lost_fields(at: &str, before: &Value, now: &Value, lost: &mut Vec<String>) {
    match (before, now) {
        (Value::Object(before), Value::Object(now)) => {
            for (name, value) in before {
                let at = format!("{at}.{name}");
                match now.get(name) {
                    Some(now) => lost_fields(&at, value, now, lost),
                    None => lost.push(at),
                }
            }
        }
        (Value::Array(before), Value::Array(now)) => {
            if let (Some(before), Some(now)) = (before.first(), now.first()) {
                lost_fields(&format!("{at}[0]"), before, now, lost);
            }
        }
        (Value::Null, _) | (_, Value::Null) => {}
        _ if std::mem::discriminant(before) == std::mem::discriminant(now) => {}
        _ => lost.push(format!("{at}: {before} is {now} now")),
    }
}

fn what_programs_read_with_json_is_still_there(release: Release) {
    with_released(release, "compatible_json", |cluster, program| {
        let changed = changes(cluster, "vol1")?;
        let (before, codes) = answers(cluster)?;
        let lines = |cluster: &Cluster| {
            // What follows the reason is advice, which names volumes and the version.
            let reason =
                |line| Ok(answer_line(cluster, "n1", line)?.split(';').next().unwrap_or_default().to_owned());
            REFUSED_LINES.into_iter().map(reason).collect::<Result<Vec<_>>>()
        };
        let lines_before = lines(cluster)?;
        ensure!(lines_before.iter().all(|line| line.starts_with(r#"{"error":""#)), "{lines_before:?}");
        // The command line under test gets its answers from the released node, too.
        let (admin, refused) = (cluster.node("n1")?.admin, ["demote", "none", "--json"]);
        let ask = |program: &Path| {
            let mut command = Command::new(program);
            proc::run(command.arg("--admin").arg(&admin).args(refused), START_LIMIT)
        };
        let (old, new) = (ask(program)?, ask(blkrepl()?)?);
        ensure!((new.code(), &new.stderr) == (old.code(), &old.stderr), "{}\n{}", old.text(), new.text());
        let told: Value = serde_json::from_str(&new.stdout).context(new.text())?;
        let kind = if release == Release::FIRST { "failed" } else { "not_found" };
        ensure!(told["error"]["kind"] == kind, "{told}");
        cluster.wait_in_sync(SYNC_LIMIT)?;
        cluster.stop()?;
        NODES.iter().for_each(|node| cluster.install(node, None));
        cluster.start_all()?;
        cluster.wait_in_sync(SYNC_LIMIT)?;
        let (now, codes_now) = answers(cluster)?;
        let mut lost = Vec::new();
        for ((args, before), now) in ASKED.iter().zip(&before).zip(&now) {
            lost_fields(&args.join(" "), before, now, &mut lost);
        }
        ensure!(codes == codes_now, "exit codes {codes:?} are {codes_now:?} now");
        ensure!(codes == [1, 1, 1, 2, 2], "exit codes: {codes:?}");
        let lines_now = lines(cluster)?;
        ensure!(lines_before == lines_now, "refusals {lines_before:?} are {lines_now:?} now");
        let refused = ask(program)?;
        let reason = |done: &Finished| (done.code(), done.stderr.split(';').next().map(str::to_owned));
        ensure!(reason(&refused) == reason(&old), "{}", refused.text());
        let changed_now = changes(cluster, "vol2")?;
        for ((what, before), (_, now)) in changed.iter().zip(&changed_now) {
            lost_fields(what, before, now, &mut lost);
        }
        ensure!(lost.is_empty(), "lost: {lost:#?}");
        Ok(())
    });
}

/// What programs ask of the second release beyond that.
const ASKED_OF_SECOND: [&str; 11] = [
    "why vol0",
    "doctor",
    "check",
    "log",
    "volume verify vol0",
    "service list",
    "service show job",
    "client list",
    "notify show",
    "node drain n3",
    "node undrain n3",
];

/// Has n1 turn a token away. The series of refusals appears with the first one, which may come by chance at a start.
fn be_refused(cluster: &Cluster) -> Result<()> {
    let token = cluster.cli("n1", &["node", "add", "late"])?.ok()?.stdout;
    cluster.cli("n1", &["node", "add", "late"])?.ok()?;
    let dir = cluster.dir().join("late");
    let mut join = Command::new(blkrepl()?);
    join.args(["join", token.trim(), "--listen", "127.0.0.1", "--dir"]).arg(&dir);
    proc::refused(&proc::run(join.arg("--config").arg(dir.join("node.toml")), COMMAND_LIMIT)?, &["used up"])
}

/// The answers to those.
fn answers_of_second(cluster: &Cluster) -> Result<Value> {
    cluster.cli("n1", &["move", "vol0", "--to", "n1"])?.ok()?;
    connect_any(&cluster.targets()?, FAILOVER_LIMIT)?.write(0, &[1; 4096])?;
    let mut answers = serde_json::Map::new();
    for asked in ASKED_OF_SECOND {
        let done = cluster.cli("n1", &asked.split(' ').chain(["--json"]).collect::<Vec<_>>())?;
        let answer: Value = serde_json::from_str(&done.stdout).context(done.text())?;
        ensure!(!answer["error"].is_object(), "{asked}: {answer}");
        answers.insert(asked.into(), answer);
    }
    be_refused(cluster)?;
    Ok(answers.into())
}

/// The answers to HTTP; and each series of the metrics, by its name and the names of its labels.
fn answers_of_http(http: &str) -> Result<(Value, BTreeSet<String>)> {
    let get = |path: &str| -> Result<String> {
        let (mut stream, mut answer) = (TcpStream::connect(http)?, String::new());
        stream.set_read_timeout(Some(FAILOVER_LIMIT))?;
        stream.write_all(format!("GET {path} HTTP/1.1\r\nHost: {http}\r\n\r\n").as_bytes())?;
        stream.read_to_string(&mut answer)?;
        let (head, body) = answer.split_once("\r\n\r\n").context("no HTTP")?;
        Ok(format!("{} {body}", head.split(' ').nth(1).unwrap_or_default()))
    };
    let (mut answers, mut named) = (serde_json::Map::new(), BTreeSet::new());
    for path in ["/", "/services", "/services/job", "/services/job/here", "/services/none", "/metrics"] {
        let answer = get(path)?;
        let (code, body) = answer.split_once(' ').unwrap_or_default();
        named.insert(format!("{path} answers {code}"));
        answers.insert(path.into(), serde_json::from_str(body).unwrap_or_default());
        for line in body.lines().filter(|line| path == "/metrics" && !line.starts_with('#')) {
            // Every second piece is a label's value.
            let series = line.rsplit_once(' ').unwrap_or_default().0;
            named.insert(series.split('"').step_by(2).collect());
        }
    }
    Ok((answers.into(), named))
}

/// Gives `vol0` all that the third release has added, and returns the standby of its mirror.
fn use_third_features(cluster: &Cluster, program: &Path) -> Result<Cluster> {
    cluster.must(&format!("pool add bulk --node n1 --dir {}", cluster.dir().display()))?;
    cluster.must("volume set vol0 --checksums on --label app=shop")?;
    cluster.must("snapshot create vol0@monday")?;
    cluster.must("snapshot schedule vol0 --keep 2x1y")?;
    mirror_to_released(cluster, program)
}

/// What programs ask of the third release beyond that. Each call leaves the cluster as it finds it.
fn answers_of_third(cluster: &Cluster, standby: &Cluster, round: &str) -> Result<Value> {
    standby.wait_caught_up()?;
    let dir = cluster.dir().join(round).display().to_string();
    let lines = [
        "backup vol0 --to DIR",
        "backup list DIR",
        "backup check DIR",
        "restore --from DIR --as restored --dry-run",
        "snapshot create vol0@later",
        "snapshot send vol0@later --since monday --to DIR/stream",
        "snapshot show vol0@later",
        "snapshot list",
        "snapshot delete vol0@later --yes",
        "snapshot schedule",
        "mirror list",
        "mirror set shop --rate 1GB",
        "pool list",
        "volume show vol0",
        "health",
        "events --cluster",
        "export",
    ];
    let answers = lines.map(|line| Ok((line.to_owned(), cluster.must(&line.replace("DIR", &dir))?)));
    Ok(Value::Object(answers.into_iter().collect::<Result<_>>()?))
}

#[test]
fn what_monitors_read_of_the_second_release_is_still_there() {
    what_monitors_read_is_still_there(Release::SECOND);
}

#[test]
fn what_monitors_and_scripts_read_of_the_third_release_is_still_there() {
    what_monitors_read_is_still_there(Release::THIRD);
}

fn what_monitors_read_is_still_there(release: Release) {
    with_released(release, "compatible_monitors", |cluster, program| {
        let standby =
            (release == Release::THIRD).then(|| use_third_features(cluster, program)).transpose()?;
        let answers = |cluster: &Cluster, round: &str| -> Result<_> {
            let later =
                standby.as_ref().map(|standby| answers_of_third(cluster, standby, round)).transpose()?;
            Ok(json!({"second": answers_of_second(cluster)?, "third": later}))
        };
        let client = cluster.dir().join("client").display().to_string();
        cluster.cli("n1", &["client", "add", "web", "--volume", "vol0", "--dir", &client])?.ok()?;
        cluster.cli("n1", &["service", "create", "job", "--start", "exec:true", "--stopped"])?.ok()?;
        cluster.cli("n1", &["notify", "set", "--command", "true"])?.ok()?;
        cluster.stop()?;
        let config = cluster.node("n1")?.config;
        let (text, http) = with_http(&fs::read_to_string(&config)?)?;
        fs::write(config, text)?;
        cluster.start_all()?;
        let before = answers(cluster, "before")?;
        let (pages, named) = answers_of_http(&http)?;
        ensure!(named.contains("blkrepl_refusals_total{node=,reason=}"), "no refusal is counted: {named:#?}");
        ensure!(named.len() > 40, "the metrics are not read: {named:#?}");
        cluster.stop()?;
        NODES.iter().for_each(|node| cluster.install(node, None));
        cluster.start_all()?;
        let now = answers(cluster, "now")?;
        // The move may have begun a new session of the mirror, which has not counted its unsent bytes yet.
        let pages_now = wait_for("all released metrics", SYNC_LIMIT, || {
            let (pages, named_now) = answers_of_http(&http)?;
            ensure!(named.is_subset(&named_now), "lost: {:#?}", &named - &named_now);
            Ok(pages)
        })?;
        let mut lost = Vec::new();
        lost_fields("", &before, &now, &mut lost);
        lost_fields("", &pages, &pages_now, &mut lost);
        ensure!(lost.is_empty(), "lost: {lost:#?}");
        Ok(())
    });
}

blkrepl_tests::test_each_release!(
    each_command_flag_and_value_in_the_released_help_is_still_there,
    a_config_with_every_released_key_starts_both_programs,
    what_programs_read_with_json_is_still_there,
);
