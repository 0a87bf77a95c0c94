//! Services on three hosts in network namespaces: what operators do to them, and how they fail [R28].

mod agents;
mod database;
mod freezing;
mod whole_cluster;

use std::fs;
use std::time::Duration;

use anyhow::{Result, ensure};
use blkrepl_cluster::service::GRACE;
use blkrepl_tests::cluster::{COMMAND_LIMIT, ClusterOptions};
use blkrepl_tests::proc::{self, refused};
use blkrepl_tests::services::{HTTP_PORT, Hosts, SERVICE_LIMIT, with_hosts};
use blkrepl_tests::wait::{wait_for, wait_until};

const LEASE: Duration = Duration::from_secs(15);
/// A daemon that notes its start and its orderly stop, with a child that has left its session.
const NOTING: &str = r#"
start = '''daemon:
    cd $DIR; me=$BLKREPL_SERVICE@$BLKREPL_NODE
    exec 9>$BLKREPL_SERVICE.lock; flock -n 9 || echo twice >>notes
    trap 'echo -$me >>notes; exit' TERM
    echo +$me >>notes; echo $$ >$BLKREPL_SERVICE.pid
    setsid sleep 600 & while sleep 0.1 || :; do :; done'''
check = { exec = "cd $DIR; kill -0 $(cat $BLKREPL_SERVICE.pid) && ! cat sick 2>&-", every = "200ms", timeout = 30 }
"#;

/// The long lease keeps a busy machine from moving anything by itself.
fn with_calm_hosts(name: &str, body: impl FnOnce(&mut Hosts<'_>) -> Result<()>) {
    with_hosts(name, ClusterOptions::sized(16 << 20), |hosts| {
        hosts.cluster.set_lease(LEASE)?;
        body(hosts)
    });
}

/// Waits until exactly these starts and stops have happened since the last call.
fn noted(hosts: &Hosts<'_>, wanted: &str) -> Result<()> {
    let file = hosts.cluster.dir().join("notes");
    wait_for(wanted, SERVICE_LIMIT, || {
        let notes = fs::read_to_string(&file)?.trim().replace('\n', " ");
        ensure!(notes == wanted, "the notes are: {notes}");
        Ok(())
    })?;
    Ok(fs::write(file, "")?)
}

fn get(hosts: &Hosts<'_>, host: u8, path: &str) -> Result<String> {
    hosts.sh(
        "n3",
        &format!("curl -s --noproxy '*' -w '%{{http_code}}' http://10.83.0.{host}:{HTTP_PORT}{path}"),
    )
}

#[test]
fn commands_on_volumes_and_nodes_mind_the_services() {
    with_calm_hosts("services_minded", |hosts| {
        hosts.create("db", "volume = 'vol0'\nmap = false\nstart = 'exec:true'\n")?.ok()?;
        hosts.must("create pinned --start exec:true --on n1")?;
        hosts.must("move db --to n1")?;
        hosts.wait_on("pinned", "n1")?;
        refused(&hosts.cluster.cli("n3", &["node", "remove", "n1"])?, &["take over pinned"])?;
        let volumes = hosts.cluster.status_of("n3")?.volumes;
        ensure!(volumes.iter().all(|volume| volume.replicas.len() == 2), "copies are gone: {volumes:?}");
        let moved = hosts.cluster.cli("n3", &["move", "vol0", "--to", "n2"])?.ok()?.stdout;
        ensure!(moved.contains("db stays on n1") && moved.contains("service move db --to n2"), "{moved}");
        let back = hosts.cluster.cli("n3", &["move", "vol0", "--to", "n1"])?.ok()?.stdout;
        ensure!(!back.contains("Service"), "{back}");
        Ok(())
    });
}

#[test]
fn a_description_is_changed_in_parts_and_printed_as_a_file() {
    with_calm_hosts("services_set", |hosts| {
        hosts.create("db", NOTING)?.ok()?;
        let mut wanted = hosts.show("db")?["spec"].clone();
        hosts.must("set db --stop-timeout 2m --restarts 1")?;
        wanted["stop_timeout_ms"] = 120_000.into();
        wanted["restarts"] = 1.into();
        ensure!(hosts.show("db")?["spec"] == wanted, "{}", hosts.show("db")?);
        refused(&hosts.service("set db")?, &["at least one"])?;
        refused(&hosts.service("set db --check true")?, &["stop"])?;
        hosts.create("twin", &hosts.service("show db --toml")?.ok()?.stdout)?.ok()?;
        ensure!(hosts.show("twin")?["spec"] == wanted, "{}", hosts.show("twin")?);

        hosts.must("move db --to n2")?;
        let node = hosts.cluster.cli("n3", &["node", "show", "n2"])?.ok()?.stdout;
        for first in ["n2 ", "vol0 ", "wal ", "db "] {
            ensure!(node.lines().any(|line| line.starts_with(first)), "no line for {first}: {node}");
        }
        refused(&hosts.cluster.cli("n3", &["node", "show", "n9"])?, &["n9", "n1, n2, n3"])
    });
}

#[test]
fn a_drain_reports_a_service_that_it_had_to_kill() {
    with_calm_hosts("services_forced_drain", |hosts| {
        let start = "daemon:trap '' TERM; touch $DIR/$BLKREPL_NODE.deaf; while sleep 0.1 || :; do :; done";
        hosts.create("deaf", &format!("start = \"{start}\"\nstop_timeout = 1"))?.ok()?;
        hosts.service("move deaf --to n1")?;
        hosts.wait_on("deaf", "n1")?;
        wait_for("the trap", SERVICE_LIMIT, || Ok(fs::metadata(hosts.cluster.dir().join("n1.deaf"))?))?;
        let drained = hosts.cluster.cli("n3", &["node", "drain", "n1"])?.ok()?.stdout;
        ensure!(drained.contains("service deaf on n1 was ended by force"), "{drained}");
        Ok(())
    });
}

#[test]
fn a_group_moves_in_order_and_never_back() {
    with_calm_hosts("services_group", |hosts| {
        hosts.create("db", NOTING)?.ok()?;
        hosts.create("web", &format!("after = 'db'\nwith = 'db'{NOTING}"))?.ok()?;
        noted(hosts, "+db@n1 +web@n1")?;
        hosts.must("move web --to n2")?;
        noted(hosts, "-web@n1 -db@n1 +db@n2 +web@n2")?;
        for (host, path, code) in
            [(2, "/db/here", "200"), (1, "/db/here", "503"), (1, "", "200"), (1, "/x", "404")]
        {
            wait_for(path, SERVICE_LIMIT, || {
                let answer = get(hosts, host, &format!("/services{path}"))?;
                ensure!(answer.ends_with(code) && !answer.contains("flock"), "{answer}");
                ensure!(code == "404" || answer.contains("moved to n2 by an operator"), "{answer}");
                Ok(())
            })?;
        }
        hosts.cluster.cli("n3", &["node", "drain", "n2"])?.ok()?;
        noted(hosts, "-web@n2 -db@n2 +db@n1 +web@n1")?;
        refused(&hosts.cluster.cli("n3", &["node", "drain", "n1"])?, &["undrain n2 first"])?;
        refused(&hosts.cluster.cli("n3", &["node", "drain", "n1", "--force"])?, &["take over db, web"])?;
        for node in ["n1", "n2"] {
            hosts.cluster.cli("n3", &["node", "undrain", node])?.ok()?;
        }
        hosts.cluster.stop_node("n1")?;
        noted(hosts, "-web@n1 -db@n1 +db@n2 +web@n2")?;
        refused(&hosts.service("move db --to n1")?, &["n1"])?;
        hosts.cluster.restart("n1")?;
        hosts.cluster.wait_in_sync(SERVICE_LIMIT)?;
        hosts.must("stop db")?;
        noted(hosts, "-web@n2 -db@n2")?;
        let status = hosts.cluster.cli("n3", &["status"])?.ok()?.stdout;
        ensure!(status.contains("web: service db has to run first"), "{status}");
        hosts.must("start db")?;
        noted(hosts, "+db@n2 +web@n2")?;
        hosts.must("restart db")?;
        noted(hosts, "-web@n2 -db@n2 +db@n2 +web@n2")?;

        hosts.create("pinned", &format!("nodes = 'n2'{NOTING}"))?.ok()?;
        hosts.must("stop db")?;
        noted(hosts, "+pinned@n2 -web@n2 -db@n2")?;
        hosts.cluster.cli("n3", &["node", "replace", "n2", "--by", "n1"])?.ok()?;
        noted(hosts, "-pinned@n2 +pinned@n1")?;
        ensure!(hosts.show("pinned")?["spec"]["nodes"] == serde_json::json!(["n1"]), "n2 is still named");
        hosts.cluster.wait_gone("n2")
    });
}

#[test]
fn a_service_outlives_its_node_but_not_its_supervisor_or_its_check() {
    with_calm_hosts("services_failures", |hosts| {
        hosts.create("job", &format!("restarts = 1{NOTING}"))?.ok()?;
        noted(hosts, "+job@n1")?;
        hosts.cluster.kill("n1")?;
        hosts.cluster.restart("n1")?;
        hosts.cluster.wait_in_sync(SERVICE_LIMIT)?;
        // Longer than the service lease of the incarnation that was killed.
        std::thread::sleep(LEASE + GRACE);
        ensure!(hosts.wait_on("job", "n1")?["history"][0].is_null(), "it was restarted");
        hosts.kill_supervisor("n1")?;
        noted(hosts, "+job@n1")?;
        hosts.wait("job", |job| {
            job["state"] == "running" && job["history"][0]["reason"] == "its supervisor died"
        })?;

        hosts.must("pause job")?;
        let orders = hosts.run_dir("n1").join("services");
        let sick = hosts.cluster.dir().join("sick");
        wait_for("the pause", SERVICE_LIMIT, || {
            hosts.sh("n1", &format!("grep -r 'paused\":true' {}", orders.display()))
        })?;
        fs::write(&sick, "too many clients")?;
        std::thread::sleep(Duration::from_secs(2));
        refused(&hosts.service("stop job")?, &["is paused"])?;
        ensure!(hosts.show("job")?["state"] == "running", "it was checked");
        hosts.must("resume job")?;
        noted(hosts, "-job@n1 +job@n2")?;
        fs::remove_file(sick)?;
        let job = hosts.wait_on("job", "n2")?;
        ensure!(job["history"][0]["reason"].to_string().contains("too many clients"), "{job}");
        let public = get(hosts, 2, "/services/job")?;
        ensure!(public.contains("history") && !public.contains("too many clients"), "{public}");
        ensure!(job["failures"] == serde_json::json!([{"node": "n1", "count": 2, "barred": true}]), "{job}");
        refused(&hosts.service("move job --to n1")?, &["service reset job"])?;
        hosts.must("reset job")?;
        hosts.must("move job --to n1")?;
        noted(hosts, "-job@n2 +job@n1")?;
        // All nodes at once: it still stops in order.
        hosts.cluster.stop()?;
        noted(hosts, "-job@n1")
    });
}

#[test]
fn addresses_are_announced_and_what_cannot_start_says_why() {
    with_calm_hosts("services_parts", |hosts| {
        let has_ipv6 = hosts.sh("n3", "ip address add fd83::3/64 dev eth0 nodad").is_ok();
        let addresses = &["10.83.0.100", "fd83::100"][..1 + usize::from(has_ipv6)];
        let check = format!("check.http = 'http://10.83.0.1:{HTTP_PORT}/services'");
        hosts.create("front", &format!("address = {addresses:?}\ninterface = 'eth0'\n{check}"))?.ok()?;
        for address in addresses {
            hosts.sh(
                "n3",
                &format!("ip neigh replace {address} dev eth0 lladdr 02:00:00:00:00:01 nud stale"),
            )?;
        }
        hosts.must("move front --to n2")?;
        for address in addresses {
            // n3 sends nothing to it, so only an announcement can tell.
            let learnt = format!("ip neigh show {address} | grep 02:00:00:00:00:02");
            wait_for(&format!("the announcement of {address}"), SERVICE_LIMIT, || hosts.sh("n3", &learnt))?;
            ensure!(!hosts.sh("n1", "ip address")?.contains(address), "n1 still has {address}");
        }
        refused(&hosts.create("taken", "address = '10.83.0.2/24'")?, &["is the address of n2"])?;
        hosts.sh("n1", "ip address add 10.83.0.61/24 dev eth0")?;
        hosts.sh("n3", "ip address add 10.83.0.63/24 dev eth0")?;
        for (name, toml, words) in [
            ("own", "address = '10.83.0.61/24'", "has 10.83.0.61/24 already"),
            ("foreign", "address = '10.83.0.63/24'", "another machine, 02:00:00:00:00:03, has"),
            ("typo", "start = 'exec:/no/such/program'", "not found"),
            ("slow", "start = 'exec:sleep 600'\nstart_timeout = 1", "step 1 (sleep): not done within 1s"),
            ("deaf", "start = 'exec:true'\nstart_timeout = 3\ncheck.tcp = '127.0.0.1:9'", "refused"),
        ] {
            refused(&hosts.create(name, &format!("nodes = 'n1'\nrestarts = 0\n{toml}"))?, &[words])?;
            hosts.wait(name, |shown| shown["state"] == "failed")?;
            hosts.must(&format!("stop {name}"))?;
        }
        ensure!(hosts.sh("n1", "ip address")?.contains("10.83.0.61/24"), "n1 has lost its own address");
        hosts.create("narrow", "address = '10.83.0.5/28'\ninterface = 'eth0'\nnodes = 'n1'")?.ok()?;
        let route = hosts.sh("n1", "ip route get 10.83.0.2")?;
        ensure!(route.contains("src 10.83.0.1 "), "the node speaks from a service's address: {route}");
        hosts.must("stop narrow")?;
        refused(&hosts.service("move front --to n3")?, &["n3 runs no services"])?;
        for (words, kind) in
            [("stop x", "not_found"), ("create front --volume vol0", "exists"), ("create x", "invalid")]
        {
            ensure!(
                hosts.service(&format!("{words} --json"))?.stdout.contains(kind),
                "{words} is not {kind}"
            );
        }

        let stubborn =
            "start = '''exec:trap '' TERM; sleep 600 & echo $! >$DIR/pid'''\nstop = 'echo bye >$DIR/notes'";
        hosts.create("stubborn", &format!("{stubborn}\nstop_timeout = 3"))?.ok()?;
        let pid = fs::read_to_string(hosts.cluster.dir().join("pid"))?.trim().parse()?;
        ensure!(proc::pid_runs(pid, "sleep"), "it does not run");
        refused(&hosts.service("stop stubborn")?, &["stopped, but by force", "was killed"])?;
        noted(hosts, "bye")?;
        wait_until("the end of what ignores SIGTERM", COMMAND_LIMIT, || !proc::pid_runs(pid, "sleep"))
    });
}

#[test]
fn a_service_leaves_a_node_without_carrier_and_one_whose_run_is_full() {
    with_hosts("services_believed", ClusterOptions::sized(16 << 20), |hosts| {
        hosts.cluster.set_lease(Duration::from_secs(4))?;
        for node in ["n1", "n2"] {
            hosts.sh(node, "ip link add front up type veth peer name switch && ip link set switch up")?;
        }
        hosts.create("web", "address = '10.84.0.100/24'\ninterface = 'front'\nrestarts = 0")?.ok()?;
        hosts.must("move web --to n1")?;
        hosts.sh("n1", "ip link set switch down")?;
        let moved = hosts.wait_on("web", "n2")?;
        ensure!(moved["history"][0]["reason"].to_string().contains("no carrier"), "{moved}");

        // Without an `interface`, the default route would take the address to the wrong network.
        hosts.sh("n1", "ip address add 10.85.0.1/24 dev front && ip link set front down")?;
        hosts.sh("n1", "ip route replace default via 10.83.0.3")?;
        let lost = hosts.create("lost", "address = '10.85.0.100/24'\nnodes = 'n1'\nrestarts = 0")?;
        refused(&lost, &["front, which is on the network of 10.85.0.100/24, is down"])?;

        hosts.create("job", NOTING)?.ok()?;
        hosts.must("move job --to n1")?;
        // The node lives on, and can write no orders any more.
        let in_the_way = format!("cd {}/services/* && mkdir orders.json.new", hosts.run_dir("n1").display());
        wait_for("a moment between two orders", SERVICE_LIMIT, || hosts.sh("n1", &in_the_way))?;
        let moved = hosts.wait_on("job", "n2")?;
        ensure!(moved["history"][0]["reason"].to_string().contains("is /run full?"), "{moved}");
        ensure!(get(hosts, 1, "/services/job/here")?.ends_with("503"), "n1 says that it runs the service");
        ensure!(!fs::read_to_string(hosts.cluster.dir().join("notes"))?.contains("twice"), "it ran twice");
        Ok(())
    });
}

#[test]
fn a_long_start_gets_more_time_and_a_node_without_its_watchdog_takes_nothing() {
    with_calm_hosts("services_long_start", |hosts| {
        let dir = hosts.cluster.dir().to_owned();
        let start = "exec:until [ -e $DIR/done ]; do sleep 0.1; done";
        let describe = |seconds: u32| {
            let text = format!("nodes = 'n2'\nstart = '{start}'\nstart_timeout = {seconds}");
            fs::write(dir.join("slow.toml"), text.replace("$DIR", &dir.to_string_lossy()))
        };
        describe(5)?;
        hosts.must(&format!("create slow --no-wait --file {}/slow.toml", dir.display()))?;
        hosts.wait("slow", |shown| shown["state"] == "starting")?;
        hosts.must("pause slow")?;
        std::thread::sleep(Duration::from_secs(6));
        describe(600)?;
        hosts.must(&format!("update slow --file {}/slow.toml", dir.display()))?;
        hosts.must("resume slow")?;
        let (done, waited) = std::thread::scope(|scope| {
            let done = scope.spawn(|| {
                std::thread::sleep(Duration::from_secs(6));
                fs::write(dir.join("done"), "")
            });
            let waited = hosts.service("start slow");
            (done.join().expect("it only writes a file"), waited)
        });
        done?;
        let waited = waited?.ok()?;
        ensure!(waited.stderr.contains("service slow is starting on n2"), "{}", waited.text());
        let shown = hosts.wait_on("slow", "n2")?;
        ensure!(shown["history"][0].is_null(), "its start was begun again: {shown}");

        hosts.cluster.stop_node("n1")?;
        let config = hosts.cluster.node("n1")?.config;
        let off = "off: a hung node may run a service twice";
        fs::write(&config, fs::read_to_string(&config)?.replace(off, "/dev/watchdog99"))?;
        hosts.cluster.restart("n1")?;
        wait_for("the event", SERVICE_LIMIT, || {
            let events = serde_json::to_string(&hosts.cluster.events("n1")?)?;
            ensure!(events.contains("takes no service") && events.contains("modprobe softdog"), "{events}");
            refused(&hosts.service("move worker --to n1")?, &["n1 runs no services"])
        })
    });
}
