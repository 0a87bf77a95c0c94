//! What programs relied on in a release works today: the corpus of each release in `tests/corpus` is played to the
//! program under test, and every recorded fact of every answer must hold. `quick::compatible` parses the command lines.
//!
//! ```text
//! answers       the recorded answers, and the facts of an answer
//! play          plays a step to a cluster
//! nbd           the steps that speak NBD
//! record        makes the corpus of a release, with the released program
//! help          the command lines that a release's help names
//! config        node.toml of each release
//! older_nodes   the program under test, typed at a released node
//! ```

mod answers;
mod config;
mod help;
mod nbd;
mod older_nodes;
mod play;
mod record;

use std::time::Duration;

use anyhow::{Result, ensure};
use blkrepl_tests::proc::missing;
use blkrepl_tests::released::Release;
use blkrepl_tests::report::skipped;
use blkrepl_tests::wait::wait_for;

use self::answers::Answer;
use self::play::{Player, with_player};

/// How long an answer may lag behind the last change.
const LOOK_LIMIT: Duration = Duration::from_secs(20);

/// Facts that cannot hold, because two releases gave different answers to one question: the release, a part of the
/// step, and the fact. The earlier release's answer counts.
const CONTRADICTED: [(Release, &str, &str); 4] = [
    // `pool add --on` still has this kind.
    (Release::FOURTH, "pool add bulk --node n1 --dir $DIR/fast", r#".error.kind = "exists""#),
    (Release::FOURTH, "pool add twin --node", r#".error.kind = "exists""#),
    (Release::FOURTH, r#""pool":"bulk","nodes":["n1"],"dir""#, r#".error.kind = "exists""#),
    // A volume of that name is missing, and `invalid` would say that none could ever exist.
    (Release::FOURTH, "why job", r#".error.kind = "invalid""#),
];

/// Plays the steps, and returns a sentence for each answer that lacks a recorded fact.
fn breaks(player: &mut Player<'_>, recorded: &[Answer], look_limit: Duration) -> Vec<String> {
    let mut found = Vec::new();
    for Answer { step, facts } in recorded {
        let limit = if play::only_looks(step) { look_limit } else { Duration::ZERO };
        let compared = wait_for(step, limit, || {
            let (now, said) = player.play(step)?;
            let lost = Vec::from_iter(facts.difference(&now));
            ensure!(lost.is_empty(), "it lacks {lost:#?} in {said:.2000}");
            Ok(())
        });
        found.extend(compared.err().map(|why| format!("{why:#}")));
    }
    found
}

fn recorded(release: Release) -> Result<Vec<Answer>> {
    let mut all = answers::read(release)?;
    for (_, step, fact) in CONTRADICTED.iter().filter(|(of, ..)| *of == release) {
        let answer = all.iter_mut().find(|answer| answer.step.contains(step));
        ensure!(answer.is_some_and(|answer| answer.facts.remove(*fact)), "{step} never had {fact}");
    }
    Ok(all)
}

fn every_recorded_answer_still_holds(release: Release) {
    if let Some(reason) = missing(&["qemu-img", "qemu-nbd"])
        && release.level >= Release::THIRD.level
    {
        return skipped("compatible", &reason);
    }
    with_player(release, None, |player| {
        let found = breaks(player, &recorded(release)?, LOOK_LIMIT);
        ensure!(found.is_empty(), "{}", found.join("\n"));
        Ok(())
    });
}

/// Each change makes a recorded answer one that the program does not give, as a change of the program would.
#[test]
fn a_planted_break_is_noticed() {
    let planted = [
        ("look n1 volume show none", "exit 1", "exit 2"),
        ("look n1 volume show none", r#".error.kind = "not_found""#, r#".error.kind = "invalid""#),
        ("look n1 node list", "[].boot integer", "[].boots integer"),
        ("look n1 node list", "[].boot integer", "[].boot string"),
        (r#"look n1 {"kinds":true,"op":"status"}"#, ".ok.leader string", ".ok.leads string"),
        ("nbd n1 option 3; option 99", "6 flag 0x20", "6 flag 0x4000"),
        ("nbd n1 option 3; option 99", "8 data 171*8192 0*4096", "8 data 171*12288"),
        ("nbd n1 go db; read 8388608", "3 error 28", "3 error 22"),
        ("get n1 /metrics", "status 200", "series blkrepl_lost{node=}"),
    ];
    with_player(Release::SECOND, None, |player| {
        let all = recorded(Release::SECOND)?;
        player.play(&all[0].step)?;
        for (step, fact, changed) in planted {
            let answer =
                all.iter().find(|answer| answer.step.starts_with(step) && answer.facts.contains(fact));
            let step = &answer.unwrap_or_else(|| panic!("{step} has no {fact}")).step;
            let answer = |fact: &str| [Answer { step: step.clone(), facts: [fact.to_owned()].into() }];
            let found = breaks(player, &answer(changed), Duration::ZERO);
            ensure!(found.concat().contains(&format!("{changed:?}")), "{step}: {changed} passes: {found:?}");
            let found = breaks(player, &answer(fact), LOOK_LIMIT);
            ensure!(found.is_empty(), "{found:?}");
        }
        Ok(())
    });
}

blkrepl_tests::test_each_release!(every_recorded_answer_still_holds);
