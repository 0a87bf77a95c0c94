//! Requests that name a volume by its id.

use anyhow::{Result, ensure};
use blkrepl_api::changes::VolumeChange;
use blkrepl_api::client::AdminClient;
use blkrepl_api::request::{VolumeDelete, VolumeWatch, by_id};
use blkrepl_api::{Admin, RefusalKind};
use blkrepl_tests::cluster::{COMMAND_LIMIT, FAILOVER_LIMIT};
use blkrepl_tests::wait::wait_for;
use blkrepl_tests::{ClusterOptions, with_cluster};

/// The names of the volumes that a watch of this one begins with.
fn watched(admin: &Admin, volume: &str) -> Result<Vec<String>> {
    let mut client = AdminClient::connect(&admin.socket, COMMAND_LIMIT)?;
    client.send(&VolumeWatch { labels: Vec::new(), volumes: vec![volume.into()] }.into())?;
    let mut names = Vec::new();
    while let Some(VolumeChange::Added(volume)) = client.receive()? {
        names.push(volume.name);
    }
    Ok(names)
}

#[test]
fn an_id_follows_its_volume_and_never_means_the_next_one_with_that_name() {
    let options = ClusterOptions { neighbours: false, ..ClusterOptions::sized(4 << 20) };
    with_cluster("by_id", options.in_memory(), |cluster| {
        let admin = Admin::new(cluster.node("n1")?.admin);
        let run = |line: &str| cluster.cli("n1", &Vec::from_iter(line.split(' ')))?.ok();
        // A new cluster takes a moment to raise its feature level.
        wait_for("a label", FAILOVER_LIMIT, || run("volume set vol0 --label app=web"))?;
        run("volume create db --size 4MiB --replicas n1")?;
        let first = by_id(admin.volume("db")?.id);
        run("volume rename db --to old")?;
        run("volume create db --size 4MiB --replicas n1")?;
        ensure!(watched(&admin, &first)? == ["old"] && watched(&admin, "db")? == ["db"]);
        ensure!(admin.partial_status(&[&first])?.volume("old").is_some());
        for line in
            ["snapshot create ID@s", "snapshot rollback ID@s --yes", "snapshot delete ID@s", "volume show ID"]
        {
            run(&line.replace("ID", &first))?;
        }
        run(&format!("volume set {first} --label app=shop --dry-run"))?;
        ensure!(admin.volume("old")?.labels.is_empty());
        ensure!(run(&format!("volume set {first} --peer-timeout 1ms --dry-run")).is_err());

        let delete = VolumeDelete { volume: first.clone(), lost: false, keep_pinned: false, dry_run: false };
        admin.ask(&delete)?;
        ensure!(admin.ask(&delete).is_err_and(|why| why.kind == RefusalKind::NotFound));
        ensure!(watched(&admin, &first)?.is_empty() && admin.volume("old").is_err());
        admin.volume("db")?;
        let events = cluster.events("n1")?;
        ensure!(
            events.iter().any(|it| it["data"]["command"] == r#"volume_delete volume="old""#),
            "{events:?}"
        );

        // A node that is cut off cannot know whether a volume exists.
        for node in ["n2", "n3"] {
            cluster.kill(node)?;
        }
        wait_for("the loss of the quorum", FAILOVER_LIMIT, || {
            let kind = admin.snapshots(&first).err().map(|why| why.kind);
            ensure!(kind == Some(RefusalKind::NoQuorum), "{kind:?}");
            Ok(())
        })?;
        let shown = cluster.cli("n1", &["volume", "show", "old", "--json"])?;
        ensure!(shown.stdout.contains("no_quorum"), "{}", shown.text());
        Ok(())
    });
}
