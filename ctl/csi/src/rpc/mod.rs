//! The gRPC server: the CSI services, and the service through which a kubelet finds the driver.

mod controller;
mod fields;
mod kubelet;
pub mod messages;
mod node;

use std::fs;
use std::os::unix::fs::{FileTypeExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::Context;
use bytes::{Buf, BufMut};
use tokio_stream::wrappers::UnixListenerStream;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::codegen::http;
use tonic::transport::server::UdsConnectInfo;
use tonic::{Request, Response, Status};
use tower::service_fn;

use self::fields::{answer, capabilities, number, unknown};
use self::kubelet::Kubelet;
use self::messages::{Capability, Empty, PluginInfo, ProbeResponse, Registration, RegistrationStatus};
use crate::fault::{Fault, Result};
use crate::names::DRIVER;
use crate::staging::Stager;
use crate::storage::Storage;
use crate::threads::{Busy, RUNTIME};

/// The services that one process offers.
#[derive(Default)]
pub(crate) struct Services {
    pub controller: Option<Storage>,
    pub node: Option<Arc<Stager>>,
    /// Where this process sees the kubelet's directory, if a kubelet is the caller.
    pub kubelet_dir: Option<PathBuf>,
    /// A call has come.
    pub is_found: Arc<AtomicBool>,
    pub busy: Busy,
}

impl Services {
    /// Serves a unix socket in the background.
    pub(crate) fn listen(self, socket: &Path) -> anyhow::Result<()> {
        if fs::symlink_metadata(socket).is_ok_and(|old| old.file_type().is_socket()) {
            fs::remove_file(socket)?;
        }
        let _inside = RUNTIME.enter();
        let services = Arc::new(self);
        let listener = tokio::net::UnixListener::bind(socket)
            .with_context(|| format!("cannot listen on {}", socket.display()))?;
        fs::set_permissions(socket, fs::Permissions::from_mode(0o600))?;
        let route = service_fn(move |request: http::Request<tonic::body::Body>| {
            let services = Arc::clone(&services);
            let path = request.uri().path().to_owned();
            let call = service_fn(move |request| Arc::clone(&services).call(path.clone(), request));
            async move { Ok::<_, !>(tonic::server::Grpc::new(Undecoded).unary(call, request).await) }
        });
        RUNTIME.spawn(
            tonic::transport::Server::builder().serve_with_incoming(route, UnixListenerStream::new(listener)),
        );
        Ok(())
    }

    /// A call runs to its end even if its caller gives up.
    async fn call(
        self: Arc<Self>,
        path: String,
        request: Request<Vec<u8>>,
    ) -> tonic::Result<Response<Vec<u8>>> {
        self.is_found.store(true, Ordering::Relaxed);
        let caller = request.extensions().get::<UdsConnectInfo>().and_then(|info| info.peer_cred?.pid());
        let work = move || {
            self.route(&path, caller, request.get_ref()).inspect_err(|why| tracing::info!("{path}: {why}"))
        };
        let result =
            RUNTIME.spawn_blocking(work).await.map_err(|error| Status::internal(error.to_string()))?;
        result.map(Response::new).map_err(|Fault(code, text)| Status::new(code, text))
    }

    fn route(&self, path: &str, caller: Option<i32>, bytes: &[u8]) -> Result<Vec<u8>> {
        let (service, method) = path.rsplit_once('/').unwrap_or_default();
        match (service, &self.controller, &self.node) {
            ("/csi.v1.Identity", ..) => identity(method, bytes),
            ("/csi.v1.Controller", Some(storage), _) => controller::call(storage, &self.busy, method, bytes),
            ("/csi.v1.Node", _, Some(stager)) => {
                let kubelet = self.kubelet_dir.as_deref().map(|dir| Kubelet::of(caller, dir)).transpose()?;
                node::Call { stager, busy: &self.busy, kubelet }.answer(method, bytes)
            }
            ("/pluginregistration.Registration", _, Some(_)) => registration(method, bytes),
            _ => Err(unknown(path)),
        }
    }
}

fn identity(method: &str, bytes: &[u8]) -> Result<Vec<u8>> {
    const CONTROLLER_SERVICE: u64 = 1;
    const ONLINE: u64 = 1;
    match method {
        "GetPluginInfo" => answer(bytes, |Empty {}| {
            Ok(PluginInfo { name: DRIVER.into(), vendor_version: env!("CARGO_PKG_VERSION").into() })
        }),
        "GetPluginCapabilities" => answer(bytes, |Empty {}| {
            let mut all = capabilities(&[CONTROLLER_SERVICE]);
            all.capabilities.push(Capability { kind: None, volume_expansion: number(ONLINE) });
            Ok(all)
        }),
        // A platform restarts a plugin that is not ready, which would not help a cluster in trouble.
        "Probe" => answer(bytes, |Empty {}| Ok(ProbeResponse { ready: number(1) })),
        _ => Err(unknown(method)),
    }
}

fn registration(method: &str, bytes: &[u8]) -> Result<Vec<u8>> {
    match method {
        // Without an endpoint, the kubelet calls the CSI services on this socket.
        "GetInfo" => answer(bytes, |Empty {}| {
            Ok(Registration {
                kind: "CSIPlugin".into(),
                name: DRIVER.into(),
                supported_versions: vec!["1.0.0".into()],
            })
        }),
        "NotifyRegistrationStatus" => answer(bytes, |status: RegistrationStatus| {
            if !status.plugin_registered {
                tracing::warn!("the kubelet has not registered the driver: {}", status.error);
            }
            Ok(Empty {})
        }),
        _ => Err(unknown(method)),
    }
}

/// Passes messages as bytes, so that one service of tonic serves all methods.
struct Undecoded;

impl Codec for Undecoded {
    type Encode = Vec<u8>;
    type Decode = Vec<u8>;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self
    }

    fn decoder(&mut self) -> Self {
        Self
    }
}

impl Encoder for Undecoded {
    type Item = Vec<u8>;
    type Error = Status;

    fn encode(&mut self, message: Vec<u8>, to: &mut EncodeBuf<'_>) -> tonic::Result<()> {
        to.put_slice(&message);
        Ok(())
    }
}

impl Decoder for Undecoded {
    type Item = Vec<u8>;
    type Error = Status;

    fn decode(&mut self, from: &mut DecodeBuf<'_>) -> tonic::Result<Option<Vec<u8>>> {
        Ok(Some(from.copy_to_bytes(from.remaining()).into()))
    }
}
