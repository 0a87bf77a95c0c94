//! Claims room for data that goes into a volume which exists already: at once, or step by step if its amount is not
//! known in advance.

use blkrepl_api::{Admin, Refusal, RefusalKind, request};
use blkrepl_cluster::Level;

use crate::Run;

/// A claim reaches ahead by a sixteenth of the data so far, within these bounds.
const STEP_BYTES: (u64, u64) = (4 << 20, 256 << 20);

/// The room that an unfinished volume has claimed on its nodes.
pub struct GrowingClaim<'a> {
    admin: &'a Admin,
    /// `None` if the nodes cannot be asked.
    request: Option<request::VolumeFill>,
    size: u64,
    written: u64,
    claimed: u64,
}

impl<'a> GrowingClaim<'a> {
    /// The claim of the command that fills this volume. Below feature level 13, it checks nothing.
    pub fn of(admin: &'a Admin, volume: &str) -> Result<Self, Refusal> {
        let has_level = admin.partial_status(&[])?.feature_level >= Level::JOBS.into();
        let view = admin.volume(volume)?;
        let unfinished = view.fill.as_ref().map(|fill| fill.source);
        let request = request::VolumeFill {
            volume: view.name,
            id: view.id,
            unfinished,
            fill: view.fill,
            fill_bytes: None,
        };
        Ok(Self { admin, request: has_level.then_some(request), size: view.size, written: 0, claimed: 0 })
    }

    /// Fails if a node has no room for a volume with `present` bytes of data and its snapshot space, if `more` bytes
    /// fill holes.
    pub fn check(admin: &'a Admin, volume: &str, present: u64, more: u64) -> Result<(), Refusal> {
        if more == 0 {
            return Ok(());
        }
        let space = admin.volume(volume)?.snapshots.map_or(0, |snapshots| snapshots.space_bytes);
        Self::of(admin, volume)?.claim(present + more + space)
    }

    /// Fails if a node has no room for a run, beside the reserve of its other volumes.
    pub fn cover(&mut self, run: &Run) -> Result<(), Refusal> {
        let Run::Data { .. } = run else { return Ok(()) };
        self.written = self.size.min(self.written + run.size());
        if self.written <= self.claimed {
            return Ok(());
        }
        self.claimed = self.size.min(self.written + (self.written / 16).clamp(STEP_BYTES.0, STEP_BYTES.1));
        self.claim(self.claimed)
    }

    fn claim(&self, bytes: u64) -> Result<(), Refusal> {
        let Some(request) = &self.request else { return Ok(()) };
        match self.admin.ask(&request::VolumeFill { fill_bytes: Some(bytes), ..request.clone() }) {
            Err(why) if why.kind == RefusalKind::NoRoom => Err(why),
            // A transfer outlives the node that it asks.
            _ => Ok(()),
        }
    }
}
