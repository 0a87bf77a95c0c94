//! Paces the dials of all volumes to one address.
//!
//! A thousand volumes lose their sessions to a node at the same moment. While that node does not answer, one dial at a
//! time tries it. When it answers, the others follow, but fewer at a time than its listener takes.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use blkrepl_host::sync::lock;
use blkrepl_host::task;
use tokio::runtime::Handle;
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep, sleep_until};

use super::session::{REDIAL_INTERVAL_MAX, REDIAL_INTERVAL_MIN, SessionError};

/// The most handshakes with one address at a time, for volumes that it has not refused.
const HANDSHAKES_MAX: usize = 16;
/// The same for volumes that it has refused. They have their own limit, so that they do not delay the others.
const RETRIES_MAX: usize = 8;
/// How long a retry that is refused again still counts towards `RETRIES_MAX`.
const REFUSAL_INTERVAL: Duration = Duration::from_millis(100);

/// What the dialing tasks of all volumes share.
pub struct Dialer {
    /// Where the dialing tasks run.
    pub runtime: Handle,
    addresses: Mutex<BTreeMap<String, Arc<Address>>>,
    /// Held by the one session without TLS that watches the cluster state on behalf of all.
    pub(super) watching: tokio::sync::Mutex<()>,
}

struct Address {
    handshakes: Arc<Semaphore>,
    retries: Arc<Semaphore>,
    /// Held by the dial that tries an address that does not answer.
    probe: tokio::sync::Mutex<()>,
    silence: Mutex<Option<Silence>>,
}

/// An address that did not answer the last dial.
struct Silence {
    next: Instant,
    pause: Duration,
    reason: String,
}

/// Why a dial has failed.
#[derive(Debug)]
pub(super) enum DialError {
    /// The node has refused this volume's session.
    Refused(String),
    /// No node has answered. The reason is left out if another volume has been given it already.
    Unanswered(Option<String>),
}

impl Dialer {
    /// A dialer whose tasks run on `runtime`.
    pub fn new(runtime: Handle) -> Arc<Self> {
        Arc::new(Self { runtime, addresses: Mutex::default(), watching: tokio::sync::Mutex::default() })
    }

    /// Runs `dial` in its turn. `was_refused`: the last dial of this volume was refused.
    pub(super) async fn in_turn<T, F: Future<Output = Result<T, SessionError>>>(
        &self,
        address: &str,
        was_refused: bool,
        dial: impl FnOnce() -> F,
    ) -> Result<T, DialError> {
        let address = self.address(address);
        let turns = if was_refused { &address.retries } else { &address.handshakes };
        let turn = Arc::clone(turns).acquire_owned().await;
        let next = || lock(&address.silence).as_ref().map(|silence| silence.next);
        let probe = address.probe.lock().await;
        let probe = next().map(|next| (next, probe));
        if let Some((next, _)) = &probe {
            sleep_until(*next).await;
        }
        let result = dial().await;
        let mut silence = lock(&address.silence);
        let last = silence.take();
        match result {
            Ok(session) => Ok(session),
            Err(SessionError::Wire(refusal)) => {
                if was_refused {
                    task::spawn(async move {
                        sleep(REFUSAL_INTERVAL).await;
                        drop(turn);
                    });
                }
                Err(DialError::Refused(refusal.to_string()))
            }
            Err(error) => {
                // Dials that were under way together do not lengthen the pause.
                let factor = if probe.is_some() { 2 } else { 1 };
                let pause = last.as_ref().map_or(REDIAL_INTERVAL_MIN, |last| last.pause * factor);
                let pause = pause.min(REDIAL_INTERVAL_MAX);
                let reason = error.to_string();
                let news = last.is_none_or(|last| last.reason != reason).then(|| reason.clone());
                *silence = Some(Silence { next: Instant::now() + pause, pause, reason });
                Err(DialError::Unanswered(news))
            }
        }
    }

    fn address(&self, address: &str) -> Arc<Address> {
        let new = || Address {
            handshakes: Arc::new(Semaphore::new(HANDSHAKES_MAX)),
            retries: Arc::new(Semaphore::new(RETRIES_MAX)),
            probe: tokio::sync::Mutex::default(),
            silence: Mutex::default(),
        };
        Arc::clone(lock(&self.addresses).entry(address.to_owned()).or_insert_with(|| Arc::new(new())))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

    use tokio::task::JoinSet;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_silent_node_is_tried_by_one_volume_at_a_time_and_then_gets_all() {
        let dialer = Dialer::new(Handle::current());
        let back = Instant::now() + Duration::from_secs(10);
        let counts = Arc::<[AtomicUsize; 3]>::default();
        let mut volumes = JoinSet::new();
        for _ in 0..1000 {
            let dialer = Arc::clone(&dialer);
            let counts = Arc::clone(&counts);
            volumes.spawn(async move {
                let [failed, told, under_way] = &*counts;
                let dial = || async {
                    assert!(under_way.fetch_add(1, Relaxed) < HANDSHAKES_MAX);
                    sleep(Duration::from_millis(10)).await;
                    under_way.fetch_sub(1, Relaxed);
                    if Instant::now() < back { Err(SessionError::Timeout) } else { Ok(()) }
                };
                while let Err(error) = dialer.in_turn("n2", false, dial).await {
                    failed.fetch_add(1, Relaxed);
                    told.fetch_add(matches!(error, DialError::Unanswered(Some(_))).into(), Relaxed);
                }
            });
        }
        volumes.join_all().await;
        let failed = counts[0].load(Relaxed);
        let told = counts[1].load(Relaxed);
        assert!(failed < HANDSHAKES_MAX + 25 && told == 1, "{failed} dials, {told} lines");
        assert!(back.elapsed() < Duration::from_secs(2), "in the test's paused time");
    }
}
