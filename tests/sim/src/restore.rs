//! Operators copy a node's disk at any moment, and put the copy back at any later one [R29]. The nodes have the cluster
//! note how often their metadata was written, as `ctl/replicas/src/volumes/written.rs` does.
//!
//! The atlas holds back what docs/how-to/operations.md says is not noticed: a copy that is older than the disk, and no
//! older than the last note. A copy with the disk's own count is put back while its replica is out of the in-sync set.

use blkrepl_cluster::ClusterOp;
use blkrepl_core::meta::Image;
use blkrepl_core::types::{NodeId, SuperblockTrust, Written};

use crate::clock::{MS, S};
use crate::disk::{Defects, Disk};
use crate::world::{Event, Stage, World};

/// Pause between two notes of a node.
const NOTE_EVERY: u64 = 300 * MS;

/// The metadata of a disk, unless it is damaged: damage raises the count.
fn whole_image(disk: &Disk) -> Option<Image> {
    let [a, b] = disk.superblocks();
    if a.map(|a| a.seq) != b.map(|b| b.seq) {
        return None;
    }
    let image = disk.image(&[]).ok()?;
    (image.damaged_pages == 0 && image.trust == SuperblockTrust::Sound).then_some(image)
}

impl World {
    /// Each node whose replica has written metadata since its last note sends another.
    pub(crate) fn note_writes(&mut self) {
        self.schedule(NOTE_EVERY, Event::NoteWrites);
        for id in self.ids() {
            let n = self.node_ref(id);
            let config =
                if n.paused_until <= self.now { n.replica.as_ref().and_then(|r| r.config()) } else { None };
            let (Some(config), Some(image)) = (config, whole_image(&n.disk)) else { continue };
            let written = Written { boot: n.incarnation.boot, epoch: config.epoch, writes: image.writes() };
            let is_new =
                n.state.as_ref().is_some_and(|state| state.written(self.volume_id, id) < Some(written));
            if is_new && image.superblock.current == n.incarnation {
                self.submit(
                    id,
                    "note",
                    ClusterOp::Wrote { by: n.me(), replicas: vec![(self.volume_id, written)] },
                );
            }
        }
    }

    /// An operator copies a disk, or puts a copy back.
    pub(crate) fn restore(&mut self) {
        if !matches!(self.stage, Stage::Faults { .. }) {
            return;
        }
        let pause = self.rng.skewed(5 * MS, 2 * S);
        self.schedule(pause, Event::Restore);
        let id = NodeId(1 + self.rng.below(self.shape.data));
        let again = self.rng.chance(200);
        let copy = if again { None } else { self.node_ref(id).copy.clone() };
        match copy {
            Some(copy) => self.put_back(id, copy),
            None => {
                let n = self.node(id);
                n.copy = Some(n.disk.clone());
            }
        }
    }

    fn put_back(&mut self, id: NodeId, mut copy: Disk) {
        let n = self.node_ref(id);
        let Some(old) = whole_image(&copy) else { return };
        if !self.may_lose_copy(id) {
            return;
        }
        let is_noticed = self.is_older_than_noted(id, &old);
        let is_out = self.volume().is_some_and(|v| v.member(id).is_none()) && n.pending.is_empty();
        let is_same = |now: Image| (now.writes(), &now.superblock) == (old.writes(), &old.superblock);
        let is_covered =
            is_out && copy.identity == n.disk.identity && whole_image(&n.disk).is_some_and(is_same);
        if !is_noticed && !is_covered {
            return self.stats.saw("restore held back");
        }
        self.note("FAULT", format_args!("{id} is set back to write {}", old.writes()));
        self.stats.saw(if is_noticed { "restored" } else { "restored within its intents" });
        self.crash(id, true);
        copy.lose_cache(&mut self.rng);
        copy.defects = Defects::default();
        let n = self.node(id);
        n.superblocks = copy.superblocks();
        n.disk = copy;
        if is_noticed {
            n.emptied_boot = n.incarnation.boot;
        }
        self.copies_changed();
        let back = self.rng.skewed(10 * MS, 4 * S);
        self.start_later(id, back);
    }

    /// What the promise covers, judged without the code that keeps it.
    fn is_older_than_noted(&self, id: NodeId, copy: &Image) -> bool {
        let superblock = &copy.superblock;
        let noted = self.committed.written(self.volume_id, id);
        noted.is_some_and(|noted| {
            copy.writes() < noted.writes
                && superblock.current.boot <= noted.boot
                && superblock.epoch <= noted.epoch
        })
    }

    /// True until a disk that was set back says so itself.
    pub(crate) fn is_set_back(&self, id: NodeId) -> bool {
        let n = self.node_ref(id);
        let is_old = |boot| boot <= n.emptied_boot;
        self.options.restores && n.disk.superblocks().iter().flatten().any(|sb| is_old(sb.current.boot))
    }
}
