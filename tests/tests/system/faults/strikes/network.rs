//! Faults of cables, below TCP, and of the proxies in front of some nodes, above it.

use std::time::Duration;

use anyhow::Result;
use blkrepl_cluster::state::LEASE_DEFAULT;
use blkrepl_tests::proxy::{Mishap, Traffic};

use super::Strike;

/// How long the leader may take to notice that a lease has ended.
const LEASE_MARGIN: Duration = Duration::from_millis(200);

fn heal_cables(strike: &Strike<'_>) -> Result<()> {
    strike.last();
    strike.world.bridge.heal()?;
    // TCP resends late, so the cut can still cost a node its lease, although `status` shows nothing wrong.
    std::thread::sleep(LEASE_DEFAULT + LEASE_MARGIN);
    Ok(())
}

pub(super) fn cable(strike: &mut Strike<'_>) -> Result<()> {
    strike.each(|machine| strike.world.bridge.cut(machine.number))?;
    heal_cables(strike)
}

pub(super) fn cable_between(strike: &mut Strike<'_>) -> Result<()> {
    strike.world.bridge.cut_pair(strike.machines[0].number, strike.machines[1].number)?;
    heal_cables(strike)
}

pub(super) fn cable_one_way(strike: &mut Strike<'_>) -> Result<()> {
    strike.world.bridge.cut_one_way(strike.machines[0].number, strike.machines[1].number)?;
    heal_cables(strike)
}

/// Each link of this kind that has a proxy suffers three mishaps, one after the other.
fn links(strike: &mut Strike<'_>, traffic: Traffic) {
    let proxies = strike.machines.iter().flat_map(|machine| &machine.proxies);
    let proxies = Vec::from_iter(proxies.filter(|proxy| proxy.traffic() == traffic));
    for _ in 0..3 {
        for proxy in &proxies {
            let mishap = Mishap::ALL[strike.below(Mishap::ALL.len())];
            strike.world.story.tell(&format!("  {mishap:?} on {}", proxy.name()));
            proxy.suffer(mishap, &mut strike.random);
        }
        std::thread::sleep(strike.lasts / 3);
    }
    proxies.iter().for_each(|proxy| proxy.heal(strike.random.chance(1, 3)));
}

pub(super) fn control_link(strike: &mut Strike<'_>) -> Result<()> {
    links(strike, Traffic::Control);
    Ok(())
}

pub(super) fn peer_link(strike: &mut Strike<'_>) -> Result<()> {
    links(strike, Traffic::Peer);
    Ok(())
}

pub(super) fn client_link(strike: &mut Strike<'_>) -> Result<()> {
    links(strike, Traffic::Nbd);
    Ok(())
}
