//! Probes the disks of this node, because no idle replica would tell that its disk is dead or hangs. Each probe has a
//! thread of its own, so one disk that hangs hides no other.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use blkrepl_api::storage::{PlaceView, StorageKind};
use blkrepl_cluster::NodeKind;
use blkrepl_disks::pool::probe;
use blkrepl_host::sync::lock;
use blkrepl_host::task;

use super::Volumes;

/// Interval between two probes of a disk that works. One that has failed is probed with each measurement.
const PROBE_INTERVAL: Duration = Duration::from_secs(30);
/// A disk hangs if its probe takes so long.
const HANG_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a measurement waits for the probe of a disk that is new or has failed, so that it tells the result.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(1);
/// Interval between two looks at the probes.
const LOOK_INTERVAL: Duration = Duration::from_secs(5);

/// What one probe vouches for.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Disk {
    Pool(String),
    /// A block device outside a pool, or a directory with files of replicas.
    Path(String),
}

impl Disk {
    fn of(place: &PlaceView) -> Self {
        let path = Path::new(&place.path);
        let dir = if blkrepl_storage::names_device(path) { None } else { path.parent() };
        place
            .pool
            .clone()
            .map_or_else(|| Self::Path(dir.unwrap_or(path).to_string_lossy().into()), Self::Pool)
    }
}

#[derive(Debug, Default)]
struct Record {
    begun: Option<Instant>,
    is_running: bool,
    fault: Option<String>,
}

impl Record {
    fn hangs(&self, now: Instant) -> bool {
        self.is_running && self.begun.is_some_and(|begun| now >= begun + HANG_TIMEOUT)
    }
}

/// What the probes have found.
#[derive(Debug, Default)]
pub(super) struct Probes(BTreeMap<Disk, Record>);

impl Probes {
    pub(super) fn fault_of_pool(&self, pool: &str) -> Option<&str> {
        self.0.get(&Disk::Pool(pool.into()))?.fault.as_deref()
    }

    /// Notes that a probe begins, if one is due.
    fn begins(&mut self, disk: &Disk, now: Instant) -> bool {
        let record = self.0.entry(disk.clone()).or_default();
        let has_rested = record.begun.is_none_or(|begun| now >= begun + PROBE_INTERVAL);
        let is_due = !record.is_running && (has_rested || record.fault.is_some());
        if is_due {
            record.begun = Some(now);
            record.is_running = true;
        }
        is_due
    }

    /// Notes the end of a probe. True if it is the first to fail.
    fn ends(&mut self, disk: &Disk, fault: Option<String>) -> bool {
        let record = self.0.entry(disk.clone()).or_default();
        let has_died = record.fault.is_none() && fault.is_some();
        *record = Record { begun: record.begun, is_running: false, fault };
        has_died
    }

    fn hangs(&self, disk: &Disk, now: Instant) -> bool {
        self.0.get(disk).is_some_and(|record| record.hangs(now))
    }

    /// The disks that have begun to hang since the last call.
    fn newly_hung(&mut self, now: Instant) -> Vec<Disk> {
        let mut hung = Vec::new();
        for (disk, record) in &mut self.0 {
            if record.hangs(now) && record.fault.is_none() {
                record.fault = Some(format!("its disk has not answered for {} s", HANG_TIMEOUT.as_secs()));
                hung.push(disk.clone());
            }
        }
        hung
    }
}

/// How a disk is touched.
enum Touch {
    /// The mark of a directory pool is written.
    Write(String),
    /// The file or device of a replica is read.
    Read(String),
}

impl Volumes {
    /// The disks of the last measurement.
    fn disks(&self) -> BTreeMap<Disk, Touch> {
        let last = lock(&self.gauge.last);
        let mut disks = BTreeMap::new();
        for storage in last.storage.iter().filter(|it| it.kind == StorageKind::Dir && it.room.is_some()) {
            disks.extend(
                storage.pool.clone().map(|pool| (Disk::Pool(pool), Touch::Write(storage.path.clone()))),
            );
        }
        for (_, place) in &last.places {
            disks.entry(Disk::of(place)).or_insert_with(|| Touch::Read(place.path.clone()));
        }
        disks
    }

    /// Begins the probes that are due.
    pub(super) async fn probe(self: &Arc<Self>) {
        let disks = self.disks();
        let mut awaited = Vec::new();
        lock(&self.gauge.probes).0.retain(|disk, record| record.is_running || disks.contains_key(disk));
        for (disk, touch) in disks {
            let mut probes = lock(&self.gauge.probes);
            let is_doubted = probes.0.get(&disk).is_none_or(|record| record.fault.is_some());
            if probes.begins(&disk, Instant::now()) {
                let probing = task::spawn(Arc::clone(self).touch(disk, touch));
                awaited.extend(is_doubted.then_some(probing));
            }
        }
        let end = tokio::time::Instant::now() + RECOVERY_TIMEOUT;
        for probing in awaited {
            let _goes_on_alone = tokio::time::timeout_at(end, probing).await;
        }
    }

    async fn touch(self: Arc<Self>, disk: Disk, touch: Touch) {
        let touched = task::spawn_blocking(move || match touch {
            Touch::Write(dir) => probe::write(&dir),
            Touch::Read(path) => probe::read(Path::new(&path)),
        });
        let fault = touched.await.ok().and_then(Result::err).map(|why| why.to_string());
        if lock(&self.gauge.probes).ends(&disk, fault) {
            self.doubt(&disk);
        }
    }

    /// Has the replicas on a disk prove that they still work.
    fn doubt(self: &Arc<Self>, disk: &Disk) {
        for (id, _) in lock(&self.gauge.last).places.iter().filter(|(_, place)| Disk::of(place) == *disk) {
            let this = Arc::clone(self);
            let disk = disk.clone();
            let hangs = move || lock(&this.gauge.probes).hangs(&disk, Instant::now());
            task::spawn(Arc::clone(self).try_files(*id, hangs));
        }
    }

    /// Probes again and again, until the task is dropped. A measurement may hang with its disk, and this does not.
    pub async fn follow_disks(self: Arc<Self>) {
        if self.cluster.config.kind == NodeKind::Witness {
            return;
        }
        loop {
            tokio::time::sleep(LOOK_INTERVAL).await;
            let hung = lock(&self.gauge.probes).newly_hung(Instant::now());
            hung.iter().for_each(|disk| self.doubt(disk));
            if self.gauge.is_measuring() {
                self.probe().await;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_that_hangs_or_dies_is_told_once_and_probed_until_it_works() {
        let disk = &Disk::Pool("p".into());
        let start = Instant::now();
        let mut probes = Probes::default();
        assert!(probes.begins(disk, start) && !probes.ends(disk, None));
        assert!(!probes.begins(disk, start + PROBE_INTERVAL / 2));
        let later = start + PROBE_INTERVAL;
        assert!(probes.begins(disk, later) && probes.newly_hung(later + HANG_TIMEOUT / 2).is_empty());
        let late = later + 2 * HANG_TIMEOUT;
        assert_eq!([(); 2].map(|()| probes.newly_hung(late).len()), [1, 0]);
        assert!(probes.fault_of_pool("p").is_some() && !probes.begins(disk, late), "one thread is enough");
        assert!(!probes.ends(disk, None) && probes.fault_of_pool("p").is_none());
        let fails = |probes: &mut Probes| probes.begins(disk, late) && probes.ends(disk, Some("dead".into()));
        assert_eq!([fails(&mut probes), fails(&mut probes)], [true, false]);
        assert!(probes.begins(disk, late));
    }
}
