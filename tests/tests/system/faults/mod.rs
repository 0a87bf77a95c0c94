//! The fault test: two sites with every feature on, clients that verify, an operator who types every changing command,
//! and faults, all at once. docs/internals/testing.md says what it proves and how to narrow a failure down.
//!
//! ```text
//! round     runs the plays and the faults of one round; plan: draws the rounds; switches: leaves things out
//! healing   waits for health, and follows advice; audit: reads all that is kept; leaks: looks for what is left over
//! advice    tries what each finding advises
//! plays     what the operator does; operator: types commands, and judges their ends; founding: the set-up
//! strikes   the faults
//! world     the machines, and what the test knows about them
//! oracle    what each volume, snapshot, backup, clone and recovery point may contain; planted: shows that it is exact
//! ```

mod advice;
mod audit;
mod founding;
mod healing;
mod leaks;
mod operator;
mod oracle;
mod plan;
mod planted;
mod plays;
mod round;
mod strikes;
mod switches;
mod world;

use std::fs;
use std::sync::atomic::Ordering;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use blkrepl_tests::report::{measured, skipped};
use blkrepl_tests::verify::{Verifier, VerifierOptions};
use blkrepl_tests::{commands, depth, disk, evidence, netns, proc};

use self::plan::Planner;
use self::round::Rounds;
use self::switches::Switches;
use self::world::{Counted, LIMIT, SHARED, Site, World};

const NAME: &str = "faults";
const ROUNDS_PER_AUDIT: usize = 5;

/// A thread that has failed ends the test anyway, so its locks stay usable.
fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn switches(text: &str) -> Result<Switches> {
    let plays = Vec::from_iter(plays::PLAYS.iter().map(|play| play.name));
    Switches::parse(text, &plays, &Vec::from_iter(strikes::FAULTS.iter().map(|fault| fault.name)))
}

fn unavailable() -> Option<String> {
    let no_faketime = || proc::faketime().is_none().then(|| "faketime is not installed".to_owned());
    let programs = || proc::missing(&["mkfs.ext4", "qemu-img", "qemu-nbd", "qemu-io"]);
    netns::unavailable().or_else(disk::unavailable).or_else(programs).or_else(no_faketime)
}

/// Keeps the error, the story, each site's status, and the nodes' logs and files.
fn keep_evidence(name: &str, world: &World, error: &str) -> Result<std::path::PathBuf> {
    fs::write(world.path("error.txt"), error)?;
    fs::write(world.path("story.txt"), world.story.text())?;
    for site in world.sites() {
        fs::write(world.path(&format!("status-{site:?}.txt")), format!("{:#?}", world.status(*site)))?;
    }
    evidence::keep_tree(&format!("{name}_{}", depth::seed()), &world.path(""))
}

/// The variables that make a run like this one.
fn settings(switched: &str) -> String {
    let given = ["BLKREPL_FAULT_SECONDS", "BLKREPL_MUTATION"].map(|name| (name, std::env::var(name).ok()));
    let given = given.into_iter().chain([("BLKREPL_SWITCHES", Some(switched.to_owned()))]);
    let given =
        given.filter_map(|(name, value)| Some(format!(" {name}='{}'", value.filter(|v| !v.is_empty())?)));
    format!("BLKREPL_SEED={}{}", depth::seed(), String::from_iter(given))
}

/// Runs `body` with machines that have no nodes yet.
fn with_world(name: &str, switched: &str, body: impl FnOnce(&World) -> Result<()> + Send) {
    if let Some(reason) = unavailable() {
        return skipped(name, &reason);
    }
    let run = || {
        let world = World::new(depth::seed(), switches(switched)?)?;
        let _noted = world.watch(body(&world).and_then(|()| leaks::check_panics(&world)));
        let Some(first) = world.first_failure() else { return Ok(()) };
        // A panic explains most other failures.
        let panic = leaks::check_panics(&world).err().map(|panic| format!("{panic}\n")).unwrap_or_default();
        let error = format!("{panic}{first}\nto repeat it: {} tests/run faults::", settings(switched));
        anyhow::bail!("{error}\nevidence: {}", keep_evidence(name, &world, &error)?.display())
    };
    // A thread of its own: it moves into a network namespace, and does not come back.
    match std::thread::scope(|scope| scope.spawn(run).join()) {
        Ok(result) => result.unwrap_or_else(|error| panic!("{name}, seed {}: {error:#}", depth::seed())),
        Err(panic) => std::panic::resume_unwind(panic),
    }
}

/// Several connections that write the same sectors.
fn shared_load(world: &World) -> Verifier {
    let options = VerifierOptions {
        workers: 2,
        depth: 2,
        unit_len: 512,
        shared_units: 256,
        private_units: 1024,
        pause: Duration::from_millis(25),
        answer_limit: Duration::from_secs(4),
        connect_limit: Duration::from_millis(700),
        ..VerifierOptions::default()
    };
    Verifier::new(world.targets(Site::Near, SHARED), options)
}

/// One run: until each play and each fault has had its turn, or for `BLKREPL_FAULT_SECONDS`.
struct Run<'a> {
    world: &'a World,
    planner: Planner,
    rounds: Rounds,
    number: u64,
    begun: Instant,
    time: Option<Duration>,
}

impl Run<'_> {
    fn is_over(&self) -> bool {
        self.time.map_or(self.planner.has_been_through(), |time| self.begun.elapsed() > time)
    }

    /// Some rounds, and then an audit.
    fn stretch(&mut self, shared: &mut Verifier) -> Result<()> {
        let world = self.world;
        let load = shared.start();
        for _ in 0..ROUNDS_PER_AUDIT {
            let round = self.planner.next();
            self.number += 1;
            let plays = Vec::from_iter(round.plays.iter().map(|(play, _)| play.name));
            world.story.tell(&format!("round {}: {}", self.number, plays.join(" and ")));
            self.rounds.run(world, &round).with_context(|| format!("round {}", self.number))?;
            load.wait_progress(4, LIMIT)?;
            if self.is_over() {
                break;
            }
        }
        world.story.tell("audit");
        let mut errors = load.stop_with_errors().context(SHARED)?.errors;
        let was_full = world.weather.may_be_full.swap(false, Ordering::SeqCst);
        errors.retain(|error| !(was_full && error.contains("space")));
        ensure!(errors.is_empty(), "{SHARED} has answered {errors:?}");
        shared.verify().context(SHARED)?;
        let findings = Vec::from_iter(audit::findings(world)?.iter().map(|finding| format!("{finding:#}")));
        ensure!(findings.is_empty(), "the audit after round {}: {}", self.number, findings.join("\n"));
        leaks::check_panics(world).and_then(|()| leaks::check(world))
    }

    /// Says what has happened, and fails if the test has not done what it claims.
    fn report(&self) -> Result<()> {
        let story = &self.world.story;
        let disks = self.world.machines.iter().map(|machine| machine.pool.disk());
        let lost: u64 = disks.map(|disk| disk.counts().lost).sum();
        let seconds = self.begun.elapsed().as_secs();
        let rounds = self.number;
        let damaged = self.rounds.damage.total();
        let damage =
            format!("power cuts have lost {lost} sectors; the nodes have found {damaged} rotten blocks");
        measured(NAME, &format!("seed {}: {rounds} rounds in {seconds} s; {damage}", depth::seed()));
        for what in [Counted::Commands, Counted::Refusals, Counted::Faults, Counted::Advice, Counted::Tried] {
            let counts = story.counts(what);
            measured(NAME, &format!("{} {what:?}: {counts:?}", counts.values().sum::<u64>()));
        }
        let typed = story.counts(Counted::Commands);
        let struck = story.counts(Counted::Faults);
        ensure!(damaged > 0 || !struck.contains_key("rot"), "no node has noticed the rot");
        if self.planner.has_been_through() && self.planner.has_all_plays() {
            let missing =
                Vec::from_iter(commands::TYPED.iter().filter(|command| !typed.contains_key(**command)));
            ensure!(missing.is_empty(), "no play has typed {missing:?}");
        }
        Ok(())
    }
}

#[test]
fn nothing_is_lost_with_everything_on() {
    with_world(NAME, &std::env::var("BLKREPL_SWITCHES").unwrap_or_default(), |world| {
        founding::found(world)?;
        let planner = Planner::new(depth::seed(), &world.switches);
        let time = depth::fault_time();
        let mut run =
            Run { world, planner, rounds: Rounds::default(), number: 0, begun: Instant::now(), time };
        let mut shared = shared_load(world);
        loop {
            run.stretch(&mut shared)?;
            if run.is_over() {
                break;
            }
            let is_late = time.map_or(run.number >= 10, |time| run.begun.elapsed() > time / 2);
            if is_late {
                world.spared.get_or_init(|| world.members(Site::Near)[0].name.clone());
            }
            world.groups().iter().try_for_each(|group| world.resume(Site::Near, group))?;
        }
        let oldest =
            world.spared.get().map_or(Ok(world.members(Site::Near)[0]), |name| world.machine(name))?;
        measured(NAME, &leaks::check_against_restart(world, oldest)?);
        run.report()
    });
}
