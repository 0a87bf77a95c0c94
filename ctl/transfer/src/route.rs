//! How a command reaches the NBD port of a node: by itself with the key of the asked node, or through that node if the
//! user may not read its files. A client with a role uses its own key.

use std::fs::File;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use anyhow::Result;
use blkrepl_api::client::{AdminClient, ClientError};
use blkrepl_api::remote::Folder;
use blkrepl_api::request::{self, NbdRelay};
use blkrepl_api::{Admin, NodeView};
use blkrepl_device::access::NbdAccess;
use blkrepl_device::locator::target_of;
use blkrepl_host::config;
use blkrepl_nbd::{ClientNegotiation, ClientOptions, NbdError, ServerAddress};
use blkrepl_tls::Purpose;

/// One address of a node.
#[derive(Clone)]
pub(crate) struct Route {
    relayed: NbdRelay,
    direct: Option<ServerAddress>,
}

pub(crate) struct Dialer {
    /// The admin socket of the node that relays, if that is needed.
    relay: Option<PathBuf>,
    /// The asked node's own NBD socket, if its config can be read.
    own: Option<PathBuf>,
    access: NbdAccess,
}

impl Dialer {
    pub(crate) fn new(admin: &Admin) -> Result<Self> {
        if let Some(folder) = Folder::of(&admin.socket) {
            return Ok(Self { relay: None, own: None, access: NbdAccess::with_folder(folder.dir)? });
        }
        let is_denied =
            |path: &Path| File::open(path).is_err_and(|error| error.kind() == ErrorKind::PermissionDenied);
        let file = admin.ask(&request::ConfigFile {})?;
        let relay = Some(admin.socket.clone());
        if is_denied(&file) {
            return Ok(Self { relay, own: None, access: NbdAccess::default() });
        }
        let config = config::load(&file)?;
        let is_needed = relay.is_some() && is_denied(&config.dir.join("tls").join(blkrepl_tls::SERVER_KEY));
        let relay = if is_needed { relay } else { None };
        Ok(Self { relay, access: NbdAccess::of_node(&config), own: Some(config.nbd_unix) })
    }

    /// The addresses of a node. `is_asked`: it is the node that the command asks.
    pub(crate) fn routes(&self, node: &NodeView, is_asked: bool) -> Vec<Route> {
        let route = |second, direct| Route { relayed: NbdRelay { node: node.name.clone(), second }, direct };
        match target_of(&node.nbd) {
            _ if is_asked && (self.relay.is_some() || self.own.is_some()) => {
                vec![route(false, self.own.clone().map(ServerAddress::Unix))]
            }
            Some(ServerAddress::Tcp { host, port }) => {
                let hosts = [host].into_iter().chain(node.second.clone()).zip([false, true]);
                hosts.map(|(host, second)| route(second, Some(ServerAddress::Tcp { host, port }))).collect()
            }
            _ => Vec::new(),
        }
    }

    pub(crate) fn open(&self, route: &Route, options: ClientOptions) -> Result<ClientNegotiation, NbdError> {
        let relayed = self.relay.as_ref().map(|socket| {
            let mut client = AdminClient::connect(socket, options.connect_timeout)?;
            client.send(&route.relayed.clone().into())?;
            client
                .receive::<bool>()
                .map(|_| client.into_stream().map(|it| ClientNegotiation::relayed(it.into(), options)))
        });
        match (relayed.and_then(Result::transpose), &route.direct) {
            // A node of an earlier release relays nothing.
            (None | Some(Err(ClientError::Refused(_))), Some(address)) => {
                self.access.open(address, options, Purpose::Plain, || true)
            }
            (Some(relayed), _) => relayed.map_err(|error| NbdError::Disconnected(error.to_string())),
            (None, None) => Err(NbdError::Usage("the node has no NBD address".into())),
        }
    }
}
