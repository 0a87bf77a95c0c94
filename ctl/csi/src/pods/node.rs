//! The start of a node: founds or joins the cluster if this machine has no node yet, and becomes `blkrepl serve`.

use std::fs;
use std::net::{IpAddr, SocketAddr};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use blkrepl_cluster::Level;
use blkrepl_host::tool;
use blkrepl_storage::durable;
use blkrepl_tls::{CLIENT_CERT, Key};
use serde_json::json;

use super::choose::{CHOICE, FOUNDER};
use super::{DIR, HOST_DIR, Here, pause};
use crate::kubernetes::admission::{self, IS_EMPTY, Invitation, NODE, REJOIN, SIGNER, open_requests};
use crate::kubernetes::objects::{ConfigMap, DATA, Machine, Object, STORAGE_LABEL, SigningRequest};
use crate::names;
use crate::storage::Storage;
use crate::threads::within;

/// Files in the node's directory. The last two exist only until the node has joined.
const CONFIG: &str = "node.toml";
const KEY: &str = "joining.key";
const INVITATION: &str = "joining.json";
/// After this time, an Event says what a new node waits for.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(30);
const LINGER_TIMEOUT: Duration = Duration::from_secs(25);
const NO_IO_URING: &str =
    "the node needs Linux 5.11 or later, and the sysctl kernel.io_uring_disabled=0 on this machine";

#[derive(clap::Args)]
pub(crate) struct NodeOptions {
    /// The machine's address.
    #[arg(long)]
    address: IpAddr,
    /// The port for readiness and metrics.
    #[arg(long)]
    http_port: u16,
    /// Serve that port to other machines too.
    #[arg(long)]
    metrics: bool,
    /// Let the cluster's feature level rise to this one [default: it stays].
    #[arg(long)]
    feature_level: Option<u32>,
}

fn file(name: &str) -> PathBuf {
    Path::new(DIR).join(name)
}

pub(crate) fn run(here: &Here, options: &NodeOptions) -> Result<()> {
    here.insist("NoIoUring", || io_uring::IoUring::new(1).map(drop).context(NO_IO_URING));
    let level = here.insist("NodeNotAdmitted", || set_up(here, options.address));
    let text = configured(&fs::read_to_string(file(CONFIG))?, options, level).context(CONFIG)?;
    // A full disk must not keep the node from starting.
    if text != fs::read_to_string(file(CONFIG))? {
        durable::replace(&file(CONFIG), text.as_bytes())?;
    }
    Err(Command::new("blkrepl").args(["serve", "--config"]).arg(file(CONFIG)).exec())
        .context("cannot start blkrepl")
}

/// Returns the feature level that a new config is to hold. A machine with a node needs no API server.
fn set_up(here: &Here, address: IpAddr) -> Result<u32> {
    let rejoins = || here.object().filter(|it| it.annotation(REJOIN).is_some());
    let mut level = Level::NEWEST.into();
    let listen = format!("--listen={address}");
    let blkrepl = |args: &[&str]| {
        let mut command = tool::tied("blkrepl");
        tool::run("blkrepl", command.args(args).arg("--config").arg(file(CONFIG)), |_| Ok(()))
    };
    if !file(INVITATION).try_exists()? && (!file(CONFIG).try_exists()? || rejoins().is_some()) {
        match apply(here, &admission::key(&file(KEY))?)? {
            Some(invitation) => durable::replace(&file(INVITATION), &serde_json::to_vec(&invitation)?)?,
            None if file(CONFIG).exists() => {}
            None => blkrepl(&["init", &listen, "--name", &names::node(&here.machine)])?,
        }
    }
    if file(INVITATION).exists() {
        let Invitation { token, feature_level, is_new } =
            serde_json::from_slice(&fs::read(file(INVITATION))?)?;
        if is_new && file(CONFIG).exists() && rejoins().is_some() {
            // The old node was removed. This fails while it has a replica.
            blkrepl(&["uninit", "--force"])?;
        }
        let key = format!("--key={}", file(KEY).display());
        // A pool may have outlived the node's directory.
        let compare: &[&str] = if is_new { &[] } else { &["--compare"] };
        let joined = blkrepl(&[&["join", &token, &listen, &key], compare].concat());
        // A first join that was cut short leaves its config, and must be repeated with the same token.
        if joined.is_ok() || !file(CONFIG).exists() || rejoins().is_some() {
            durable::remove(&file(INVITATION))?;
        }
        level = joined.map(|()| feature_level)?;
        if let Some(machine) = rejoins() {
            here.kube.patch(&machine, "", json!({"metadata": {"annotations": {REJOIN: null}}}))?;
        }
    }
    if file(KEY).exists() {
        durable::remove(&file(KEY))?;
    }
    Ok(level)
}

/// Waits for an invitation. `None` if this machine is to found the cluster, or need not rejoin any more.
fn apply(here: &Here, key: &Key) -> Result<Option<Invitation>> {
    let has_node = file(CONFIG).exists();
    let is_empty = !has_node && !Path::new(HOST_DIR).join(CLIENT_CERT).exists();
    let request = here.kube.ask_admission(NODE, key, is_empty)?;
    let begun = Instant::now();
    loop {
        if let Some(invitation) = here.kube.admission(&request)? {
            return Ok(Some(invitation));
        }
        match claim_founding(here, key) {
            _ if has_node && here.object().is_some_and(|it| it.annotation(REJOIN).is_none()) => {
                return Ok(None);
            }
            Ok(()) => return Ok(None),
            Err(why) if begun.elapsed() > SILENCE_TIMEOUT => {
                here.warn("NodeNotAdmitted", &format!("{why:#}"))
            }
            Err(_) => {}
        }
        pause(begun.elapsed());
    }
}

/// Succeeds on one machine at most, and only if all storage machines are empty.
fn claim_founding(here: &Here, key: &Key) -> Result<()> {
    let kube = &here.kube;
    let own = key.fingerprint().to_string();
    if let Some(founder) = kube.get::<ConfigMap>(&kube.namespace, FOUNDER)? {
        ensure!(
            founder.data.get("key") == Some(&own),
            "it waits for other nodes to admit it. If all directories were emptied on purpose, begin a new cluster: \
             kubectl delete configmap -n {} {FOUNDER}",
            kube.namespace
        );
        return Ok(());
    }
    let choice: ConfigMap =
        kube.get(&kube.namespace, CHOICE)?.context("the Job blkrepl-choose has not finished")?;
    let requests = kube.list::<SigningRequest>(&format!("spec.signerName={SIGNER}"))?;
    let open = open_requests(&requests, &kube.namespace, NODE);
    for machine in kube.list::<Machine>("")? {
        let name = machine.name();
        let stores = machine.role().is_some()
            || machine.label(STORAGE_LABEL).is_none() && choice.data.contains_key(name);
        if stores && open.get(name).is_none_or(|it| it.annotation(IS_EMPTY) != Some("true")) {
            bail!(
                "it waits for {name}, whose directory may hold the cluster; see the pod blkrepl-node there"
            );
        }
        ensure!(name != here.machine || machine.role() == Some(DATA), "a witness waits for a data node");
    }
    let claim = json!({"metadata": {"name": FOUNDER}, "data": {"machine": here.machine, "key": own}});
    kube.create::<ConfigMap>(&kube.namespace, &claim)?.map(drop).context("another machine founds the cluster")
}

/// The config with the machine's present address and the chart's values. Other keys stay.
fn configured(text: &str, options: &NodeOptions, first_level: u32) -> Result<String> {
    fn table<'a>(all: &'a mut toml::Table, name: &str) -> Result<&'a mut toml::Table> {
        all.get_mut(name).and_then(toml::Value::as_table_mut).with_context(|| format!("it has no [{name}]"))
    }
    let mut config: toml::Table = text.parse()?;
    let listen = table(&mut config, "listen")?;
    for key in ["control", "peer", "nbd_tcp"] {
        if let Some(old) = listen.get(key).and_then(|it| it.as_str()?.parse::<SocketAddr>().ok()) {
            listen.insert(key.into(), SocketAddr::new(options.address, old.port()).to_string().into());
        }
    }
    let http = if options.metrics { options.address } else { [127, 0, 0, 1].into() };
    listen.insert("http".into(), SocketAddr::new(http, options.http_port).to_string().into());
    table(&mut config, "tls")?.insert("insecure".into(), options.metrics.into());
    let level = table(&mut config, "node")?.entry("feature_level_max").or_insert(first_level.into());
    *level = level
        .as_integer()
        .max(options.feature_level.map(i64::from))
        .context("feature_level_max is no number")?
        .into();
    Ok(config.to_string())
}

/// At a shut-down, keeps the node running until the agent beside it has written its devices out.
pub(crate) fn linger(here: &Here, storage: &Storage) -> Result<()> {
    if !here.object().is_some_and(|machine| machine.is_shutting_down()) {
        return Ok(());
    }
    let host = Some(names::host(&here.machine));
    within(LINGER_TIMEOUT, || {
        ensure!(
            storage.volumes().iter().flatten().all(|it| it.attached != host),
            "this machine still has a device"
        );
        Ok(())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_config_follows_the_address_and_holds_the_feature_level_until_asked() {
        let options = |feature_level| NodeOptions {
            address: "fd00::2".parse().unwrap(),
            http_port: 1,
            metrics: false,
            feature_level,
        };
        let mut text = "node.id = 1\nlisten.peer = '10.0.0.1:7200'\ntls.nbd = 'require'".to_owned();
        for (release, asked, level) in
            [(12, None, 12), (13, None, 12), (13, Some(13), 13), (13, Some(12), 13)]
        {
            text = configured(&text, &options(asked), release).unwrap();
            assert!(
                text.contains(&format!("feature_level_max = {level}")) && text.contains("[fd00::2]:7200"),
                "{text}"
            );
        }
    }
}
