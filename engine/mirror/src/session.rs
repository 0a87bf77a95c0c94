//! A *session*: one connection between the sites, from its greeting to its end. Only the newest session of a site may
//! change its record or its volumes [P20].

use std::collections::BTreeMap;

use blkrepl_cluster::mirrors::{Change, Contact, Mirror, Role, Step};
use blkrepl_core::types::LineageId;
use blkrepl_snapshots::PointId;

use crate::message::{Message, Progress};
use crate::site::{Blocks, Link, Points, Site};
use crate::trouble::{Result, Trouble, TroubleKind};

/// How often a source counts its unsent bytes, in seconds.
const COUNT_INTERVAL: u64 = 5;

pub(crate) struct Session<'a, S, L> {
    pub(crate) site: &'a S,
    pub(crate) link: &'a mut L,
    pub(crate) number: u64,
    /// The time of the far site's recovery point, as far as this session knows it.
    pub(crate) far_time: Option<u64>,
    /// At a source: its own point that has the content of the far site's recovery point.
    pub(crate) far_point: Option<PointId>,
    /// At a source: the point of the last pass that this session has ended.
    pub(crate) ended: Option<PointId>,
    /// When the bytes written since that point were last counted, and how many they were.
    pub(crate) counted: Option<(u64, Option<u64>)>,
    /// At a source: when it has last looked for bad blocks.
    pub(crate) looked: u64,
    /// At a source: when it has last tried to heal, and what was bad then.
    pub(crate) tried: (u64, Blocks),
    /// At a standby: when it has last failed to get a new volume.
    pub(crate) refused: u64,
    /// The number of volumes in the far site's greeting.
    pub(crate) far_count: usize,
}

/// The next message, unless it says that the far site ends the session.
pub(crate) async fn receive(link: &mut impl Link) -> Result<Message> {
    match link.receive().await? {
        Message::Refusal(trouble) => Err(trouble.of_far_site()),
        message => Ok(message),
    }
}

pub(crate) fn unexpected(wanted: &str) -> Trouble {
    Trouble::violation(format!("another message has come in place of {wanted}"))
}

impl<S: Site, L: Link> Session<'_, S, L> {
    /// The record, unless this session is over.
    pub(crate) fn record(&self) -> Result<Mirror> {
        match self.site.record()? {
            record if record.is_current(self.number) => Ok(record),
            record if record.role == Role::Dissolving => Err(Trouble::deleted()),
            _ => Err(TroubleKind::Ended.with("another session or role has begun")),
        }
    }

    /// Fails if this session is over, or if `may_pause` and the mirror is paused.
    pub(crate) fn go_on(&self, may_pause: bool) -> Result<()> {
        if self.record()?.settings.is_paused && may_pause {
            return Err(TroubleKind::Ended.with("the mirror is paused"));
        }
        Ok(())
    }

    pub(crate) async fn receive(&mut self) -> Result<Message> {
        let message = receive(self.link).await?;
        let time = self.site.now();
        self.site.report(|report| report.heard.get_or_insert(Contact { time, unsent: None }).time = time);
        Ok(message)
    }

    pub(crate) async fn commit(&self, step: Step) -> Result<()> {
        self.site.commit(Change::Step { session: self.number, step }).await
    }

    /// Records the last contact. That also proves that this session is still the current one.
    pub(crate) async fn note_contact(&self) -> Result<()> {
        let contact = self.site.report(|report| report.heard);
        let contact = contact.unwrap_or(Contact { time: self.site.now(), unsent: None });
        self.commit(Step::Hear { contact, far_time: self.far_time }).await
    }

    /// Records the contact at a standby if the source has more unsent bytes than the record says. A promotion tells the
    /// operator that amount, also after this node has died.
    pub(crate) async fn note_unsent(&self) -> Result<()> {
        let record = self.record()?;
        let heard = self.site.report(|report| report.heard);
        let [recorded, heard] = [record.contact, heard].map(|contact| contact?.unsent);
        if matches!(record.role, Role::Standby { .. }) && heard > recorded {
            self.note_contact().await?;
        }
        Ok(())
    }

    /// The bytes that this source has changed since the far site's recovery point, as of some seconds ago.
    pub(crate) async fn count_unsent(&mut self) -> Option<u64> {
        let now = self.site.now();
        if self.counted.is_none_or(|(time, _)| time.abs_diff(now) >= COUNT_INTERVAL) {
            self.counted = Some((now, self.site.written_since(self.far_point?).await.ok()));
        }
        self.counted?.1
    }

    /// Notes how far the pass has come.
    pub(crate) fn note_progress(&self, progress: Progress) {
        self.site.report(|report| {
            report.pass = Some(progress);
            report.heard = report.heard.map(|heard| Contact { unsent: progress.unsent, ..heard });
        });
    }

    /// The points of the volumes, unless these no longer have `lineages` [P22].
    pub(crate) async fn same_points(&self, lineages: &[LineageId]) -> Result<Points> {
        let points = Some(self.site.points().await?).filter(|points| points.lineages() == lineages);
        points.ok_or_else(|| TroubleKind::Site.with("a volume was promoted by force during the pass"))
    }

    /// Deletes the mirror's points among `listed` except `kept`, and the content of all except `with_content`.
    ///
    /// The session must have made a commit since the points were listed. Otherwise it may be an old session, and the
    /// list may have the points of its successor.
    pub(crate) async fn tidy(
        &self,
        listed: &Points,
        kept: &[PointId],
        with_content: Option<PointId>,
    ) -> Result<()> {
        let mut own = BTreeMap::new();
        for point in listed.0.iter().flat_map(|volume| &volume.points).filter(|point| point.is_mirrors) {
            *own.entry(point.id).or_insert(false) |= point.has_content;
        }
        for (id, has_content) in own.into_iter().filter(|(id, _)| Some(*id) != with_content) {
            if !kept.contains(&id) || has_content {
                self.site.discard(id, kept.contains(&id)).await?;
            }
        }
        Ok(())
    }

    /// Notes that a pass has ended.
    pub(crate) fn count_pass(&self) {
        self.site.report(|report| {
            report.pass = None;
            report.trouble = None;
            report.far_trouble = None;
            report.passes += 1;
        });
    }
}
