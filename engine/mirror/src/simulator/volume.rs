//! The model of a replicated volume with its points. A block is one number, and 0 stands for zeroes.

use std::collections::BTreeSet;

use blkrepl_snapshots::PointId;

use crate::Keeps;

#[derive(Clone, Debug)]
pub(super) struct Point {
    pub(super) id: PointId,
    pub(super) blocks: usize,
    /// The blocks that were written since the point before.
    changed: BTreeSet<usize>,
    pub(super) content: Option<Vec<u32>>,
    /// The only blocks that can be read, if the point is transient.
    pub(super) transient: Option<BTreeSet<usize>>,
    pub(super) is_mirrors: bool,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Volume {
    pub(super) live: Vec<u32>,
    /// What a power loss may leave of each block instead.
    stable: Vec<u32>,
    pub(super) points: Vec<Point>,
    /// The blocks that were written since the newest point.
    pub(super) changed: BTreeSet<usize>,
    /// Every point in the past of this content, also those that are deleted or lost.
    pub(super) past: BTreeSet<PointId>,
    /// The blocks that a standby's session cannot read.
    pub(super) bad: BTreeSet<usize>,
    /// The blocks that a source cannot read. `live` has the content that their checksums stand for.
    pub(super) lost: BTreeSet<usize>,
    /// The blocks for which a standby's session reads other content than `live`, without an error.
    pub(super) wrong: BTreeSet<usize>,
    /// The blocks that the next point counts as written, unless the primary changes before.
    pub(super) marked: BTreeSet<usize>,
    pub(super) lineage: u128,
    pub(super) reign: u64,
    /// How much of its site's log the primary has applied.
    pub(super) applied: usize,
}

/// Content without the zeroes at its end, so that a larger copy compares as equal.
pub(super) fn trimmed(content: &[u32]) -> Vec<u32> {
    content[..content.iter().rposition(|block| *block != 0).map_or(0, |last| last + 1)].to_vec()
}

impl Volume {
    pub(super) fn grow(&mut self, blocks: usize) {
        let blocks = blocks.max(self.live.len());
        self.live.resize(blocks, 0);
        self.stable.resize(blocks, 0);
    }

    pub(super) fn write(&mut self, block: usize, value: u32) {
        self.live[block] = value;
        self.changed.insert(block);
        [&mut self.bad, &mut self.lost, &mut self.wrong].into_iter().for_each(|set| _ = set.remove(&block));
    }

    pub(super) fn flush(&mut self) {
        self.stable.clone_from(&self.live);
    }

    pub(super) fn find(&self, id: PointId) -> Option<&Point> {
        self.points.iter().find(|point| point.id == id)
    }

    pub(super) fn cut(&mut self, id: PointId, keeps: Keeps) {
        self.flush();
        self.past.insert(id);
        self.changed.append(&mut self.marked);
        let transient = if let Keeps::ChangesSince(since) = keeps {
            self.drop_transient();
            Some(self.changes(since, None).unwrap_or_else(|| (0..self.live.len()).collect()))
        } else {
            None
        };
        self.points.push(Point {
            id,
            blocks: self.live.len(),
            changed: std::mem::take(&mut self.changed),
            content: (keeps != Keeps::Nothing).then(|| self.live.clone()),
            transient,
            is_mirrors: !matches!(keeps, Keeps::GivenUp(_)),
        });
    }

    pub(super) fn delete(&mut self, id: PointId, keep_bookmark: bool) {
        let Some(at) = self.points.iter().position(|point| point.id == id) else { return };
        if keep_bookmark {
            self.points[at].content = None;
            self.points[at].transient = None;
        } else {
            let gone = self.points.remove(at).changed;
            self.points.get_mut(at).map_or(&mut self.changed, |next| &mut next.changed).extend(gone);
        }
    }

    pub(super) fn changes(&self, since: PointId, until: Option<PointId>) -> Option<BTreeSet<usize>> {
        let at = |id| self.points.iter().position(|point| point.id == id);
        let end = until.map_or(Some(self.points.len()), |until| Some(at(until)? + 1))?;
        let between = self.points.get(at(since)? + 1..end)?.iter().map(|point| &point.changed);
        Some(between.chain(until.is_none().then_some(&self.changed)).flatten().copied().collect())
    }

    pub(super) fn roll_back(&mut self, id: PointId) -> Option<()> {
        let content = self.find(id)?.content.clone()?;
        for block in 0..self.live.len() {
            let value = content.get(block).copied().unwrap_or(0);
            if self.live[block] != value {
                self.write(block, value);
            }
        }
        self.flush();
        Some(())
    }

    pub(super) fn drop_transient(&mut self) {
        for point in self.points.iter_mut().filter(|point| point.transient.is_some()) {
            point.content = None;
            point.transient = None;
        }
    }

    /// A new primary, which has applied so much of the log.
    pub(super) fn fail_over(&mut self, applied: usize) {
        self.reign += 1;
        self.applied = applied;
        self.marked.clear();
        self.drop_transient();
    }

    /// Each block that is not stable keeps its new content only if `keeps` says so.
    pub(super) fn lose_cache(&mut self, mut keeps: impl FnMut() -> bool) {
        for (live, stable) in self.live.iter_mut().zip(&self.stable) {
            if !keeps() {
                *live = *stable;
            }
        }
        self.flush();
    }
}
