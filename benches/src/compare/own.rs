//! The floor and blkrepl as subjects of `compare`.
//!
//! blkrepl is one cluster of three data nodes and a witness with four volumes, all with their primary on n1:
//! on n1 and n2 (replicated, and the same with checksums), on n1 alone (single), on n1 and n3 with n3 stopped
//! (degraded). Another blkrepl program has a cluster of its own with a replicated volume. None of these uses TLS;
//! further clusters do.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;

use anyhow::{Context, Result, anyhow, ensure};
use blkrepl_nbd::NbdUri;
use blkrepl_tests::binary::optimised;
use blkrepl_tests::claims::free_ports;
use blkrepl_tests::cluster::{START_LIMIT, SYNC_LIMIT};
use blkrepl_tests::proc::Proc;
use blkrepl_tests::wait::wait_for;
use blkrepl_tests::{Cluster, ClusterOptions};

use super::subject::{Address, Subject, data_file};
use super::{CompareOptions, Transport};

/// The floor and its variants. The second has TLS between its two ends, and the third all other duties too.
pub(super) const FLOOR_NAMES: [&str; 5] =
    ["floor", "floor-tls", "floor-duty", "floor-local", "floor-no-storage"];
/// blkrepl's volumes; the names are also those of the volumes.
pub(super) const BLKREPL_NAMES: [&str; 4] =
    ["blkrepl-replicated", "blkrepl-degraded", "blkrepl-single", "blkrepl-checksums"];
/// Volumes like the first of [`BLKREPL_NAMES`]: with TLS between the nodes, with TLS to the client as well, and with
/// kernel TLS between the nodes. The last has a cluster of its own.
pub(super) const TLS_NAMES: [&str; 3] = ["blkrepl-tls-peers", "blkrepl-tls-all", "blkrepl-tls-kernel"];
/// The volume of another blkrepl program, like the first of [`BLKREPL_NAMES`].
pub(super) const BEFORE_NAME: &str = "blkrepl-before";

/// The node that serves all volumes.
pub(super) const PRIMARY: &str = "n1";
/// The node that is stopped.
const STOPPED: &str = "n3";

/// The floor program, built once if need be.
fn floor_binary() -> Result<&'static Path> {
    static FOUND: OnceLock<Result<PathBuf, String>> = OnceLock::new();
    let found = FOUND.get_or_init(|| optimised("blkrepl-benches", "floor").map_err(|e| format!("{e:#}")));
    found.as_deref().map_err(|reason| anyhow!("no floor program: {reason}"))
}

/// Starts the floor, or one of its variants.
pub(super) fn start_floor(name: &'static str, dir: &Path, options: &CompareOptions) -> Result<Subject> {
    let binary = floor_binary()?;
    let address = Address::new(name, dir, options.transport)?;
    let data = dir.join(format!("{name}.data"));
    let peer_data = dir.join(format!("{name}.peer"));
    let mut server = Command::new(binary);
    server.arg("server").arg("--listen");
    if address.is_unix() {
        server.arg(&address.socket);
    } else {
        server.arg(format!("127.0.0.1:{}", address.port));
    }
    let mut procs = Vec::new();
    match name {
        "floor" | "floor-tls" | "floor-duty" => {
            let tls =
                &["--tls", "--duties"][..usize::from(name != "floor") + usize::from(name == "floor-duty")];
            data_file(&data, options)?;
            data_file(&peer_data, options)?;
            let listen = format!("127.0.0.1:{}", free_ports::<1>()?[0]);
            let mut peer = Command::new(binary);
            peer.arg("peer").args(["--listen", &listen]).arg("--data").arg(&peer_data).args(tls);
            let peer = Proc::spawn("floor peer", &mut peer, &dir.join(format!("{name}-peer.log")))?;
            wait_for("the floor's peer", START_LIMIT, || {
                std::net::TcpStream::connect(&listen).map(drop).context("connect")
            })?;
            procs.push(peer);
            server.arg("--data").arg(&data).args(["--peer", &listen]).args(tls);
        }
        "floor-local" => {
            data_file(&data, options)?;
            server.arg("--data").arg(&data).arg("--local-only");
        }
        _ => {
            server.arg("--no-storage").args(["--size", &options.size.to_string()]);
        }
    }
    let server = Proc::spawn(name, &mut server, &dir.join(format!("{name}.log")))?;
    let pid = server.pid();
    procs.insert(0, server);
    let subject = Subject::ready(name, address.uri(""), procs)?;
    Ok(Subject { primary: (name == "floor").then_some(pid), ..subject })
}

/// Makes the directory of one cluster.
fn cluster_dir(dir: &Path, name: &str) -> Result<PathBuf> {
    let base = dir.join(name);
    std::fs::create_dir(&base).with_context(|| format!("make {}", base.display()))?;
    Ok(base)
}

/// Starts a cluster with the four volumes, of which those named in `wanted` become subjects; the first owns it.
pub(super) fn start_blkrepl(
    dir: &Path,
    options: &CompareOptions,
    wanted: &[&'static str],
) -> Result<Vec<Subject>> {
    let base = cluster_dir(dir, "blkrepl")?;
    let mut cluster = Cluster::prepare(ClusterOptions {
        create_volume: false,
        base: Some(base),
        ..ClusterOptions::plain(options.size, 3)
    })?;
    if let Some(size) = &options.sums_cache {
        for node in cluster.nodes()? {
            let text = std::fs::read_to_string(&node.config)?;
            std::fs::write(&node.config, text.replace("[node]", &format!("[node]\nsums_cache = {size:?}")))?;
        }
    }
    cluster.start_all()?;
    for (volume, replicas) in BLKREPL_NAMES.into_iter().zip([&["n1", "n2"][..], &["n1", "n3"], &["n1"]]) {
        cluster.create_volume(volume, options.size, replicas)?;
    }
    let size = options.size.to_string();
    let create =
        ["volume", "create", BLKREPL_NAMES[3], "--size", &size, "--replicas", "n1,n2", "--checksums", "on"];
    wait_for("a volume with checksums", START_LIMIT, || cluster.cli(PRIMARY, &create)?.ok())?;
    cluster.wait_volumes_in_sync(PRIMARY, &BLKREPL_NAMES, SYNC_LIMIT)?;
    cluster.stop_node(STOPPED)?;
    cluster.wait_removed(PRIMARY, &BLKREPL_NAMES, STOPPED, SYNC_LIMIT)?;
    subjects(cluster, options.transport, wanted, None)
}

/// Starts a cluster that uses TLS, with the volumes named in `wanted`; the first subject owns it.
pub(super) fn start_tls(
    dir: &Path,
    options: &CompareOptions,
    wanted: &[&'static str],
) -> Result<Vec<Subject>> {
    let [_, all, by_kernel] = TLS_NAMES;
    let kernel = wanted.contains(&by_kernel);
    ensure!(!kernel || blkrepl_tls::kernel::is_loaded(), "the kernel has no TLS; try `modprobe tls`");
    let base = cluster_dir(dir, if kernel { "kernel-tls" } else { "tls" })?;
    let folder = base.join("client");
    let mut cluster = Cluster::prepare(ClusterOptions {
        create_volume: false,
        base: Some(base),
        ..ClusterOptions::plain(options.size, 2)
    })?;
    for node in cluster.nodes()? {
        let text = std::fs::read_to_string(&node.config)?;
        std::fs::write(&node.config, format!("{text}\n[tls]\nkernel = {kernel}\n"))?;
    }
    cluster.start_all()?;
    cluster.wait_formed()?;
    // Before there are volumes, so that no session between replicas is a plain one.
    wait_for("the change-over to TLS", START_LIMIT, || cluster.cli(PRIMARY, &["secure"])?.ok())?;
    for volume in wanted {
        cluster.create_volume(volume, options.size, &["n1", "n2"])?;
    }
    cluster.wait_volumes_in_sync(PRIMARY, wanted, SYNC_LIMIT)?;
    if wanted.contains(&all) {
        let add = ["client", "add", "load", "--volume", all, "--dir", &folder.to_string_lossy()];
        cluster.cli(PRIMARY, &add)?.ok()?;
    }
    let status = cluster.status_of(PRIMARY)?;
    let in_kernel = status.nodes.iter().any(|node| node["tls"]["kernel_sessions"].as_u64() > Some(0));
    ensure!(in_kernel == kernel, "the kernel's TLS is {}used", if in_kernel { "" } else { "not " });
    subjects(cluster, options.transport, wanted, Some(&folder))
}

/// Starts a second cluster, which runs `program`, with a replicated volume.
pub(super) fn start_before(dir: &Path, options: &CompareOptions, program: &Path) -> Result<Subject> {
    let base = cluster_dir(dir, "before")?;
    let mut cluster = Cluster::prepare(ClusterOptions {
        create_volume: false,
        base: Some(base),
        ..ClusterOptions::plain(options.size, 2)
    })?;
    for node in cluster.nodes()? {
        cluster.install(&node.name, Some(program));
    }
    cluster.start_all()?;
    cluster.create_volume(BEFORE_NAME, options.size, &["n1", "n2"])?;
    cluster.wait_volumes_in_sync(PRIMARY, &[BEFORE_NAME], SYNC_LIMIT)?;
    let started = subjects(cluster, options.transport, &[BEFORE_NAME], None)?;
    started.into_iter().next().context("no volume")
}

/// Volumes of a cluster, all of which have to have their primary on [`PRIMARY`]. `folder`: the certificates of the
/// client that has TLS.
fn subjects(
    cluster: Cluster,
    transport: Transport,
    wanted: &[&'static str],
    folder: Option<&Path>,
) -> Result<Vec<Subject>> {
    let status = cluster.status_of(PRIMARY)?;
    for volume in &status.volumes {
        let name = &volume.name;
        let primary = &volume.primary;
        ensure!(primary.as_deref() == Some(PRIMARY), "{name} has primary {primary:?}");
    }
    let primary = cluster.node(PRIMARY)?;
    let uri = match transport {
        Transport::Unix => primary.unix()?,
        Transport::Tcp => primary.tcp()?,
    };
    let uri: NbdUri = uri.parse()?;
    let mut pids = Vec::new();
    for node in cluster.nodes()? {
        if cluster.runs(&node.name)? {
            pids.push(cluster.process(&node.name)?);
        }
    }
    let mut started = Vec::new();
    let process = cluster.process(PRIMARY)?;
    for name in wanted.iter().copied() {
        let mut uri = NbdUri { export: name.to_owned(), ..uri.clone() };
        if let Some(folder) = folder
            && name == TLS_NAMES[1]
        {
            uri = uri.with_tls(folder);
        }
        let primary = [BLKREPL_NAMES[0], BEFORE_NAME].contains(&name).then_some(process);
        started.push(Subject { pids: pids.clone(), primary, ..Subject::ready(name, uri, Vec::new())? });
    }
    started.first_mut().ok_or_else(|| anyhow!("no volume is wanted"))?.cluster = Some(cluster);
    Ok(started)
}
