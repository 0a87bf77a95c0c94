//! `[listen] http`: who runs which service, for other programs. Read-only, one request on each connection.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use blkrepl_engine::control::ClusterState;
use blkrepl_engine::types::NodeId;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::{AbortHandle, JoinSet};

use super::daemon::Node;
use super::page::{Asked, Page};
use super::services::has_lease;
use crate::admin::services::ServiceView;

/// Connections at once. One more closes the oldest, so idle ones keep nobody out.
const CONNECTIONS_MAX: usize = 32;
/// Longest life of a connection.
const CONNECTION_LIMIT: Duration = Duration::from_secs(5);
/// Longest request, in bytes.
const REQUEST_BYTES_MAX: usize = 16 << 10;

const OK: &str = "200 OK";
const UNAVAILABLE: &str = "503 Service Unavailable";

/// Serves until the task is dropped.
pub async fn serve(listener: TcpListener, node: Arc<Node>, page: Arc<Page>) {
    let (mut connections, mut by_age) = (JoinSet::new(), VecDeque::<AbortHandle>::new());
    loop {
        let Ok((stream, _)) = listener.accept().await else {
            tokio::time::sleep(Duration::from_millis(200)).await;
            continue;
        };
        while connections.try_join_next().is_some() {}
        by_age.retain(|connection| !connection.is_finished());
        if by_age.len() >= CONNECTIONS_MAX
            && let Some(oldest) = by_age.pop_front()
        {
            oldest.abort();
        }
        let connection = connection(stream, Arc::clone(&node), Arc::clone(&page));
        by_age.push_back(connections.spawn(tokio::time::timeout(CONNECTION_LIMIT, connection)));
        // A burst is answered as it is accepted, and leases are renewed in between.
        tokio::task::yield_now().await;
    }
}

async fn connection(mut stream: TcpStream, node: Arc<Node>, page: Arc<Page>) -> std::io::Result<()> {
    let (mut bytes, mut filled) = (vec![0; REQUEST_BYTES_MAX], 0);
    loop {
        let read = stream.read(&mut bytes[filled..]).await?;
        filled += read;
        if let Some(scrape) = super::metrics::Scrape::of(&bytes[..filled]) {
            return scrape.answer(&node, stream).await;
        }
        if let Some(asked) = Asked::parse(&bytes[..filled]) {
            stream.write_all(page.answer(&asked).await.as_bytes()).await?;
            return stream.shutdown().await;
        }
        let state = node.state();
        if let Some(answer) =
            answer(&bytes[..filled], read == 0, has_lease(&node).then_some((&state, node.config.id)))
        {
            stream.write_all(answer.as_bytes()).await?;
            return stream.shutdown().await;
        }
    }
}

/// The answer to what has come of a request; `None` if more is needed and may come. `known`: cluster state and this
/// node, unless it has no lease.
pub fn answer(bytes: &[u8], is_all: bool, known: Option<(&ClusterState, NodeId)>) -> Option<String> {
    let mut headers = [httparse::EMPTY_HEADER; 100];
    let mut request = httparse::Request::new(&mut headers);
    let (status, body) = match (request.parse(bytes).map(|parsed| parsed.is_complete()), request.method) {
        (Ok(false), _) if !is_all => return None,
        // HAProxy checks with OPTIONS.
        (Ok(true), Some("GET" | "HEAD" | "OPTIONS")) => match known {
            Some((state, me)) => look_up(state, me, request.path.unwrap_or_default()),
            None => error(UNAVAILABLE, "this node has no lease; ask another"),
        },
        (Ok(true), _) => error("405 Method Not Allowed", "nothing can be changed here"),
        _ => error("400 Bad Request", "that is no HTTP/1 request of at most 16 KiB"),
    };
    let body = format!("{body}\n");
    let head = format!(
        "HTTP/1.1 {status}\r\nContent-Type: application/json\r\nContent-Length: {}\r\nCache-Control: no-store\r\n\
         X-Content-Type-Options: nosniff\r\nAllow: GET, HEAD, OPTIONS\r\nConnection: close\r\n\r\n",
        body.len()
    );
    Some(head + if request.method == Some("HEAD") { "" } else { &body })
}

fn error(status: &'static str, text: &str) -> (&'static str, Value) {
    (status, json!({"error": text}))
}

fn look_up(state: &ClusterState, me: NodeId, target: &str) -> (&'static str, Value) {
    let public = |view| json!(ServiceView { spec: None, ..view });
    let path = target.split('?').next().unwrap_or_default();
    let (name, only_here) = match path.split('/').filter(|part| !part.is_empty()).collect::<Vec<_>>()[..] {
        ["services"] => return (OK, ServiceView::all(state).into_iter().map(public).collect()),
        ["services", name] => (name, false),
        ["services", name, "here"] => (name, true),
        _ => return error("404 Not Found", "there are /services, /services/NAME and /services/NAME/here"),
    };
    let Some(service) = state.services.by_name.get(name) else {
        return error("404 Not Found", "no service has that name; see /services");
    };
    let is_here = service.is_up() && service.run.as_ref().is_some_and(|run| run.node == me);
    (if only_here && !is_here { UNAVAILABLE } else { OK }, public(ServiceView::of(state, name, service)))
}
