//! A change of the mirror's volumes. The source tells its list in each round, and the standby follows that list. No
//! pass or errand runs while the lists differ, because messages name a volume by its place.

use blkrepl_cluster::mirrors::{Keyed, Mirror, Outline, Step, VolumeKey};
use blkrepl_core::mutation::{Mutation, mutated};
use blkrepl_core::types::VolumeId;

use crate::message::Standing;
use crate::session::Session;
use crate::site::{Link, Site};
use crate::trouble::{Result, TroubleKind};

/// How often a standby tries again to create a volume, in seconds.
const PROVIDE_INTERVAL: u64 = 3;

pub(crate) fn ids_of(volumes: &Keyed) -> Vec<VolumeId> {
    volumes.iter().map(|(_, id)| *id).collect()
}

/// Fails if the sites have other volumes, and no change can mend that. `far_count` is from the far site's greeting.
pub(crate) fn check_fit(record: &Mirror, own: &Standing, far: &Standing, far_count: usize) -> Result<()> {
    let is_first = |keys: &[VolumeKey]| keys.iter().copied().eq(0..keys.len() as VolumeKey);
    let carried = record.carried();
    let has_changed =
        [own, far].iter().filter_map(|site| site.outline.as_ref()).any(|at| !is_first(&at.keys()));
    let both_tell = own.outline.is_some() && far.outline.is_some();
    // The source's list differs only if it was changed. A list that is merely shorter has lost a volume.
    let is_explained = both_tell && (own.has_keys || far.has_keys);
    if has_changed && !both_tell {
        Err(TroubleKind::Refused
            .with("the mirror's volumes were changed; upgrade the site below feature level 12"))
    } else if record.roster.has_lost || carried.len() != far_count && !is_explained {
        Err(TroubleKind::Refused
            .with("the sites have different numbers of volumes; delete the mirror at both"))
    } else {
        Ok(())
    }
}

/// The source's outline, if the standby's passes would carry other volumes.
pub(crate) fn unmatched<'a>(source: &'a Standing, standby: &Standing) -> Option<&'a Outline> {
    let carried = standby.outline.as_ref()?.keys();
    source.outline.as_ref().filter(|source| source.keys() != carried)
}

impl<S: Site, L: Link> Session<'_, S, L> {
    /// Gets a standby a volume for each of the source's, and then ends the session. A failure leaves the link up, so
    /// that both sites can show it.
    pub(crate) async fn match_volumes(&mut self, record: &Mirror, source: &Outline) {
        if self.site.now().abs_diff(self.refused) < PROVIDE_INTERVAL {
            return;
        }
        let trouble = self.expect(record, source).await.err().filter(|why| why.is_own());
        if trouble.is_some() {
            self.refused = self.site.now();
        }
        self.site.report(|report| report.trouble = trouble);
    }

    async fn expect(&self, record: &Mirror, source: &Outline) -> Result<()> {
        let known = record.all_keyed();
        let mut volumes = Keyed::new();
        for wanted in &source.volumes {
            let id = match known.iter().find(|(key, _)| *key == wanted.key) {
                Some((_, id)) => Some(*id),
                None => self.site.provide(wanted).await?,
            };
            let Some(id) = id else { return Ok(()) };
            volumes.push((wanted.key, id));
        }
        self.commit(Step::Expect(volumes)).await
    }

    /// Returns the volumes that leave a standby to the recovery point [P39]. Returns those that have no snapshot.
    pub(crate) async fn roll_back_leaving(&self, record: &Mirror) -> Result<Vec<VolumeId>> {
        let mut partial = Vec::new();
        for id in record.leaving() {
            let site = self.site.with(vec![id]);
            let points = site.points().await?;
            match record.recovery.filter(|recovery| points.has_content(recovery.point)) {
                Some(_) if mutated(Mutation::P39) => {}
                Some(recovery) => site.roll_back(record.era, recovery.point).await?,
                None if points.0[0].points.iter().any(|point| point.has_content) => {}
                None => partial.push(id),
            }
        }
        Ok(partial)
    }

    /// Ends a change at the source, once the standby has ended it.
    pub(crate) async fn settle(&self, record: &Mirror) -> Result<()> {
        if !record.roster.former.is_empty() {
            self.commit(Step::Settle).await?;
            // A volume that has stayed may leave in the next change, and needs its points until that one has ended.
            let left = ids_of(&record.roster.former).into_iter().filter(|id| !record.owns(*id));
            self.site.release(left.collect()).await;
        }
        Ok(())
    }
}
