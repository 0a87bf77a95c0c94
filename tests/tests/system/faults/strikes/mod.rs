//! The faults. Each strikes, lasts for a while, and is put right. What comes of it is the cluster's business.

mod disks;
mod network;
mod processes;

use std::sync::atomic::Ordering;
use std::sync::{MutexGuard, TryLockError};
use std::time::Duration;

use anyhow::{Result, anyhow};
use blkrepl_tests::bits::Random;

use super::world::{Counted, Machine, World};

/// Which machines a fault strikes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Reach {
    One,
    Two,
    /// The whole first site.
    All,
    /// The far site.
    Far,
}

/// What a fault does to its machines, and so what must not happen beside it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Harm {
    /// No copy becomes unusable.
    Little,
    /// It parts them from others.
    Network,
    /// It pauses or ends their nodes.
    Process,
    /// It ends their nodes, and their disks lose what was not flushed.
    Power,
    /// It makes their copies unusable, so that all depends on the other copies.
    Disk,
    /// Both.
    DiskAndPower,
}

pub(super) struct Fault {
    pub(super) name: &'static str,
    pub(super) reach: Reach,
    pub(super) harm: Harm,
    /// The features that it needs.
    pub(super) needs: &'static [&'static str],
    run: fn(&mut Strike<'_>) -> Result<()>,
}

macro_rules! faults {
    ($($name:ident: $module:ident::$run:ident, $reach:ident, $harm:ident $($needs:literal)*;)*) => {
        pub(super) const FAULTS: &[Fault] = &[$(Fault {
            name: stringify!($name),
            reach: Reach::$reach,
            harm: Harm::$harm,
            needs: &[$($needs),*],
            run: $module::$run,
        }),*];
    };
}

faults! {
    stop: processes::stop, One, Process;
    crash: processes::crash, One, Process;
    kill: processes::kill, One, Process;
    kill_two: processes::kill, Two, Process;
    crash_everywhere: processes::crash, All, Process;
    kill_standby: processes::kill, Far, Process "mirror";
    pause: processes::pause, One, Process;
    pause_two: processes::pause, Two, Process;
    interrupt: processes::interrupt, One, Little;
    power_cut: processes::power_cut, One, Power;
    power_cut_two: processes::power_cut, Two, Power;
    power_cut_everywhere: processes::power_cut, All, Power;
    power_cut_standby: processes::power_cut, Far, Power "mirror";
    clock: processes::clock, One, Little;
    clock_everywhere: processes::clock, All, Little;
    clock_standby: processes::clock, Far, Little "mirror";
    cable: network::cable, One, Network;
    cable_standby: network::cable, Far, Network "mirror";
    cable_between: network::cable_between, Two, Network;
    cable_one_way: network::cable_one_way, Two, Network;
    control_link: network::control_link, All, Network;
    peer_link: network::peer_link, All, Network;
    client_link: network::client_link, All, Network;
    slow_disk: disks::slow, One, Process;
    hung_disk: disks::hung, One, Disk;
    failing_disk: disks::failing, One, DiskAndPower;
    missing_disk: disks::missing, One, Disk;
    missing_everywhere: disks::missing, All, Disk;
    full_pool: disks::full_pool, One, Disk;
    full_system: disks::full_system, One, Disk;
    full_standby: disks::full_pool, Far, Disk "mirror";
    full_everywhere: disks::full_pool, All, Disk;
    rot: disks::rot, One, Disk "checksums";
    rot_in_snapshots: disks::rot_in_snapshots, One, Disk "checksums" "snapshots";
    rot_at_standby: disks::rot, Far, Disk "checksums" "mirror";
    rot_in_table_and_crash: disks::rot_in_table_and_crash, All, Disk "checksums" "snapshots";
}

/// One fault on its machines.
struct Strike<'a> {
    world: &'a World,
    machines: Vec<&'a Machine>,
    lasts: Duration,
    random: Random,
}

impl Strike<'_> {
    fn last(&self) {
        std::thread::sleep(self.lasts);
    }

    fn below(&mut self, limit: usize) -> usize {
        self.random.below(limit as u64) as usize
    }

    fn each(&self, step: impl Fn(&Machine) -> Result<()>) -> Result<()> {
        self.machines.iter().try_for_each(|machine| step(machine))
    }
}

/// Takes the turns of all these machines, or of none.
fn take_turns<'a>(machines: &[&'a Machine]) -> Result<Vec<MutexGuard<'a, ()>>> {
    let take = |machine: &&'a Machine| match machine.turn.try_lock() {
        Ok(turn) => Ok(turn),
        Err(TryLockError::Poisoned(turn)) => Ok(turn.into_inner()),
        Err(TryLockError::WouldBlock) => Err(anyhow!("{} is busy", machine.name)),
    };
    machines.iter().map(take).collect()
}

impl Fault {
    /// Whether it has the nodes and disks of its machines to itself.
    pub(super) fn takes_turns(&self) -> bool {
        !matches!(self.harm, Harm::Little | Harm::Network)
    }

    /// Strikes, waits, and puts it right. A machine whose node has left meanwhile is spared.
    pub(super) fn strike<'a>(
        &self,
        world: &'a World,
        mut machines: Vec<&'a Machine>,
        lasts: Duration,
        seed: u64,
    ) -> Result<()> {
        let mut _turns = Vec::new();
        if self.takes_turns() {
            _turns = world.wait("its turn", || take_turns(&machines))?;
            machines.retain(|machine| machine.pid().is_some());
        }
        let names = Vec::from_iter(machines.iter().map(|machine| machine.name.as_str())).join(",");
        world.story.tell(&format!("{} strikes {names} for {lasts:?}", self.name));
        world.story.count(Counted::Faults, self.name);
        world.weather.faults.fetch_add(1, Ordering::SeqCst);
        let result = (self.run)(&mut Strike { world, machines, lasts, random: Random::new(seed) });
        world.weather.faults.fetch_sub(1, Ordering::SeqCst);
        world.story.tell(&format!("  {} is over", self.name));
        result
    }
}
