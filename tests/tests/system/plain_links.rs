//! Three replicas without TLS, whose links suffer each mishap in turn. The fault test has the same mishaps, but there
//! TLS notices a damaged byte before the checksum of a frame can.

use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use blkrepl_tests::bits::Random;
use blkrepl_tests::cluster::{FAILOVER_LIMIT, SYNC_LIMIT};
use blkrepl_tests::plan::NodePlan;
use blkrepl_tests::proxy::{Mishap, Proxy, Traffic};
use blkrepl_tests::verify::{Verifier, VerifierOptions};
use blkrepl_tests::{Cluster, ClusterOptions, depth, scenario};

/// Longer than the lease.
const LASTS: Duration = Duration::from_millis(700);

/// Puts a proxy on each way to each node.
fn wire(plans: &mut [NodePlan], proxies: &mut Vec<Proxy>) -> Result<()> {
    let ids = Vec::from_iter(plans.iter().map(|plan| plan.id));
    for plan in plans {
        let mut add = |traffic, to| -> Result<SocketAddr> {
            let proxy =
                Proxy::start(&plan.name, traffic, (Ipv4Addr::LOCALHOST, 0).into(), to, depth::seed())?;
            Ok(proxies.push_mut(proxy).at())
        };
        for from in ids.iter().filter(|from| **from != plan.id) {
            let at = add(Traffic::Control, plan.control_listen())?;
            plan.control_at.insert(*from, at);
        }
        plan.peer_at = Some(add(Traffic::Peer, plan.peer_listen())?);
        plan.nbd_at = Some(add(Traffic::Nbd, plan.nbd_listen())?);
    }
    Ok(())
}

fn suffer_all(cluster: &mut Cluster, proxies: &[Proxy]) -> Result<()> {
    cluster.start_all()?;
    let options = VerifierOptions {
        answer_limit: Duration::from_secs(4),
        connect_limit: Duration::from_millis(700),
        ..VerifierOptions::default()
    };
    let mut verifier = Verifier::new(cluster.tcp_targets()?, options);
    let mut random = Random::new(depth::seed());
    let load = verifier.start();
    for mishap in Mishap::ALL {
        load.wait_progress(100, FAILOVER_LIMIT)?;
        for traffic in [Traffic::Control, Traffic::Peer, Traffic::Nbd] {
            let used = Vec::from_iter(
                proxies.iter().filter(|one| one.traffic() == traffic && one.connections() > 0),
            );
            ensure!(!used.is_empty(), "{traffic:?} goes past the proxies");
            used[random.below(used.len() as u64) as usize].suffer(mishap, &mut random);
        }
        std::thread::sleep(LASTS);
        proxies.iter().for_each(|proxy| proxy.heal(random.chance(1, 3)));
        cluster.wait_in_sync(SYNC_LIMIT).with_context(|| format!("after {mishap:?}"))?;
    }
    load.stop()?;
    verifier.verify()?;
    cluster.wait_in_sync(SYNC_LIMIT)?;
    cluster.compare_replicas()
}

#[test]
fn no_mishap_of_a_link_loses_or_damages_a_write() -> Result<()> {
    // Only a list of founders gives each way between two nodes an address of its own.
    let options = ClusterOptions { witness: false, ..ClusterOptions::with_data_nodes(16 << 20, 3) };
    let mut proxies = Vec::new();
    let cluster = Cluster::prepare_wired(options.short_lease().listed(), |plans| wire(plans, &mut proxies))?;
    scenario("plain_links", || Ok(cluster), |cluster| suffer_all(cluster, &proxies));
    Ok(())
}
