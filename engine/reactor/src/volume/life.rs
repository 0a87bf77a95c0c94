//! The life of a volume in its reactor: it runs, sends its last replies, and waits for its operations in the kernel.
//! None of these stages waits in a way that holds up the reactor's other volumes.

use std::any::Any;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use blkrepl_core::types::{Health, Nanos, ReplicaState, ReplicaStatus};

use super::Volume;
use crate::client::CloseReason;
use crate::clock::boot_time;
use crate::core::Core;
use crate::ring::{Hold, Io, RingCompletion, RingToken};

/// How long a clean stop waits until the last replies and frames are sent.
const LINGER_TIMEOUT: Duration = Duration::from_millis(500);
/// How long a stopping volume waits for its operations in the kernel to complete. After that the volume counts as
/// stopped, and only the memory and the files of these operations stay.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

/// What a volume needs of the reactor's next wait.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Needs {
    /// The number of the volume's new sends whose completion need not end the wait.
    pub(crate) quiet: usize,
    /// When the volume needs its next turn, at the latest.
    pub(crate) deadline: Option<Nanos>,
    /// The volume is idle.
    pub(crate) rests: bool,
    /// When the idle volume wants a turn to ping its peers. That turn may come later.
    pub(crate) ping: Option<Nanos>,
}

/// A volume with any type of core.
trait Steps {
    fn run(&mut self, done: &mut Vec<RingCompletion>, woken: bool, reaped: Nanos) -> Option<Needs>;
    fn linger(&mut self, done: &mut Vec<RingCompletion>) -> bool;
    fn fail(&mut self, reason: &str);
    fn shut_down(&mut self);
    fn in_kernel(&self) -> usize;
    fn end(self: Box<Self>) -> Io;
}

enum Stage {
    Running(Box<dyn Steps>),
    /// The core has stopped cleanly, and its last replies and frames are being sent, until this time at most.
    Lingering(Box<dyn Steps>, Nanos),
    /// All sockets are closed. The volume waits for its operations in the kernel, until this time at most.
    Draining(Box<dyn Steps>, Nanos),
    /// The volume has stopped, but operations still hang in the kernel.
    Hanging(Io),
}

/// A volume as its reactor sees it.
pub(crate) struct Tenant(Option<Stage>);

impl Tenant {
    pub(crate) fn new<C: Core + 'static>(volume: Volume<C>) -> Self {
        Self(Some(Stage::Running(Box::new(volume))))
    }

    /// Gives the volume a turn, in which it takes all of `done`. `None` once nothing is left of the volume.
    pub(crate) fn turn(
        &mut self,
        done: &mut Vec<RingCompletion>,
        woken: bool,
        reaped: Nanos,
    ) -> Option<Needs> {
        loop {
            let waits = |until| Needs { deadline: Some(until), ..Needs::default() };
            let (next, needs) = match self.0.take()? {
                Stage::Running(mut volume) => match guarded(|| volume.run(done, woken, reaped)) {
                    Ok(Some(needs)) => (Stage::Running(volume), Some(needs)),
                    Ok(None) => (Stage::Lingering(volume, boot_time().after(LINGER_TIMEOUT)), None),
                    Err(panic) => {
                        volume.fail(&panic.to_string());
                        (drain(volume), None)
                    }
                },
                Stage::Lingering(mut volume, until) => {
                    if guarded(|| volume.linger(done)).unwrap_or(false) && boot_time() < until {
                        (Stage::Lingering(volume, until), Some(waits(until)))
                    } else {
                        (drain(volume), None)
                    }
                }
                Stage::Draining(volume, until) if volume.in_kernel() > 0 && boot_time() < until => {
                    (Stage::Draining(volume, until), Some(waits(until)))
                }
                Stage::Draining(volume, _) => (Stage::Hanging(volume.end()), None),
                Stage::Hanging(io) if io.in_kernel() > 0 => {
                    (Stage::Hanging(io), Some(Needs { rests: true, ..Needs::default() }))
                }
                Stage::Hanging(_) => return None,
            };
            self.0 = Some(next);
            done.clear();
            if needs.is_some() {
                return needs;
            }
        }
    }

    /// Ends the volume at once, because its reactor cannot go on.
    pub(crate) fn abandon(self, reason: &str) {
        if let Some(
            Stage::Running(mut volume) | Stage::Lingering(mut volume, _) | Stage::Draining(mut volume, _),
        ) = self.0
        {
            volume.fail(reason);
            let _broken = guarded(|| volume.shut_down());
            volume.end();
        }
    }
}

fn drain(mut volume: Box<dyn Steps>) -> Stage {
    // After a broken invariant, even closing may panic. What is left open then is closed when the volume is dropped.
    let _broken = guarded(|| volume.shut_down());
    Stage::Draining(volume, boot_time().after(DRAIN_TIMEOUT))
}

/// A panic, with its message.
#[derive(Debug, thiserror::Error)]
#[error("an invariant is broken: {0}")]
pub(crate) struct Panic(String);

/// Runs `work`, and catches its panic.
pub(crate) fn guarded<T>(work: impl FnOnce() -> T) -> Result<T, Panic> {
    catch_unwind(AssertUnwindSafe(work)).map_err(|panic| Panic(panic_text(&*panic).into()))
}

/// The message of a caught panic.
fn panic_text(panic: &(dyn Any + Send)) -> &str {
    let text = panic.downcast_ref::<&str>().copied();
    text.or_else(|| panic.downcast_ref::<String>().map(String::as_str)).unwrap_or("(no text)")
}

impl<C: Core> Steps for Volume<C> {
    /// One turn of a running volume. `None` if the core has stopped.
    fn run(&mut self, done: &mut Vec<RingCompletion>, woken: bool, reaped: Nanos) -> Option<Needs> {
        let needs = self.turn(done, woken, reaped);
        if self.stopped {
            tracing::info!(volume = self.shared.name(), "volume stopped");
        }
        (!self.stopped).then_some(needs)
    }

    /// Goes on sending. True while replies or frames are left.
    fn linger(&mut self, done: &mut Vec<RingCompletion>) -> bool {
        for RingCompletion { token, result, hold, .. } in done.drain(..) {
            // Errors are ignored, because every socket is closed right afterwards.
            let _closing = match (token, hold) {
                (RingToken::ClientSend(conn), Hold::Message(message)) => {
                    self.clients.sent(&mut self.io, conn, message, result)
                }
                (RingToken::PeerSend(session), Hold::Message(message)) => {
                    self.peers.sent(&mut self.io, session, message, result)
                }
                _ => Ok(()),
            };
        }
        self.clients.flush(&mut self.io);
        self.peers.flush(&mut self.io);
        !(self.clients.is_idle() && self.peers.is_idle())
    }

    /// Publishes a status that marks the replica as failed and unhealthy, and logs the reason.
    fn fail(&mut self, reason: &str) {
        let text = format!("{reason}; this replica does nothing any more until its node is started again");
        let status = Arc::new(ReplicaStatus {
            state: ReplicaState::Failed,
            health: Health::Unhealthy(text.clone()),
            serving: false,
            failure: Some(text.clone()),
            ..(*self.board.last).clone()
        });
        self.shared.publish(Arc::clone(&status));
        self.hooks.status_changed(status);
        tracing::error!(volume = self.shared.name(), "{text}");
    }

    /// Closes the mailbox and every socket.
    fn shut_down(&mut self) {
        self.shared.close();
        self.end_snapshots();
        for conn in self.clients.all() {
            self.clients.close(&mut self.io, conn, CloseReason::Server, "the volume stops");
        }
        self.clients.meter_held();
        for session in self.peers.all() {
            self.peers.close(&mut self.io, session);
        }
    }

    fn in_kernel(&self) -> usize {
        self.io.in_kernel()
    }

    /// Closes the files, drops the hooks, and only then reports that the volume has stopped.
    fn end(self: Box<Self>) -> Io {
        let (io, hooks, shared) = {
            let volume = *self;
            (volume.io, volume.hooks, volume.shared)
        };
        if io.in_kernel() > 0 {
            let volume = shared.name();
            let operations = io.in_kernel();
            tracing::error!(
                volume,
                operations,
                "the volume stops with operations that the kernel has not completed"
            );
        }
        let for_thread = Arc::clone(&shared);
        let finish = move || {
            drop(hooks);
            for_thread.ended();
        };
        // If no thread can be started, `spawn` has dropped the hooks here.
        if std::thread::Builder::new().name("blkrepl-stop".into()).spawn(finish).is_err() {
            shared.ended();
        }
        io
    }
}
