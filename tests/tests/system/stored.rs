//! Makes the archives of `tests/stored` ([`blkrepl_tests::stored`]) with the released programs. Once for each release:
//!
//!     cargo test --workspace --test system -- --ignored stored::fourth_release

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use blkrepl_tests::cluster::{COMMAND_LIMIT, FAILOVER_LIMIT, SYNC_LIMIT};
use blkrepl_tests::fleet::Fleet;
use blkrepl_tests::proc::{Proc, run};
use blkrepl_tests::released::{NODES, Release, with_released_program};
use blkrepl_tests::status::numbers_named;
use blkrepl_tests::stored::{
    self, ANSWERS, BACKUPS, CHART_ADDRESS, DAYS, GROWN, POOL, SIZE, STREAMS, content,
};
use blkrepl_tests::verify::connect_any;
use blkrepl_tests::wait::wait_for;
use blkrepl_tests::{Cluster, ClusterOptions};
use rustix::process::Signal;
use serde_json::Value;

/// Writes the content that belongs to `name`.
fn fill_as(cluster: &Cluster, volume: &str, name: &str) -> Result<()> {
    let mut link = connect_any(&cluster.targets_of(volume)?, FAILOVER_LIMIT)?;
    content(name, link.size()).iter().try_for_each(|(at, block)| link.write(*at, block))?;
    link.flush()
}

fn fill(cluster: &Cluster, volume: &str) -> Result<()> {
    fill_as(cluster, volume, volume)
}

/// Starts a cluster of a released program.
fn start(options: ClusterOptions, program: &Path) -> Result<Cluster> {
    let mut cluster = Cluster::prepare_wired(options, |plans| {
        // The stores keep these addresses, where no node of another test is.
        plans.iter_mut().for_each(|plan| plan.listen = [127, 43, 0, 1].into());
        Ok(())
    })?;
    NODES.iter().for_each(|node| cluster.install(node, Some(program)));
    cluster.start_all().map(|()| cluster)
}

/// What the third release has added. The volume `pooled` has all of it: snapshots, backups and streams of the first two
/// days, and a standby that has the third day, and lacks the last writes. Gives the commands that show it.
fn use_third_features(cluster: &Cluster, release: Release, program: &Path) -> Result<Vec<&'static str>> {
    let mut standby = start(stored::standby_options(), program)?;
    cluster.secure().and_then(|()| standby.secure())?;
    NODES.iter().try_for_each(|node| fs::create_dir(cluster.dir().join(node).join("pool")))?;
    cluster.must(&format!("pool add bulk --node n1,n2 --dir {POOL}"))?;
    cluster.must(&format!(
        "volume create pooled --size {SIZE} --replicas n1,n2 --checksums on --label app=shop"
    ))?;
    cluster.must("volume set pooled --snapshot-space 8MiB --sharing shared")?;
    cluster.wait_volumes_in_sync("n1", &["pooled"], SYNC_LIMIT)?;
    let dir = cluster.dir().display();
    for ((day, stream), since) in DAYS.iter().zip(STREAMS).zip(["", " --since monday"]) {
        fill_as(cluster, "pooled", day)?;
        cluster.must(&format!("snapshot create pooled@{day}"))?;
        cluster.must(&format!("snapshot send pooled@{day} --to {dir}/{stream}{since}"))?;
        cluster.must(&format!("backup pooled --to {dir}/{BACKUPS}"))?;
        // `restore --at` tells backups apart by their seconds.
        std::thread::sleep(std::time::Duration::from_secs(1));
    }
    cluster.must("snapshot create pooled@mark --bookmark")?;
    fill_as(cluster, "pooled", DAYS[2])?;
    let token = cluster.must("mirror create shop --volumes pooled --every 1s --rate 10MB")?;
    standby.must(&format!("mirror join {} --checksums on", token["token"].as_str().unwrap_or_default()))?;
    standby.wait_caught_up()?;
    standby.stop()?;
    stored::pack(&standby, release)?;
    fill(cluster, "pooled")?;
    cluster.must("health accept one_copy pooled")?;
    wait_for("the checksums to be on the disks", SYNC_LIMIT, || {
        let volume = cluster.must("volume show pooled")?;
        ensure!(numbers_named(&volume, "intent_regions") == [0, 0], "{volume}");
        Ok(())
    })?;
    Ok(vec!["snapshot list pooled", "pool list", "mirror show shop", "health"])
}

/// What the fourth release has added. The plan has no volume, so it starts no job. Gives the commands that show it.
fn use_fourth_features(cluster: &Cluster) -> Result<Vec<&'static str>> {
    cluster.must("snapshot pin pooled@monday")?;
    cluster.must("volume set pooled --snapshot-limit 64MiB")?;
    cluster.must("node set n1 --zone east")?;
    cluster.must("pool set bulk --overbook 300%")?;
    cluster.must(
        "backup plan gold --label tier=gold --to /proc/self/cwd/plan --at 02:00 --keep 7x1d --rate 10MB",
    )?;
    cluster.must(&format!("volume create granted --size {SIZE} --replicas n1,n2"))?;
    cluster.wait_volumes_in_sync("n1", &["granted"], SYNC_LIMIT)?;
    fill(cluster, "granted")?;
    cluster
        .must(&format!("client add web --role host --valid 3650d --dir {}/web", cluster.dir().display()))?;
    cluster.must("volume grant granted --to web")?;
    Ok(vec!["backup plan", "volume show granted", "client list", "node list"])
}

/// Does what the chart's pods do on a cluster of one machine, for one claim with a snapshot.
fn make_chart_directory(release: Release, program: &Path) -> Result<()> {
    let mut fleet = Fleet::new()?;
    let home = fleet.home("n1");
    let config = home.join("node.toml");
    let must = |line: &str| {
        let mut command = Command::new(program);
        command.current_dir(&home).env("BLKREPL_ADMIN", home.join("admin.sock")).args(line.split(' '));
        wait_for(line, FAILOVER_LIMIT, || run(&mut command, COMMAND_LIMIT)?.ok())
    };
    fs::create_dir(&home)?;
    must(&format!("init --listen={CHART_ADDRESS} --name n1 --dir {} --config node.toml", home.display()))?;
    let mut keys: toml::Table = fs::read_to_string(&config)?.parse()?;
    for (table, key, value) in [
        ("node", "feature_level_max", toml::Value::Integer(release.level.try_into()?)),
        ("listen", "http", format!("{CHART_ADDRESS}:7400").into()),
        ("tls", "insecure", false.into()),
    ] {
        keys[table].as_table_mut().context(table)?.insert(key.into(), value);
    }
    fs::write(&config, keys.to_string())?;
    let mut serve = Command::new(program);
    serve.arg("serve").arg("--config").arg(&config);
    fleet.running.insert("n1".into(), Proc::spawn("n1", &mut serve, &fleet.home("n1.log"))?);
    must("client add n1.host --role host --valid 3650d --dir host")?;
    must(&format!("volume create claim --size {SIZE} --copies 1 --blank --label blkrepl.io/content=ext4"))?;
    for name in ["before", "claim"] {
        let mut link = connect_any(&fleet.targets_of("claim", &["n1"]), FAILOVER_LIMIT)?;
        content(name, SIZE).iter().try_for_each(|(at, block)| link.write(*at, block))?;
        link.flush()?;
        must("snapshot create claim@before --pin --if-missing")?;
    }
    must("volume formatted claim")?;
    must("volume grant claim --to n1.host")?;
    fleet.end("n1", Signal::TERM)?;
    stored::pack_chart(&home, release)
}

/// What the second release has added. Gives the commands that show it.
fn use_later_features(cluster: &Cluster) -> Result<Vec<&'static str>> {
    cluster.create_volume("small", SIZE, &["n2", "n1"])?;
    cluster.wait_volumes_in_sync("n1", &["small"], SYNC_LIMIT)?;
    cluster.must(&format!("volume resize small --size {GROWN}"))?;
    cluster.must("volume rename small --to grown")?;
    fill(cluster, "grown")?;
    cluster.must("volume verify grown")?;
    let file = cluster.dir().join("db.toml");
    let db = "volume = 'grown'\nmount = '/srv/db'\naddress = '192.0.2.7/24'\nstart = 'postgresql.service'\n\
              check.tcp = '192.0.2.7:5432'\nnodes = ['n1', 'n2']\nrestarts = 2\n";
    fs::write(&file, db)?;
    cluster.must(&format!("service create db --stopped --file {}", file.display()))?;
    cluster.must("service create web --start exec:true --with db --after db --stopped")?;
    cluster.must("service pause web")?;
    // Nodes without `[services]` run no command.
    cluster.must("notify set --command true --interval 7")?;
    Ok(vec!["service list", "notify show", "volume verify grown --status"])
}

fn make(release: Release) {
    with_released_program(release, "stored", |program| {
        let mut cluster = start(stored::options(), program)?;
        cluster.create_volume("crashed", SIZE, &["n1", "n2"])?;
        cluster.create_volume("degraded", SIZE, &["n2", "n3"])?;
        cluster.must(&format!("volume create three --size {SIZE} --durability always --sharing shared"))?;
        cluster.must("volume set degraded --resync-latency 7 --peer-timeout 2500")?;
        cluster.wait_volumes_in_sync("n1", &["crashed", "degraded", "three"], SYNC_LIMIT)?;
        fill(&cluster, "three")?;
        let mut asked = if release == Release::FIRST { Vec::new() } else { use_later_features(&cluster)? };
        if release.level >= Release::THIRD.level {
            asked.extend(use_third_features(&cluster, release, program)?);
        }
        if release.level >= Release::FOURTH.level {
            asked.extend(use_fourth_features(&cluster)?);
            make_chart_directory(release, program)?;
        }
        asked.push("status");

        cluster.stop_node("n3")?;
        fill(&cluster, "degraded")?;
        wait_for("only the dirty bitmap to know what n3 lacks", SYNC_LIMIT, || {
            let status = cluster.status_of("n2")?;
            ensure!(status.volume("degraded")?.replica("n2")?.more["intent_regions"] == 0);
            Ok(())
        })?;
        let answers = asked.into_iter().map(|line| Ok((line.to_owned(), cluster.must(line)?)));
        fs::write(cluster.dir().join(ANSWERS), Value::Object(answers.collect::<Result<_>>()?).to_string())?;

        fill(&cluster, "crashed")?;
        cluster.kill_at_once(&["n1".into(), "n2".into()])?;
        // A write that had reached one disk only. The intent maps alone know of its region.
        File::options()
            .write(true)
            .open(cluster.dir().join("n2/crashed.data"))?
            .write_all_at(&[9; 4096], 8192)?;
        stored::pack(&cluster, release)
    });
}

#[test]
#[ignore = "writes tests/stored"]
fn first_release() {
    make(Release::FIRST);
}

#[test]
#[ignore = "writes tests/stored"]
fn second_release() {
    make(Release::SECOND);
}

#[test]
#[ignore = "writes tests/stored"]
fn third_release() {
    make(Release::THIRD);
}

#[test]
#[ignore = "writes tests/stored"]
fn fourth_release() {
    make(Release::FOURTH);
}
