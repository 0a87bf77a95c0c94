//! A rollback: whom it waits for, whom it keeps out, and that it ends after a crash.

use std::process::Command;
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use blkrepl_nbd::{ClientOptions, NbdError, NbdUri, OptionErrorKind, connect_in_tenure};
use blkrepl_reactor::ClientSession;
use blkrepl_tests::binary::blkrepl;
use blkrepl_tests::client::Link;
use blkrepl_tests::cluster::{COMMAND_LIMIT, Cluster, FAILOVER_LIMIT, SYNC_LIMIT};
use blkrepl_tests::proc::{Proc, refused};
use blkrepl_tests::scenario::with_cluster;
use blkrepl_tests::wait::wait_for;
use rustix::process::Signal;
use serde_json::json;

use super::{MIB, check, listed, options, request, says, typed, wait_event, write};

const SIZE: usize = 16 * MIB;

#[test]
fn a_rollback_waits_for_clients_keeps_them_out_and_ends_on_the_next_primary() {
    with_cluster("snapshot_rollback", options(SIZE), |cluster| {
        cluster.wait_in_sync(SYNC_LIMIT)?;
        says(cluster, "n1", "volume set vol0 --snapshot-space 48MiB", &[])?;
        let live = cluster.targets()?;
        let mut old = vec![0; SIZE];
        write(&live, &mut old, 0, SIZE - MIB, 1)?;
        says(cluster, "n1", "snapshot create vol0@old", &[])?;
        let mut new = old.clone();
        write(&live, &mut new, MIB, SIZE - MIB, 2)?;
        says(cluster, "n1", "snapshot create vol0@new", &[])?;

        a_service_is_in_the_way(cluster)?;
        a_device_is_in_the_way_and_notices_later(cluster, &new)?;
        check(&live, &old)?;
        wait_event(cluster, "rolled_back")?;
        says(cluster, "n2", "snapshot rollback vol0@new", &["rolled volume vol0 back to new"])?;
        check(&live, &new)?;

        let killed = its_primary_is_killed(cluster)?;
        check(&live, &old)?;
        check(&cluster.targets_of("vol0@new")?, &new)?;
        cluster.restart(&killed)?;
        cluster.wait_in_sync(SYNC_LIMIT)?;
        cluster.compare_replicas()
    });
}

/// No node runs services here, so the service is wanted but has not attached the volume.
fn a_service_is_in_the_way(cluster: &Cluster) -> Result<()> {
    let spec = json!({"volumes": [{"name": "vol0"}]});
    let action = json!({"create": {"spec": spec, "stopped": false}});
    request(cluster, "n1", &json!({"op": "service", "name": "shop", "action": action}))?;
    refused(&typed(cluster, "n1", "snapshot rollback vol0@old")?, &["blkrepl service stop shop"])?;
    says(cluster, "n1", "service stop shop", &[])?;
    says(cluster, "n1", "service delete shop", &[])
}

fn a_device_is_in_the_way_and_notices_later(cluster: &Cluster, content: &[u8]) -> Result<()> {
    let uri: NbdUri = cluster.node(&cluster.wait_primary(FAILOVER_LIMIT)?)?.unix()?.parse()?;
    let session = |generation| ClientSession { id: 1, generation };
    let (device, facts) = connect_in_tenure(&uri, session(1), None, ClientOptions::default())?;
    refused(
        &typed(cluster, "n3", "snapshot rollback vol0@old")?,
        &["uses volume vol0", "blkrepl unmap vol0"],
    )?;
    drop(device);
    // A device that is cut off keeps its attachment for a moment.
    let dry_run = "snapshot rollback vol0@old --dry-run";
    wait_for("the device to be gone", FAILOVER_LIMIT, || {
        says(cluster, "n3", dry_run, &["15 MiB written since"])
    })?;
    check(&cluster.targets()?, content)?;
    says(cluster, "n3", "snapshot rollback vol0@old", &["rolled volume vol0 back to old"])?;
    match connect_in_tenure(&uri, session(2), facts.tenure, ClientOptions::default()) {
        Err(NbdError::Refused { kind: OptionErrorKind::Tenure, .. }) => Ok(()),
        other => bail!("a device with an old cache gets {:?}", other.map(|(_, facts)| facts.tenure)),
    }
}

/// Halts a rollback by freezing the secondary, and then kills the primary. Returns its name.
fn its_primary_is_killed(cluster: &mut Cluster) -> Result<String> {
    cluster.set_peer_timeout(Duration::from_secs(300))?;
    cluster.wait_in_sync(SYNC_LIMIT)?;
    let primary = cluster.wait_primary(FAILOVER_LIMIT)?;
    let secondary = cluster.secondary()?;
    let begin = json!({"op": "snapshot_rollback", "volumes": ["vol0"], "name": "old"});
    wait_for("a rollback that has not ended before the freeze", SYNC_LIMIT, || {
        request(cluster, &primary, &begin)?;
        cluster.signal(&secondary, Signal::STOP)?;
        let listed = listed(cluster, &primary, "vol0");
        if !listed.as_ref().is_ok_and(|listed| listed["rollback"]["name"] == "old") {
            cluster.signal(&secondary, Signal::CONT)?;
            bail!("{listed:?}");
        }
        Ok(())
    })?;
    // The frozen node may have been the leader, and the primary serves nothing until there is another.
    wait_for("the refusals", FAILOVER_LIMIT, || {
        let refusal = Link::connect(cluster.node(&primary)?.unix()?, FAILOVER_LIMIT).err();
        ensure!(format!("{refusal:?}").contains("is being rolled back to old"), "a client gets {refusal:?}");
        says(cluster, "n3", "why vol0", &["is NOT served", "is being rolled back to old"])?;
        refused(&typed(cluster, "n3", "snapshot rollback vol0@new")?, &["is being rolled back to old"])
    })?;

    let mut repeated = Command::new(blkrepl()?);
    repeated.arg("--admin").arg(cluster.node("n3")?.admin).args(["snapshot", "rollback", "vol0@old"]);
    let mut repeated = Proc::spawn("rollback", &mut repeated, &cluster.dir().join("rollback.log"))?;
    wait_for("the progress", COMMAND_LIMIT, || {
        ensure!(repeated.output().contains("is being rolled back to old"), "{}", repeated.output());
        Ok(())
    })?;
    cluster.kill(&primary)?;
    cluster.signal(&secondary, Signal::CONT)?;
    // The next primary would wait just as long for the dead one.
    let shorten = "volume set vol0 --peer-timeout 2s";
    wait_for("a short peer timeout", FAILOVER_LIMIT, || says(cluster, "n3", shorten, &[]))?;
    ensure!(repeated.wait(SYNC_LIMIT)?.success(), "{}", repeated.output());
    Ok(primary)
}
