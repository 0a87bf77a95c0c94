//! Blocking client of a node's admin socket, for the commands, `dev` and `demo`.
//!
//! The client never retries a request that may have taken effect. A change may have been made even if no answer came,
//! and the error says so.

use std::io::{BufRead, BufReader, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::capacity::CapacityView;
#[cfg(feature = "remote")]
use crate::remote::{self, Folder};
use crate::{
    REQUEST_BYTES_MAX, Refusal, RefusalBody, RefusalKind, Request, StatusView, TypedRequest, request,
};

/// Admin socket that is asked when neither `--admin` nor `BLKREPL_ADMIN` says otherwise.
pub const ADMIN_SOCKET_DEFAULT: &str = "/run/blkrepl/admin.sock";
/// Timeout for a reply. It exceeds the longest time that a node itself waits while it handles a request.
pub const ANSWER_TIMEOUT: Duration = Duration::from_secs(90);

/// Extra time that a node may need to create or open the metadata of a volume of `size` bytes.
pub fn time_to_create(size: u64) -> Duration {
    Duration::from_secs((size >> 40) * 10)
}
/// Timeout for the reply to a status request, for callers that poll the status.
pub const STATUS_TIMEOUT: Duration = Duration::from_secs(5);

/// Why a request to the admin socket failed.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum ClientError {
    /// The connection failed, usually because no node listens on the socket.
    #[error(
        "cannot reach a node at admin socket {socket}: {source}; is it running? `systemctl start blkrepl` \
        starts it, and a restart replaces a deleted socket; --admin SOCKET names another socket"
    )]
    Connect {
        /// The socket.
        socket: PathBuf,
        /// The I/O error.
        source: std::io::Error,
    },
    /// File permissions deny this user access to the socket.
    #[error(
        "this user may not open the admin socket {0}; ask as root, or let the user enter every directory on \
        the way to it"
    )]
    Denied(PathBuf),
    /// No node was reached from another machine, and no request was sent.
    #[error(transparent)]
    Remote(Refusal),
    /// The connection broke or timed out.
    #[error(
        "no answer from the node at {socket}: {source}; if the request changes something, it may still \
        take effect: see `blkrepl status`"
    )]
    Broken {
        /// The socket.
        socket: PathBuf,
        /// The I/O error.
        source: std::io::Error,
    },
    /// The reply cannot be parsed.
    #[error("the node at {socket} answered something that this version does not understand: {reason}")]
    Malformed {
        /// The socket.
        socket: PathBuf,
        /// The parse error.
        reason: String,
    },
    /// The node refused the request or failed; holds the node's reason.
    #[error("{}", .0.text())]
    Refused(RefusalBody),
}

impl From<ClientError> for Refusal {
    fn from(error: ClientError) -> Self {
        let kind = match error {
            ClientError::Refused(refusal) => return refusal.into(),
            ClientError::Remote(refusal) => return refusal,
            ClientError::Connect { .. } => RefusalKind::Unreachable,
            ClientError::Denied(_) => RefusalKind::Denied,
            ClientError::Broken { .. } => RefusalKind::Uncertain,
            ClientError::Malformed { .. } => RefusalKind::Unsupported,
        };
        kind.with(error.to_string())
    }
}

/// A request with the extra field `kinds`, which asks the node to include the kind in a refusal.
#[derive(Serialize)]
struct WithKinds<'a> {
    #[serde(flatten)]
    request: &'a Request,
    kinds: bool,
}

/// A [`Reply`](crate::Reply) that is read as its type at once. A status may have megabytes.
#[derive(Deserialize)]
#[serde(rename_all = "snake_case")]
enum TypedReply<T> {
    Ok(T),
    Error(RefusalBody),
}

enum Stream {
    Local(UnixStream),
    #[cfg(feature = "remote")]
    Remote(remote::Stream),
}

impl Read for Stream {
    fn read(&mut self, out: &mut [u8]) -> std::io::Result<usize> {
        match self {
            Self::Local(stream) => stream.read(out),
            #[cfg(feature = "remote")]
            Self::Remote(stream) => stream.read(out),
        }
    }
}

impl Stream {
    fn connect(socket: &Path) -> Result<Self, ClientError> {
        #[cfg(feature = "remote")]
        if let Some(folder) = Folder::of(socket) {
            return folder.connect().map(Self::Remote).map_err(ClientError::Remote);
        }
        UnixStream::connect(socket).map(Self::Local).map_err(|source| match source.kind() {
            std::io::ErrorKind::PermissionDenied => ClientError::Denied(socket.into()),
            _ => ClientError::Connect { socket: socket.into(), source },
        })
    }

    fn send(&mut self, line: &[u8]) -> std::io::Result<()> {
        match self {
            Self::Local(stream) => stream.write_all(line),
            #[cfg(feature = "remote")]
            Self::Remote(stream) => stream.write_all(line).and_then(|()| stream.flush()),
        }
    }

    fn set_timeout(&self, limit: Option<Duration>) -> std::io::Result<()> {
        match self {
            Self::Local(stream) => stream.set_read_timeout(limit).and(stream.set_write_timeout(limit)),
            #[cfg(feature = "remote")]
            Self::Remote(tls) => {
                tls.socket().set_read_timeout(limit).and(tls.socket().set_write_timeout(limit))
            }
        }
    }
}

/// One connection to an admin socket, or to a node of a client's folder.
pub struct AdminClient {
    socket: PathBuf,
    stream: BufReader<Stream>,
}

impl AdminClient {
    /// Connects. An answer that takes longer than `timeout` is an error.
    ///
    /// # Errors
    /// [`ClientError::Connect`], [`ClientError::Denied`], [`ClientError::Remote`].
    pub fn connect(socket: &Path, timeout: Duration) -> Result<Self, ClientError> {
        let fail = |source| ClientError::Connect { socket: socket.to_path_buf(), source };
        let stream = Stream::connect(socket)?;
        stream.set_timeout(Some(timeout)).map_err(fail)?;
        Ok(Self { socket: socket.to_path_buf(), stream: BufReader::new(stream) })
    }

    /// Sends a request.
    ///
    /// # Errors
    /// [`ClientError::Broken`].
    pub fn send(&mut self, request: &Request) -> Result<(), ClientError> {
        self.send_line(request)
    }

    /// As [`Self::send`], but a refusal has its kind. The first release refuses that.
    ///
    /// # Errors
    /// [`ClientError::Broken`].
    pub fn send_with_kinds(&mut self, request: &Request) -> Result<(), ClientError> {
        self.send_line(&WithKinds { request, kinds: true })
    }

    fn send_line(&mut self, request: &impl Serialize) -> Result<(), ClientError> {
        let mut line = serde_json::to_string(request)
            .map_err(|e| ClientError::Malformed { socket: self.socket.clone(), reason: e.to_string() })?;
        line.push('\n');
        // The node would close the connection, which leaves open whether the request has taken effect.
        if line.len() > REQUEST_BYTES_MAX {
            let text = format!(
                "the request is longer than {} KiB, and was not sent; name fewer things at once, or use shorter texts",
                REQUEST_BYTES_MAX >> 10
            );
            return Err(ClientError::Refused(Refusal::invalid(text).into()));
        }
        self.stream.get_mut().send(line.as_bytes()).map_err(|source| self.broken(source))
    }

    /// Removes the read timeout of the connection (for `events --follow`).
    ///
    /// # Errors
    /// [`ClientError::Broken`].
    pub fn wait_forever(&mut self) -> Result<(), ClientError> {
        self.stream.get_ref().set_timeout(None).map_err(|source| self.broken(source))
    }

    /// The next reply; `None` when the node closed the connection.
    ///
    /// # Errors
    /// [`ClientError`].
    pub fn receive<T: DeserializeOwned>(&mut self) -> Result<Option<T>, ClientError> {
        let mut line = String::new();
        let n = self.stream.read_line(&mut line).map_err(|source| self.broken(source))?;
        if n == 0 {
            return Ok(None);
        }
        let malformed = |reason: String| ClientError::Malformed { socket: self.socket.clone(), reason };
        match serde_json::from_slice(line.as_bytes()).map_err(|e| malformed(e.to_string()))? {
            TypedReply::Ok(value) => Ok(Some(value)),
            TypedReply::Error(reason) => Err(ClientError::Refused(reason)),
        }
    }

    /// The local connection itself, after the reply to a request that changes its protocol.
    #[must_use]
    pub fn into_stream(self) -> Option<UnixStream> {
        match self.stream.into_inner() {
            Stream::Local(stream) => Some(stream),
            #[cfg(feature = "remote")]
            Stream::Remote(_) => None,
        }
    }

    fn broken(&self, source: std::io::Error) -> ClientError {
        // A socket reports a timeout as EAGAIN, whose text is "Resource temporarily unavailable".
        let timed_out = source.kind() == std::io::ErrorKind::WouldBlock;
        let source = if timed_out { std::io::ErrorKind::TimedOut.into() } else { source };
        ClientError::Broken { socket: self.socket.clone(), source }
    }
}

/// Sends one request, and returns its reply.
///
/// # Errors
/// [`ClientError`].
pub fn ask<R: TypedRequest>(socket: &Path, request: &R, timeout: Duration) -> Result<R::Reply, ClientError> {
    ask_as(socket, &request.clone().into(), timeout)
}

/// Like [`ask`], for a caller that reads the reply as a type of its own, such as plain JSON.
///
/// # Errors
/// [`ClientError`].
pub fn ask_as<T: DeserializeOwned>(
    socket: &Path,
    request: &Request,
    timeout: Duration,
) -> Result<T, ClientError> {
    ask_through(AdminClient::connect(socket, timeout)?, request)
}

/// Like [`ask`], but waits for the reply without a timeout. For requests that may have to read whole disks.
///
/// # Errors
/// [`ClientError`].
pub fn ask_patiently<R: TypedRequest>(socket: &Path, request: &R) -> Result<R::Reply, ClientError> {
    let mut client = AdminClient::connect(socket, ANSWER_TIMEOUT)?;
    client.wait_forever()?;
    ask_through(client, &request.clone().into())
}

fn ask_through<T: DeserializeOwned>(mut client: AdminClient, request: &Request) -> Result<T, ClientError> {
    #[cfg(feature = "remote")]
    if request.is_about_asked_node() && Folder::of(&client.socket).is_some_and(|folder| folder.node.is_none())
    {
        let text = format!(
            "this command acts on one node; name it: --admin {}",
            client.socket.join("NODE").display()
        );
        return Err(ClientError::Remote(Refusal::invalid(text)));
    }
    client.send_with_kinds(request)?;
    let mut answer = client.receive();
    if let Err(ClientError::Refused(RefusalBody::Text(_))) = answer {
        // A node of the first release rejects the field `kinds` and does nothing, so a retry without the field is safe.
        client.send(request)?;
        answer = client.receive();
    }
    answer?.ok_or_else(|| client.broken(std::io::ErrorKind::UnexpectedEof.into()))
}

/// Asks the node at `socket` for the status of the cluster.
///
/// # Errors
/// [`ClientError`].
pub fn status(socket: &Path) -> Result<StatusView, ClientError> {
    ask(socket, &request::Status {}, STATUS_TIMEOUT)
}

/// Asks for a status that has at least these volumes, if they exist. Its health is not to be used.
///
/// # Errors
/// [`ClientError`].
pub fn partial_status(socket: &Path, volumes: &[&str], timeout: Duration) -> Result<StatusView, ClientError> {
    let volumes = volumes.iter().map(|name| (*name).to_owned()).collect();
    match ask(socket, &request::PartialStatus { volumes }, timeout) {
        // A node of an earlier release does not know the request.
        Err(ClientError::Refused(why)) if Refusal::from(why.clone()).kind != RefusalKind::Denied => {
            ask(socket, &request::Status {}, timeout)
        }
        answer => answer,
    }
}

/// The room that the planner of a node sees for new volumes.
///
/// # Errors
/// [`ClientError`].
pub fn capacity(
    socket: &Path,
    pool: Option<&str>,
    copies: u8,
    timeout: Duration,
) -> Result<CapacityView, ClientError> {
    match ask(socket, &request::PoolRoom { pool: pool.map(Into::into), copies }, timeout) {
        // A node of an earlier release does not know the request.
        Err(ClientError::Refused(_)) => {
            let mut nodes = partial_status(socket, &[], timeout)?.nodes;
            nodes.retain(|node| node.duty.is_none());
            Ok(CapacityView::of_disks(&nodes, pool, copies))
        }
        answer => answer,
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixListener;

    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    /// A client whose node has said `bytes` and left.
    fn answered(bytes: &[u8]) -> AdminClient {
        let (ours, mut node) = UnixStream::pair().unwrap();
        node.write_all(bytes).unwrap();
        AdminClient { socket: "/a.sock".into(), stream: BufReader::new(Stream::Local(ours)) }
    }

    #[test]
    fn a_request_that_the_node_would_not_read_is_not_sent() {
        let volumes = vec!["v".repeat(64); 1024];
        let error = answered(b"").send(&request::PartialStatus { volumes }.into()).unwrap_err();
        assert_eq!(Refusal::from(error).kind, RefusalKind::Invalid);
    }

    #[test]
    fn a_node_that_refuses_the_field_kinds_is_asked_without_it() {
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("a.sock");
        let listener = UnixListener::bind(&socket).unwrap();
        let node = std::thread::spawn(move || {
            let (mut stream, _) = listener.accept().unwrap();
            let mut lines = BufReader::new(stream.try_clone().unwrap()).lines();
            ["unknown field", "no volume is named 'v'"].map(|answer| {
                let asked = lines.next().unwrap().unwrap();
                writeln!(stream, r#"{{"error":"{answer}"}}"#).unwrap();
                asked
            })
        });
        let request = request::Demote { volume: "v".into() };
        let error = ask(&socket, &request, STATUS_TIMEOUT).unwrap_err();
        assert_eq!(Refusal::from(error), Refusal::failed("no volume is named 'v'"));
        let asked = [r#"{"op":"demote","volume":"v","kinds":true}"#, r#"{"op":"demote","volume":"v"}"#];
        assert_eq!(node.join().unwrap(), asked);
    }

    proptest! {
        #[test]
        fn any_lines_are_answers_or_errors_that_name_the_socket(
            lines in vec("\\{\"(ok|error)\":(\"[a-z]{0,9}\"|[0-9]{1,3}|null)\\}|[^\n]{0,20}", 0..4),
        ) {
            let mut client = answered(format!("{}\n", lines.join("\n")).as_bytes());
            // Without any line there is an empty one.
            for line in lines.iter().map(String::as_str).chain(lines.is_empty().then_some("")) {
                let text = |prefix: &str| line.strip_prefix(prefix)?.strip_suffix("\"}");
                match client.receive::<String>() {
                    Ok(answer) => prop_assert_eq!(answer.as_deref(), text("{\"ok\":\"")),
                    Err(ClientError::Refused(reason)) => {
                        prop_assert_eq!(Some(reason.text()), text("{\"error\":\""));
                    }
                    Err(error) => prop_assert!(error.to_string().contains("/a.sock"), "{}", error),
                }
            }
            prop_assert_eq!(client.receive::<String>().unwrap(), None);
        }

        #[test]
        fn other_bytes_are_errors_and_never_an_answer(bytes in vec(any::<u8>(), 1..200)) {
            let error = answered(&bytes).receive::<String>().unwrap_err();
            prop_assert!(matches!(error, ClientError::Malformed { .. } | ClientError::Broken { .. }), "{}", error);
        }
    }
}
