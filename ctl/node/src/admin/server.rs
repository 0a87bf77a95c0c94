//! Serves the admin socket: reads request lines, hands them to an [`AdminApi`], writes reply lines.
//!
//! Limits: a request line longer than [`REQUEST_BYTES_MAX`] is refused. At [`CONNECTIONS_MAX`] connections, a new
//! connection replaces the oldest idle one, so that tools which leave connections open never lock an operator out.
//! Every user may connect, and the [`AccessGate`] decides their rights. Non-operators have a separate pool of
//! [`OTHERS_MAX`] connections.

use std::future::Future;
use std::net::Shutdown;
use std::os::unix::fs::{FileTypeExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use blkrepl_api::health::FEW_VOLUMES_MAX;
use blkrepl_api::{Policy, REQUEST_BYTES_MAX, Refusal, RefusalKind, Reply, Request, request};
use blkrepl_host::task::{self, JoinSet};
use blkrepl_membership::access::redact::event_for;
use blkrepl_membership::access::secrets;
use blkrepl_membership::access::{AccessGate, Caller, Rights};
use blkrepl_membership::cluster::meant::Meant;
use blkrepl_membership::events::EventLog;
use blkrepl_membership::listener::Acceptor;
use serde_json::{Map, Value};
use thiserror::Error;
use tokio::io::{AsyncBufRead, AsyncBufReadExt, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::oneshot;
use tokio::task::AbortHandle;

use super::audit::{Audit, AuditEntry, Sender, describe};
use super::watch::Watcher;
use crate::operations::order::ordered_by;

/// Limit of concurrent connections of operators.
pub(crate) const CONNECTIONS_MAX: usize = 128;
/// Limit of concurrent connections of all non-operators together.
pub(crate) const OTHERS_MAX: usize = 16;
/// How often a stream or a relay checks that its client still has its rights.
pub(super) const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// A boxed future of a reply.
pub(crate) type ReplyFuture = Pin<Box<dyn Future<Output = Reply> + Send>>;
/// A boxed future of a request without ids, and of the volumes that its ids have meant.
pub(crate) type NamingFuture = Pin<Box<dyn Future<Output = (Request, Meant)> + Send>>;

pub(super) type Reader = dyn AsyncBufRead + Unpin + Send;
pub(super) type Writer = dyn AsyncWrite + Unpin + Send;

/// Carries out requests other than events.
pub(crate) trait AdminApi: Send + Sync + 'static {
    fn handle(&self, request: Request) -> ReplyFuture;

    /// Replaces the ids of volumes by their names, which operations and the audit line need.
    fn name_volumes(&self, request: Request) -> NamingFuture {
        Box::pin(async { (request, Meant::default()) })
    }

    /// Takes over the connection on which this request was granted. Drops `running` when the relay has ended.
    fn relay(
        &self,
        _: &request::NbdRelay,
        _: std::os::unix::net::UnixStream,
        _running: oneshot::Sender<()>,
    ) -> anyhow::Result<()> {
        Ok(())
    }

    /// Begins a stream of changes.
    fn watch(&self, request: &request::VolumeWatch) -> Result<Watcher, Refusal>;

    /// True if the node has started this process. Its steps would push the operators' commands out of the history.
    fn is_own(&self, _pid: i32) -> bool {
        false
    }
}

/// Why the socket cannot be served.
#[derive(Debug, Error)]
#[error(
    "cannot serve the admin socket {path}: {source}; remove what stands there or set listen.admin in \
    node.toml"
)]
pub(crate) struct AdminListenError {
    path: PathBuf,
    source: std::io::Error,
}

/// Binds the socket. The caller holds the node's directory lock, so a leftover socket file is stale and is replaced.
///
/// # Errors
/// [`AdminListenError`].
pub(crate) fn listen(path: &Path) -> Result<UnixListener, AdminListenError> {
    let fail = |source| AdminListenError { path: path.to_path_buf(), source };
    if let Some(parent) = path.parent() {
        let missing: Vec<_> =
            parent.ancestors().take_while(|dir| dir.is_absolute() && !dir.exists()).collect();
        std::fs::create_dir_all(parent).map_err(fail)?;
        // Set the mode of new directories regardless of the umask. An existing directory may hold more than the socket,
        // and keeps its mode.
        missing.into_iter().try_for_each(|dir| set_mode(dir, 0o755)).map_err(fail)?;
    }
    if std::os::unix::net::UnixStream::connect(path).is_ok() {
        return Err(fail(std::io::Error::new(
            std::io::ErrorKind::AddrInUse,
            "another process answers on it",
        )));
    }
    if std::fs::symlink_metadata(path).is_ok_and(|meta| !meta.file_type().is_socket()) {
        return Err(fail(std::io::Error::other("the file is not a socket")));
    }
    match std::fs::remove_file(path) {
        Err(e) if e.kind() != std::io::ErrorKind::NotFound => return Err(fail(e)),
        _ => {}
    }
    let listener = UnixListener::bind(path).map_err(fail)?;
    // Let every user connect: a caller kept out by the file mode would get no reason, and be neither logged nor
    // counted.
    set_mode(path, 0o666).map_err(fail)?;
    Ok(listener)
}

fn set_mode(path: &Path, mode: u32) -> std::io::Result<()> {
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(mode))
}

/// The state shared by all connections to the admin socket.
pub(crate) struct AdminServer {
    api: Arc<dyn AdminApi>,
    events: Arc<EventLog>,
    pub(super) gate: AccessGate,
    pub(super) audit: Audit,
}

/// The open connections of one class of callers, which share a limit.
#[derive(Default)]
pub(super) struct Places {
    tasks: JoinSet<()>,
    /// The connections, oldest first, each with a flag that is set while it runs a command. A busy connection is never
    /// aborted.
    by_age: Vec<(AbortHandle, Arc<AtomicBool>)>,
}

impl Places {
    /// If `max` connections are open, aborts the oldest idle connection. Returns false if the limit is reached and
    /// every connection is busy.
    pub(super) fn make_room(&mut self, max: usize) -> bool {
        while self.tasks.try_join_next().is_some() {}
        self.by_age.retain(|(connection, _)| !connection.is_finished());
        if self.by_age.len() < max {
            return true;
        }
        let oldest = self.by_age.iter().position(|(_, busy)| !busy.load(Ordering::Relaxed));
        oldest.map(|oldest| self.by_age.remove(oldest).0.abort()).is_some()
    }

    /// Starts the task of a connection, which gets the flag that it sets during a command.
    pub(super) fn serve<F>(&mut self, connection: impl FnOnce(Arc<AtomicBool>) -> F)
    where
        F: Future<Output = std::io::Result<()>> + Send + 'static,
    {
        let busy = Arc::new(AtomicBool::new(false));
        let connection = connection(Arc::clone(&busy));
        let task = self.tasks.spawn(async move {
            if let Err(error) = connection.await {
                tracing::debug!("admin connection ended: {error}");
            }
        });
        self.by_age.push((task, busy));
    }

    pub(super) fn is_empty(&self) -> bool {
        self.by_age.iter().all(|(connection, _)| connection.is_finished())
    }
}

/// Serves until the task is dropped.
pub(crate) async fn serve(listener: UnixListener, server: Arc<AdminServer>) {
    let mut operators = Places::default();
    let mut others = Places::default();
    let mut acceptor = Acceptor::new("on the admin socket");
    let accept = || async {
        let (stream, _) = listener.accept().await?;
        Caller::of(&stream).map(|caller| (caller, stream))
    };
    loop {
        let (caller, stream) = acceptor.next(accept).await;
        let rights = server.gate.known_rights(&caller);
        let server = Arc::clone(&server);
        let serve = |busy: Arc<AtomicBool>| async move { server.connection(stream, &caller, &busy).await };
        if rights == Rights::Change {
            if !operators.make_room(CONNECTIONS_MAX) {
                operators.tasks.join_next().await;
            }
            operators.serve(serve);
        } else {
            if others.make_room(OTHERS_MAX) {
                others.serve(serve);
            }
            // Let the aborted connection's task close its descriptor.
            tokio::task::yield_now().await;
        }
    }
}

impl AdminServer {
    pub(crate) fn new(api: Arc<dyn AdminApi>, events: Arc<EventLog>, gate: AccessGate) -> Arc<Self> {
        Arc::new(Self { api, audit: Audit::new(Arc::clone(&events)), events, gate })
    }

    async fn connection(
        self: &Arc<Self>,
        stream: UnixStream,
        caller: &Caller,
        busy: &AtomicBool,
    ) -> std::io::Result<()> {
        let (read, mut write) = stream.into_split();
        let mut read = BufReader::new(read);
        while let Some(line) = read_line(&mut read).await? {
            let rights = self.gate.rights(caller).await;
            if rights != Rights::Change {
                self.gate.wait_turn().await;
            }
            let (request, kinds) = read_request(&line);
            let reply = match request {
                Ok(request)
                    if rights == Rights::Nothing
                        || rights == Rights::Look && !matches!(request.policy(), Policy::Look(_)) =>
                {
                    self.gate.refuse(caller, &describe(&request)).into()
                }
                Err(_) if rights == Rights::Nothing => self.gate.refuse(caller, "an unknown request").into(),
                Ok(request) if request.is_stream() => {
                    return tokio::select! {
                        end = self.stream(&request, rights, &mut read, &mut write) => end,
                        () = self.loses(caller, rights) => Ok(()),
                    };
                }
                Ok(request) => {
                    let reply = self.answer(&Sender::Local(caller.clone()), rights, &request, busy).await;
                    if let (Request::NbdRelay(relay), Reply::Ok(_)) = (&request, &reply) {
                        self.send(rights, reply, &mut write).await?;
                        let stream = read.into_inner().reunite(write).map_err(std::io::Error::other)?;
                        return self.relay(relay, stream.into_std()?, caller.clone());
                    }
                    reply
                }
                Err(error) => not_understood(&error).into(),
            };
            self.send(rights, with_kind(kinds, reply), &mut write).await?;
        }
        Ok(())
    }

    /// Waits until a caller has less than these rights.
    async fn loses(&self, caller: &Caller, rights: Rights) {
        while self.gate.rights(caller).await >= rights {
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }

    /// Starts a relay, which lasts as long as its caller is an operator.
    fn relay(
        self: &Arc<Self>,
        request: &request::NbdRelay,
        stream: std::os::unix::net::UnixStream,
        caller: Caller,
    ) -> std::io::Result<()> {
        let copy = stream.try_clone()?;
        let (running, ended) = oneshot::channel();
        self.api.relay(request, stream, running).map_err(std::io::Error::other)?;
        let server = Arc::clone(self);
        task::spawn(async move {
            tokio::select! {
                _ = ended => {}
                () = server.loses(&caller, Rights::Change) => drop(copy.shutdown(Shutdown::Both)),
            }
        });
        Ok(())
    }

    /// Answers a request that the sender may send.
    pub(super) async fn answer(
        &self,
        sender: &Sender,
        rights: Rights,
        request: &Request,
        busy: &AtomicBool,
    ) -> Reply {
        if let Request::Events(request::Events { after, .. }) = request {
            let all = all_after(*after, &self.events).into_iter();
            return to_reply(&all.map(|event| event_for(rights, event)).collect::<Vec<_>>());
        }
        busy.store(true, Ordering::Relaxed);
        let (request, meant) = self.api.name_volumes(request.clone()).await;
        let request = &request;
        let entry = match sender {
            _ if request.policy() != Policy::Change => None,
            Sender::Local(caller) if self.api.is_own(caller.pid) => None,
            Sender::Local(caller) => {
                Some(self.audit.begin(sender, self.gate.user_name(caller).await, request))
            }
            Sender::Remote(..) => Some(self.audit.begin(sender, None, request)),
        };
        let user = entry.as_ref().map(AuditEntry::user).unwrap_or_default();
        // The kernel gives the id 0 to all processes of other namespaces.
        let process = match sender {
            Sender::Local(caller) if caller.pid > 0 => Some(caller.pid),
            _ => None,
        };
        let reply = meant.holds_in(ordered_by(user, process, self.api.handle(request.clone()))).await;
        entry.into_iter().for_each(|entry| entry.end(&reply));
        busy.store(false, Ordering::Relaxed);
        match request.policy() {
            Policy::Look(hidden) if rights != Rights::Change => secrets::without(hidden, reply),
            _ => reply,
        }
    }

    /// Sends a reply, and charges it to the rate limit of non-operators even if the client never reads it.
    pub(super) async fn send(&self, rights: Rights, reply: Reply, write: &mut Writer) -> std::io::Result<()> {
        let volumes = |value: &Value| value["volumes"].as_array().map_or(0, Vec::len);
        let is_long = matches!(&reply, Reply::Ok(value) if volumes(value) > FEW_VOLUMES_MAX);
        let mut line = task::compute(is_long, move || serde_json::to_vec(&reply)).await?;
        line.push(b'\n');
        if rights != Rights::Change {
            self.gate.answered(line.len());
        }
        write.write_all(&line).await?;
        write.flush().await
    }

    /// Answers a request with a stream of replies, which ends when the client disconnects or sends anything.
    pub(super) async fn stream(
        &self,
        request: &Request,
        rights: Rights,
        read: &mut Reader,
        write: &mut Writer,
    ) -> std::io::Result<()> {
        match request {
            Request::Events(events) => self.follow(events.after, rights, read, write).await,
            Request::VolumeWatch(wanted) => tokio::select! {
                end = self.watch(wanted, rights, write) => self.send(rights, end?.into(), write).await,
                _ = read.fill_buf() => Ok(()),
            },
            _ => Ok(()),
        }
    }

    /// Sends changes, and returns why that has ended.
    async fn watch(
        &self,
        wanted: &request::VolumeWatch,
        rights: Rights,
        write: &mut Writer,
    ) -> std::io::Result<Refusal> {
        let mut watcher = match self.api.watch(wanted) {
            Ok(watcher) => watcher,
            Err(why) => return Ok(why),
        };
        loop {
            match watcher.next().await {
                Ok(lines) => {
                    for line in lines {
                        self.send(rights, to_reply(&line), write).await?;
                    }
                }
                Err(why) => return Ok(why),
            }
        }
    }

    async fn follow(
        &self,
        mut after: u64,
        rights: Rights,
        read: &mut Reader,
        write: &mut Writer,
    ) -> std::io::Result<()> {
        let mut news = self.events.watch();
        loop {
            news.mark_unchanged();
            for event in self.events.after(after) {
                after = event.seq;
                self.send(rights, to_reply(&event_for(rights, event)), write).await?;
            }
            if *news.borrow() > after {
                continue;
            }
            tokio::select! {
                changed = news.changed() => if changed.is_err() { return Ok(()) },
                _ = read.fill_buf() => return Ok(()),
            }
        }
    }
}

/// Another release may have sent an unknown request, field or word. Any other fault is the sender's.
pub(super) fn not_understood(error: &serde_json::Error) -> Refusal {
    // serde has no other way to tell these apart.
    let of_serde = error.to_string();
    if !["unknown variant", "unknown field"].iter().any(|start| of_serde.starts_with(start)) {
        return Refusal::invalid(format!("this node does not understand the request ({error}); correct it"));
    }
    RefusalKind::Unsupported.with(format!(
        "this node does not understand the request ({error}); check the spelling, or use a blkrepl of its version \
         ({})",
        env!("CARGO_PKG_VERSION")
    ))
}

/// Takes the kind out of a refusal, unless it `is_wanted`.
pub(super) fn with_kind(is_wanted: bool, reply: Reply) -> Reply {
    match reply {
        Reply::Error(refusal) if !is_wanted => Reply::Error(refusal.without_kind()),
        reply => reply,
    }
}

/// Parses a request. Also returns its optional field `kinds`: whether the client wants a refusal to include its
/// `RefusalKind`.
pub(super) fn read_request(line: &[u8]) -> (serde_json::Result<Request>, bool) {
    if let Ok(mut fields) = serde_json::from_slice::<Map<String, Value>>(line)
        && let Some(Value::Bool(kinds)) = fields.remove("kinds")
    {
        return (serde_json::from_value(fields.into()), kinds);
    }
    (serde_json::from_slice(line), false)
}

pub(super) async fn read_line(read: &mut Reader) -> std::io::Result<Option<Vec<u8>>> {
    let mut line = Vec::new();
    let n = read.take(REQUEST_BYTES_MAX as u64).read_until(b'\n', &mut line).await?;
    match n {
        0 => Ok(None),
        REQUEST_BYTES_MAX if line.last() != Some(&b'\n') => {
            Err(std::io::Error::new(std::io::ErrorKind::InvalidData, "request line too long"))
        }
        _ => Ok(Some(line)),
    }
}

/// Turns a value into a reply.
pub(crate) fn to_reply(value: &impl serde::Serialize) -> Reply {
    serde_json::to_value(value).map_or_else(
        |error| Refusal::failed(format!("the answer cannot be written as JSON: {error}")).into(),
        Reply::Ok,
    )
}

fn all_after(mut after: u64, events: &EventLog) -> Vec<blkrepl_api::events::EventRecord> {
    let mut all = Vec::new();
    loop {
        let batch = events.after(after);
        let Some(last) = batch.last() else { return all };
        after = last.seq;
        all.extend(batch);
        if all.len() >= blkrepl_membership::events::EVENTS_MAX {
            return all;
        }
    }
}

#[cfg(test)]
mod tests {
    use blkrepl_api::RefusalBody;
    use blkrepl_api::client::{AdminClient, ask_as};
    use blkrepl_api::events::{EventKind, EventRecord};
    use blkrepl_host::config::admin::AdminConfig;
    use blkrepl_membership::events::NewEvent;
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    struct Fake;

    impl AdminApi for Fake {
        fn watch(&self, _: &request::VolumeWatch) -> Result<Watcher, Refusal> {
            Err(Refusal::failed("there is no cluster"))
        }

        fn handle(&self, request: Request) -> ReplyFuture {
            Box::pin(async move {
                match request {
                    Request::Demote(request::Demote { volume }) => {
                        RefusalKind::NotFound.with(format!("no volume named '{volume}'")).into()
                    }
                    other => to_reply(&describe(&other)),
                }
            })
        }
    }

    fn start(dir: &Path) -> (PathBuf, Arc<EventLog>) {
        let path = dir.join("admin.sock");
        let events = Arc::new(EventLog::new("n1"));
        let log = Arc::clone(&events);
        let socket = path.clone();
        let (ready, wait) = std::sync::mpsc::channel();
        std::thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
            runtime.block_on(async move {
                let listener = listen(&socket).unwrap();
                ready.send(()).unwrap();
                serve(
                    listener,
                    AdminServer::new(Arc::new(Fake), log, AccessGate::new(AdminConfig::default, drop)),
                )
                .await;
            });
        });
        wait.recv().unwrap();
        (path, events)
    }

    #[test]
    fn a_file_at_the_path_of_the_socket_stays() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("vol0.data");
        std::fs::write(&path, "blocks").unwrap();
        let error = listen(&path).unwrap_err().to_string();
        assert!(error.contains("vol0.data: the file is not a socket"), "{error}");
        assert_eq!(std::fs::read(&path).unwrap(), b"blocks");
    }

    #[test]
    fn answers_refusals_and_followed_events_arrive() {
        let dir = tempfile::tempdir().unwrap();
        let (socket, events) = start(dir.path());
        let second = Duration::from_secs(5);
        let text: String = ask_as(&socket, &Request::Status(request::Status {}), second).unwrap();
        assert_eq!(text, "status");
        let error =
            ask_as::<String>(&socket, &Request::Demote(request::Demote { volume: "v".into() }), second)
                .unwrap_err();
        let refusal = RefusalKind::NotFound.with("no volume named 'v'");
        assert_eq!((error.to_string(), Refusal::from(error)), (refusal.text.clone(), refusal));

        events.record(None, NewEvent::new(EventKind::Session, "one"));
        let all: Vec<EventRecord> =
            ask_as(&socket, &Request::Events(request::Events { after: 0, follow: false }), second).unwrap();
        assert_eq!(all.iter().map(|event| event.kind.word()).collect::<Vec<_>>(), ["command", "session"]);
        let mut client = AdminClient::connect(&socket, second).unwrap();
        client.send(&Request::Events(request::Events { after: 1, follow: true })).unwrap();
        assert_eq!(client.receive::<EventRecord>().unwrap().unwrap().text, "one");
        events.record(Some("vol0"), NewEvent::new(EventKind::Session, "two"));
        assert_eq!(client.receive::<EventRecord>().unwrap().unwrap().text, "two");
        assert!(listen(&socket).unwrap_err().to_string().contains("another process answers"));
    }

    #[test]
    fn connections_left_open_do_not_lock_an_operator_out() {
        let dir = tempfile::tempdir().unwrap();
        let (socket, _) = start(dir.path());
        let open: Vec<_> = (0..2 * CONNECTIONS_MAX)
            .map(|_| std::os::unix::net::UnixStream::connect(&socket).unwrap())
            .collect();
        let text: String =
            ask_as(&socket, &Request::Status(request::Status {}), Duration::from_secs(5)).unwrap();
        assert_eq!(text, "status");
        drop(open);
    }

    #[test]
    fn a_request_of_another_version_is_refused_and_the_connection_goes_on() {
        let dir = tempfile::tempdir().unwrap();
        let (socket, _) = start(dir.path());
        use std::io::{BufRead, Write};
        let mut stream = std::os::unix::net::UnixStream::connect(&socket).unwrap();
        stream.write_all(b"{\"op\":\"fly\"}\n{\"op\":\"status\"}\n").unwrap();
        let mut lines = std::io::BufReader::new(stream).lines();
        assert!(lines.next().unwrap().unwrap().contains("does not understand"));
        assert_eq!(lines.next().unwrap().unwrap(), r#"{"ok":"status"}"#);
    }

    #[test]
    fn only_what_another_release_may_know_is_blamed_on_the_release() {
        for (request, kind) in [
            (r#"{"op":"fly"}"#, RefusalKind::Unsupported),
            (r#"{"op":"demote","volume":"v","gently":true}"#, RefusalKind::Unsupported),
            (r#"{"op":"demote"}"#, RefusalKind::Invalid),
            (r#"{"op":"volume_resize","volume":"v","size":-1}"#, RefusalKind::Invalid),
            (r#"{"op":"snapshot_schedule","volumes":["v"],"keep":"12x1m"}"#, RefusalKind::Invalid),
            ("{", RefusalKind::Invalid),
        ] {
            assert_eq!(
                not_understood(&read_request(request.as_bytes()).0.unwrap_err()).kind,
                kind,
                "{request}"
            );
        }
    }

    /// Programs written for the first release expect a refusal to be a plain string.
    #[test]
    fn a_refusal_has_a_kind_for_whoever_asks_for_it() {
        let cases = [
            (r#"{"op":"demote","volume":"v"}"#, r#"{"error":"no volume named 'v'"}"#),
            (r#"{"op":"demote","volume":"v","kinds":false}"#, r#"{"error":"no volume named 'v'"}"#),
            (
                r#"{"op":"demote","volume":"v","kinds":true}"#,
                r#"{"error":{"kind":"not_found","text":"no volume named 'v'"}}"#,
            ),
            (r#"{"op":"status","kinds":true}"#, r#"{"ok":"status"}"#),
        ];
        for (request, answer) in cases {
            assert_eq!(serde_json::to_string(&answers(request.into()).unwrap()[0]).unwrap(), answer);
        }
        for (request, kind) in [(r#"{"op":"fly","kinds":true}"#, true), (r#"{"op":"fly","kinds":1}"#, false)]
        {
            let answers = answers(request.into()).unwrap();
            let Reply::Error(body) = &answers[0] else { panic!("{answers:?}") };
            assert_eq!(matches!(body, RefusalBody::Full(r) if r.kind == RefusalKind::Unsupported), kind);
        }
    }

    /// Sends `sent` over one admin connection, and returns the replies.
    fn answers(sent: Vec<u8>) -> std::io::Result<Vec<Reply>> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        runtime.block_on(async {
            let (mut ours, theirs) = UnixStream::pair()?;
            let served = tokio::spawn(async move {
                let events = Arc::new(EventLog::new("n1"));
                let gate = AccessGate::new(AdminConfig::default, drop);
                let caller = Caller::of(&theirs)?;
                let server = AdminServer::new(Arc::new(Fake), events, gate);
                server.connection(theirs, &caller, &AtomicBool::new(false)).await
            });
            ours.write_all(&sent).await?;
            ours.shutdown().await?;
            let mut text = String::new();
            ours.read_to_string(&mut text).await?;
            served.await??;
            Ok(text.lines().map(serde_json::from_str).collect::<Result<_, _>>()?)
        })
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        #[test]
        fn each_line_has_one_answer_in_its_place(
            lines in vec(prop_oneof![
                Just((b"{\"op\":\"status\"}".to_vec(), true)),
                vec(any::<u8>().prop_filter("ends the line", |&b| b != b'\n'), 0..50)
                    .prop_map(|bytes| (bytes, false)),
            ], 0..8),
            last_ends in any::<bool>(),
        ) {
            let mut sent: Vec<u8> = lines.iter().flat_map(|(line, _)| [&line[..], b"\n"].concat()).collect();
            if !last_ends && lines.last().is_some_and(|(line, _)| !line.is_empty()) {
                sent.pop();
            }
            let answers = answers(sent).unwrap();
            prop_assert_eq!(answers.len(), lines.len());
            for (answer, (line, good)) in answers.iter().zip(&lines) {
                let understood = !matches!(answer, Reply::Error(e) if e.text().contains("does not understand"));
                prop_assert_eq!(understood, *good, "{:?}: {:?}", String::from_utf8_lossy(line), answer);
            }
        }

        #[test]
        fn a_line_is_read_up_to_the_longest_that_is_allowed(over in 0usize..4, ends in any::<bool>()) {
            let len = REQUEST_BYTES_MAX - 2 + over;
            let mut sent = vec![b' '; len];
            if ends {
                sent.push(b'\n');
            }
            let answers = answers(sent);
            // The limit includes the newline. A line that reaches the limit without a newline counts as too long.
            let allowed = len < REQUEST_BYTES_MAX;
            prop_assert_eq!(answers.is_ok(), allowed, "{} bytes: {:?}", len, answers);
        }
    }
}
