//! A connection of the control plane that fails once its path is given up, so that its caller connects again.
//!
//! If the path is down, a call that is under way fails at once. If the path works but is no longer the one in use, such
//! a call runs to its end, and the next call fails before it is sent.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use blkrepl_raft::{BoxFuture, Stream};
use rustix::net::sockopt::set_socket_linger;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;

use super::Chosen;

/// A stream that is bound to the path on which it was opened.
pub(crate) struct OnPath<S> {
    stream: S,
    socket_of: fn(&S) -> &TcpStream,
    chosen: Chosen,
    /// Ready when the path is down; `None` from then on.
    down: Option<BoxFuture<'static, ()>>,
    /// A reply has arrived, so a write begins another call.
    is_reused: bool,
}

impl<S: Stream> OnPath<S> {
    /// Binds `stream`, whose socket `socket_of` gives, to the path that it was opened on.
    pub(crate) fn new(stream: S, socket_of: fn(&S) -> &TcpStream, chosen: Chosen) -> Self {
        let watched = chosen.clone();
        let down: BoxFuture<'static, ()> = Box::pin(async move { watched.down().await });
        Self { stream, socket_of, chosen, down: Some(down), is_reused: false }
    }

    /// Polls the stream. Instead of waiting on a path that is down, it fails.
    fn poll<T>(
        &mut self,
        cx: &mut Context<'_>,
        poll: impl FnOnce(Pin<&mut S>, &mut Context<'_>) -> Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        let polled = poll(Pin::new(&mut self.stream), cx);
        if polled.is_ready() || self.down.as_mut().is_some_and(|down| down.as_mut().poll(cx).is_pending()) {
            return polled;
        }
        self.down = None;
        // Have the kernel drop the request when the socket is closed. Otherwise it would deliver the request when the
        // path returns, long after the call was repeated on the other path.
        let _closed_already = set_socket_linger((self.socket_of)(&self.stream), Some(Duration::ZERO));
        Poll::Ready(Err(io::Error::other(format!("the path to {} is down", self.chosen.address))))
    }
}

impl<S: Stream> AsyncRead for OnPath<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        out: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let read = self.poll(cx, |stream, cx| stream.poll_read(cx, out));
        self.is_reused |= read.is_ready();
        read
    }
}

impl<S: Stream> AsyncWrite for OnPath<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        if self.is_reused && self.chosen.is_outdated() {
            return Poll::Ready(Err(io::Error::other("another path is in use")));
        }
        self.poll(cx, |stream, cx| stream.poll_write(cx, data))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll(cx, |stream, cx| stream.poll_flush(cx))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll(cx, |stream, cx| stream.poll_shutdown(cx))
    }
}
