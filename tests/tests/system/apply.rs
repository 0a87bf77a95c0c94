//! `export` and `apply` on real clusters. The unit tests of `apply` have the mistakes that a file can have.

use std::fs;
use std::process::Command;

use anyhow::{Result, ensure};
use blkrepl_tests::binary::blkrepl;
use blkrepl_tests::cluster::{COMMAND_LIMIT, ClusterOptions, FAILOVER_LIMIT};
use blkrepl_tests::fleet::with_fleet;
use blkrepl_tests::proc::{self, Proc, refused};
use blkrepl_tests::services::{SERVICE_LIMIT, with_hosts};
use blkrepl_tests::wait::{wait_for, wait_until};
use rustix::process::Signal;
use serde_json::{Value, json};

/// As `export` prints it.
const FILE: &str = r#"# A blkrepl cluster. `blkrepl apply FILE` makes a cluster match this file.

[pool.fast]
n1.dir = "$DIR/fast1"
n2.dir = "$DIR/fast2"

[pool.slow]
n2.dir = "$DIR/slow2"

[volume.db]
size = "4MiB"
replicas = ["n1", "n2"]
storage = { n1 = "fast", n2 = "slow" }
restore_after = "30m"
durability = "always"
checksums = "on"
peer_timeout = "5s"

[volume."scratch.1"]
size = "1028KiB"
replicas = ["n1"]
pool = "fast"
checksums = "off"
sharing = "shared"

[service.db]
stopped = true
volume = "db"
start = ["db.service"]
with = ["web"]

[service.web]
stopped = true
start = ["web.service"]
after = ["db"]
with = ["db"]

[client.backup]
volumes = ["db:ro", "scratch.1"]

[notify]
webhook = "http://127.0.0.1:1/s3cret"

[accept]
no_standby = ["web"]
one_copy = ["scratch.1"]
"#;

#[test]
fn a_file_sets_up_an_empty_cluster_changes_it_and_deletes_only_with_the_flag() {
    with_fleet("apply", |fleet| {
        fleet.set_up("n1", &["init", "--name", "n1"])?.ok()?;
        fleet.serve("n1")?;
        fleet.join("n2", "n1", &[])?;
        fleet.join("n3", "n1", &["--witness"])?;
        fleet.wait_whole("n1")?;
        let file = fleet.home("cluster.toml");
        let keys = fleet.home("keys");
        let socket = fleet.home("n2/admin.sock");
        let dir = fleet.home("pools");
        ["fast1", "fast2", "slow2"].iter().try_for_each(|pool| fs::create_dir_all(dir.join(pool)))?;
        let dir = dir.to_string_lossy();
        let apply = |text: &str, flags: &str| {
            fs::write(&file, text.replace("$DIR", &dir))?;
            let line = format!("exec \"$0\" --admin \"$1\" apply - --client-dir \"$2\" {flags} <\"$3\"");
            let mut shell = Command::new("sh");
            proc::run(shell.args(["-c", &line]).arg(blkrepl()?).args([&socket, &keys, &file]), COMMAND_LIMIT)
        };
        let report = |text: &str, flags: &str| -> Result<Value> {
            Ok(serde_json::from_str(&apply(text, &format!("--json {flags}"))?.ok()?.stdout)?)
        };
        let export =
            || anyhow::Ok(fleet.ask("n2", &["export", "--secrets"])?.ok()?.stdout.replace(&*dir, "$DIR"));

        let empty = export()?;
        ensure!(report(FILE, "--dry-run")?["changes"].as_array().map(Vec::len) == Some(9));
        refused(&apply(&FILE.replace("[\"n1\"]", "[\"n9\"]"), "")?, &["line 21", "replicas", "n9"])?;
        ensure!(export()? == empty && !keys.exists(), "a dry run or a wrong file has changed something");
        let told = apply(&format!("\u{feff}{}", FILE.replace('\n', "\r\n")), "")?.ok()?.text();
        ensure!(told.contains("create volume db") && !told.contains("s3cret"), "{told}");
        ensure!(export()? == FILE, "the cluster has: {}", export()?);

        let plain = fleet.ask("n2", &["export"])?.ok()?.stdout.replace(&*dir, "$DIR");
        ensure!(plain == FILE.replace("http://127.0.0.1:1/s3cret", "(hidden)"), "{plain}");
        let odd =
            format!("{plain}\n[volume.odd]\nsize = '1MiB'\nreplicas = ['n1']\nstorage.n1 = '/dev/null'\n");
        for flags in ["--dry-run", ""] {
            refused(&apply(&odd, flags)?, &["/dev/null", "nothing was changed", "`blkrepl volume create`"])?;
        }
        let wider =
            plain.replace("replicas = [\"n1\"]", "replicas = [\"n1\", \"n2\"]\nstorage.n2 = '/dev/null'");
        refused(&apply(&wider, "--dry-run")?, &["/dev/null"])?;
        let typo = "[volume.\"scratch.1\"]\nsize = '1028KiB'\ncopies = 1\npool = 'typo'\n";
        refused(&apply(typo, "--dry-run")?, &["no pool is named 'typo'"])?;
        let again = report(&plain, "--delete")?;
        ensure!(again["changes"] == json!([]) && again["applied"] == false, "{again}");

        // What a run leaves that ends after the cluster has added the client, and before its key is written.
        let key = keys.join("backup/client-key.pem");
        fs::rename(&key, keys.join("backup/unfinished"))?;
        apply(&plain, "")?.ok()?;
        ensure!(key.exists() && report(&plain, "")?["changes"] == json!([]), "the client has no key");

        let edit = |text: &str| {
            text.replace("4MiB", "8MiB")
                .replace("peer_timeout = \"5s\"\n", "")
                .replace("\"db:ro\", \"scratch.1\"", "\"db\"")
                .replace("[notify]\n", "[notify]\ninterval = 9\n")
        };
        let moved = edit(&plain).replace("[\"n1\"]", "[\"n2\"]");
        ensure!(report(&moved, "")?["kept"] == json!(["replica of scratch.1 on n1"]));
        ensure!(export()? == edit(FILE).replace("[\"n1\"]", "[\"n1\", \"n2\"]"), "{}", export()?);
        refused(&apply(&plain, "")?, &["line 11", "volume.db.size", "shrink"])?;

        let least = "[pool.fast]\nn2.dir = \"$DIR/fast2\"\n\n[volume.\"scratch.1\"]\nsize = \"1028KiB\"\n\
                     replicas = [\"n2\"]\npool = \"fast\"\nchecksums = \"off\"\nsharing = \"shared\"\n";
        ensure!(report(least, "")?["applied"] == false);
        apply(least, "--delete")?.ok()?;
        ensure!(export()? == format!("{empty}\n{least}"), "{}", export()?);

        ["n1", "n3"].iter().try_for_each(|node| fleet.end(node, Signal::KILL))?;
        wait_for("a refusal", FAILOVER_LIMIT, || refused(&fleet.ask("n2", &["export"])?, &["out of date"]))
    });
}

#[test]
fn a_service_restarts_as_foretold_even_if_the_command_is_cut_short() {
    with_hosts("apply_services", ClusterOptions::sized(4 << 20).long_lease(), |hosts| {
        let dir = hosts.cluster.dir();
        let cluster = &*hosts.cluster;
        let file = dir.join("cluster.toml").display().to_string();
        // The stop of db lasts until the test lets it end.
        let write = |version: u8| {
            let dir = dir.display();
            let db = format!(
                "volume = 'data'\nmap = false\nstart = 'exec:echo db{version} >>{dir}/notes'\n\
                 stop = 'touch {dir}/stops; until [ -e {dir}/go ]; do sleep 0.1; done'\n\
                 [volume.data]\nsize = '1MiB'"
            );
            fs::write(
                &file,
                format!(
                    "[service.app]\nstart = 'exec:echo app >>{dir}/notes'\nafter = 'db'\n[service.db]\n{db}"
                ),
            )
        };
        let before = cluster.cli("n3", &["export"])?.ok()?.stdout;
        write(1)?;
        cluster.cli("n3", &["apply", &file])?.ok()?;

        write(2)?;
        let mut command = Command::new(blkrepl()?);
        command.arg("--admin").arg(cluster.node("n3")?.admin).args(["apply", &file]);
        let mut first = Proc::spawn("apply", &mut command, &dir.join("apply.log"))?;
        wait_until("the stop of db", SERVICE_LIMIT, || dir.join("stops").exists())?;
        first.end(Signal::KILL, COMMAND_LIMIT)?;
        let told = first.output();
        ensure!(told.contains("! restarts the service") && told.contains("starts after it: app"), "{told}");

        fs::write(dir.join("go"), "")?;
        cluster.cli("n1", &["apply", &file])?.ok()?;
        hosts.wait("app", |shown| shown["state"] == "running")?;
        let notes = fs::read_to_string(dir.join("notes"))?;
        ensure!(notes == "db1\napp\ndb2\napp\n", "{notes}");

        // A signal that can be handled waits until the services run again.
        write(3)?;
        ["go", "stops"].iter().try_for_each(|name| fs::remove_file(dir.join(name)))?;
        let mut second = Proc::spawn("apply", &mut command, &dir.join("hang-up.log"))?;
        wait_until("the stop of db", SERVICE_LIMIT, || dir.join("stops").exists())?;
        second.signal(Signal::HUP)?;
        fs::write(dir.join("go"), "")?;
        ensure!(second.wait(SERVICE_LIMIT)?.success(), "{}", second.output());
        hosts.wait("app", |shown| shown["state"] == "running")?;
        let notes = fs::read_to_string(dir.join("notes"))?;
        ensure!(notes.ends_with("db2\napp\ndb3\napp\n"), "{notes}");
        let last = cluster.cli("n1", &["apply", &file])?.ok()?.stdout;
        ensure!(last.starts_with("Nothing to change") && last.contains("service worker"), "{last}");

        fs::write(&file, &before)?;
        cluster.cli("n2", &["apply", &file, "--delete"])?.ok()?;
        let after = cluster.cli("n2", &["export"])?.ok()?.stdout;
        ensure!(after == before, "{after}");
        Ok(())
    });
}
