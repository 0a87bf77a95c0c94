//! `/metrics`: what this node knows by itself, in the text format of Prometheus. docs/monitoring.md lists it.
//!
//! Nothing is collected between two scrapes. A scrape asks no other node and waits for no disk, so it is answered
//! without a lease or quorum, too.

mod of_node;
mod of_volumes;
mod sheet;

use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;

use super::daemon::Node;
use of_node::EventCounts;
use of_volumes::StageTotals;
use sheet::Sheet;

/// An answer is given again for so long: whoever asks without pause must not keep the node from renewing its lease.
const FRESH: Duration = Duration::from_millis(200);

/// What is kept from one scrape to the next.
#[derive(Default)]
pub struct Metrics(Mutex<Kept>);

#[derive(Default)]
struct Kept {
    events: EventCounts,
    stages: StageTotals,
    last: Option<(Instant, Arc<String>)>,
}

/// A request for the metrics.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Scrape {
    with_body: bool,
}

impl Scrape {
    /// The scrape that these bytes are, if they are a whole one.
    pub fn of(bytes: &[u8]) -> Option<Self> {
        let mut headers = [httparse::EMPTY_HEADER; 100];
        let mut request = httparse::Request::new(&mut headers);
        request.parse(bytes).ok().filter(httparse::Status::is_complete)?;
        match (request.method?, request.path?.split('?').next()?) {
            (method @ ("GET" | "HEAD"), "/metrics" | "/metrics/") => {
                Some(Self { with_body: method == "GET" })
            }
            _ => None,
        }
    }

    /// Answers it.
    ///
    /// # Errors
    /// The connection broke.
    pub async fn answer(self, node: &Node, mut stream: TcpStream) -> std::io::Result<()> {
        let body = node.metrics.text(node).map_err(std::io::Error::other)?;
        let head = format!(
            "HTTP/1.1 200 OK\r\nContent-Type: text/plain; version=0.0.4; charset=utf-8\r\nContent-Length: {}\r\n\
             Cache-Control: no-store\r\nX-Content-Type-Options: nosniff\r\nConnection: close\r\n\r\n",
            body.len()
        );
        stream.write_all(head.as_bytes()).await?;
        if self.with_body {
            stream.write_all(body.as_bytes()).await?;
        }
        stream.shutdown().await
    }
}

impl Metrics {
    fn text(&self, node: &Node) -> Result<Arc<String>, std::fmt::Error> {
        let kept = &mut *self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some((_, text)) = kept.last.as_ref().filter(|(made, _)| made.elapsed() < FRESH) {
            return Ok(Arc::clone(text));
        }
        let (mut sheet, state) = (Sheet::default(), node.state());
        let (own, counts) = (node.own_replicas(), node.control.counts());
        of_node::fill(&mut sheet, node, &state, &own, &counts);
        kept.events.fill(&mut sheet, &node.events);
        of_volumes::fill(&mut sheet, node, &state, own, &counts, &mut kept.stages);
        let text = Arc::new(sheet.text(&node.config.name)?);
        kept.last = Some((Instant::now(), Arc::clone(&text)));
        Ok(text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_whole_request_to_read_the_metrics_is_a_scrape() {
        let body = |request: &str| Scrape::of(request.as_bytes()).map(|scrape| scrape.with_body);
        assert_eq!(body("GET /metrics?x=1 HTTP/1.1\r\nHost: n1\r\n\r\n"), Some(true));
        assert_eq!(body("HEAD /metrics HTTP/1.0\r\n\r\n"), Some(false));
        for other in
            ["GET /metrics HTTP/1.1\r\n", "POST /metrics HTTP/1.1\r\n\r\n", "GET /metricsx HTTP/1.1\r\n\r\n"]
        {
            assert_eq!(body(other), None, "{other}");
        }
    }
}
