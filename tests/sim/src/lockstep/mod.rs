//! The real control plane in simulated time: openraft, the Raft database on redb, leases and failover of
//! production, each node a process of its own in one thread.
//!
//! - `host`: a process's tasks and timers; its clock drifts, it can be paused, it can die at any moment;
//! - `net`: streams between processes, with delay, loss, resets, damage, one-way partitions;
//! - `disk`: the database's directory, with a volatile cache, power cuts, errors, a full disk;
//! - `cluster`: nodes out of the above, and the events that drive them;
//! - `stub`, `checks`, `control`: the control plane alone under faults, and what must hold after every step.
//!
//! Nothing here decides anything that production decides, and nothing depends on anything but the seed: which
//! of several woken tasks runs next is drawn, never taken from the order in which they were woken.

mod checks;
mod cluster;
pub mod control;
mod disk;
mod env;
mod host;
mod net;
mod plan;
mod real;
#[cfg(test)]
mod recovery;
#[cfg(test)]
mod restored;
mod stub;

pub(crate) use real::Real;

#[cfg(test)]
mod tests {
    use super::control::run;
    use crate::{Options, run_lockstep};

    /// Seeds that showed a fault once: a database that was rolled back and believed again (36, 79, 185), a lease
    /// shorter than the pause between renewals (405).
    const KEPT: [u64; 4] = [36, 79, 185, 405];

    #[test]
    fn the_control_plane_keeps_its_promises_and_a_seed_is_the_same_every_time() {
        for seed in (1..=12).chain(KEPT) {
            let mut first = String::new();
            let mut again = String::new();
            let stats = run(seed, Some(&mut first)).unwrap_or_else(|v| panic!("seed {seed}: {v:?}"));
            assert_eq!(run(seed, Some(&mut again)), Ok(stats), "seed {seed}");
            assert!(first == again, "seed {seed}: another trace");
        }
    }

    #[test]
    fn both_planes_in_lockstep_keep_their_promises_and_a_seed_is_the_same_every_time() {
        let options = Options { ops: 200, trace: true, ..Options::default() };
        for seed in 1..=4 {
            let first = run_lockstep(seed, &options);
            assert!(first.is_clean(), "seed {seed}: {:?}", first.violation);
            assert!(first.trace == run_lockstep(seed, &options).trace, "seed {seed}: another trace");
        }
    }
}
