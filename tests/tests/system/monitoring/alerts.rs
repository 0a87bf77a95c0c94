//! Each thing that an alert is for is broken and mended, and the alert fires and ends.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::Write;
use std::net::{SocketAddr, TcpStream};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use blkrepl_tests::client::Request;
use blkrepl_tests::cluster::scratch_dir;
use blkrepl_tests::disk::{self, Device, Sickness};
use blkrepl_tests::proc::{self, run_ok};
use blkrepl_tests::report::{skipped, step};
use blkrepl_tests::verify::connect_any;
use blkrepl_tests::wait::wait_for;
use blkrepl_tests::{Cluster, scenario};

use super::prometheus::Prometheus;
use super::{LIMIT, SIZE, calm, dashboard, get, metrics, must, record_backup, start_with_http, use_volume};

const NAME: &str = "monitoring_alerts";

/// Follows the alerts. One is proven when it was quiet, has fired, and is quiet again.
struct Watch {
    prometheus: Prometheus,
    fired: BTreeSet<String>,
    proven: BTreeSet<String>,
}

impl Watch {
    /// Waits until an alert fires with this next command, and does `meanwhile` again and again.
    fn fires_with(
        &mut self,
        alert: &str,
        next: &str,
        mut meanwhile: impl FnMut() -> Result<()>,
    ) -> Result<()> {
        let name = format!("Blkrepl{alert}");
        wait_for(&name, LIMIT, || {
            meanwhile()?;
            let rules = self.prometheus.rules()?;
            let rule = rules.iter().find(|rule| rule["name"] == name).context("there is no such rule")?;
            let mut texts =
                rule["alerts"].as_array().into_iter().flatten().map(|alert| &alert["annotations"]);
            let end = format!(": blkrepl {next}");
            let told =
                texts.find(|texts| texts["description"].as_str().is_some_and(|text| text.ends_with(&end)));
            let told = told.with_context(|| format!("it does not fire with {end:?}: {rule}"))?.to_string();
            // What a wrong template or a missing label leaves.
            ensure!(!["<", "  ", " ."].iter().any(|hole| told.contains(hole)), "a text has a hole: {told}");
            Ok(())
        })?;
        step(NAME, &format!("{name} fires"));
        self.fired.insert(name);
        Ok(())
    }

    fn fires(&mut self, alert: &str, next: &str) -> Result<()> {
        self.fires_with(alert, next, || Ok(()))
    }

    /// Waits until all three nodes are scraped and no alert fires.
    fn quiet_with(&mut self, mut meanwhile: impl FnMut() -> Result<()>) -> Result<()> {
        wait_for("no alert", LIMIT, || {
            meanwhile()?;
            ensure!(self.prometheus.query("blkrepl_node_info")?.len() == 3, "a node is not scraped");
            for rule in self.prometheus.rules()? {
                ensure!(rule["health"] == "ok" && rule["state"] == "inactive", "{rule}");
            }
            Ok(())
        })?;
        self.proven.append(&mut self.fired);
        Ok(())
    }

    fn quiet(&mut self) -> Result<()> {
        self.quiet_with(|| Ok(()))
    }
}

/// A file system on a disk that can be made slow.
struct SlowDir {
    at: PathBuf,
    device: Device,
}

impl SlowDir {
    fn new(dir: &Path) -> Result<Self> {
        let slow = Self { at: dir.join("n3"), device: Device::new(dir, "store", 64 << 20, 1)? };
        let device = slow.device.path().display().to_string();
        let at = slow.at.display().to_string();
        run_ok(
            "mkfs.ext4",
            &["-q", "-O", "^has_journal", "-E", "lazy_itable_init=0,nodiscard", &device],
            LIMIT,
        )?;
        run_ok("mount", &["-o", "X-mount.mkdir", &device, &at], LIMIT)?;
        Ok(slow)
    }
}

impl Drop for SlowDir {
    fn drop(&mut self) {
        self.device.disk().set(Sickness::default());
        let _never_mounted = run_ok("umount", &["-l".as_ref(), self.at.as_os_str()], LIMIT);
    }
}

#[test]
fn every_alert_fires_and_ends_and_the_dashboard_has_data() -> Result<()> {
    if let Some(reason) = proc::missing(&["prometheus", "promtool"]).or_else(disk::unavailable) {
        skipped(NAME, &reason);
        return Ok(());
    }
    let scratch = scratch_dir()?;
    let data = Device::new(scratch.path(), "data", SIZE, 1)?;
    let store = SlowDir::new(scratch.path())?;
    let make = || {
        Cluster::prepare_wired(calm(), |plans| {
            plans[0].data_path = Some(data.path());
            plans[2].dir.clone_from(&store.at);
            Ok(())
        })
    };
    scenario(NAME, make, |cluster| {
        let nodes = start_with_http(cluster)?;
        let prometheus = Prometheus::start(cluster.dir(), &nodes)?;
        let watch = &mut Watch { prometheus, fired: BTreeSet::new(), proven: BTreeSet::new() };
        cluster.secure()?;
        must(cluster, "n1", "volume set vol0 --peer-timeout 10000")?;
        serve_on_n1(cluster)?;
        watch.quiet()?;
        nodes_die(cluster, watch)?;
        a_disk_fails_and_hangs(cluster, watch, &data)?;
        copies_differ(cluster, watch)?;
        a_control_store_is_slow(cluster, watch, &store.device)?;
        a_service_waits_and_a_certificate_ends(cluster, watch, &nodes)?;
        a_demoted_volume_is_no_alarm(cluster, watch)?;
        let rules = watch.prometheus.rules()?;
        let unproven =
            rules.iter().filter_map(|rule| rule["name"].as_str()).filter(|n| !watch.proven.contains(*n));
        let unproven: Vec<&str> = unproven.collect();
        ensure!(unproven.is_empty(), "nothing is broken here for {unproven:?}");
        Ok(())
    });
    Ok(())
}

fn serve_on_n1(cluster: &Cluster) -> Result<()> {
    wait_for("n1 to serve", LIMIT, || {
        if cluster.wait_in_sync(LIMIT)?.primary.as_deref() != Some("n1") {
            cluster.cli("n1", &["move", "vol0", "--to", "n1"])?.ok()?;
        }
        use_volume(cluster)
    })
}

fn nodes_die(cluster: &mut Cluster, watch: &mut Watch) -> Result<()> {
    cluster.kill("n1")?;
    watch.fires("Failover", "events")?;
    watch.fires("NodeDown", "status")?;
    watch.fires("Finding", "health")?;
    watch.fires("VolumeDegraded", "why vol0")?;
    wait_for("writes without n1", LIMIT, || use_volume(cluster))?;
    watch.prometheus.wait(r#"blkrepl_peer_lag_bytes{node="n2", peer="n1"} >= 8 * 4096"#)?;
    cluster.kill("n3")?;
    watch.fires("NoLease", "status")?;
    watch.fires("VolumeNotServed", "why vol0")?;
    cluster.start_all()?;
    watch.quiet()
}

fn a_disk_fails_and_hangs(cluster: &Cluster, watch: &mut Watch, data: &Device) -> Result<()> {
    serve_on_n1(cluster)?;
    let mut link = connect_any(&cluster.targets()?, LIMIT)?;
    watch.prometheus.wait(r#"blkrepl_volume_serving{node="n1",volume="vol0"} == 1"#)?;
    watch.prometheus.wait(r#"blkrepl_failovers_total{node="n1"} == 0"#).context("a move is no failover")?;
    let sick = data.sicken(Sickness { reads: true, ..Sickness::default() });
    ensure!(link.read(0, 4096)? == [7; 4096], "n2 supplies the block");
    drop(sick);
    watch.fires("DiskErrors", "volume verify vol0")?;
    let sick = data.sicken(Sickness { hung: true, ..Sickness::default() });
    link.submit(&Request::Write { offset: 0, data: vec![7; 4096], fua: false })?;
    watch.fires("RequestsHeld", "why vol0")?;
    must(cluster, "n2", "volume set vol0 --disk-timeout 2000")?;
    watch.fires("ReplicaUnhealthy", "why vol0 n1")?;
    drop((sick, link));
    must(cluster, "n2", "volume set vol0 --disk-timeout 30000")?;
    watch.quiet()
}

fn copies_differ(cluster: &Cluster, watch: &mut Watch) -> Result<()> {
    cluster.wait_in_sync(LIMIT)?;
    let copy = File::options().write(true).open(cluster.node("n2")?.data.context("no data file")?)?;
    copy.write_all_at(b"rot", SIZE - 4096)?;
    copy.sync_all()?;
    cluster.cli("n1", &["volume", "verify", "vol0"])?;
    watch.fires("CopiesDiffer", "volume verify vol0 --status")?;
    for asked in [&["check"][..], &["check", "vol0"]] {
        let line = cluster.cli("n3", asked)?.stdout;
        ensure!(line.contains("copies differ") && !line.contains("OK"), "{line}");
    }
    must(cluster, "n1", "volume verify vol0 --repair")?;
    watch.quiet()
}

fn a_control_store_is_slow(cluster: &Cluster, watch: &mut Watch, store: &Device) -> Result<()> {
    // A store is timed only when it is written to.
    let mut latency = 100;
    let mut write = || {
        latency += 1;
        std::thread::sleep(Duration::from_millis(200));
        must(cluster, "n3", &format!("volume set vol0 --resync-latency {latency}"))
    };
    let sick = store.sicken(Sickness { delay: Duration::from_millis(60), ..Sickness::default() });
    watch.fires_with("ControlStoreSlow", "doctor", &mut write)?;
    drop(sick);
    watch.quiet_with(write)
}

fn a_service_waits_and_a_certificate_ends(
    cluster: &Cluster,
    watch: &mut Watch,
    nodes: &[SocketAddr],
) -> Result<()> {
    let dir = cluster.dir().join("web1");
    must(cluster, "n1", &format!("client add web1 --volume vol0 --valid 13d --dir {}", dir.display()))?;
    // No node here runs services.
    must(cluster, "n1", "service create db --start exec:true --no-wait")?;
    watch.fires("ClientCertificateEnds", "client add web1 --replace --valid 365d")?;
    watch.fires("ServiceDown", "service show db")?;

    // Now there is some of everything, but for a stranger.
    let control = cluster.status_of("n1")?.nodes[0]["control"].as_str().context("no address")?.to_owned();
    TcpStream::connect(control)?.write_all(&[b'x'; 64])?;
    must(cluster, "n1", "snapshot create vol0")?;
    record_backup(cluster, serde_json::json!({"time": 1}))?;
    use_volume(cluster)?;
    dashboard::every_query_gives_series(&watch.prometheus)?;
    metrics::lint(cluster, &get(nodes[0], "/metrics")?)?;

    must(cluster, "n1", &format!("client add web1 --replace --valid 15d --dir {}", dir.display()))?;
    must(cluster, "n1", "service stop db")?;
    watch.quiet()
}

fn a_demoted_volume_is_no_alarm(cluster: &Cluster, watch: &mut Watch) -> Result<()> {
    must(cluster, "n1", "demote vol0")?;
    // For so long that the rules have seen it.
    watch.prometheus.wait("max(max_over_time(blkrepl_volume_serving{volume='vol0'}[2s])) == 0")?;
    watch.quiet()
}
