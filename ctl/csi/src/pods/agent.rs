//! The agent: gets this machine admitted as a host, serves its kubelet, and tells a shut-down from an upgrade.

use std::path::Path;
use std::sync::atomic::Ordering;
use std::sync::{Arc, mpsc};
use std::thread::{sleep, spawn};
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow};
use blkrepl_api::remote::{self, NODES_FILE};
use blkrepl_api::security::ClientFiles;
use blkrepl_device::shutdown;
use blkrepl_host::signals::Interrupt;
use blkrepl_storage::durable;
use blkrepl_tls::{CA_CERT, CLIENT_CERT, CLIENT_KEY};

use super::{HOST_DIR, Here, pause};
use crate::kubernetes::admission::{self, AGENT};
use crate::names::{self, DRIVER};
use crate::rpc::Services;
use crate::staging::Stager;

const SIGNAL_INTERVAL: Duration = Duration::from_millis(200);
/// systemd answers slowly while it stops many units, but the writing out also needs a part of the pod's 60 s.
const SYSTEMD_TIMEOUT: Duration = Duration::from_secs(20);
/// A kubelet looks for new drivers each second.
const KUBELET_TIMEOUT: Duration = Duration::from_secs(20);
/// How often a host that stays cut off asks for another certificate.
const ENROL_INTERVAL: Duration = Duration::from_secs(120);
const NO_NBD: &str = "the kernel module nbd cannot be loaded, so no pod here can use a volume. Install \
                      the kernel's extra modules, and run `modprobe nbd` on the machine";

pub(crate) fn run(here: &Here, kubelet_dir: &Path) -> Result<()> {
    let interrupt = Interrupt::install()?;
    let folder = Path::new(HOST_DIR);
    let stager = Stager::new(names::host(&here.machine), folder, true)?;
    let checking = here.clone();
    let enrolling = here.clone();
    let (lose, lost) = mpsc::sync_channel(0);
    spawn(move || checking.insist("NoNbd", || blkrepl_device::check_kernel().map_err(|_| anyhow!(NO_NBD))));
    spawn(move || {
        // Each start brings the present authority and nodes.
        for rest in [Duration::ZERO].into_iter().chain(lost.iter().map(|()| ENROL_INTERVAL)) {
            enrolling.insist("AgentNotAdmitted", || enrol(&enrolling));
            sleep(rest);
        }
    });
    stager.stay_in_touch(move || lose.try_send(()).unwrap_or(()));
    // A kubelet sends the socket's path as the HTTP/2 authority, which is valid only with an @ after the last slash.
    let socket = kubelet_dir.join(format!("plugins_registry/{DRIVER}@reg.sock"));
    let mut services = Some(Services {
        node: Some(stager.clone()),
        kubelet_dir: Some(kubelet_dir.into()),
        ..Services::default()
    });
    while !interrupt.is_set() {
        if let Some(services) = services.take_if(|_| folder.join(CLIENT_CERT).exists()) {
            offer(here, services, &socket, kubelet_dir)?;
        }
        sleep(SIGNAL_INTERVAL);
    }
    let _never_listened = std::fs::remove_file(socket);
    if shutdown::is_under_way_on_host(SYSTEMD_TIMEOUT)
        || here.object().is_some_and(|machine| machine.is_shutting_down())
    {
        stager.shut_down();
    }
    Ok(())
}

/// Serves the kubelet's socket, and names the value to set if no kubelet comes.
fn offer(here: &Here, services: Services, socket: &Path, kubelet_dir: &Path) -> Result<()> {
    const REASON: &str = "NoKubelet";
    let text = format!(
        "no kubelet has found the driver in {}, so no pod here can use a volume. Set the chart's value \
         kubeletDirectory to the kubelet's --root-dir",
        kubelet_dir.display()
    );
    let is_found = Arc::clone(&services.is_found);
    services.listen(socket).inspect_err(|why| here.warn(REASON, &format!("{text} ({why:#})")))?;
    let here = here.clone();
    spawn(move || {
        sleep(KUBELET_TIMEOUT);
        here.insist(
            REASON,
            || if is_found.load(Ordering::Relaxed) { Ok(()) } else { Err(anyhow!("{text}")) },
        );
    });
    Ok(())
}

fn enrol(here: &Here) -> Result<()> {
    let folder = Path::new(HOST_DIR);
    let begun = Instant::now();
    let request = here.kube.ask_admission(AGENT, &admission::key(&folder.join(CLIENT_KEY))?, false)?;
    loop {
        pause(begun.elapsed());
        if let Some(ClientFiles { ca_cert, client_cert, nodes, .. }) = here.kube.admission(&request)? {
            let files = [(CA_CERT, ca_cert), (NODES_FILE, remote::lines(&nodes)), (CLIENT_CERT, client_cert)];
            return Ok(files
                .iter()
                .try_for_each(|(name, text)| durable::replace(&folder.join(name), text.as_bytes()))?);
        }
    }
}
