//! Decides which reactor runs a new volume, and starts and ends the reactors' threads.
//!
//! Volumes share a reactor only if they lie on the same disks. Submitting to io_uring can block, for example while a
//! file system waits for its journal, and a disk that hangs then holds up only the volumes that it holds up anyway.
//! For each set of disks there is at most one reactor per processor. A volume stays in its reactor until it stops.
//!
//! A volume prefers the reactor that its name points to. So the volumes of one reactor mostly share a reactor on the
//! other node as well, and one link carries the frames of all of them.

use std::collections::BTreeSet;
use std::num::NonZero;
use std::sync::mpsc::{Sender, channel, sync_channel};
use std::sync::{Arc, LazyLock, Mutex};

use blkrepl_core::replica::Replica;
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
    /// Its number among the reactors of its kind, below `reactors_max`.
    number: usize,
    volumes: usize,
    inbox: Arc<Inbox>,
    arrivals: Sender<Arrival>,
}

/// Starts one volume in a reactor. The reactor creates the replica by calling `make_replica` with the current time, and
/// drives the replica until it has stopped. This function blocks until the replica's first status is published, so do
/// not call it from async code.
///
/// # Errors
/// [`ReactorError`]: io_uring is forbidden or not available, or a thread could not be started.
// Neither generic nor inlined: the event loop would be compiled in the caller's crate, which is optimised less.
#[inline(never)]
pub fn spawn(
    make_replica: Box<dyn FnOnce(Nanos) -> Replica + Send>,
    files: VolumeFiles,
    hooks: Box<dyn VolumeHooks>,
    options: ReactorOptions,
) -> Result<VolumeHandle, ReactorError> {
    spawn_core(make_replica, files, hooks, options)
}

/// The same for any core.
pub(crate) fn spawn_core<C, F>(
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
    let name = options.name.clone();
    let (ready, started) = sync_channel(1);
    let mut reactors = lock(&REACTORS);
    let reactor = choose(&mut reactors, kind, &name)?;
    let inbox = Arc::clone(&reactor.inbox);
    let arrival: Arrival = Box::new(move |io, links, queues| {
        let shared = Arc::new(Shared::new(&options.name, inbox, io.owner()));
        let handle = VolumeHandle { shared: Arc::clone(&shared) };
        let volume = Volume::new(make_core, VolumeParts { files, hooks, shared, options }, io, links, queues);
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

/// The reactor for a new volume, which is started if it does not run.
fn choose<'r>(
    reactors: &'r mut Vec<Running>,
    kind: Kind,
    name: &str,
) -> Result<&'r mut Running, ReactorError> {
    let mut volumes = vec![0; kind.reactors_max];
    reactors.iter().filter(|reactor| reactor.kind == kind).for_each(|r| volumes[r.number] = r.volumes);
    let number = number_for(name, &volumes);
    let at = reactors.iter().position(|r| r.kind == kind && r.number == number).unwrap_or(reactors.len());
    if at == reactors.len() {
        reactors.push(start(kind, number)?);
    }
    Ok(&mut reactors[at])
}

/// The reactor that `name` points to, or else the next one that has at most half as many `volumes` again as the
/// emptiest reactor.
fn number_for(name: &str, volumes: &[usize]) -> usize {
    let home = crc32fast::hash(name.as_bytes()) as usize;
    let least = volumes.iter().copied().min().unwrap_or(0);
    let mut from_home = (0..volumes.len()).map(|step| (home + step) % volumes.len());
    from_home.find(|number| volumes[*number] <= least + least / 2).expect("the emptiest reactor has room")
}

fn start(kind: Kind, number: usize) -> Result<Running, ReactorError> {
    let inbox = Arc::new(Inbox::new()?);
    let (arrivals, arriving) = channel();
    let (ready, started) = sync_channel(1);
    let own = Arc::clone(&inbox);
    let entries = kind.ring_entries;
    let registered_bytes = kind.registered_bytes;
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
    Ok(Running { kind, number, volumes: 0, inbox, arrivals })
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

#[cfg(test)]
mod tests {
    use super::*;

    /// The reactor of each volume, if the volumes start in this order.
    fn place(
        order: impl Iterator<Item = usize>,
        reactors: usize,
    ) -> std::collections::BTreeMap<usize, usize> {
        let mut volumes = vec![0; reactors];
        let placed = order.map(|volume| {
            let number = number_for(&format!("pvc-{volume}"), &volumes);
            volumes[number] += 1;
            (volume, number)
        });
        let placed = placed.collect();
        let least = volumes.iter().min().unwrap();
        let most = volumes.iter().max().unwrap();
        assert!(*most <= least + least / 2 + 1, "{volumes:?}");
        placed
    }

    #[test]
    fn two_nodes_mostly_agree_on_a_volumes_reactor_in_whatever_order_they_start() {
        for (volumes, reactors) in [(32, 2), (1000, 16)] {
            let here = place(0..volumes, reactors);
            let there = place((0..volumes).rev(), reactors);
            let same = here.iter().filter(|(volume, number)| there[volume] == **number).count();
            assert!(same * 4 >= volumes * 3, "{same} of {volumes}");
        }
    }
}
