//! Which new volumes get checksums without being asked.

use std::fs;

use anyhow::{Result, ensure};
use blkrepl_tests::disk::Tmpfs;
use blkrepl_tests::report::skipped;
use blkrepl_tests::{Cluster, ClusterOptions, with_cluster};

use super::run;

pub(super) fn has_checksums(cluster: &Cluster, volume: &str) -> Result<bool> {
    Ok(cluster.status_of("n1")?.volume(volume)?.more.get("checksums").is_some_and(|is_on| is_on == true))
}

#[test]
fn a_new_volume_has_checksums_and_a_choice_against_them_outlasts_export_and_backup() {
    let options = ClusterOptions { neighbours: false, ..ClusterOptions::sized(4 << 20).long_lease() };
    with_cluster("checksums_default", options, |cluster| {
        let must = |line: &str| run(cluster, "n1", line, 0);
        let dir = cluster.dir().display();
        must("volume create usual --size 4MiB")?;
        must("volume create bare --size 4MiB --checksums off")?;
        must("volume create bare --size 4MiB --if-missing")?;
        let exported = cluster.cli("n1", &["export"])?.ok()?.stdout;
        fs::write(format!("{dir}/all.toml"), exported + "\n[volume.filed]\nsize = \"4MiB\"\n")?;
        must(&format!("backup bare --to {dir}/backup"))?;
        must("volume delete bare --yes")?;
        must(&format!("apply {dir}/all.toml --yes"))?;
        must(&format!("restore --from {dir}/backup --as restored"))?;
        for (volume, expected) in [("usual", true), ("filed", true), ("bare", false), ("restored", false)] {
            ensure!(has_checksums(cluster, volume)? == expected, "{volume} has the wrong setting");
        }
        Ok(())
    });
}

#[test]
fn a_volume_whose_checksums_would_crowd_the_disk_gets_none_and_says_so() -> Result<()> {
    let scratch = tempfile::tempdir()?;
    let Ok(_small) =
        Tmpfs::mount(scratch.path()).inspect_err(|why| skipped("checksums_tight", &why.to_string()))
    else {
        return Ok(());
    };
    let options = ClusterOptions {
        base: Some(scratch.path().into()),
        neighbours: false,
        ..ClusterOptions::sized(1 << 20).long_lease()
    };
    with_cluster("checksums_tight", options, |cluster| {
        for (volume, size, fits) in [("small", "1GiB", true), ("large", "32GiB", false)] {
            let said = run(cluster, "n1", &format!("volume create {volume} --size {size}"), 0)?;
            ensure!(
                has_checksums(cluster, volume)? == fits && said.contains("no checksums") != fits,
                "{said}"
            );
        }
        let cluster = &*cluster;
        let create = |n| run(cluster, "n1", &format!("volume create v{n} --size 8GiB --replicas n1"), 0);
        let said = std::thread::scope(|scope| {
            let all = Vec::from_iter((0..8).map(|n| scope.spawn(move || create(n))));
            all.into_iter().map(|one| one.join().unwrap()).collect::<Result<String>>()
        })?;
        ensure!((2..8).contains(&said.matches("no checksums").count()), "at the same time: {said}");
        Ok(())
    });
    Ok(())
}
