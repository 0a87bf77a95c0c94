//! A session's connection to the far site: frames on a blocking TLS socket, at the mirror's rate.

use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::sync::Arc;
use std::time::{Duration, Instant};

use blkrepl_mirror::{Link, Message, Result, Trouble, TroubleKind, wire};
use blkrepl_tls::TlsStream;
use rustix::net::sockopt;

use crate::operations::Operations;

/// A link on which nothing moves for this long counts as lost. The far site may wait 20 s for a failover meanwhile.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(45);
/// How far a sender may catch up with its rate after a pause.
const BURST_MAX: Duration = Duration::from_millis(200);

pub(super) struct TcpLink {
    stream: TlsStream<TcpStream>,
    ops: Arc<Operations>,
    mirror: u128,
    /// When the rate allows the next bytes.
    due: Instant,
}

fn lost(error: &io::Error) -> Trouble {
    TroubleKind::Link.with(match error.kind() {
        io::ErrorKind::UnexpectedEof => "the connection was closed".into(),
        io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut => {
            format!("silence for {} s", SILENCE_TIMEOUT.as_secs())
        }
        _ => error.to_string(),
    })
}

impl TcpLink {
    /// Takes over a connection between two records.
    pub(super) fn new(
        stream: TlsStream<tokio::net::TcpStream>,
        ops: &Arc<Operations>,
        mirror: u128,
    ) -> io::Result<Self> {
        let (socket, records) = stream.into_parts().map_err(io::Error::other)?;
        let socket = socket.into_std()?;
        socket.set_nonblocking(false)?;
        socket.set_nodelay(true)?;
        socket.set_read_timeout(Some(SILENCE_TIMEOUT))?;
        socket.set_write_timeout(Some(SILENCE_TIMEOUT))?;
        // Cubic takes each lost packet for congestion, and so fills a small part of a long, lossy link.
        let _unless_it_is_missing = sockopt::set_tcp_congestion(&socket, "bbr");
        let mut stream = TlsStream::new(socket, records);
        stream.read_ahead();
        Ok(Self { stream, ops: Arc::clone(ops), mirror, due: Instant::now() })
    }

    pub(super) fn socket(&self) -> &TcpStream {
        self.stream.socket()
    }

    /// The name of the connection's congestion control.
    pub(super) fn congestion(&self) -> Option<String> {
        sockopt::tcp_congestion(self.socket()).ok()
    }

    fn write(&mut self, frame: &[u8]) -> io::Result<()> {
        let rate = self.ops.state().mirror_by_id(self.mirror).and_then(|(_, mirror)| mirror.settings.rate);
        // A piece takes at most a tenth of a second, so that the far site hears from this one at any rate.
        let piece_len = rate.map_or(frame.len(), |rate| (rate / 10).clamp(1, 64 << 10) as usize);
        for piece in frame.chunks(piece_len) {
            if let Some(rate) = rate {
                let now = Instant::now();
                std::thread::sleep(self.due.saturating_duration_since(now));
                let since = self.due.max(now.checked_sub(BURST_MAX).unwrap_or(now));
                self.due = since + Duration::from_secs_f64(piece.len() as f64 / rate as f64);
            }
            self.stream.write_all(piece)?;
            self.stream.flush()?;
            self.ops.links.of(self.mirror, |link| link.sent_bytes += piece.len() as u64);
        }
        Ok(())
    }
}

impl Link for TcpLink {
    async fn send(&mut self, message: Message) -> Result<()> {
        let Err(error) = self.write(&wire::encode(&message)?) else { return Ok(()) };
        // A site that closes the connection in the middle of a pass has said why.
        if matches!(error.kind(), io::ErrorKind::BrokenPipe | io::ErrorKind::ConnectionReset)
            && let Ok(Message::Refusal(trouble)) = self.receive().await
        {
            return Err(trouble.of_far_site());
        }
        Err(lost(&error))
    }

    async fn receive(&mut self) -> Result<Message> {
        let mut head = [0; wire::HEAD_LEN];
        self.stream.read_exact(&mut head).map_err(|error| lost(&error))?;
        let mut body = vec![0; wire::body_len(head)?];
        self.stream.read_exact(&mut body).map_err(|error| lost(&error))?;
        self.ops.links.of(self.mirror, |link| link.received_bytes += (head.len() + body.len()) as u64);
        wire::decode(head, &body)
    }
}
