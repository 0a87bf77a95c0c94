//! When this node stands for election: once no leader has been heard for long enough.
//!
//! openraft's own election timer is not used, for two reasons. It counts from when openraft reads a message, and
//! openraft reads no messages while its disk writes. It also gives a candidate only the time that a fast disk needs,
//! although the candidate and every voter must save a vote before they send it, and the winner must save its first
//! entry. Here the timeout of a round includes the disk's flush time, and grows with rounds that elect no leader.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use openraft::raft::VoteRequest;
use openraft::{AsyncRuntime, ServerState};
use rand::Rng;

use super::inner::{Inner, stands_by};
use crate::lock;
use crate::rpc::ReplyBody;
use crate::runtime::{Instant, Runtime, sleep};

/// An election round allows time for this many consecutive flushes: the flushes between the candidacy and the winner's
/// first message, plus a margin.
const FLUSHES: u32 = 8;
/// Number of election rounds without a winner before the election timeout starts to double.
const ROUNDS_SHORT: u32 = 2;
/// Maximum number of times that the election timeout doubles after `ROUNDS_SHORT`.
const DOUBLED_MAX: u32 = 4;
/// A leader whose database is busy with one job for longer than this stops confirming its leadership, because it cannot
/// commit anything.
pub(super) const DATABASE_STALL_TIMEOUT: Duration = Duration::from_secs(3);
/// After its own process was stalled, a node waits this many heartbeat intervals before it stands for election, so that
/// the leader can reach it again.
const HEARTBEATS_TO_RETURN: u32 = 4;
/// Maximum number of times that one election timeout is extended after a stall of this process, so that a machine that
/// always lags still stands for election.
const RETURNS_MAX: u32 = 3;

/// The last sign of life of a leader or candidate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Sign {
    at: Instant,
    /// The election round: counts candidacies since a leader was last heard. Zero if the sign of life came from a
    /// leader.
    round: u32,
    /// The sign came from a leader whose process has ended since.
    has_ended: bool,
}

impl Sign {
    fn now(round: u32) -> Self {
        Self { at: Instant::now(), round, has_ended: false }
    }

    /// True if it came within this time, from a leader that may still run.
    fn is_of_leader_within(self, time: Duration) -> bool {
        self.round == 0 && !self.has_ended && self.at.elapsed() <= time
    }
}

/// Tracks the signs of life of leaders and candidates.
#[derive(Debug)]
pub(super) struct Signs {
    last: Mutex<Sign>,
    /// Number of vote requests that are being answered.
    asking: AtomicUsize,
    /// When this process last went on after a stall.
    resumed: Mutex<Option<Instant>>,
}

/// A guard that counts a vote request as being answered until it is dropped.
struct Asking<'a>(&'a AtomicUsize);

impl Drop for Asking<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::SeqCst);
    }
}

impl Signs {
    /// The state of a node that has just started. If the node `followed` a leader before, that leader may still run, so
    /// the node waits a full election timeout. Otherwise it starts with the shorter timeout of a later round.
    pub(super) fn new(followed: bool) -> Self {
        let sign = Sign::now(u32::from(!followed));
        Self { last: Mutex::new(sign), asking: AtomicUsize::new(0), resumed: Mutex::new(None) }
    }

    /// Records a message from a leader.
    pub(super) fn leader(&self) {
        *lock(&self.last) = Sign::now(0);
    }

    /// Records that the leader's process has ended, so that no election timeout has to allow for a late heartbeat.
    pub(super) fn leader_has_ended(&self) {
        let mut sign = lock(&self.last);
        sign.has_ended = sign.round == 0;
    }

    /// Records that this node has voted for a candidate, which may be itself.
    fn candidate(&self) {
        let mut sign = lock(&self.last);
        *sign = Sign::now(sign.round + 1);
    }

    /// Records that this node has refused a candidate whose vote or log is older than this node's. Resets the backoff:
    /// the other nodes are back, and may be waiting for this node to stand.
    fn outdoes(&self) {
        let mut sign = lock(&self.last);
        if sign.round > 1 {
            *sign = Sign::now(1);
        }
    }

    /// Counts a vote request as being answered until the guard is dropped. This node does not stand for election
    /// meanwhile.
    fn asking(&self) -> Asking<'_> {
        self.asking.fetch_add(1, Ordering::SeqCst);
        Asking(&self.asking)
    }

    fn last(&self) -> Sign {
        *lock(&self.last)
    }

    /// Waits until `until`, and longer while the disk is busy or a vote request is being answered. Returns true if no
    /// leader or candidate was heard since `sign`, and false as soon as one is.
    async fn silence(
        &self,
        sign: Sign,
        mut until: Instant,
        heartbeat: Duration,
        busy: impl Fn() -> bool,
    ) -> bool {
        let mut returns = 0;
        // A sign that came just before a stall has ended the wait which noticed that stall.
        if let Some(resumed) = lock(&self.resumed).filter(|at| sign.at < *at && !sign.has_ended) {
            until = until.max(resumed + heartbeat * HEARTBEATS_TO_RETURN);
        }
        loop {
            let begun = Instant::now();
            let left = until - begun;
            // Do not stand while the disk is busy: such a candidate would only obstruct the election. Read `asking`
            // before the last sign, because a granted vote is recorded as a sign before `asking` drops.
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
                // This process was paused, so messages from the leader may still be unread. Extend the timeout.
                returns += 1;
                *lock(&self.resumed) = Some(Instant::now());
                until = until.max(Instant::now() + heartbeat * HEARTBEATS_TO_RETURN);
            }
        }
    }
}

/// The task that makes this node stand for election whenever its election timeout expires.
pub(super) async fn stand(inner: Arc<Inner>) {
    let pause = inner.options.heartbeat;
    let leads = || inner.raft.metrics().borrow().state == ServerState::Leader;
    loop {
        let stored = Arc::clone(&inner.raft.metrics().borrow().membership_config);
        let voters: Vec<u64> = stored.voter_ids().collect();
        // A node that has rejoined may find its old database as a voter in the log. That does not make the new database
        // a voter [R13].
        let is_named = stored
            .membership()
            .get_node(&inner.me.0)
            .is_some_and(|n| n.database == inner.peers.me().database);
        let leader = leads();
        if leader {
            inner.signs.leader();
        }
        if leader || !voters.contains(&inner.me.0) || !is_named || inner.current().only_votes(inner.me) {
            sleep(pause).await;
            continue;
        }
        let sign = inner.signs.last();
        // The only voter has no other node to wait for.
        let alone = voters.len() == 1 && sign.round <= 1;
        let silence_max = if alone { Duration::ZERO } else { inner.election_timeout(sign) };
        let silence = |until| inner.signs.silence(sign, until, pause, || inner.busy() > Duration::ZERO);
        if !silence(sign.at + silence_max).await {
            continue;
        }
        // If another voter's log is more up to date, give that voter time to stand first.
        if inner.peers.take_outrun() && !silence(Instant::now() + inner.options.election.1).await {
            continue;
        }
        if !leads() {
            // Log only the first round at info level: without a quorum, the rounds go on until the outage ends.
            if sign.round == 0 {
                tracing::info!(node = inner.me.0, "no leader answers, so this node stands for election");
            } else {
                tracing::debug!(node = inner.me.0, round = sign.round + 1, "stands for election again");
            }
            inner.signs.candidate();
            // An error means that Raft has stopped, which `watch_raft` reports.
            let _ = inner.raft.trigger().elect().await;
        }
    }
}

impl Inner {
    /// Answers a candidate's vote request.
    pub(super) async fn vote(&self, request: VoteRequest<u64>) -> ReplyBody {
        let _asking = self.signs.asking();
        let vote = request.vote;
        let last_log_id = self.credited_entry(request.last_log_id).await;
        let follows = self.leader.borrow().is_some_and(|leader| leader != self.me);
        let is_loyal = follows && self.signs.last().is_of_leader_within(stands_by(&self.options));
        // openraft refuses a candidate without a log, and tells it of a higher vote or a longer log as usual.
        let shown_log_id = if is_loyal { None } else { last_log_id };
        match self.raft.vote(VoteRequest::new(vote, shown_log_id)).await {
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

    /// The election timeout: how long after `sign` this node waits to hear from a leader or candidate.
    fn election_timeout(&self, sign: Sign) -> Duration {
        let (shortest, longest) = self.options.election;
        // The other voters refuse candidates for `stands_by` after they have heard the leader, so wait longer than
        // that.
        let earliest = shortest.max(stands_by(&self.options) + self.options.heartbeat / 2);
        let (from, to) = match sign.round {
            0 if sign.has_ended => {
                let refused = Duration::from_millis(self.raft.config().election_timeout_max);
                (refused + self.options.heartbeat / 10, refused + self.options.heartbeat * 2 / 5)
            }
            0 => (earliest, longest),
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
    use super::*;
    use crate::runtime::spawn;

    const HEARTBEAT: Duration = Duration::from_millis(100);

    fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    /// Waits until `silence_max` after the last sign of life. Returns whether no newer sign came, and how long the wait
    /// took.
    fn wait(signs: &Arc<Signs>, silence_max: Duration) -> impl Future<Output = (bool, Duration)> + use<> {
        let signs = Arc::clone(signs);
        let start = Instant::now();
        let task = spawn(async move {
            let sign = signs.last();
            let silent = signs.silence(sign, sign.at + silence_max, HEARTBEAT, || false).await;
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
        // The process stalls for 900 ms, early or late in its wait.
        for before in [10, 390] {
            signs.leader();
            let waits = wait(&signs, ms(420));
            sleep(ms(before)).await;
            tokio::time::advance(ms(900)).await;
            sleep(ms(350)).await;
            signs.leader();
            assert!(!waits.await.0, "after {before} ms");
        }
        // The leader's last message comes just before the stall.
        let waits = wait(&signs, ms(420));
        sleep(ms(10)).await;
        signs.leader();
        tokio::time::advance(ms(900)).await;
        assert!(!waits.await.0);
        assert_eq!(wait(&signs, ms(420)).await, (true, ms(400)));
        // If no leader is heard after the stall, the node stands for election.
        signs.leader();
        let waits = wait(&signs, ms(420));
        sleep(ms(10)).await;
        tokio::time::advance(ms(900)).await;
        assert_eq!(waits.await, (true, ms(1310)));
        // A machine that always lags stands for election in the end.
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
    async fn a_voter_stands_by_its_leader_until_that_is_silent_or_has_ended() {
        let signs = Signs::new(true);
        sleep(ms(200)).await;
        assert_eq!([300, 100].map(|time| signs.last().is_of_leader_within(ms(time))), [true, false]);
        signs.leader_has_ended();
        assert!(!signs.last().is_of_leader_within(ms(300)));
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
        // Further refused vote requests do not delay this node's candidacy.
        sleep(ms(100)).await;
        signs.outdoes();
        assert_eq!(signs.last(), sign);
    }
}
