//! When this node stands for election: once no leader has been heard for long enough.
//!
//! openraft would judge by when it came to read a message, and it reads none while its disk writes. And it would
//! give a candidate no more time than a quick disk needs: a vote is on disk before anybody hears of it, at the
//! candidate and at every voter, and so is the first entry of who has won. Here a round gets the time that
//! the disk takes, and each one that elects nobody gives the next more.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use openraft::raft::VoteRequest;
use openraft::{AsyncRuntime, ServerState};
use rand::Rng;

use super::super::lock;
use super::super::rpc::ReplyBody;
use super::super::runtime::{Instant, Runtime, sleep};
use super::inner::Inner;

/// Flushes in a row from a candidacy until its winner is heard, and some to spare.
const FLUSHES: u32 = 8;
/// Rounds without a leader that take no longer than the first.
const ROUNDS_SHORT: u32 = 2;
/// How often the time of a round doubles after that.
const DOUBLED_MAX: u32 = 4;
/// How long a store may be busy with one thing until its node does not lead any more: nothing is decided there.
pub(super) const STALLED: Duration = Duration::from_secs(3);
/// Heartbeats in which a leader finds a node again that stood still.
const HEARTBEATS_TO_RETURN: u32 = 4;
/// How often in one wait that is granted: a machine that always lags is to have a leader, too.
const RETURNS_MAX: u32 = 3;

/// What was heard last.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Sign {
    at: Instant,
    /// Candidacies since a leader was heard; zero if it was one.
    round: u32,
}

/// Signs of life of a leader, or of one to be.
#[derive(Debug)]
pub(super) struct Signs {
    last: Mutex<Sign>,
    /// Candidates that are being answered.
    asking: AtomicUsize,
}

/// A candidate is being answered, until this is dropped.
struct Asking<'a>(&'a AtomicUsize);

impl Drop for Asking<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::SeqCst);
    }
}

impl Signs {
    /// Of a node that has just started. If it followed a leader before, that one may be there still, and needs
    /// time to find it; else the others may have started as well.
    pub(super) fn new(followed: bool) -> Self {
        let sign = Sign { at: Instant::now(), round: u32::from(!followed) };
        Self { last: Mutex::new(sign), asking: AtomicUsize::new(0) }
    }

    /// A leader speaks.
    pub(super) fn leader(&self) {
        *lock(&self.last) = Sign { at: Instant::now(), round: 0 };
    }

    /// This node votes for somebody.
    fn candidate(&self) {
        let mut sign = lock(&self.last);
        *sign = Sign { at: Instant::now(), round: sign.round + 1 };
    }

    /// Somebody stands who cannot win against this node: the others are back, and may wait for this one.
    fn outdoes(&self) {
        let mut sign = lock(&self.last);
        if sign.round > 1 {
            *sign = Sign { at: Instant::now(), round: 1 };
        }
    }

    /// A candidate asks for this node's vote.
    fn asking(&self) -> Asking<'_> {
        self.asking.fetch_add(1, Ordering::SeqCst);
        Asking(&self.asking)
    }

    fn last(&self) -> Sign {
        *lock(&self.last)
    }

    /// Waits until `until`, and on while the disk is busy or a candidate is being answered. False as soon as
    /// anything was heard since `sign`.
    async fn silence(
        &self,
        sign: Sign,
        mut until: Instant,
        heartbeat: Duration,
        busy: impl Fn() -> bool,
    ) -> bool {
        let mut returns = 0;
        loop {
            let begun = Instant::now();
            let left = until - begun;
            // A candidate whose disk does not answer would only be in the way. This comes first: whom this node has
            // voted for is among the signs by the time that the answer is gone.
            let ready = left.is_zero() && !busy() && self.asking.load(Ordering::SeqCst) == 0;
            if self.last() != sign {
                return false;
            }
            if ready {
                return true;
            }
            let step = if left.is_zero() { heartbeat / 10 } else { left.min(heartbeat / 2) };
            sleep(step).await;
            if begun.elapsed() > step + heartbeat / 2 && returns < RETURNS_MAX {
                // This node stood still: what the leader said meanwhile is yet to be read.
                returns += 1;
                until = until.max(Instant::now() + heartbeat * HEARTBEATS_TO_RETURN);
            }
        }
    }
}

/// Stands for election whenever it is time, as long as the node runs.
pub(super) async fn stand(inner: Arc<Inner>) {
    let pause = inner.options.heartbeat;
    let leads = || inner.raft.metrics().borrow().state == ServerState::Leader;
    loop {
        let stored = Arc::clone(&inner.raft.metrics().borrow().membership_config);
        let voters: Vec<u64> = stored.voter_ids().collect();
        // A node that has rejoined reads in the log that its old store voted [R13].
        let is_named =
            stored.membership().get_node(&inner.me.0).is_some_and(|n| n.store == inner.peers.me().store);
        let leader = leads();
        if leader {
            inner.signs.leader();
        }
        if leader || !voters.contains(&inner.me.0) || !is_named || inner.current().only_votes(inner.me) {
            sleep(pause).await;
            continue;
        }
        let sign = inner.signs.last();
        // Who is alone has nobody to wait for.
        let alone = voters.len() == 1 && sign.round <= 1;
        let patience = if alone { Duration::ZERO } else { inner.patience(sign) };
        let silence = |until| inner.signs.silence(sign, until, pause, || inner.busy() > Duration::ZERO);
        if !silence(sign.at + patience).await {
            continue;
        }
        // If somebody's log goes further, that one is to stand.
        if inner.peers.take_outrun() && !silence(Instant::now() + inner.options.election.1).await {
            continue;
        }
        if !leads() {
            // Without a quorum the rounds go on for as long as the outage.
            if sign.round == 0 {
                tracing::info!(node = inner.me.0, "no leader is heard, stands for election");
            } else {
                tracing::debug!(node = inner.me.0, round = sign.round + 1, "stands for election again");
            }
            inner.signs.candidate();
            // An error means that Raft has stopped, which is told elsewhere.
            let _ = inner.raft.trigger().elect().await;
        }
    }
}

impl Inner {
    /// Answers a candidate.
    pub(super) async fn vote(&self, request: VoteRequest<u64>) -> ReplyBody {
        let (vote, last_log_id) = (request.vote, request.last_log_id);
        let _asking = self.signs.asking();
        match self.raft.vote(request).await {
            Ok(response) => {
                if response.vote_granted {
                    self.signs.candidate();
                } else if response.vote > vote || response.last_log_id > last_log_id {
                    self.signs.outdoes();
                }
                ReplyBody::Vote(response)
            }
            Err(e) => ReplyBody::Failed(e.to_string()),
        }
    }

    /// How long after this sign the next is waited for.
    fn patience(&self, sign: Sign) -> Duration {
        let (shortest, longest) = self.options.election;
        let (from, to) = match sign.round {
            // The others stand by the leader for a while, too.
            0 => (shortest.max(self.stands_by + self.options.heartbeat / 2), longest),
            _ => (shortest / 3, longest / 2),
        };
        let drawn = from + to.saturating_sub(from) * Runtime::thread_rng().gen_range(0..=1000) / 1000;
        if sign.round == 0 {
            return drawn;
        }
        let doubled = sign.round.saturating_sub(ROUNDS_SHORT).min(DOUBLED_MAX);
        (drawn + self.flush_time() * FLUSHES) * (1 << doubled)
    }
}

#[cfg(test)]
mod tests {
    use super::super::super::runtime::spawn;
    use super::*;

    const HEARTBEAT: Duration = Duration::from_millis(100);

    fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    /// Waits for so long after the last sign; says whether there was silence, and when that was known.
    fn wait(signs: &Arc<Signs>, patience: Duration) -> impl Future<Output = (bool, Duration)> + use<> {
        let (signs, start) = (Arc::clone(signs), Instant::now());
        let task = spawn(async move {
            let sign = signs.last();
            let silent = signs.silence(sign, sign.at + patience, HEARTBEAT, || false).await;
            (silent, start.elapsed())
        });
        async move { task.await.unwrap() }
    }

    #[tokio::test(start_paused = true)]
    async fn silence_is_over_in_time_and_ends_with_the_next_sign() {
        let signs = Arc::new(Signs::new(true));
        assert_eq!(wait(&signs, ms(420)).await, (true, ms(420)));
        signs.leader();
        let waits = wait(&signs, ms(5000));
        sleep(ms(110)).await;
        signs.leader();
        assert_eq!(waits.await, (false, ms(150)));
    }

    #[tokio::test(start_paused = true)]
    async fn a_node_that_stood_still_listens_before_it_stands() {
        let signs = Arc::new(Signs::new(true));
        // Wherever in the wait it stands still.
        for before in [10, 390] {
            signs.leader();
            let waits = wait(&signs, ms(420));
            sleep(ms(before)).await;
            tokio::time::advance(ms(900)).await;
            sleep(ms(350)).await;
            signs.leader();
            assert!(!waits.await.0, "after {before} ms");
        }
        // Nobody is there.
        signs.leader();
        let waits = wait(&signs, ms(420));
        sleep(ms(10)).await;
        tokio::time::advance(ms(900)).await;
        assert_eq!(waits.await, (true, ms(1310)));
        // A machine that always lags stands at last.
        signs.leader();
        let waits = wait(&signs, ms(420));
        for _ in 0..20 {
            tokio::task::yield_now().await;
            tokio::time::advance(ms(200)).await;
        }
        let (silent, taken) = waits.await;
        assert!(silent && taken <= ms(1200), "{taken:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn a_node_that_is_about_to_vote_does_not_stand() {
        let signs = Arc::new(Signs::new(true));
        let asking = signs.asking();
        let waits = wait(&signs, ms(420));
        sleep(ms(3000)).await;
        signs.candidate();
        drop(asking);
        assert!(!waits.await.0);
        assert_eq!(signs.last().round, 1);
    }

    #[tokio::test(start_paused = true)]
    async fn a_node_alone_for_long_is_quick_again_once_it_is_asked_for_a_vote_that_it_refuses() {
        let signs = Arc::new(Signs::new(false));
        for _ in 0..9 {
            signs.candidate();
        }
        let waits = wait(&signs, ms(6000));
        sleep(ms(1000)).await;
        signs.outdoes();
        assert!(!waits.await.0);
        let sign = signs.last();
        assert_eq!(sign.round, 1);
        // Being asked again and again does not put it off.
        sleep(ms(100)).await;
        signs.outdoes();
        assert_eq!(signs.last(), sign);
    }
}
