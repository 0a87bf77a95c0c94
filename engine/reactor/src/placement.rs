//! Decides which reactor runs a new volume, and starts and ends the reactors' threads.
//!
//! Volumes share a reactor only if they lie on the same disks. Submitting to io_uring can block, for example while a
//! file system waits for its journal, and a disk that hangs then holds up only the volumes that it holds up anyway.
//! For each set of disks there is at most one reactor per processor. A volume stays in its reactor until it stops.

use std::collections::BTreeSet;
use std::num::NonZero;
use std::sync::mpsc::{Sender, channel, sync_channel};
use std::sync::{Arc, LazyLock, Mutex};

use blkrepl_core::types::Nanos;
use blkrepl_storage::VolumeFiles;

use crate::core::Core;
use crate::error::ReactorError;
use crate::handle::{ReactorOptions, Shared, VolumeHandle, VolumeHooks};
use crate::inbox::{Inbox, lock};
use crate::reactor::{Arrival, Reactor};
use crate::ring::Io;
use crate::volume::{Tenant, Volume, VolumeParts};

/// The reactors of this process.
static REACTORS: Mutex<Vec<Running>> = Mutex::new(Vec::new());
static PROCESSORS: LazyLock<usize> =
    LazyLock::new(|| std::thread::available_parallelism().map_or(1, NonZero::get));

/// What the volumes of one reactor have in common.
#[derive(Clone, PartialEq, Eq)]
struct Kind {
    disks: BTreeSet<u64>,
    ring_entries: u32,
    registered_bytes: usize,
    reactors_max: usize,
}

struct Running {
    kind: Kind,
    volumes: usize,
    inbox: Arc<Inbox>,
    arrivals: Sender<Arrival>,
}

/// Starts one volume in a reactor. The reactor creates the core by calling `make_core` with the current time, and
/// drives the core until it has stopped. This function blocks until the core's first status is published, so do not
/// call it from async code.
///
/// # Errors
/// [`ReactorError`]: io_uring is forbidden or not available, or a thread could not be started.
pub fn spawn<C, F>(
    make_core: F,
    files: VolumeFiles,
    hooks: Box<dyn VolumeHooks>,
    options: ReactorOptions,
) -> Result<VolumeHandle, ReactorError>
where
    C: Core + 'static,
    F: FnOnce(Nanos) -> C + Send + 'static,
{
    let kind = Kind {
        disks: [&files.data, &files.meta].iter().flat_map(|file| file.hangs_with()).collect(),
        ring_entries: options.ring_entries,
        registered_bytes: options.registered_bytes,
        reactors_max: options.reactors_max.map_or(*PROCESSORS, NonZero::get),
    };
    let (name, (ready, started)) = (options.name.clone(), sync_channel(1));
    let mut reactors = lock(&REACTORS);
    let reactor = choose(&mut reactors, kind)?;
    let inbox = Arc::clone(&reactor.inbox);
    let arrival: Arrival = Box::new(move |io, links| {
        let shared = Arc::new(Shared::new(&options.name, inbox, io.owner()));
        let handle = VolumeHandle { shared: Arc::clone(&shared) };
        let volume = Volume::new(make_core, VolumeParts { files, hooks, shared, options }, io, links);
        let _started = ready.send(handle);
        Tenant::new(volume)
    });
    reactor.volumes += 1;
    // If the reactor has just failed, the arrival is dropped here, and `started` is closed.
    let sent = reactor.arrivals.send(arrival);
    reactor.inbox.ring();
    drop((reactors, sent));
    started.recv().map_err(|_| ReactorError::NotStarted(name))
}

/// A new reactor while this kind has too few, else the reactor with the fewest volumes.
fn choose(reactors: &mut Vec<Running>, kind: Kind) -> Result<&mut Running, ReactorError> {
    let alike: Vec<usize> = (0..reactors.len()).filter(|at| reactors[*at].kind == kind).collect();
    let emptiest = alike.iter().copied().min_by_key(|at| reactors[*at].volumes);
    let at = emptiest.filter(|_| alike.len() >= kind.reactors_max).unwrap_or(reactors.len());
    if at == reactors.len() {
        reactors.push(start(kind)?);
    }
    Ok(&mut reactors[at])
}

fn start(kind: Kind) -> Result<Running, ReactorError> {
    let (inbox, (arrivals, arriving)) = (Arc::new(Inbox::new()?), channel());
    let (ready, started) = sync_channel(1);
    let (own, entries, registered_bytes) = (Arc::clone(&inbox), kind.ring_entries, kind.registered_bytes);
    let run = move || {
        let for_left = Arc::clone(&own);
        let left = Box::new(move || release(&for_left, 1));
        match Io::new(entries, registered_bytes)
            .and_then(|io| Reactor::new(io, Arc::clone(&own), arriving, left))
        {
            Ok(reactor) => {
                let _started = ready.send(Ok(()));
                reactor.run();
                release(&own, usize::MAX);
            }
            Err(error) => drop(ready.send(Err(error))),
        }
    };
    let failed = |source| ReactorError::Io { action: "starting a reactor's thread", source };
    std::thread::Builder::new().name("blkrepl-reactor".into()).spawn(run).map_err(failed)?;
    started.recv().map_err(|ended| failed(std::io::Error::other(ended)))??;
    Ok(Running { kind, volumes: 0, inbox, arrivals })
}

/// Notes that `count` volumes have left the reactor with this inbox. A reactor without volumes gets no more, and ends.
fn release(inbox: &Arc<Inbox>, count: usize) {
    let mut reactors = lock(&REACTORS);
    let Some(at) = reactors.iter().position(|reactor| Arc::ptr_eq(&reactor.inbox, inbox)) else { return };
    reactors[at].volumes = reactors[at].volumes.saturating_sub(count);
    if reactors[at].volumes == 0 {
        reactors.swap_remove(at);
        inbox.ring();
    }
}
