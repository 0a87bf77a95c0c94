//! Lets callers that want the same kind of work share one round of it. A lone caller's round begins at once. Those that
//! come during a round share the next one, so a round always begins after its callers have asked.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use blkrepl_cluster::command::COMMAND_BYTES_MAX;
use tokio::sync::{mpsc, oneshot};

use super::inner::Inner;
use crate::environment::BoxFuture;
use crate::lock;
use crate::runtime::timeout;

/// The sizes of a round's items add up to this at most, so that its commands make one command together.
const ROUND_BYTES_MAX: usize = COMMAND_BYTES_MAX - 1024;
/// How long a round may hold up the next one, besides [`FLUSHES_OF_A_ROUND`] flushes. A round may hang for seconds, as
/// when it went to a leader that has died.
const ROUND_TIMEOUT: Duration = Duration::from_millis(100);
const FLUSHES_OF_A_ROUND: u32 = 5;

struct Wish<T, R> {
    item: T,
    size: usize,
    answer: oneshot::Sender<R>,
}

/// Carries out a round, and returns one result for each item, in their order.
pub(super) type Round<T, R> = fn(Arc<Inner>, Vec<T>) -> BoxFuture<'static, Vec<R>>;

/// The queue for one kind of work. It holds one item for each caller that waits.
pub(super) struct Gatherer<T, R> {
    wishes: mpsc::UnboundedSender<Wish<T, R>>,
    queue: Mutex<Option<mpsc::UnboundedReceiver<Wish<T, R>>>>,
}

impl<T, R> Default for Gatherer<T, R> {
    fn default() -> Self {
        let (wishes, queue) = mpsc::unbounded_channel();
        Self { wishes, queue: Mutex::new(Some(queue)) }
    }
}

impl<T: Send + 'static, R: Send + 'static> Gatherer<T, R> {
    /// Has `item` carried out. `None` if the node is stopping. If the caller gives up before the round begins, the item
    /// is left out.
    pub(super) async fn join(&self, item: T, size: usize) -> Option<R> {
        let (answer, result) = oneshot::channel();
        self.wishes.send(Wish { item, size, answer }).ok()?;
        result.await.ok()
    }

    /// Starts the task that runs the rounds.
    pub(super) fn start(&self, inner: &Arc<Inner>, name: &'static str, round: Round<T, R>) {
        let Some(mut queue) = lock(&self.queue).take() else { return };
        let this = Arc::clone(inner);
        inner.spawn_vital(name, async move {
            let mut left = None;
            loop {
                let first = if left.is_some() { left.take() } else { queue.recv().await };
                let Some(first) = first else { return };
                let mut size = first.size;
                let mut wishes = vec![first];
                while let Ok(next) = queue.try_recv() {
                    size = size.saturating_add(next.size);
                    if size > ROUND_BYTES_MAX {
                        left = Some(next);
                        break;
                    }
                    wishes.push(next);
                }
                let wanted = wishes.into_iter().filter(|wish| !wish.answer.is_closed());
                let (items, answers): (Vec<_>, Vec<_>) = wanted.map(|wish| (wish.item, wish.answer)).unzip();
                if items.is_empty() {
                    continue;
                }
                let results = round(Arc::clone(&this), items);
                let (running, ended) = oneshot::channel::<()>();
                this.spawn(async move {
                    for (answer, result) in answers.into_iter().zip(results.await) {
                        // The caller may have given up.
                        drop(answer.send(result));
                    }
                    drop(running);
                });
                let _ = timeout(ROUND_TIMEOUT + this.flush_time() * FLUSHES_OF_A_ROUND, ended).await;
            }
        });
    }
}
