//! The controller. One runs beside each node and watches, but only the one beside the Raft leader acts.
//!
//! Each loop looks at the [`World`] and starts [`Tasks`]. No loop remembers what it has done, so another controller can
//! go on after any step.

mod claims;
mod drains;
mod failover;
mod findings;
mod grants;
mod machines;
mod reclaim;
mod snapshots;
mod tasks;
mod world;

use std::sync::{Arc, Mutex};
use std::thread::{park_timeout, sleep};
use std::time::Duration;

use self::tasks::{Context, Tasks};
use self::world::World;
use crate::kubernetes::Kube;
use crate::storage::Storage;
use blkrepl_host::sync::lock;

/// The shortest and the longest time between two rounds.
const ROUND_INTERVAL: (Duration, Duration) = (Duration::from_millis(20), Duration::from_millis(500));

/// `pools` has the name of each pool, and its directory or volume group.
pub(crate) fn run(kube: Kube, storage: Storage, machine: String, pools: Vec<(String, String)>) -> ! {
    let world = World::watch(&kube, Storage::new(&storage.admin.socket));
    let context = Arc::new(Context { kube, storage, machine, pools, world, probed: Mutex::default() });
    let tasks = Tasks::new(Arc::clone(&context));
    loop {
        sleep(ROUND_INTERVAL.0);
        park_timeout(ROUND_INTERVAL.1);
        let Ok(hosts) = context.hosts() else { continue };
        let world = &*lock(&context.world);
        if !world.knows_kubernetes() {
            continue;
        }
        failover::probe_new_machines(world, &tasks);
        if !hosts.has_quorum {
            findings::plan(&tasks);
            machines::label_members(&tasks);
        } else if hosts.leads && world.storage.is_some() {
            failover::plan(world, &hosts, &tasks);
            grants::plan(world, &tasks);
            machines::plan(world, &hosts, &tasks);
            claims::plan(world, &tasks);
            reclaim::plan(world, &tasks);
            snapshots::plan(world, &tasks);
            drains::plan(world, &tasks);
            findings::plan(&tasks);
        }
    }
}
