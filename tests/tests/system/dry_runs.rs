//! A dry run says what its command would say, whatever uses the volume.

use anyhow::{Context, Result, ensure};
use blkrepl_tests::cluster::FAILOVER_LIMIT;
use blkrepl_tests::fleet::{Fleet, with_fleet};
use blkrepl_tests::verify::connect_any;
use blkrepl_tests::wait::wait_for;
use serde_json::Value;

/// The kind of a command's refusal, or "done".
fn kind(fleet: &Fleet, line: &str) -> Result<String> {
    let done = fleet.ask("n1", &Vec::from_iter(line.split(' ').chain(["--json"])))?;
    let printed: Value = serde_json::from_str(&done.stdout).with_context(|| done.text())?;
    Ok(printed["error"]["kind"].as_str().unwrap_or("done").into())
}

fn must(fleet: &Fleet, line: &str) -> Result<()> {
    fleet.ask("n1", &Vec::from_iter(line.split(' ')))?.ok().map(drop)
}

/// Each command that has a dry run and concerns a volume, with the users that it does not tolerate. The commands
/// destroy more and more.
const COMMANDS: [(&str, &[&str]); 6] = [
    ("volume set VOLUME --snapshot-limit 64MiB", &[]),
    ("snapshot rollback VOLUME@old", &["running", "client"]),
    ("snapshot delete VOLUME@old", &[]),
    ("volume remove-replica VOLUME --on n2", &[]),
    ("volume set VOLUME --snapshot-space none", &["mirror"]),
    ("volume delete VOLUME", &["stopped", "running", "mirror", "client"]),
];

#[test]
fn each_dry_run_agrees_with_its_command_for_each_kind_of_user() {
    with_fleet("dry_runs", |fleet| {
        fleet.set_up("n1", &["init", "--name", "n1"])?.ok()?;
        fleet.serve("n1")?;
        fleet.join("n2", "n1", &[])?;
        let users = ["nobody", "stopped", "running", "mirror", "client"];
        for user in users {
            must(fleet, &format!("volume create {user} --size 4MiB --replicas n1,n2"))?;
            must(fleet, &format!("volume add-replica {user} --on n2"))?;
            must(fleet, &format!("snapshot create {user}@old"))?;
        }
        must(fleet, "service create idle --volume stopped --start exec:true --stopped")?;
        must(fleet, "service create busy --volume running --start exec:true --no-wait")?;
        let addresses = Vec::from_iter((1..=9).map(|n| format!("127.0.0.{n}:1"))).join(",");
        ensure!(
            kind(fleet, &format!("mirror create far --volumes mirror --address {addresses}"))? == "invalid"
        );
        ensure!(kind(fleet, "mirror show far")? == "not_found", "the refused mirror is left");
        must(fleet, "mirror create far --volumes mirror")?;
        let mut client = connect_any(&fleet.targets_of("client", &["n1"]), FAILOVER_LIMIT)?;
        client.write(0, &[1; 4096])?;
        let check = |user: &str| {
            COMMANDS.iter().try_for_each(|(command, in_the_way)| {
                let line = command.replace("VOLUME", user);
                let wanted = if in_the_way.contains(&user) { "in_use" } else { "done" };
                // A volume takes a moment to be served after a rollback.
                wait_for(&line, FAILOVER_LIMIT, || must(fleet, &format!("snapshot list {user}")))?;
                let found =
                    [kind(fleet, &format!("{line} --dry-run"))?, kind(fleet, &format!("{line} --yes"))?];
                ensure!(found == [wanted; 2], "{line}: {found:?}");
                Ok(())
            })
        };
        let reader = connect_any(&fleet.targets_of("nobody@old", &["n1"]), FAILOVER_LIMIT)?;
        let told = fleet.ask("n1", &["volume", "delete", "nobody", "--dry-run"])?.ok()?.stdout;
        ensure!(told.contains("would cut off its readers on "), "{told}");
        drop(reader);
        users.into_iter().try_for_each(check)?;
        for (line, yes, wanted) in [
            ("mirror switch far", " --yes", "unreachable"),
            ("node remove n1", "", "invalid"),
            ("mirror delete far", " --yes", "done"),
        ] {
            let found = [kind(fleet, &format!("{line} --dry-run"))?, kind(fleet, &format!("{line}{yes}"))?];
            ensure!(found == [wanted; 2], "{line}: {found:?}");
        }
        Ok(())
    });
}
