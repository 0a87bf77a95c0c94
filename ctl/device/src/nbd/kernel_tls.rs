//! Probes whether this kernel can encrypt a device's connection, and knows the releases in which that harms XFS.

use std::io;
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::os::fd::AsFd;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use blkrepl_host::sync::lock;
use blkrepl_tls::{Expect, Identity, Key, Purpose, Records, TlsError};

use crate::linux::{is_at_least, load_module};

/// Shortest time between two probes. A failing probe may make the kernel search for modules.
const PROBE_INTERVAL: Duration = Duration::from_secs(5);
/// The first Linux release in which XFS on a device with kernel TLS leaks memory.
const XFS_HARMED_FROM: (u32, u32) = (6, 17);

/// The warning against XFS on a device with kernel TLS, for kernels on which [`harms_xfs`] is true.
pub const XFS_WARNING: &str = "with XFS on a device over TLS, Linux 6.17 and later lose memory and log \"Bad page \
                               state\"; use ext4, or map with --no-kernel-tls (docs/how-to/map.md)";

/// Probes whether the kernel accepts TLS keys for a device's connection, and caches the result.
#[derive(Debug, Default)]
pub(crate) struct KernelTls {
    /// The time of the last probe, and whether it has succeeded.
    tried: Mutex<Option<(Instant, bool)>>,
}

impl KernelTls {
    /// The first call loads the modules.
    pub(crate) fn works(&self) -> bool {
        let mut tried = lock(&self.tried);
        match &*tried {
            None if !blkrepl_tls::kernel::is_loaded() => load_module("tls"),
            None => {}
            // The module is loaded now, so repeat the failed probe.
            Some((at, false)) if at.elapsed() >= PROBE_INTERVAL && blkrepl_tls::kernel::is_loaded() => {}
            Some((_, works)) => return *works,
        }
        let probed = probe();
        if let (None, Err(error)) = (tried.replace((Instant::now(), probed.is_ok())), &probed) {
            tracing::info!("{}, so this process encrypts where TLS is needed", lack(error));
        }
        probed.is_ok()
    }
}

/// What to tell the operator when the kernel refuses keys.
pub(crate) fn lack(error: &io::Error) -> String {
    let what = match error.kind() {
        io::ErrorKind::NotFound if blkrepl_tls::kernel::is_loaded() => {
            "lacks the module chacha20poly1305".to_owned()
        }
        io::ErrorKind::NotFound => "lacks the module tls".to_owned(),
        _ => format!("refuses the keys of TLS ({error})"),
    };
    format!("this kernel {what}")
}

/// Installs throwaway keys on a loopback connection. Checking for the module `tls` is not enough, because the ciphers
/// are separate modules.
fn probe() -> io::Result<()> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0));
    match listener.and_then(|listener| Ok((TcpStream::connect(listener.local_addr()?)?, listener))) {
        Ok((socket, _listener)) => blkrepl_tls::kernel::install(socket.as_fd(), &throwaway_keys()?),
        // Without a loopback network, assume that a loaded `tls` module works. The first real connection tests it.
        Err(_) if blkrepl_tls::kernel::is_loaded() => Ok(()),
        Err(_) => Err(io::ErrorKind::NotFound.into()),
    }
}

fn throwaway_keys() -> Result<Records, TlsError> {
    let key = Key::new()?;
    let identity = Identity::bare(&key)?;
    let (near, far) = tokio::io::duplex(blkrepl_tls::HANDSHAKE_LEN_MAX);
    let client = blkrepl_tls::connect(near, &identity, Purpose::Device, Expect::Key(key.fingerprint()));
    let both = async { tokio::try_join!(client, blkrepl_tls::accept(far, &identity, Purpose::Plain)) };
    let (stream, _server) = tokio::runtime::Builder::new_current_thread().build()?.block_on(both)?;
    Ok(stream.into_parts()?.1)
}

/// Whether the running kernel has the bug that [`XFS_WARNING`] describes.
pub fn harms_xfs() -> bool {
    std::fs::read_to_string("/proc/sys/kernel/osrelease").is_ok_and(|release| release_harms_xfs(&release))
}

/// Like [`harms_xfs`], for a release string as `uname -r` prints it.
pub fn release_harms_xfs(release: &str) -> bool {
    is_at_least(release, XFS_HARMED_FROM)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn releases_are_compared_by_their_numbers() {
        for harmful in ["6.17.13+deb14-amd64\n", "6.18-rc1", "7.3.4", "10.0"] {
            assert!(release_harms_xfs(harmful), "{harmful}");
        }
        for good in ["6.1.0-59-amd64", "6.2.17", "6.16.12", "5.19.0", ""] {
            assert!(!release_harms_xfs(good), "{good}");
        }
    }

    #[test]
    fn the_keys_of_a_trial_need_no_network_and_are_new_each_time() {
        const PLAIN: &[u8] = b"what a client writes";
        let sealed = || {
            let mut record = Vec::new();
            throwaway_keys().unwrap().seal(&mut record, |out| out.extend_from_slice(PLAIN)).unwrap();
            record
        };
        let record = sealed();
        // Application data of TLS 1.3: a header, the content with its type, a tag.
        assert_eq!((&record[..3], record.len()), (&[23, 3, 3][..], 5 + PLAIN.len() + 1 + 16));
        assert!(!record.windows(PLAIN.len()).any(|part| part == PLAIN));
        assert_ne!(record, sealed());
    }
}
