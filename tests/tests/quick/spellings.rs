//! Verbs below their nouns, times with units, a size to add, the events of a span of time, and hidden spellings.

use std::process::Command;

use anyhow::{Result, ensure};
use blkrepl_ctl::cli::tree;
use blkrepl_tests::binary::blkrepl;
use blkrepl_tests::cluster::COMMAND_LIMIT;
use blkrepl_tests::commands::{HIDDEN, HIDDEN_FLAGS};
use blkrepl_tests::fleet::{SIZE, VOLUME, with_fleet};
use blkrepl_tests::proc::{refused, run};
use serde_json::Value;

#[test]
fn commands_take_the_spellings_that_an_administrator_tries_first() {
    with_fleet("spellings", |fleet| {
        fleet.found_three()?;
        let ask = |line: &str| fleet.typed("db1", line);
        let json = |line: &str| fleet.json("db1", line);
        for (verb, primary) in
            [("move --to db2", "db2".into()), ("demote", Value::Null), ("promote", "db1".into())]
        {
            let done = json(&format!("volume {verb} {VOLUME}"))?;
            ensure!(done["primary"] == primary, "{verb}: {done}");
        }
        fleet.wait_whole("db1")?;

        json(&format!("volume set {VOLUME} --peer-timeout 2s --disk-timeout 45000"))?;
        let settings = &json(&format!("volume show {VOLUME}"))?["settings"];
        ensure!(settings["peer_timeout_ms"] == 2000 && settings["disk_timeout_ms"] == 45_000, "{settings}");

        for more in [1 << 20, 2 << 20] {
            let done = json(&format!("volume resize {VOLUME} --size +1MiB"))?;
            ensure!(done["size"] == SIZE + more, "{done}");
        }
        refused(&ask("volume resize vol9 --size +1MiB")?, &["no volume is named 'vol9'"])?;

        let count =
            |since: &str| json(&format!("events --since {since}")).map(|all| all.as_array().map(Vec::len));
        ensure!(count("1h")? > Some(10) && count("2020-01-01")? > Some(10), "events are missing");
        ensure!(count("2999-01-01")? == Some(0), "there are events from the future");
        Ok(())
    });
}

#[test]
fn a_hidden_alias_is_parsed_like_its_present_spelling() {
    let parse = |line: &str| tree().try_get_matches_from(format!("blkrepl {line}").split(' ')).unwrap();
    for (command, flag) in HIDDEN_FLAGS {
        let rest = if *command == "pool add" { " --lvm vg0" } else { "" };
        let with = |flag: &str| parse(&format!("{command} x {flag} n1,n2{rest}"));
        assert_eq!(with(flag), with("--on"));
    }
    let with = |verb: &str| parse(&format!("mirror {verb} shop --to monday --force --yes"));
    assert_eq!(with("promote"), with("takeover"));
}

#[test]
fn neither_help_nor_completion_offers_a_hidden_spelling() -> Result<()> {
    let verbs = HIDDEN.iter().filter_map(|command| command.split_once(' '));
    for (command, word) in verbs.chain(HIDDEN_FLAGS.iter().copied()) {
        for line in [format!("{command} --help"), format!("complete -- {command} {}", &word[..4])] {
            let said = run(Command::new(blkrepl()?).args(line.split(' ')), COMMAND_LIMIT)?.ok()?.stdout;
            ensure!(said.split_whitespace().all(|offered| offered != word), "{line}: {said}");
        }
    }
    Ok(())
}

#[test]
fn the_hidden_verbs_of_a_service_do_what_their_present_spellings_do() {
    with_fleet("hidden_spellings", |fleet| {
        fleet.found_three()?;
        let ask = |line: &str| fleet.typed("db1", line);
        let json = |line: &str| fleet.json("db1", line);
        let file = fleet.home("web.toml");
        std::fs::write(&file, "start = 'exec:false'")?;
        let life = |replace: &str, begin: &str, end: &str| -> Result<Vec<Value>> {
            json("service create web --start exec:true --restarts 7 --stopped")?;
            let mut answers = vec![json(&format!("{replace} web --file {}", file.display()))?];
            for (command, is_paused) in [(begin, true), (end, false)] {
                answers.push(json(&format!("{command} web"))?);
                let web = json("service show web")?;
                ensure!(web["paused"] == is_paused && web["spec"]["restarts"] == 3, "{command}: {web}");
                ensure!(json("status")?["maintenance"].is_null(), "{command} is for all services");
                let said = ask("maintenance off")?.ok()?.stdout;
                ensure!(said.contains("`blkrepl maintenance off web`") == is_paused, "{said}");
                refused(&ask(&format!("{command} wob"))?, &["wob"])?;
            }
            json("service delete web").map(|_| answers)
        };
        let old = life("service update", "service pause", "service resume")?;
        let new = life("service set", "maintenance on", "maintenance off")?;
        ensure!(old == new, "{old:?} is not {new:?}");

        // With flags, only `update` returns the other parts to their defaults.
        json("service create web --start exec:true --restarts 7 --stopped")?;
        for (verb, restarts) in [("set", 7), ("update", 3)] {
            json(&format!("service {verb} web --start exec:false"))?;
            ensure!(json("service show web")?["spec"]["restarts"] == restarts, "{verb}");
        }
        Ok(())
    });
}
