//! Setting up a machine in one command: its config file, its database, and, if it joins a cluster, its admission.

pub mod again;
mod extras;
pub mod init;
mod rejoin;
pub mod set_back;
pub mod uninit;
mod unit;
mod watchdog;

use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream, ToSocketAddrs};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, bail};
use blkrepl_api::{Refusal, RefusalKind};
use blkrepl_cluster::{DatabaseId, NodeKind};
use blkrepl_core::types::NodeId;
use blkrepl_host::config::address::Address;
use blkrepl_host::config::{self, NodeConfig};
use blkrepl_host::node_dir::{DirLock, PID_FILE};
use blkrepl_raft::ControlError;
use blkrepl_raft::join::{self, JoinReply, Token};
use blkrepl_storage::durable;
use blkrepl_tls::Key;
use blkrepl_tls::text::{read, read_file};
use serde::Serialize;

use crate::cluster::calls;
use crate::cluster::rpc::{self, CallError};
use crate::peers::tls::enrol;
use crate::peers::tls::files::{self, Files};
pub use extras::Extras;
pub use rejoin::rejoin;

/// A node's directory, unless another is asked for.
pub const DIR_DEFAULT: &str = "/var/lib/blkrepl";
/// Marker file in the node's directory, left by a rejoin with `--compare`. At the next start, a replica whose metadata
/// is lost keeps its data, which is then compared with the primary's.
pub const COMPARE_FILE: &str = "compare";
/// The directory of the sockets of a node that uses the default directory.
const RUN_DIR: &str = "/run/blkrepl";
/// Ports of control plane, peers and NBD.
const PORTS: [u16; 3] = [7100, 7200, 10809];

/// The addresses and paths of a new node.
pub struct NodeLayout<'a> {
    /// The address or host name at which the node listens.
    pub listen: &'a str,
    /// The address or name at which other machines reach the node, if it differs from `listen`.
    pub advertise: Option<&'a str>,
    /// The machine's address or host name on a second network.
    pub second: Option<&'a str>,
    /// The node's config file.
    pub config: &'a Path,
    /// The node's directory.
    pub dir: &'a Path,
    /// NBD clients of other machines need no TLS.
    pub insecure: bool,
}

/// The result of setting up a node.
#[derive(Debug, Serialize)]
pub struct SetUp {
    /// Name of the node.
    pub node: String,
    /// The node's directory.
    pub dir: PathBuf,
    /// The node's config file.
    pub config: PathBuf,
    /// The id of the node's database.
    #[serde(rename = "store")]
    pub database: String,
    /// A summary for the operator.
    pub text: String,
    /// The first words of that text, such as "n2 has joined", unless nothing has changed.
    #[serde(skip)]
    outcome: Option<String>,
    /// Its further lines.
    #[serde(skip)]
    remarks: Vec<String>,
}

impl SetUp {
    fn new(config: &NodeConfig, database: String, outcome: String) -> Self {
        Self {
            node: config.name.clone(),
            dir: config.dir.clone(),
            config: config.file.clone(),
            database,
            text: format!("{outcome}; start it: {}", how_to_start(config)),
            outcome: Some(outcome),
            remarks: Vec::new(),
        }
    }

    fn remark(&mut self, line: String) {
        self.text = format!("{}\n{line}", self.text);
        self.remarks.push(line);
    }

    /// Takes the advice to start the node out of the text.
    fn note_start(&mut self) {
        if let Some(outcome) = &self.outcome {
            self.text = [&[format!("{outcome}, and runs")][..], &self.remarks].concat().join("\n");
        }
    }
}

#[derive(Serialize)]
struct File<'a> {
    node: NodeSection<'a>,
    listen: Listen,
}

#[derive(Serialize)]
struct NodeSection<'a> {
    id: u64,
    name: &'a str,
    kind: NodeKind,
    dir: &'a Path,
}

#[derive(Serialize)]
struct Listen {
    control: String,
    peer: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    nbd_tcp: Option<String>,
    nbd_unix: PathBuf,
    admin: PathBuf,
    #[serde(skip_serializing_if = "Option::is_none")]
    advertise: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    second: Option<String>,
}

/// Renders the config file of a new node. `tls`: whether the cluster uses TLS.
fn text(
    layout: &NodeLayout<'_>,
    id: NodeId,
    name: &str,
    kind: NodeKind,
    tls: bool,
) -> anyhow::Result<String> {
    let dir = std::path::absolute(layout.dir)?;
    let wildcard = if layout.advertise.is_some() { every_address(layout.listen) } else { None };
    let [control, peer, nbd] = PORTS.map(|port| match wildcard {
        Some(ip) => Ok(SocketAddr::new(ip, port).to_string()),
        None => Address::on(layout.listen, port).map(|address| address.to_string()),
    });
    let advertise = layout.advertise.map(|host| Address::on(host, PORTS[0])).transpose()?;
    let second = layout.second.map(|host| Address::on(host, PORTS[0])).transpose()?;
    // A node with its own directory keeps its sockets there too, because another node may have the default paths.
    let run = if layout.dir == Path::new(DIR_DEFAULT) { PathBuf::from(RUN_DIR) } else { dir.clone() };
    let listen = Listen {
        control: control?,
        peer: peer?,
        nbd_tcp: (kind == NodeKind::Data).then_some(nbd).transpose()?,
        nbd_unix: run.join("nbd.sock"),
        admin: run.join("admin.sock"),
        advertise: advertise.map(|address| address.host().to_owned()),
        second: second.map(|address| address.host().to_owned()),
    };
    let file = File { node: NodeSection { id: id.0, name, kind, dir: &dir }, listen };
    let tls = if tls && !layout.insecure { "nbd = \"require\"" } else { "nbd = \"on\"\ninsecure = true" };
    Ok(format!(
        "# Written by blkrepl; docs/reference/config.md has all keys.\n{}\n[tls]\n{tls}\n",
        toml::to_string(&file)?
    ))
}

/// `0.0.0.0` or `::`, if the text is one of them.
fn every_address(listen: &str) -> Option<IpAddr> {
    listen.trim().trim_matches(['[', ']']).parse().ok().filter(IpAddr::is_unspecified)
}

/// Fails unless this machine has the address. A node with a foreign address would never start.
fn check_own(listen: &str) -> anyhow::Result<()> {
    check_own_for("--listen", listen)
}

/// Fails unless this machine has the addresses of a new node.
fn check_layout(layout: &NodeLayout<'_>) -> anyhow::Result<()> {
    check_own(layout.listen)?;
    layout.second.map_or(Ok(()), |second| check_own_for("--second", second))
}

fn check_own_for(flag: &str, listen: &str) -> anyhow::Result<()> {
    if every_address(listen).is_some() {
        return Ok(());
    }
    let address = Address::on(listen, PORTS[0])?;
    let host = address.host();
    let advice = format!("give {flag} one of the addresses that `ip -brief address` shows");
    if host != host_name() && Path::new("/sys/class/net").join(host).exists() {
        bail!("{host} is an interface; {advice}");
    }
    let found = address.as_str().to_socket_addrs();
    let mut found = found
        .map_err(|error| anyhow::anyhow!("no address is known for the name {host} ({error}); {advice}"))?;
    // A multicast or broadcast address can be bound too, so also try to connect: that fails with ENETUNREACH.
    let is_reached = |listener: TcpListener| {
        let tried =
            listener.local_addr().and_then(|addr| TcpStream::connect_timeout(&addr, Duration::from_secs(1)));
        !tried.is_err_and(|error| error.kind() == std::io::ErrorKind::NetworkUnreachable)
    };
    let is_own = found.any(|addr| TcpListener::bind((addr.ip(), 0)).is_ok_and(is_reached));
    anyhow::ensure!(
        is_own,
        "{host} is no address of this machine; {advice}. Behind NAT, give the outer one to --advertise"
    );
    Ok(())
}

/// Reads a join token from a file, or from the standard input if `file` is `-` or `None`.
///
/// # Errors
/// The input cannot be read, or is not a token.
pub fn token_in(file: Option<&Path>) -> anyhow::Result<Token> {
    let file = file.filter(|file| *file != Path::new("-"));
    let name = file.map_or_else(|| "the standard input".into(), |file| file.display().to_string());
    let text = file.map_or_else(|| read(std::io::stdin()), read_file);
    let text = text.with_context(|| format!("cannot read {name}"))?;
    blkrepl_tls::text::token(&text).parse().map_err(|why| anyhow::anyhow!("{name}: {why}"))
}

/// Removes the config that an earlier `join` wrote for this name, so that the command can be repeated with corrected
/// options. Does so only if the config is unedited and its node has never run. With the same token the database stays,
/// since the cluster may know it.
fn take_back(token: &Token, layout: &NodeLayout<'_>) -> anyhow::Result<()> {
    let Ok(old) = config::load(layout.config) else { return Ok(()) };
    let found = String::from_utf8(std::fs::read(layout.config)?).unwrap_or_default();
    let reached = old.founders.first().map(|me| me.control.host());
    let choices = [(false, None), (true, None), (false, reached), (true, reached)];
    let is_as_written = choices.into_iter().any(|(insecure, advertise)| {
        let earlier = NodeLayout {
            listen: old.control.host(),
            advertise,
            second: old.second.as_deref(),
            insecure,
            ..*layout
        };
        let written = text(&earlier, old.id, &token.name, old.kind, token.authority.is_some());
        written.is_ok_and(|text| text == watchdog::without_section(&found))
    });
    if !is_as_written
        || !join::is_unused(&old.dir, old.id)
        || join::database_of(&old.dir, old.id, token.cluster).is_err()
    {
        return Ok(());
    }
    // A higher id in the token means that the cluster has given the name out again, so it does not know the old
    // database.
    if old.id < token.node {
        join::remove_unused(&old.dir, old.id)?;
    }
    if old.id <= token.node {
        durable::remove(layout.config)
            .with_context(|| format!("cannot remove {}", layout.config.display()))?;
    }
    Ok(())
}

fn write(path: &Path, text: &str) -> anyhow::Result<()> {
    let fail = || format!("cannot write {}", path.display());
    // The parent of a bare file name is empty.
    if let Some(parent) = path.parent().filter(|parent| !parent.as_os_str().is_empty()) {
        durable::create_dir_all(parent).with_context(fail)?;
    }
    durable::replace(path, text.as_bytes()).with_context(fail)
}

/// The name that this machine goes by, without its domain.
fn host_name() -> String {
    let name = rustix::system::uname().nodename().to_string_lossy().into_owned();
    name.split('.').next().unwrap_or_default().to_owned()
}

fn how_to_start(config: &NodeConfig) -> String {
    if config.file == Path::new(config::CONFIG_DEFAULT) {
        "systemctl enable --now blkrepl".into()
    } else {
        format!("blkrepl serve --config {}", config.file.display())
    }
}

/// Makes a machine a cluster of its own, that others can join.
///
/// # Errors
/// There is a config or a database already; a file cannot be written; the address or the name is not usable.
pub fn alone(layout: &NodeLayout<'_>, name: Option<&str>) -> anyhow::Result<SetUp> {
    let name = name.map_or_else(host_name, str::to_owned);
    config::check_name(&name).map_err(|why| anyhow::anyhow!("{why}; choose one with --name"))?;
    if layout.config.exists() {
        bail!(
            "{} exists, so this machine has a node; if that is not wanted, `blkrepl uninit` removes it",
            layout.config.display()
        );
    }
    check_layout(layout)?;
    let text = text(layout, NodeId(1), &name, NodeKind::Data, true)?;
    let config = config::parse(&std::path::absolute(layout.config)?, &text)?;
    // Write the config last, so that an interrupted command can be repeated. An unused database comes from such an
    // attempt: no other command creates a database for a config without a `[[cluster]]` list.
    let database = match init::create(&config) {
        Err(_) if join::is_unused(&config.dir, config.id) => {
            join::remove_unused(&config.dir, config.id)?;
            init::create(&config)
        }
        made => made,
    }?;
    files::found(&[(config.id, Files::of(&config.dir))])?;
    write(layout.config, &text)?;
    Ok(SetUp::new(&config, database, format!("{name} is a cluster of its own")))
}

/// Lets a machine join a cluster, with this `key` or a new one. May be repeated after it was cut short.
///
/// # Errors
/// As [`alone`]; the cluster does not answer, or refuses. After a refusal nothing is left here.
pub fn join(token: &Token, layout: &NodeLayout<'_>, key: Option<&Key>) -> anyhow::Result<SetUp> {
    let text = text(layout, token.node, &token.name, token.kind, token.authority.is_some())?;
    let new = config::parse(&std::path::absolute(layout.config)?, &text)?;
    check_layout(layout)?;
    take_back(token, layout)?;
    let is_new = !layout.config.exists();
    let config = if is_new { new } else { config::load(layout.config)? };
    let file = config.file.display();
    if (config.id, &config.name, config.kind) != (token.node, &token.name, token.kind) {
        bail!(
            "{file} is that of {} with id {}, the token is for {} with id {}; give the new node a file of its own with \
             --config, or remove the old node with `blkrepl uninit`",
            config.name,
            config.id.0,
            token.name,
            token.node.0
        );
    }
    durable::create_dir_all(&config.dir)
        .with_context(|| format!("cannot create {}", config.dir.display()))?;
    let _lock = DirLock::take(&config.dir, PID_FILE, "join")?;
    let keys = Files::of(&config.dir);
    let database = match join::init_joining(&config.dir, config.id, token.cluster, 0) {
        Err(ControlError::Exists(_)) => join::database_of(&config.dir, config.id, token.cluster),
        Ok(database) => keys.remove().map(|()| Ok(database))?,
        failed => failed,
    }?;
    if let Some(key) = key
        && !keys.dir().join(blkrepl_tls::CA_KEY).exists()
        && join::is_unused(&config.dir, config.id)
    {
        keys.set_key(key)?;
    }
    // Write the config after the database, so that an unusable directory leaves no config behind that names it.
    if is_new {
        write(layout.config, &text)?;
    }
    let remark = match ask(token, &config, database, &keys)? {
        Ok(remark) => remark,
        Err(refusal) => {
            let is_ours = std::fs::read_to_string(&config.file).is_ok_and(|found| found == text);
            if join::remove_unused(&config.dir, config.id)? {
                keys.remove()?;
                if is_ours {
                    durable::remove(&config.file).with_context(|| format!("cannot remove {file}"))?;
                }
            }
            bail!("{refusal}");
        }
    };
    let mut made = SetUp::new(&config, database.to_string(), format!("{} has joined", config.name));
    if !remark.is_empty() {
        made.remark(remark);
    }
    Ok(made)
}

/// Asks the cluster to admit a node. The inner error is a refusal. After the outer error the outcome is unknown.
fn ask(
    token: &Token,
    config: &NodeConfig,
    database: DatabaseId,
    keys: &Files,
) -> anyhow::Result<Result<String, Refusal>> {
    let addrs = config.addrs();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let again = |why| anyhow::anyhow!("{why}; mend that and type the same command again");
    if let Some(authority) = token.authority {
        let joined = runtime.block_on(enrol::join(token, authority, keys, database, addrs));
        return joined.map_err(|error| again(format!("{error:#}")));
    }
    let request = rpc::encode(calls::Admit { node: token.node, secret: token.secret, database, addrs })?;
    let answer = runtime.block_on(join::ask(token, database, request));
    let admitted = match answer {
        Ok(JoinReply::Said(answer)) => match rpc::decode::<calls::Admit>(&answer, "the cluster") {
            Ok(remark) => Ok(Ok(remark)),
            Err(CallError::Refused(refusal)) if refusal.kind != RefusalKind::Uncertain => Ok(Err(refusal)),
            Err(error) => Err(Refusal::from(error).text),
        },
        Ok(JoinReply::Known) => Ok(Ok(String::new())),
        Ok(JoinReply::Refused(why)) => Ok(Err(Refusal::failed(why))),
        Err(error) => Err(error.to_string()),
    };
    admitted.map_err(again)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn layout(dir: &Path) -> NodeLayout<'_> {
        NodeLayout {
            listen: "10.0.0.7",
            advertise: None,
            second: None,
            config: Path::new("/etc/blkrepl/node.toml"),
            dir,
            insecure: false,
        }
    }

    #[test]
    fn a_node_behind_nat_listens_at_one_address_and_names_another() {
        let layout = NodeLayout {
            listen: "0.0.0.0",
            advertise: Some("2001:db8::7"),
            ..layout(Path::new(DIR_DEFAULT))
        };
        let config =
            config::parse(layout.config, &text(&layout, NodeId(4), "db4", NodeKind::Data, true).unwrap())
                .unwrap();
        let me = &config.founders[0];
        assert_eq!(config.control.as_str(), "0.0.0.0:7100");
        assert_eq!(
            [me.control.as_str(), me.peer.as_str(), &me.nbd],
            PORTS.map(|port| format!("[2001:db8::7]:{port}"))
        );
        check_own(layout.listen).unwrap();
    }

    #[test]
    fn the_config_that_is_written_is_one_that_is_read() {
        let path = Path::new("/etc/blkrepl/node.toml");
        let usual = text(&layout(Path::new(DIR_DEFAULT)), NodeId(4), "db4", NodeKind::Data, true).unwrap();
        let config = config::parse(path, &usual).unwrap();
        assert_eq!((config.id, config.control.as_str()), (NodeId(4), "10.0.0.7:7100"));
        assert_eq!(config.admin, Path::new(blkrepl_api::client::ADMIN_SOCKET_DEFAULT));
        assert!(!config.tls.insecure && !config.tls.admits_plain_clients());
        let odd =
            text(&layout(Path::new("/srv/a \"b\"")), NodeId(4), "wit", NodeKind::Witness, false).unwrap();
        let config = config::parse(path, &odd).unwrap();
        assert_eq!((config.dir.as_path(), config.nbd_tcp), (Path::new("/srv/a \"b\""), None));
        assert_eq!(config.admin, Path::new("/srv/a \"b\"/admin.sock"));
    }
}
