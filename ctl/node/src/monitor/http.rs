//! `[listen] http`: the page, the metrics, readiness, and which node runs which service. Read-only, one request on each
//! connection.
//!
//! The one place that parses a request and writes the head of an answer.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use blkrepl_api::services::ServiceView;
use blkrepl_cluster::ClusterState;
use blkrepl_cluster::service::Service;
use blkrepl_core::types::{Member, NodeId};
use blkrepl_host::task::JoinSet;
use blkrepl_membership::access::redact::clean_service;
use blkrepl_membership::cluster::Cluster;
use blkrepl_membership::listener::Acceptor;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::AbortHandle;

use super::metrics::Metrics;
use super::response::{HttpResponse, JSON, NOT_FOUND, OK, UNAVAILABLE};
use crate::monitor::page::{Page, PagePart};

/// Limit of concurrent connections. A further connection closes the oldest connection, so idle connections block no
/// client.
const CONNECTIONS_MAX: usize = 32;
/// Longest life of a connection.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(5);
/// Longest request, in bytes.
const REQUEST_BYTES_MAX: usize = 16 << 10;

const METRICS: &str = "text/plain; version=0.0.4; charset=utf-8";
/// The error text for an unknown path.
const ROUTES: &str = "there are / (the page), /page/now, /page/history, /page/history/VOLUME_ID, /metrics, \
                      /ready, /services, /services/NAME and /services/NAME/here";

/// A parsed HTTP request: its route, and whether the method is HEAD.
#[derive(Debug, PartialEq, Eq)]
pub struct HttpRequest<'a> {
    /// The handler that answers the request.
    pub route: Route<'a>,
    head_only: bool,
}

/// The handler that an HTTP request is routed to.
#[derive(Debug, PartialEq, Eq)]
pub enum Route<'a> {
    /// `/metrics`.
    Metrics,
    /// `/ready`.
    Ready,
    /// A resource of the web page.
    Page(PagePart),
    /// Any other path: see [`services`].
    Services(&'a str),
    /// No handler: the request is refused with this answer.
    Refused(HttpResponse),
}

impl<'a> HttpRequest<'a> {
    /// Parses the bytes received so far. Returns `None` if the request is incomplete and more bytes may arrive.
    pub fn parse(bytes: &'a [u8], is_all: bool) -> Option<Self> {
        let mut headers = [httparse::EMPTY_HEADER; 100];
        let mut request = httparse::Request::new(&mut headers);
        let is_complete = request.parse(bytes).map(|parsed| parsed.is_complete());
        let path = request.path.and_then(|target| target.split('?').next()).unwrap_or_default();
        let route = match (is_complete, request.method) {
            (Ok(false), _) if !is_all => return None,
            (Ok(true), Some("GET" | "HEAD")) => match path {
                "/metrics" | "/metrics/" => Route::Metrics,
                "/ready" | "/ready/" => Route::Ready,
                _ => PagePart::of(path).map_or(Route::Services(path), Route::Page),
            },
            // HAProxy uses OPTIONS for its health checks.
            (Ok(true), Some("OPTIONS")) => Route::Services(path),
            (Ok(true), _) => Route::Refused(error("405 Method Not Allowed", "nothing can be changed here")),
            _ => Route::Refused(error("400 Bad Request", "that is no HTTP/1 request of at most 16 KiB")),
        };
        Some(Self { route, head_only: request.method == Some("HEAD") })
    }

    /// The head and the body to send for an answer.
    pub fn reply<'b>(&self, answer: &'b HttpResponse) -> (String, &'b str) {
        let HttpResponse { status, kind, headers, body } = answer;
        let headers = headers.iter().flat_map(|&(name, value)| [name, ": ", value, "\r\n"]);
        let head = format!(
            "HTTP/1.1 {status}\r\nContent-Type: {kind}\r\nContent-Length: {}\r\nCache-Control: no-store\r\n\
             X-Content-Type-Options: nosniff\r\n{}Connection: close\r\n\r\n",
            body.len(),
            headers.collect::<String>()
        );
        (head, if self.head_only { "" } else { body })
    }
}

/// Serves until the task is dropped.
pub(crate) async fn serve(
    listener: TcpListener,
    cluster: Arc<Cluster>,
    page: Arc<Page>,
    metrics: Arc<Metrics>,
) {
    let mut connections = JoinSet::new();
    let mut by_age = VecDeque::<AbortHandle>::new();
    let mut acceptor = Acceptor::new("a connection on listen.http");
    loop {
        let (stream, _) = acceptor.next(|| listener.accept()).await;
        while connections.try_join_next().is_some() {}
        by_age.retain(|connection| !connection.is_finished());
        if by_age.len() >= CONNECTIONS_MAX
            && let Some(oldest) = by_age.pop_front()
        {
            oldest.abort();
        }
        let connection = connection(stream, Arc::clone(&cluster), Arc::clone(&page), Arc::clone(&metrics));
        by_age.push_back(connections.spawn(tokio::time::timeout(CONNECTION_TIMEOUT, connection)));
        // Yield after each accept, so that a burst of connections delays neither the answers nor the lease renewals,
        // which run on this thread.
        tokio::task::yield_now().await;
    }
}

async fn connection(
    mut stream: TcpStream,
    cluster: Arc<Cluster>,
    page: Arc<Page>,
    metrics: Arc<Metrics>,
) -> std::io::Result<()> {
    let mut bytes = vec![0; REQUEST_BYTES_MAX];
    let mut filled = 0;
    let request = loop {
        let read = stream.read(&mut bytes[filled..]).await?;
        filled += read;
        if let Some(request) = HttpRequest::parse(&bytes[..filled], read == 0) {
            break request;
        }
    };
    let answer = match &request.route {
        Route::Metrics => {
            let body = metrics.text().await.map_err(std::io::Error::other)?;
            &HttpResponse { status: OK, kind: METRICS, headers: &[], body }
        }
        Route::Ready => &ready(&cluster.state(), cluster.me(), cluster.has_lease() && !cluster.is_stopping()),
        Route::Page(target) => &page.answer(target).await,
        Route::Services(path) => {
            &services(path, cluster.has_service_lease().then_some((&cluster.state(), cluster.config.id)))
        }
        Route::Refused(answer) => answer,
    };
    let (head, body) = request.reply(answer);
    // Send head and body in one write, so that a short answer fits in one packet.
    stream.write_all((head + body).as_bytes()).await?;
    stream.shutdown().await
}

/// The answer for `/ready`: whether this node takes part, and all its replicas are in sync. No replica of a demoted
/// volume can catch up, and a volume does not need a replica yet that is moving here.
fn ready(state: &ClusterState, me: Member, has_lease: bool) -> HttpResponse {
    let here = state.volumes.values().filter(|it| it.replica(me.node).is_some() && !it.demoted);
    let needed = here.filter(|it| it.relocation.is_none_or(|moving| moving.to != me.node));
    let behind = Vec::from_iter(needed.filter(|it| !it.in_sync.contains(&me)).map(|it| &it.name));
    let is_ready = has_lease && state.is_newest(me) && behind.is_empty();
    let body = json!({"ready": is_ready, "has_lease": has_lease, "not_in_sync": behind});
    of_json(if is_ready { OK } else { UNAVAILABLE }, &body)
}

/// The answer for `/services`, and for any unknown path. `known`: the cluster state and this node's id; `None` if the
/// node has no lease.
pub fn services(path: &str, known: Option<(&ClusterState, NodeId)>) -> HttpResponse {
    let Some((state, me)) = known else { return error(UNAVAILABLE, "this node has no lease; ask another") };
    let public = |mut view| {
        clean_service(&mut view);
        json!(view)
    };
    let (name, only_here) = match path.split('/').filter(|part| !part.is_empty()).collect::<Vec<_>>()[..] {
        ["services"] => return of_json(OK, &ServiceView::all(state).into_iter().map(public).collect()),
        ["services", name] => (name, false),
        ["services", name, "here"] => (name, true),
        _ => return error(NOT_FOUND, ROUTES),
    };
    let Some((_, service)) = state.services.named(name) else {
        return error(NOT_FOUND, "no service has that name; see /services");
    };
    let runs_here = |one: &Service| one.is_up() && one.run.as_ref().is_some_and(|run| run.node == me);
    let is_here = state.services.as_seen_on(name, me).is_some_and(runs_here);
    let status = if only_here && !is_here { UNAVAILABLE } else { OK };
    of_json(status, &public(ServiceView::of(state, name, service)))
}

fn error(status: &'static str, text: &str) -> HttpResponse {
    of_json(status, &json!({"error": text}))
}

fn of_json(status: &'static str, body: &Value) -> HttpResponse {
    HttpResponse {
        status,
        kind: JSON,
        headers: &[("Allow", "GET, HEAD, OPTIONS")],
        body: format!("{body}\n").into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_is_ready_with_a_lease_and_its_replicas_in_sync() {
        use blkrepl_membership::cluster::fixture::{cluster, member};
        let state = cluster(&[1]);
        let mut restarted = member(1);
        restarted.incarnation.boot += 1;
        let answers = [member(1), member(2), member(3), restarted].map(|me| ready(&state, me, true));
        assert_eq!(answers.each_ref().map(|it| it.status), [OK, UNAVAILABLE, OK, UNAVAILABLE]);
        assert!(answers[1].body.contains(r#""not_in_sync":["vol0"]"#));
        assert_eq!(ready(&state, member(1), false).status, UNAVAILABLE);
    }

    #[test]
    fn method_and_path_say_who_answers() {
        for (line, route) in [
            ("GET /metrics?x=1", Route::Metrics),
            ("GET /ready", Route::Ready),
            ("HEAD /metrics/", Route::Metrics),
            ("GET /metricsx", Route::Services("/metricsx")),
            ("GET /page/now?x=1", Route::Page(PagePart::Now)),
            ("HEAD /page/history/ab", Route::Page(PagePart::History(Some("ab".into())))),
            ("GET /page/../node.toml", Route::Services("/page/../node.toml")),
            ("GET /services/db?x", Route::Services("/services/db")),
            ("OPTIONS /", Route::Services("/")),
        ] {
            let bytes = format!("{line} HTTP/1.1\r\nHost: n1\r\n\r\n");
            assert_eq!(HttpRequest::parse(bytes.as_bytes(), false).unwrap().route, route, "{line}");
        }
    }

    #[test]
    fn a_part_of_a_request_is_waited_for_and_what_is_none_to_read_is_refused() {
        let status = |bytes: &str, is_all| match HttpRequest::parse(bytes.as_bytes(), is_all)?.route {
            Route::Refused(answer) => Some(&answer.status[..3]),
            other => panic!("{other:?}"),
        };
        assert_eq!(status("GET /metrics HTTP/1.1\r\nHost", false), None);
        assert_eq!(status("GET /metrics HTTP/1.1\r\nHost", true), Some("400"));
        assert_eq!(status("\x16\x03\x01", false), Some("400"));
        assert_eq!(status("POST /metrics HTTP/1.1\r\n\r\n", false), Some("405"));
    }

    #[test]
    fn head_gets_the_head_of_get_and_no_body() {
        let answer = of_json(OK, &json!(123));
        let reply = |bytes: &str| HttpRequest::parse(bytes.as_bytes(), true).unwrap().reply(&answer);
        let head = "HTTP/1.1 200 OK\r\nContent-Type: application/json\r\nContent-Length: 4\r\n\
                    Cache-Control: no-store\r\nX-Content-Type-Options: nosniff\r\nAllow: GET, HEAD, OPTIONS\r\n\
                    Connection: close\r\n\r\n";
        assert_eq!(reply("GET / HTTP/1.0\r\n\r\n"), (head.into(), "123\n"));
        assert_eq!(reply("HEAD / HTTP/1.0\r\n\r\n"), (head.into(), ""));
    }

    #[test]
    fn a_wrong_path_is_told_the_right_ones() {
        let answer = services("/metric", Some((&ClusterState::default(), NodeId(1))));
        assert_eq!(answer.status, NOT_FOUND);
        for path in [" / ", "/page/now", "/page/history,", "/metrics", "/services,", "/services/NAME/here"] {
            assert!(answer.body.contains(path), "{path}: {answer:?}");
        }
    }
}
