//! Lines for systemd's journal, by its native protocol: one datagram of fields each.
//!
//! `MESSAGE` holds the fields, too, because `journalctl` shows nothing else by itself. tracing-journald cannot do that.

use std::io;
use std::os::unix::net::UnixDatagram;
use std::time::Duration;

use serde_json::Value;
use tracing::Level;

use super::line::LogLine;

const SOCKET: &str = "/run/systemd/journal/socket";
/// Values are truncated to this many bytes, so that the datagram stays within the socket's size limit.
const VALUE_LEN_MAX: usize = 8 << 10;
/// Timeout for sending to a journal that does not read. The line then goes to standard error, which has a larger
/// buffer.
const SEND_TIMEOUT: Duration = Duration::from_millis(10);

/// True if standard error is connected to the journal, by the test that systemd.exec(5) describes.
pub(super) fn has_stderr() -> bool {
    let Ok(stderr) = rustix::fs::fstat(io::stderr()) else { return false };
    std::env::var("JOURNAL_STREAM")
        .is_ok_and(|stream| stream == format!("{}:{}", stderr.st_dev, stderr.st_ino))
}

/// A socket that is not connected, so that it outlives a restart of the journal.
pub(super) struct JournalSocket(UnixDatagram);

impl JournalSocket {
    pub(super) fn open() -> io::Result<Self> {
        let socket = UnixDatagram::unbound()?;
        socket.set_write_timeout(Some(SEND_TIMEOUT))?;
        Ok(Self(socket))
    }

    pub(super) fn send(&self, line: &LogLine) -> io::Result<()> {
        self.0.send_to(&datagram(line), SOCKET).map(drop)
    }
}

fn datagram(line: &LogLine) -> Vec<u8> {
    let mut out = Vec::new();
    // The journal's binary field format puts the length before the value, so the value may contain any byte.
    let mut put = |name: &str, value: &str| {
        let value = &value[..value.floor_char_boundary(VALUE_LEN_MAX)];
        out.extend(
            [name.as_bytes(), b"\n", &(value.len() as u64).to_le_bytes(), value.as_bytes(), b"\n"].concat(),
        );
    };
    let priority = match line.level {
        Level::ERROR => "3",
        Level::WARN => "4",
        Level::INFO => "6",
        _ => "7",
    };
    put("PRIORITY", priority);
    put("SYSLOG_IDENTIFIER", "blkrepl");
    put("MESSAGE", &line.said());
    put("BLKREPL_TARGET", &line.target);
    for (name, value) in &line.fields {
        let name = format!("BLKREPL_{}", name.to_uppercase().replace('.', "_"));
        match value {
            Value::String(text) => put(&name, text),
            other => put(&name, &other.to_string()),
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::super::line::tests::line;
    use super::*;

    #[test]
    fn a_value_cannot_add_a_field_or_outgrow_a_datagram() {
        let sent = datagram(&line());
        assert!(sent.starts_with(b"PRIORITY\n\x01\0\0\0\0\0\0\x004\n"));
        assert!(
            sent.ends_with(
                b"BLKREPL_WHY\n\x06\0\0\0\0\0\0\0a \"b\"\n\nBLKREPL_COUNT\n\x01\0\0\0\0\0\0\x003\n"
            )
        );
        let long = LogLine { message: "\u{20ac}".repeat(1 << 20), ..line() };
        assert!(datagram(&long).len() < 2 * VALUE_LEN_MAX);
    }
}
