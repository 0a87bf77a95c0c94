//! The branches that a volume has in the other directories of a plan by label. Pure.
//!
//! A volume moves to another directory when it joins a service or is renamed. A machine that goes back in time returns
//! to the former directory, where nothing tells of the later backups. So a plan looks at all its directories.
//!
//! A *trail* is the head of an open branch of a plan, unless the volume is marked as having left it. A volume has one
//! trail. It marks any other that it goes on from, and one that it does not go on from is a *stray*: a fork.

use crate::history::{Evidence, History, is_of_earlier_era};
use crate::manifest::{Image, Manifest};

/// What a volume finds in another directory of its plan.
#[derive(Debug, Default)]
pub struct Visit<'m> {
    /// The files of the trails that it has left for its present directory.
    pub left: Vec<String>,
    /// The trails that it does not go on from, oldest first.
    pub strays: Vec<&'m Image>,
}

impl<'m> History<'m> {
    /// The trails of all volumes, oldest first.
    pub fn trails(&self) -> Vec<&'m Image> {
        self.heads_where(|head| self.is_trail(head))
    }

    /// The trails of the volume with this id, oldest first.
    pub fn trails_of(&self, id: &str) -> Vec<&'m Image> {
        self.heads_where(|head| head.volume_id == id && self.is_trail(head))
    }

    /// A directory of a timer may lie beside those of the plan, and the volume never leaves that one.
    fn is_trail(&self, head: &Image) -> bool {
        let is_planned = |image: &Image| image.branch() == head.branch() && image.plan().is_some();
        head.descent.is_some()
            && !head.is_closed
            && !head.is_left
            && self.manifest.images.iter().rev().any(is_planned)
    }

    /// Judges a volume's trails in this directory. `own` is the head that the volume continues in its present one.
    pub fn visit(&self, evidence: &Evidence, own: Option<&Image>) -> Visit<'m> {
        let rivals = self.course(evidence).rivals;
        let next = evidence.image();
        let mut visit = Visit::default();
        for trail in self.trails_of(&evidence.record.id) {
            // Until a later backup takes over, only this trail shows an older image of the machine what it lacks.
            let takes_over = |own: &Image| !own.is_closed && !own.is_left && own.time >= trail.time;
            // The mirror has overwritten what an earlier era has left.
            if rivals.iter().any(|rival| rival.file == trail.file) && !is_of_earlier_era(trail, &next) {
                visit.strays.push(trail);
            } else if own.is_some_and(takes_over) {
                visit.left.push(trail.file.clone());
            }
        }
        visit
    }
}

impl Manifest {
    /// Marks the trails in these files as left.
    pub fn leave(&mut self, files: &[String]) {
        self.images.iter_mut().for_each(|image| image.is_left |= files.contains(&image.file));
    }

    /// Closes the trails in these files, because an operator has chosen a branch in another directory.
    pub fn close(&mut self, files: &[String]) {
        self.images.iter_mut().for_each(|image| image.is_closed |= files.contains(&image.file));
    }
}
