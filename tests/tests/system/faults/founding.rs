//! Sets both sites up with the commands of the manual, and starts the clients.

use anyhow::Result;

use super::healing;
use super::operator::{Operator, Trouble};
use super::plays::{self, SCHEDULE, add_pool, placement, start_new};
use super::world::{CLIENT, Machine, SHARED, Site, VOLUMES, World};

/// Room for ten snapshots that share nothing, so that an eviction is a finding.
const SNAPSHOT_SPACE: &str = "40MiB";

fn init(operator: &mut Operator<'_>, site: Site, machine: &Machine) -> Result<()> {
    operator.must_on(machine, &format!("init --name {} {}", machine.name, machine.place()))?;
    start_new(operator.world, machine)?;
    add_pool(operator, site, machine)
}

pub(super) fn found(world: &World) -> Result<()> {
    let operator = &mut Operator::new(world, "set-up", Trouble::Anything, 0);
    world.set_member(&world.machines[0], true);
    init(operator, Site::Near, &world.machines[0])?;
    (0..3).try_for_each(|_| plays::join(operator, world.spare()?))?;
    for (name, copies) in VOLUMES.into_iter().zip([3, 2, 2, 3]) {
        // Its client cannot tell what a power cut may take, so it may take nothing.
        let durability = if name == SHARED { "always" } else { "flush" };
        let flags = format!("--size 2MiB --durability {durability} {}", placement(operator, copies));
        operator.must(Site::Near, &format!("volume create {name} {flags}"))?;
        // These disks are slow. A good copy must not drop out beside a disk that is at fault, and no resync may crawl.
        operator.must(Site::Near, &format!("volume set {name} --peer-timeout 2500 --resync-latency 400"))?;
        if name != SHARED && world.switches.is_on("snapshots") {
            operator.must(Site::Near, &format!("volume set {name} --snapshot-space {SNAPSHOT_SPACE}"))?;
        }
    }
    let volumes = VOLUMES.join(" --volume ");
    let keys = world.path(CLIENT);
    operator.must(Site::Near, &format!("client add {CLIENT} --volume {volumes} --dir {}", keys.display()))?;
    world.groups().iter().try_for_each(|group| world.resume(Site::Near, group))?;
    if world.switches.is_on("mirror") {
        init(operator, Site::Far, world.far())?;
        plays::pair(operator, "")?;
        for line in ["no_witness", "one_copy db", "one_copy wal"] {
            operator.must(Site::Far, &format!("health accept {line}"))?;
        }
        for volume in world.shop.volumes {
            operator.must(Site::Far, &format!("volume set {volume} --snapshot-space {SNAPSHOT_SPACE}"))?;
        }
    }
    if world.switches.is_on("snapshots") {
        operator.must(Site::Near, SCHEDULE)?;
        plays::snapshot(operator)?;
        plays::back_up(operator)?;
    }
    healing::heal(world).map(drop)
}
