//! The commands of docs/how-to/backup-s3.md, with rclone and moto's S3 server on loopback.

use blkrepl_tests::binary::workspace;
use blkrepl_tests::claims::free_ports;

use super::*;

const NAME: &str = "backup_s3";

#[test]
fn the_encrypted_copy_restores_and_outlives_a_ruined_original() {
    if let Some(reason) = missing(&["rclone", "moto_server"]) {
        return skipped(NAME, &reason);
    }
    with_backups(NAME, ClusterOptions::sized(MIB as u64), |cluster, top| {
        let [port] = free_ports::<1>()?;
        let mut server = Command::new("moto_server");
        let _server =
            Proc::spawn("moto", server.args(["-H", "127.0.0.1", "-p", &port.to_string()]), &top.join("log"))?;
        wait_for("the S3 server", SYNC_LIMIT, || Ok(std::net::TcpStream::connect(("127.0.0.1", port))?))?;
        let page = fs::read_to_string(workspace().join("docs/how-to/backup-s3.md"))?;
        let page = page
            .replace("https://s3.example.org", &format!("http://127.0.0.1:{port}"))
            .replace("/mnt/backup", ".");
        let blocks =
            Vec::from_iter(page.split("```sh\n").skip(1).filter_map(|rest| rest.split("```").next()));
        let [set_up, upload, download] = blocks[..] else { anyhow::bail!("the page has other blocks") };
        let environment = "export RCLONE_CONFIG=rclone.conf no_proxy='*' NO_PROXY='*'; unset AWS_CA_BUNDLE";
        let script = |script: &str| shell(cluster, "n1", top, &format!("{environment}\n{script}"));
        script(set_up)?.ok()?;

        cluster.must(&format!("volume create db --size {MIB}"))?;
        let dir = &top.join("db");
        let mut model = Model::blank("db", MIB, 1);
        for flags in ["", " --full --keep 1x1s --yes", ""] {
            model.change(cluster, &[(0, 4 * BLOCK)], &[])?;
            json(command(cluster, "n1", dir, &format!("backup db --to DIR{flags}")))?;
            script(upload)?.ok()?;
        }
        let stored =
            script("rclone lsf -R s3:shop-backups; rclone cat s3:shop-backups | tr -cd a-z0-9")?.ok()?.stdout;
        ensure!(
            stored.len() > 1000 && !stored.contains("qcow2") && !stored.contains("manifest"),
            "it is not encrypted"
        );
        ensure!(
            script("rclone lsf -R vault:removed")?.ok()?.stdout.contains("qcow2"),
            "a pruned file is gone at once"
        );
        spoil(&dir.join(file_of(&listed(dir)?[1])), &model.content)?;
        ensure!(script(upload)?.code() != 0, "a damaged directory was uploaded");
        fs::remove_dir_all(dir).and_then(|()| fs::create_dir(dir))?;
        ensure!(script(upload)?.code() != 0, "an empty directory was uploaded");

        wait_for("the deletion", SYNC_LIMIT, || cluster.must("volume delete db"))?;
        script(download)?.ok()?;
        check_volume(cluster, "db", &model.content)
    });
}
