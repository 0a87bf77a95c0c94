//! Makes the archives of `tests/stored` ([`blkrepl_tests::stored`]) with the released programs. Once for each release:
//!
//!     cargo test --test system -- --ignored stored::second_release

use std::fs::{self, File};
use std::os::unix::fs::FileExt;

use anyhow::{Result, ensure};
use blkrepl_tests::Cluster;
use blkrepl_tests::cluster::{FAILOVER_LIMIT, SYNC_LIMIT};
use blkrepl_tests::released::{NODES, Release, with_released_program};
use blkrepl_tests::stored::{self, ANSWERS, GROWN, SIZE, content};
use blkrepl_tests::verify::connect_any;
use blkrepl_tests::wait::wait_for;
use serde_json::Value;

fn must(cluster: &Cluster, line: &str) -> Result<Value> {
    let words: Vec<&str> = line.split(' ').chain(["--json"]).collect();
    Ok(serde_json::from_str(&wait_for(line, FAILOVER_LIMIT, || cluster.cli("n1", &words)?.ok())?.stdout)?)
}

fn fill(cluster: &Cluster, volume: &str) -> Result<()> {
    let mut link = connect_any(&cluster.targets_of(volume)?, FAILOVER_LIMIT)?;
    content(volume, link.size()).iter().try_for_each(|(at, block)| link.write(*at, block))?;
    link.flush()
}

/// What only the second release has. Gives the commands that show it.
fn use_later_features(cluster: &Cluster) -> Result<Vec<&'static str>> {
    cluster.create_volume("small", SIZE, &["n2", "n1"])?;
    cluster.wait_volumes_in_sync("n1", &["small"], SYNC_LIMIT)?;
    must(cluster, &format!("volume resize small --size {GROWN}"))?;
    must(cluster, "volume rename small --to grown")?;
    fill(cluster, "grown")?;
    must(cluster, "volume verify grown")?;
    let file = cluster.dir().join("db.toml");
    let db = "volume = 'grown'\nmount = '/srv/db'\naddress = '192.0.2.7/24'\nstart = 'postgresql.service'\n\
              check.tcp = '192.0.2.7:5432'\nnodes = ['n1', 'n2']\nrestarts = 2\n";
    fs::write(&file, db)?;
    must(cluster, &format!("service create db --stopped --file {}", file.display()))?;
    must(cluster, "service create web --start exec:true --with db --after db --stopped")?;
    must(cluster, "service pause web")?;
    // Nodes without `[services]` run no command.
    must(cluster, "notify set --command true --interval 7")?;
    Ok(vec!["service list", "notify show", "volume verify grown --status"])
}

fn make(release: Release) {
    with_released_program(release, "stored", |program| {
        let mut cluster = Cluster::prepare_wired(stored::options(), |plans| {
            // The stores keep these addresses, where no node of another test is.
            plans.iter_mut().for_each(|plan| plan.listen = [127, 43, 0, 1].into());
            Ok(())
        })?;
        NODES.iter().for_each(|node| cluster.install(node, Some(program)));
        cluster.start_all()?;
        cluster.create_volume("crashed", SIZE, &["n1", "n2"])?;
        cluster.create_volume("degraded", SIZE, &["n2", "n3"])?;
        must(&cluster, &format!("volume create three --size {SIZE} --durability always --sharing shared"))?;
        must(&cluster, "volume set degraded --resync-latency 7 --peer-timeout 2500")?;
        cluster.wait_volumes_in_sync("n1", &["crashed", "degraded", "three"], SYNC_LIMIT)?;
        fill(&cluster, "three")?;
        let mut asked = if release == Release::FIRST { Vec::new() } else { use_later_features(&cluster)? };
        asked.push("status");

        cluster.stop_node("n3")?;
        fill(&cluster, "degraded")?;
        wait_for("only the dirty bitmap to know what n3 lacks", SYNC_LIMIT, || {
            let status = cluster.status_of("n2")?;
            ensure!(status.volume("degraded")?.replica("n2")?.more["intent_regions"] == 0);
            Ok(())
        })?;
        let answers = asked.into_iter().map(|line| Ok((line.to_owned(), must(&cluster, line)?)));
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
