//! Kernel TLS: the connection's keys are installed in the socket, which is then read and written like a plain socket.
//!
//! A read of such a socket fails on any record that is not application data. So the other end must send no session
//! ticket and no key update; see [`Purpose`](crate::Purpose).

use std::io;
use std::os::fd::{AsRawFd, BorrowedFd};

use rustls::ConnectionTrafficSecrets as Secrets;

use crate::Records;
use crate::records::Direction;

/// True if kernel TLS is available without loading a module: it is built in, or the module `tls` is already loaded.
#[must_use]
pub fn is_loaded() -> bool {
    let protocols = std::fs::read_to_string("/proc/sys/net/ipv4/tcp_available_ulp");
    protocols.is_ok_and(|all| all.split_whitespace().any(|name| name == "tls"))
}

/// Enables kernel TLS on a TCP socket, with the keys of `records`. If the caller has `CAP_NET_ADMIN`, the kernel loads
/// the module `tls` on demand.
///
/// # Errors
/// [`io::ErrorKind::NotFound`]: the kernel does not support TLS, or does not support this cipher. After any error the
/// caller must close the socket.
pub fn install(socket: BorrowedFd<'_>, records: &Records) -> io::Result<()> {
    set(socket, libc::SOL_TCP, libc::TCP_ULP, b"tls")?;
    set(socket, libc::SOL_TLS, libc::TLS_TX, &crypto_info(&records.tx)?)?;
    set(socket, libc::SOL_TLS, libc::TLS_RX, &crypto_info(&records.rx)?)
}

/// Encodes the key of one direction as a `tls12_crypto_info_*` structure of `linux/tls.h`. These structures have no
/// padding.
fn crypto_info(direction: &Direction) -> io::Result<Vec<u8>> {
    let (cipher, key, iv, salt_len) = match &direction.secrets {
        Secrets::Aes128Gcm { key, iv } => (libc::TLS_CIPHER_AES_GCM_128, key, iv, 4),
        Secrets::Aes256Gcm { key, iv } => (libc::TLS_CIPHER_AES_GCM_256, key, iv, 4),
        Secrets::Chacha20Poly1305 { key, iv } => (libc::TLS_CIPHER_CHACHA20_POLY1305, key, iv, 0),
        _ => return Err(io::ErrorKind::NotFound.into()),
    };
    let (salt, iv) = iv.as_ref().split_at(salt_len);
    let version = libc::TLS_1_3_VERSION.to_ne_bytes();
    let cipher = cipher.to_ne_bytes();
    Ok([&version[..], &cipher, iv, key.as_ref(), salt, &direction.sequence.to_be_bytes()].concat())
}

fn set(socket: BorrowedFd<'_>, level: i32, name: i32, value: &[u8]) -> io::Result<()> {
    let len = libc::socklen_t::try_from(value.len()).map_err(io::Error::other)?;
    // SAFETY: the descriptor is open, and the kernel reads `len` bytes of `value` before the call returns.
    match unsafe { libc::setsockopt(socket.as_raw_fd(), level, name, value.as_ptr().cast(), len) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}
