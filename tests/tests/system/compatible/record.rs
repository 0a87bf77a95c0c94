//! Records the corpus of a release in `tests/corpus`, with the released program:
//!
//!     cargo test --workspace --test system -- --ignored compatible::record::fourth_release

use std::fs;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use blkrepl_tests::binary::workspace;
use blkrepl_tests::released::{Release, with_released_program};
use serde_json::Value;

use super::answers::{self, Answer, Facts};
use super::help;
use super::play::{Player, with_player};

/// How often the script is played. A fact that is missing in one round depends on chance, and is not recorded.
const ROUNDS: usize = 3;

/// The steps of the script that a release gets. From the second release on, a request asks for the kind of a refusal.
fn script(release: Release) -> Result<Vec<String>> {
    let mut steps = Vec::new();
    for line in fs::read_to_string(workspace().join("tests/corpus/script"))?.lines() {
        let Some((numbers, step)) = line.split_once(' ') else {
            continue;
        };
        if line.starts_with('#') {
            continue;
        }
        let (first, last) = numbers.split_once('-').unwrap_or((numbers, ""));
        let last = last.parse().unwrap_or(Release::ALL.len());
        if !Release::ALL[first.parse::<usize>()? - 1..last].contains(&release) {
            continue;
        }
        steps.push(match release {
            Release::FIRST => step.replace(r#","kinds":false"#, ""),
            _ if step.contains(r#""kinds""#) => step.into(),
            _ => step.replacen(r#"{"op""#, r#"{"kinds":true,"op""#, 1),
        });
    }
    Ok(steps)
}

/// Fails unless the script has each request and field that the release names when it refuses an unknown one.
fn check_whole(player: &mut Player<'_>, steps: &[String]) -> Result<()> {
    let mut known = |request: String| -> Result<Vec<String>> {
        let (_, said) = player.play(&format!("look n1 {request}"))?;
        let list = said.split_once(", expected ").map_or("", |(_, list)| list);
        Ok(list.split('`').skip(1).step_by(2).map(String::from).collect())
    };
    let requests =
        steps.iter().filter_map(|step| step.splitn(3, ' ').nth(2)).filter(|it| it.starts_with('{'));
    let requests: Vec<Value> =
        requests.map(|line| serde_json::from_str(&line.replace("$NOW", "0"))).collect::<Result<_, _>>()?;
    let ops = known(r#"{"op":"?"}"#.into())?;
    ensure!(ops.iter().any(|op| op == "status"), "the release names no requests: {ops:?}");
    let mut missing = Vec::new();
    for op in ops {
        for field in known(format!(r#"{{"op":"{op}","?":0}}"#))?.into_iter().chain(["op".into()]) {
            if !requests.iter().any(|request| request["op"] == *op && request.get(&field).is_some()) {
                missing.push(format!("{op}: {field}"));
            }
        }
    }
    ensure!(missing.is_empty(), "tests/corpus/script lacks {missing:#?}");
    Ok(())
}

/// Whether a fact is about the answer as a whole, or about one of its outer fields.
fn is_outer(fact: &str) -> bool {
    let path = fact.split(' ').next().unwrap_or_default();
    !path.contains("[]") && path.strip_prefix(".ok").unwrap_or(path).matches('.').count() <= 1
}

/// The facts of each step, from a new cluster.
fn round(release: Release, program: &Path, steps: &[String]) -> Vec<Facts> {
    let mut all = Vec::new();
    with_player(release, Some(program), |player| {
        check_whole(player, steps)?;
        for step in steps {
            all.push(player.play(step).with_context(|| step.clone())?.0);
        }
        Ok(())
    });
    all
}

fn record_answers(release: Release, program: &Path) -> Result<()> {
    let steps = script(release)?;
    let rounds = std::thread::scope(|scope| {
        let players = [(); ROUNDS].map(|()| scope.spawn(|| round(release, program, &steps)));
        players.map(|player| player.join().expect("a round has failed"))
    });
    let mut all = Vec::new();
    let mut by_chance = Vec::new();
    for (at, step) in steps.into_iter().enumerate() {
        let mut facts = rounds[0][at].clone();
        let is_outcome =
            |fact: &&String| fact.starts_with("exit ") || [".ok", ".error"].contains(&fact.as_str());
        if facts.iter().filter(is_outcome).any(|fact| rounds.iter().any(|round| !round[at].contains(fact))) {
            by_chance.push(step.clone());
        }
        facts.retain(|fact| rounds.iter().all(|round| round[at].contains(fact)));
        if step.starts_with("glance ") {
            facts.retain(|fact| is_outer(fact) && !fact.starts_with("exit "));
        }
        all.push(Answer { step, facts });
    }
    answers::write(release, &all)?;
    by_chance.retain(|step| !step.starts_with("glance "));
    ensure!(by_chance.is_empty(), "these steps succeed or fail by chance; wait before them: {by_chance:#?}");
    Ok(())
}

fn record_lines(release: Release, program: &Path) -> Result<()> {
    let text = String::from_iter(help::accepted_lines(program)?.iter().map(|line| format!("{line}\n")));
    Ok(fs::write(release.corpus("lines"), text)?)
}

fn record(release: Release) {
    with_released_program(release, "record", |program| {
        std::thread::scope(|scope| {
            let lines = scope.spawn(|| record_lines(release, program));
            record_answers(release, program).and(lines.join().expect("the help was not read"))
        })
    });
}

#[test]
#[ignore = "writes tests/corpus"]
fn first_release() {
    record(Release::FIRST);
}

#[test]
#[ignore = "writes tests/corpus"]
fn second_release() {
    record(Release::SECOND);
}

#[test]
#[ignore = "writes tests/corpus"]
fn third_release() {
    record(Release::THIRD);
}

#[test]
#[ignore = "writes tests/corpus"]
fn fourth_release() {
    record(Release::FOURTH);
}
