//! Each command with its output and its refusals, in one cluster.

use std::process::Command;

use anyhow::{Result, ensure};
use blkrepl_tests::binary::blkrepl;
use blkrepl_tests::cluster::{COMMAND_LIMIT, Cluster, FAILOVER_LIMIT, SYNC_LIMIT};
use blkrepl_tests::proc::{refused, run};
use blkrepl_tests::scenario::with_cluster;
use blkrepl_tests::wait::wait_for;
use serde_json::json;

use super::{MIB, check, json_of, listed, options, points, request, says, typed, wait_event, write};

const SIZE: usize = 12 * MIB;

#[test]
fn snapshots_are_made_listed_and_deleted_from_any_node() {
    with_cluster("snapshot_verbs", options(SIZE), |cluster| {
        cluster.create_volume("wal", SIZE as u64, &["n2", "n1"])?;
        cluster.wait_volumes_in_sync("n1", &["vol0", "wal"], SYNC_LIMIT)?;
        one_volume(cluster)?;
        a_request_with_an_id_makes_one_point(cluster)?;
        groups(cluster)?;
        completion(cluster)?;
        eviction(cluster)?;
        says(cluster, "n1", "volume delete wal --dry-run", &["with its snapshot"])
    });
}

fn one_volume(cluster: &Cluster) -> Result<()> {
    let live = cluster.targets()?;
    let mut image = vec![0; SIZE];
    says(cluster, "n3", "snapshot list", &["no snapshots"])?;
    refused(&typed(cluster, "n1", "snapshot delete vol0@a")?, &["no snapshot or bookmark named 'a'"])?;
    refused(&typed(cluster, "n1", "snapshot create vol0,other@a")?, &["no volume is named 'other'"])?;
    ensure!(typed(cluster, "n1", "snapshot create vol0@../a")?.code() == 2, "a path is taken as a name");
    ensure!(listed(cluster, "n2", "vol0")?["space_bytes"] == 0, "a refused command has reserved space");

    write(&live, &mut image, 0, 2 * MIB, 1)?;
    says(cluster, "n3", "snapshot create vol0@a", &["snapshot space", "made snapshot vol0@a"])?;
    let first = image.clone();
    refused(&typed(cluster, "n2", "snapshot create vol0@a")?, &["vol0@a exists"])?;
    write(&live, &mut image, MIB, MIB, 2)?;
    check(&cluster.targets_of("vol0@a")?, &first)?;
    check(&live, &image)?;
    let shown = json_of(cluster, "n2", "snapshot show vol0@a")?;
    ensure!(shown["written_since_bytes"] == MIB && shown["size"] == SIZE, "{shown}");
    ensure!(shown["own_bytes"].as_u64() >= Some(MIB as u64), "{shown}");

    says(cluster, "n1", "snapshot create vol0@b --bookmark", &["made bookmark vol0@b"])?;
    refused(&typed(cluster, "n1", "snapshot rollback vol0@b")?, &["is a bookmark"])?;
    // Both may begin in the same second.
    let dated =
        [json_of(cluster, "n1", "snapshot create vol0")?, json_of(cluster, "n1", "snapshot create vol0")?];
    for created in dated {
        let name = created["name"].as_str().unwrap_or_default();
        ensure!(json_of(cluster, "n3", &format!("snapshot show vol0@{name}"))?["id"] == created["id"]);
        says(cluster, "n3", &format!("snapshot delete vol0@{name}"), &["is deleted"])?;
    }
    says(cluster, "n2", "snapshot delete vol0@a --dry-run", &["would be deleted"])?;
    ensure!(points(cluster, "n3", "vol0")? == ["a:snapshot", "b:bookmark"]);
    says(cluster, "n2", "snapshot delete vol0@a --keep-bookmark", &["a bookmark now"])?;
    says(cluster, "n2", "snapshot delete vol0@b", &["is deleted"])?;
    ensure!(points(cluster, "n3", "vol0")? == ["a:bookmark"]);
    says(cluster, "n1", "snapshot show vol0@a", &["bookmark", "written since   1 MiB"])
}

fn a_request_with_an_id_makes_one_point(cluster: &Cluster) -> Result<()> {
    let create = json!({"op": "snapshot_create", "volumes": ["vol0"], "name": "once", "id": "7"});
    request(cluster, "n1", &create)?;
    request(cluster, "n2", &create)?;
    ensure!(points(cluster, "n3", "vol0")? == ["a:bookmark", "once:snapshot"]);
    says(cluster, "n1", "snapshot delete vol0@once", &[])
}

fn groups(cluster: &Cluster) -> Result<()> {
    says(cluster, "n3", "snapshot create wal@a", &["snapshot space"])?;
    for verb in ["delete", "create"] {
        let why = if verb == "create" { "exists" } else { "not made at one instant" };
        refused(&typed(cluster, "n1", &format!("snapshot {verb} vol0,wal@a"))?, &[why])?;
    }
    let create = json!({"op": "snapshot_create", "volumes": ["vol0", "wal"], "name": "both", "id": "8"});
    request(cluster, "n3", &create)?;
    ensure!(json_of(cluster, "n1", "snapshot show wal@both")?["group_volumes"] == json!(["vol0", "wal"]));

    // What a crash between two cuts leaves. The repeated request must not join an old half to a new one.
    says(cluster, "n1", "snapshot delete wal@both", &[])?;
    says(cluster, "n1", "snapshot list vol0", &["not whole: 1 of 2"])?;
    refused(&typed(cluster, "n1", "snapshot rollback vol0,wal@both")?, &["wal has no snapshot"])?;
    let mut image = vec![0; SIZE];
    write(&cluster.targets()?, &mut image, 0, 2 * MIB, 3)?;
    request(cluster, "n3", &create)?;
    check(&cluster.targets_of("vol0@both")?, &image)?;
    says(cluster, "n2", "snapshot list", &["vol0@both", "wal@both", "vol0,wal"])
}

fn completion(cluster: &Cluster) -> Result<()> {
    for (line, wanted) in [
        ("snapshot show v", "vol0@a vol0@both"),
        ("snapshot rollback wal@b", "wal@both"),
        ("snapshot delete wal,", "wal,vol0@a wal,vol0@both"),
        ("snapshot create wal,", "wal,vol0"),
        ("snapshot create wal@", ""),
    ] {
        // On a busy machine a node may miss the time that a completion gives it.
        wait_for(line, FAILOVER_LIMIT, || {
            let mut command = Command::new(blkrepl()?);
            command.env("BLKREPL_ADMIN", cluster.node("n1")?.admin).args(["complete", "--"]);
            let offered = run(command.args(line.split(' ')), COMMAND_LIMIT)?.ok()?.stdout;
            ensure!(Vec::from_iter(offered.lines()).join(" ") == wanted, "offered: {offered}");
            Ok(())
        })?;
    }
    says(cluster, "n1", "snapshot delete vol0,wal@both", &["vol0,wal@both is deleted"])
}

fn eviction(cluster: &Cluster) -> Result<()> {
    cluster.create_volume("small", SIZE as u64, &["n1", "n2"])?;
    cluster.wait_volumes_in_sync("n1", &["small"], SYNC_LIMIT)?;
    let live = cluster.targets_of("small")?;
    let mut image = vec![0; SIZE];
    write(&live, &mut image, 0, SIZE, 1)?;
    says(cluster, "n1", "volume set small --snapshot-space 8MiB", &[])?;
    says(cluster, "n1", "snapshot create small@a", &[])?;
    write(&live, &mut image, 0, 4 * MIB, 2)?;
    says(cluster, "n1", "snapshot create small@b", &[])?;
    says(
        cluster,
        "n1",
        "snapshot rollback small@a --dry-run",
        &["4 MiB written since", "may be evicted: b"],
    )?;
    write(&live, &mut image, 4 * MIB, 4 * MIB, 2)?;
    wait_event(cluster, "snapshot_evicted")?;
    ensure!(points(cluster, "n2", "small")? == ["a:evicted", "b:snapshot"]);
    refused(&typed(cluster, "n1", "snapshot rollback small@a")?, &["was evicted"])
}
