//! Clients with a role: what each may do, commands from another machine, heartbeats, and admission by a public key.

use std::fs;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use blkrepl_tests::binary::{blkrepl, workspace};
use blkrepl_tests::client::Link;
use blkrepl_tests::cluster::SYNC_LIMIT;
use blkrepl_tests::fleet::{Fleet, with_fleet};
use blkrepl_tests::proc::{Proc, missing, refused, run_ok};
use blkrepl_tests::remote::{Remote, add, typed};
use blkrepl_tests::report::skipped;
use blkrepl_tests::status;
use blkrepl_tests::wait::wait_for;
use rustix::process::Signal;
use serde_json::{Value, json};

const ROLES: [&str; 4] = ["viewer", "host", "provisioner", "operator"];

/// The volume db, and for each role a client of that name.
fn set_up(fleet: &mut Fleet, nodes: &[&str]) -> Result<()> {
    fleet.found_empty(nodes)?;
    wait_for("the feature level", SYNC_LIMIT, || fleet.json("n1", "volume create db --size 1MiB --blank"))?;
    ROLES.iter().try_for_each(|role| add(fleet, role, role))
}

/// The smallest value that a part of the schema allows, in which each name is `name`.
fn sample(all: &Value, part: &Value, name: &str) -> Value {
    if let Some(path) = part["$ref"].as_str() {
        let mut value = match path.trim_start_matches("#/$defs/") {
            "NodePath" => json!("n1:/none"),
            "Retention" => json!("1x1d"),
            "ServiceAction" => json!("stop"),
            "ClientRole" => json!("viewer"),
            "Deed" => json!({"made": "0".repeat(32)}),
            "PointId" => json!("0".repeat(32)),
            "JobState" => json!("running"),
            other => sample(all, &all["$defs"][other], name),
        };
        part["properties"]["op"].get("const").into_iter().for_each(|op| value["op"] = op.clone());
        return value;
    }
    let required = part["required"].as_array().into_iter().flatten().filter_map(Value::as_str);
    match part["type"].as_str() {
        _ if part["const"].is_string() => part["const"].clone(),
        Some("object") => required.map(|key| (key, sample(all, &part["properties"][key], name))).collect(),
        Some("array") => json!([name]),
        Some("integer") => json!(0),
        Some("boolean") => json!(false),
        _ => json!(name),
    }
}

#[test]
fn each_role_may_send_what_the_manual_says_and_gets_replies_that_fit_the_schema() {
    if let Some(reason) = missing(&["jsonschema"]) {
        return skipped("remote_roles", &reason);
    }
    with_fleet("remote_roles", |fleet| {
        set_up(fleet, &["n1"])?;
        fleet.json("n1", "snapshot create db@db")?;
        let read = |page| fs::read_to_string(workspace().join("docs/reference").join(page));
        let manual = read("roles.md")?;
        let schema = serde_json::from_str::<Value>(&read("admin.schema.json")?)?;
        let mut lines = Vec::new();
        let mut shapes = Vec::new();
        let mut denied = 0;
        for (column, role) in ROLES.into_iter().enumerate() {
            for part in schema["oneOf"].as_array().context("no requests")? {
                let request = sample(&schema, part, if role == "operator" { "x" } else { "db" });
                let op = request["op"].as_str().context("no op")?;
                let row = manual.lines().find(|row| row.starts_with('|') && row.contains(&format!("`{op}`")));
                let may = row
                    .and_then(|row| row.split('|').nth(column + 2))
                    .with_context(|| format!("no row has {op}"))?;
                let reply = Remote::connect(fleet, "n1", role)?.ask(request.clone())?;
                let kind = &reply["error"]["kind"];
                let what = format!("{role}: {request}: {reply}");
                ensure!(reply.is_object() && !what.contains("does not understand"), "{what}");
                ensure!((kind != "denied") == (may == " yes "), "{what}");
                if matches!(role, "host" | "provisioner") {
                    ensure!(!reply["ok"].to_string().contains("\"db\""), "it sees another's volume: {what}");
                    ensure!(
                        !request.to_string().contains("db") || !kind.is_null(),
                        "it reaches another's volume: {what}"
                    );
                }
                denied += usize::from(kind == "denied");
                let (key, shape) =
                    if kind.is_null() { ("ok", format!("reply_to_{op}")) } else { ("error", "error".into()) };
                shapes.extend([part.clone(), json!({"$ref": format!("#/$defs/{shape}")})]);
                lines.extend([request, reply[key].clone()]);
            }
        }
        let events = Remote::connect(fleet, "n1", "operator")?.must(json!({"op": "events"}))?;
        let events = events.as_array().context("no events")?;
        ensure!(events.iter().filter(|event| event["kind"] == "denied").count() == denied);
        ensure!(events.iter().any(|event| event["kind"] == "command" && event["data"]["role"] == "operator"));
        let all = fleet.home("schema.json");
        let instance = fleet.home("lines.json");
        fs::write(
            &all,
            json!({"$schema": schema["$schema"], "$defs": schema["$defs"], "prefixItems": shapes})
                .to_string(),
        )?;
        fs::write(&instance, json!(lines).to_string())?;
        run_ok("jsonschema", &["--instance".into(), instance, all], SYNC_LIMIT).map(drop)
    });
}

#[test]
fn no_field_of_a_request_gets_a_client_beyond_its_role() {
    with_fleet("remote_fields", |fleet| {
        set_up(fleet, &["n1"])?;
        for line in ["volume create own --size 1MiB", "volume grant own --to host"] {
            typed(fleet, "provisioner", line)?.ok()?;
        }
        for (role, line, words) in [
            ("operator", "service create pg --start exec:true", "no role may"),
            ("operator", "volume create new --size 1MiB --disk n1:/none", "no role may"),
            ("operator", "volume add-replica db --on n1 --overwrite", "no role may"),
            (
                "operator",
                &format!("client add more --role operator --dir {}", fleet.home("more").display()),
                "no role may",
            ),
            ("operator", "promote db --force", "operator/NODE"),
            ("provisioner", "volume create new --from db", "no volume is named"),
            ("provisioner", "volume create db --size 1MiB --if-missing", "exists; choose another name"),
            ("provisioner", "volume set own --owner none", "may not"),
            ("provisioner", "volume set db --owner provisioner", "no volume is named"),
            ("host", "volume grant own --release n1", "may not"),
            ("host", "volume grant own --off", "may not"),
        ] {
            refused(&typed(fleet, role, line)?, &[words])?;
        }
        let job = json!({"volume": "0", "is_live": true, "done_bytes": 0, "lineage": ""});
        let fill = json!({"source": "0", "what": "", "is_finished": false, "job": job});
        let mut open = Remote::connect(fleet, "n1", "provisioner")?;
        let reply = open.ask(json!({"op": "volume_create", "volume": "new", "size": 4096, "fill": fill}))?;
        ensure!(reply["error"]["kind"] == "denied", "{reply}");
        typed(fleet, "host", "volume grant own --release host")?.ok()?;
        fleet.json("n1", "volume grant own --off")?;
        let reaches = |role: &str, volume: &str| {
            let uri = format!(
                "nbds://{}/{volume}?tls-certificates={}",
                fleet.address("n1"),
                fleet.home(role).display()
            );
            Link::connect(&uri, SYNC_LIMIT).is_ok()
        };
        for (role, volume, may) in [
            ("viewer", "db", false),
            ("host", "own", false),
            ("provisioner", "db", false),
            ("provisioner", "own", true),
            ("operator", "db", true),
        ] {
            ensure!(reaches(role, volume) == may, "{role} and {volume}");
        }
        let said = fleet.typed("n1", "client remove provisioner")?.ok()?.stdout;
        ensure!(said.contains("its volumes stay, without an owner: own"), "{said}");
        ensure!(open.ask(json!({"op": "status"}))?["error"]["kind"] == "denied");
        refused(&typed(fleet, "provisioner", "status")?, &["was removed"])?;
        ensure!(fleet.json("n1", "volume show own")?["owner"].is_null());
        let file = fleet.home("without_own.toml");
        let mut setup = fleet.typed("n1", "export")?.ok()?.stdout.parse::<toml::Table>()?;
        setup["volume"].as_table_mut().context("no volumes")?.remove("own");
        fs::write(&file, setup.to_string())?;
        let spared = || {
            anyhow::Ok(
                fleet.json("n1", &format!("apply {} --delete --dry-run", file.display()))?["spared"].take(),
            )
        };
        ensure!(spared()? == json!({"own": "provisioner"}), "the volume went with its provisioner");
        fleet.json("n1", "volume set own --owner none")?;
        ensure!(spared()? == json!({}));

        // The old certificate of the same key names no end.
        let key = public_key(fleet, "operator/client-key.pem")?;
        let dir = fleet.home("short");
        fleet.json(
            "n1",
            &format!("client add operator --replace --public-key {key} --valid 1s --dir {}", dir.display()),
        )?;
        wait_for("its end", SYNC_LIMIT, || refused(&typed(fleet, "operator", "status")?, &["has expired"]))?;
        ensure!(!reaches("operator", "db"));
        fleet.json("n1", "secure --rotate --force")?;
        fs::copy(fleet.home("n1/tls/ca-cert.pem"), fleet.home("viewer/ca-cert.pem"))?;
        refused(&typed(fleet, "viewer", "status")?, &["earlier authority"])
    });
}

/// Makes a key, and returns the file of its public key.
fn public_key(fleet: &Fleet, file: &str) -> Result<String> {
    let public = fleet.home("key.pub");
    fs::write(&public, fleet.run(&["client", "key", &fleet.home(file).to_string_lossy()])?.ok()?.stdout)?;
    Ok(public.display().to_string())
}

#[test]
fn machines_are_admitted_by_their_keys_and_commands_and_heartbeats_outlive_a_node() {
    with_fleet("remote_hosts", |fleet| {
        set_up(fleet, &["n1", "n2"])?;
        let invited =
            fleet.json("n1", &format!("node add n3 --public-key {}", public_key(fleet, "n3.key")?))?;
        let token = invited["token"].as_str().context("no token")?;
        refused(&fleet.set_up("n3", &["join", token])?, &["--key"])?;
        fleet.set_up("n3", &["join", token, "--key", &fleet.home("n3.key").to_string_lossy()])?.ok()?;
        fleet.serve("n3").and_then(|()| fleet.wait_part("n3"))?;
        let key = public_key(fleet, "web/client-key.pem")?;
        let dir = fleet.home("web");
        for _twice in 0..2 {
            fleet.json(
                "n1",
                &format!("client add web --role host --public-key {key} --dir {}", dir.display()),
            )?;
        }
        typed(fleet, "operator", "volume grant db --to web")?.ok()?;
        typed(fleet, "operator/n3", "log info")?.ok()?;
        let wait_silent = |fleet: &Fleet, is_silent| {
            wait_for("the host's state", SYNC_LIMIT, || {
                let health = typed(fleet, "viewer", "health")?.stdout;
                let status = typed(fleet, "viewer", "status")?.ok()?.stdout;
                ensure!(
                    status.contains(if is_silent { "2 hosts, 2 silent" } else { "2 hosts, 1 silent: host" }),
                    "{status}"
                );
                ensure!(health.contains("host web has volume db") == is_silent, "{health}");
                Ok(())
            })
        };
        wait_silent(fleet, true)?;
        fleet.wait_whole("n1")?;
        fleet.running.get_mut("n1").context("n1")?.signal(Signal::STOP)?;
        let mut command = Command::new(blkrepl()?);
        let mut beats = Proc::spawn(
            "heartbeat",
            command.args(["client", "heartbeat", "--admin"]).arg(dir),
            &fleet.home("web.log"),
        )?;
        wait_silent(fleet, false)?;
        fleet.end("n1", Signal::KILL)?;
        wait_for("a removal", SYNC_LIMIT, || typed(fleet, "operator", "client remove web")?.ok())?;
        ensure!(
            beats.wait(SYNC_LIMIT)?.code() == Some(1) && beats.output().contains("was removed"),
            "{}",
            beats.output()
        );
        Ok(())
    });
}

#[test]
fn a_host_learns_of_the_nodes_that_join_while_its_heartbeat_runs() {
    with_fleet("heartbeat_learns", |fleet| {
        set_up(fleet, &["n1"])?;
        let wait_silent = |fleet: &Fleet, is_silent| {
            wait_for("the host's state", SYNC_LIMIT, || {
                let hosts = &fleet.status("n1")?.more["hosts"];
                ensure!(hosts[0]["silent_s"].is_u64() == is_silent, "{hosts}");
                Ok(())
            })
        };
        wait_silent(fleet, true)?;
        let mut command = Command::new(blkrepl()?);
        command.args(["client", "heartbeat", "--admin"]).arg(fleet.home("host"));
        let _beats = Proc::spawn("heartbeat", &mut command, &fleet.home("beat.log"))?;
        wait_silent(fleet, false)?;
        ["n2", "n3"].iter().try_for_each(|node| fleet.join(node, "n1", &[]))?;
        wait_for("the new nodes", SYNC_LIMIT, || {
            let known = fs::read_to_string(fleet.home("host/nodes"))?;
            ensure!(known.contains("\nn2 ") && known.contains("\nn3 "), "{known}");
            Ok(())
        })
    });
}

#[test]
fn health_is_critical_while_two_machines_send_heartbeats_with_one_certificate() {
    with_fleet("shared_certificate", |fleet| {
        set_up(fleet, &["n1", "n2"])?;
        add(fleet, "alone", "host")?;
        fleet.json("n1", "volume grant db --to host")?;
        let [folder, copy] = ["host", "copy"].map(|name| fleet.home(name).display().to_string());
        run_ok("cp", &["-a", &folder, &copy], SYNC_LIMIT)?;
        let mut senders = Vec::new();
        // One machine may run the command twice. These two begin first, so they would be noticed first.
        for admin in ["alone/n1", "alone/n2", "host/n1", "copy/n2"] {
            let mut command = Command::new(blkrepl()?);
            command.args(["client", "heartbeat", "--admin"]).arg(fleet.home(admin));
            let log = fleet.home(&format!("beat{}.log", senders.len()));
            senders.push(Proc::spawn("heartbeat", &mut command, &log)?);
        }
        for node in ["n1", "n2"] {
            let said = wait_for("the finding", SYNC_LIMIT, || {
                let said = fleet.typed(node, "health")?.stdout;
                ensure!(said.starts_with("CRITICAL") && said.contains("host (from 127."), "{said}");
                Ok(said)
            })?;
            ensure!(!said.contains("alone"), "{said}");
        }
        Ok(())
    });
}

#[test]
fn health_warns_before_the_certificate_of_a_host_ends() {
    with_fleet("ending_certificate", |fleet| {
        set_up(fleet, &["n1"])?;
        for (days, warns) in [(13, true), (15, false)] {
            let dir = fleet.home(&format!("host{days}"));
            fleet
                .json("n1", &format!("client add host --replace --valid {days}d --dir {}", dir.display()))?;
            let said = fleet.typed("n1", "health")?.stdout;
            ensure!(said.contains("the certificate of host ends soon") == warns, "{said}");
        }
        Ok(())
    });
}

#[test]
fn a_viewer_that_may_not_read_does_not_wait_for_another_primary() {
    with_fleet("viewer_sends", |fleet| {
        set_up(fleet, &["n1"])?;
        fleet.json("n1", "snapshot create db@a")?;
        refused(&typed(fleet, "viewer", "snapshot send db@a")?, &["cannot read db@a", "may use no volume"])
    });
}

#[test]
fn a_remote_operator_removes_the_node_that_its_folder_names_first() {
    with_fleet("remote_remove", |fleet| {
        fleet.found_empty(&["n1", "n2", "n3"])?;
        wait_for("the feature level", SYNC_LIMIT, || add(fleet, "operator", "operator"))?;
        let status: Value = serde_json::from_str(&typed(fleet, "operator", "status --json")?.ok()?.stdout)?;
        let first = status["asked"].as_str().context("no node was asked")?;
        let said = typed(fleet, "operator", &format!("node remove {first}"))?.ok()?.stdout;
        ensure!(said.contains(&format!("{first} is no longer part of the cluster")), "{said}");
        Ok(())
    });
}

#[test]
fn a_remote_apply_is_denied_at_once_or_may_even_lower_its_own_role() {
    with_fleet("remote_apply", |fleet| {
        set_up(fleet, &["n1"])?;
        let file = fleet.home("cluster.toml");
        let apply = |flag: &str| typed(fleet, "operator", &format!("apply {} {flag}", file.display()));
        let allowed = "[client.operator]\nrole = 'viewer'\n[volume.db]\nsize = '2MiB'\n";
        fs::write(
            &file,
            format!("{allowed}[service.db]\nvolume = 'db'\nstart = 'exec:true'\nstopped = true"),
        )?;
        ["--dry-run", "--yes"]
            .iter()
            .try_for_each(|flag| refused(&apply(flag)?, &["service db", "on a node"]))?;
        ensure!(fleet.json("n1", "volume show db")?["size"] == 1 << 20);
        fs::write(&file, allowed)?;
        apply("--yes")?.ok()?;
        ensure!(fleet.json("n1", "volume show db")?["size"] == 2 << 20);
        refused(&typed(fleet, "operator", "volume resize db --size 3MiB")?, &["role viewer"])?;
        let raise = json!({"op": "client_set", "client": "host", "role": "provisioner"});
        let refusal =
            status::ask::<Value>(&fleet.home("n1/admin.sock"), &raise).err().context("it is raised")?;
        ensure!(format!("{refusal:#}").contains("further rights"), "{refusal:#}");
        Ok(())
    });
}
