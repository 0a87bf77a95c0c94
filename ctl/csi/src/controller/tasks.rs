//! Runs the work of the loops, each piece on a thread of its own. A failure becomes an Event, and delays the next try.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use blkrepl_api::client::{self, STATUS_TIMEOUT};
use blkrepl_api::request::{HeardHosts, QuietHosts};
use blkrepl_host::sync::lock;

use super::world::World;
use crate::fault::{Code, Fault};
use crate::kubernetes::events::About;
use crate::kubernetes::objects::{Namespace, Object};
use crate::kubernetes::{Kube, is_overtaken};
use crate::storage::Storage;

/// The tasks of one kind that run at once. So slow creations hold up no failover.
const RUNNING_MAX: usize = 16;
/// The pause after a success, in which the watches report it, and the longest pause after failures.
const RETRY_INTERVAL: (Duration, Duration) = (Duration::from_millis(250), Duration::from_secs(8));

/// What a task works with.
pub(super) struct Context {
    pub kube: Kube,
    pub storage: Storage,
    /// The one that this controller runs on.
    pub machine: String,
    pub pools: Vec<(String, String)>,
    pub world: Arc<Mutex<World>>,
    /// The UIDs of the machines whose kubelet's port has ever answered this controller.
    pub probed: Mutex<BTreeSet<String>>,
}

impl Context {
    pub(super) fn hosts(&self) -> Result<HeardHosts> {
        Ok(client::ask(&self.storage.admin.socket, &QuietHosts {}, STATUS_TIMEOUT)?)
    }

    /// The identity of the Kubernetes cluster.
    pub(super) fn cluster(&self) -> Result<String> {
        Ok(self.kube.get::<Namespace>("", "kube-system")?.context("there is no kube-system")?.metadata.uid)
    }
}

/// The tasks of one kind, by the UID of their object.
#[derive(Default)]
struct Turns {
    running: BTreeSet<String>,
    /// When a task has ended, and its pause.
    resting: BTreeMap<String, (Instant, Duration)>,
}

type Work = Box<dyn FnOnce(&Context) -> Result<()> + Send>;

pub(super) struct Tasks {
    pub context: Arc<Context>,
    turns: Arc<Mutex<BTreeMap<&'static str, Turns>>>,
}

impl Tasks {
    pub(super) fn new(context: Arc<Context>) -> Self {
        Self { context, turns: Arc::default() }
    }

    /// Starts `work` on an object, unless a task of this kind runs or rests for it. The kind names its Events.
    pub(super) fn start<T: Object>(
        &self,
        kind: &'static str,
        object: &Arc<T>,
        work: impl FnOnce(&Context, &T) -> Result<()> + Send + 'static,
    ) {
        if self.take_turn(kind, &object.meta().uid) {
            let uid = object.meta().uid.clone();
            let about = About::of(&**object);
            let object = Arc::clone(object);
            self.spawn(kind, uid, about, RETRY_INTERVAL.0, Box::new(move |context| work(context, &object)));
        }
    }

    /// Starts `work`, unless it has run within the last `seconds`.
    pub(super) fn every(&self, seconds: u64, kind: &'static str, work: fn(&Context) -> Result<()>) {
        if self.take_turn(kind, "") {
            let about = About::machine(&self.context.machine);
            self.spawn(kind, String::new(), about, Duration::from_secs(seconds), Box::new(work));
        }
    }

    fn take_turn(&self, kind: &'static str, uid: &str) -> bool {
        let mut turns = lock(&self.turns);
        let Turns { running, resting } = turns.entry(kind).or_default();
        let has_rested = resting.get(uid).is_none_or(|(since, pause)| since.elapsed() >= *pause);
        has_rested && running.len() < RUNNING_MAX && running.insert(uid.into())
    }

    fn spawn(&self, kind: &'static str, uid: String, about: About, pause: Duration, work: Work) {
        let context = Arc::clone(&self.context);
        let turns = Arc::clone(&self.turns);
        let planner = std::thread::current();
        std::thread::spawn(move || {
            let failure = work(&context).err().filter(|why| !is_overtaken(why));
            match failure.as_ref().map(|why| (why, why.downcast_ref())) {
                Some((_, Some(Fault(Code::Aborted, progress)))) => context.kube.tell(&about, kind, progress),
                Some((why, _)) => context.kube.warn(&about, &format!("{kind}Failed"), &format!("{why:#}")),
                None => {}
            }
            let mut turns = lock(&turns);
            let Turns { running, resting } = turns.entry(kind).or_default();
            let longer = failure.and(resting.get(&uid)).map(|(_, last)| (*last * 2).min(RETRY_INTERVAL.1));
            resting.retain(|_, (since, pause)| since.elapsed() < *pause + RETRY_INTERVAL.1);
            if running.len() == RUNNING_MAX {
                planner.unpark();
            }
            running.remove(&uid);
            resting.insert(uid, (Instant::now(), pause.max(longer.unwrap_or_default())));
        });
    }
}
