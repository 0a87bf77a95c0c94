//! A held feature level holds every stored format, so that the released program can go on with what this one stores.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Result, ensure};
use blkrepl_tests::binary::blkrepl;
use blkrepl_tests::cluster::{SYNC_LIMIT, Setup};
use blkrepl_tests::proc::{Finished, missing, refused, run};
use blkrepl_tests::released::{Release, with_released_program};
use blkrepl_tests::report::skipped;
use blkrepl_tests::scenario::scenario;
use blkrepl_tests::wait::wait_for;
use blkrepl_tests::{Cluster, ClusterOptions};

use super::{MIB, Model, check_volume, listed};

const BACKUP: &str = "backup vol0 --to old --keep 2x1s";

#[test]
fn the_third_release_goes_on_after_its_level_was_held() {
    there_and_back(Release::THIRD);
}

#[test]
fn the_fourth_release_goes_on_after_its_level_was_held() {
    there_and_back(Release::FOURTH);
}

fn there_and_back(release: Release) {
    let name = &format!("backup_way_back_{}", release.commit);
    if let Some(reason) = missing(&["qemu-img", "qemu-nbd", "setpriv"]) {
        return skipped(name, &reason);
    }
    let options =
        ClusterOptions { setup: Setup::Joined, witness: false, ..ClusterOptions::plain(8 * MIB as u64, 1) };
    with_released_program(release, name, |program| {
        scenario(name, || Cluster::prepare(options), |cluster| hold_and_return(cluster, release, program));
        Ok(())
    });
}

fn hold_and_return(cluster: &mut Cluster, release: Release, old: &Path) -> Result<()> {
    let new = &blkrepl()?;
    let config = fs::read_to_string(cluster.node("n1")?.config)?;
    let mut model = Model::blank("vol0", 8 * MIB, 1);
    cluster.install("n1", Some(old));
    cluster.start_all()?;
    model.change(cluster, &[(0, 2 * MIB)], &[])?;
    must(cluster, old, &["volume set vol0 --checksums on --snapshot-space 16MiB", BACKUP])?;

    replace(
        cluster,
        None,
        &config.replace("[node]", &format!("[node]\nfeature_level_max = {}", release.level)),
    )?;
    must(cluster, new, &["snapshot create vol0@held"])?;
    let held = model.content.clone();
    model.change(cluster, &[(4 * MIB, MIB)], &[(0, MIB)])?;
    must(cluster, new, &[BACKUP, "volume verify vol0", "volume create other --size 1MiB --checksums on"])?;
    model.touch(cluster)?;
    must(cluster, new, &[BACKUP, "backup vol0 --to new", "backup check old"])?;
    if release == Release::THIRD {
        let file = listed(&cluster.dir().join("new"))?[0]["volumes"][0]["file"].to_string().replace('"', "");
        refused(&typed(cluster, new, "backup vol0 --to new --pin")?, &["cannot pin backups"])?;
        refused(&typed(cluster, new, &format!("backup pin new {file}"))?, &["cannot pin backups"])?;
    }

    replace(cluster, Some(old), &config)?;
    check_volume(cluster, "vol0", &model.content)?;
    check_volume(cluster, "vol0@held", &held)?;
    must(cluster, old, &["restore --from old --as one", "restore --from new --as two"])?;
    ["one", "two"].iter().try_for_each(|copy| check_volume(cluster, copy, &model.content))?;
    model.touch(cluster)?;
    must(cluster, old, &[BACKUP, "backup check old"])?;

    replace(cluster, None, &config)?;
    model.touch(cluster)?;
    must(cluster, new, &[BACKUP, "backup check old", "restore --from old --as three"])?;
    let backups = listed(&cluster.dir().join("old"))?;
    ensure!(backups.last().is_some_and(|last| last["volumes"][0]["base"].is_string()), "{backups:?}");
    check_volume(cluster, "three", &model.content)
}

fn replace(cluster: &mut Cluster, program: Option<&Path>, config: &str) -> Result<()> {
    cluster.stop_node("n1")?;
    fs::write(cluster.node("n1")?.config, config)?;
    cluster.install("n1", program);
    cluster.restart("n1")?;
    wait_for("vol0", SYNC_LIMIT, || cluster.volume_status()?.all_in_sync())
}

fn typed(cluster: &Cluster, program: &Path, line: &str) -> Result<Finished> {
    let mut command = Command::new(program);
    command.args(line.split(' ')).current_dir(cluster.dir()).env("BLKREPL_ADMIN", cluster.node("n1")?.admin);
    run(&mut command, SYNC_LIMIT)
}

fn must(cluster: &Cluster, program: &Path, lines: &[&str]) -> Result<()> {
    lines.iter().try_for_each(|line| typed(cluster, program, line)?.ok().map(drop))
}
