//! The commands that change a mirror's record, and with them the rules of its roles.
//!
//! ```text
//!            switch               last pass               far site has handed, or promote --force
//!  Source ----------> Leaving ----------------> Standby ----------------------------------------> Promoting
//!    | ^                                           ^                                                  |
//!    | '-------------------------------------------|--------------------------------------------------'
//!    | far site was promoted         follow        |
//!    '----------------> Superseded ---------> Yielding
//! ```

use blkrepl_core::mutation::{Mutation, mutated};
use blkrepl_core::types::{Fingerprint, VolumeId};
use blkrepl_snapshots::PointId;
use serde::{Deserialize, Serialize};

use super::comparison::Comparison;
use super::record::{
    CommonPoint, Contact, Dials, FarNode, FarSite, Mirror, MirrorSettings, Pairing, Position, RecoveryPoint,
    Role,
};
use super::roster::{Keyed, Outline};
use crate::level::Level;
use crate::refused::Refused;

/// A change of mirrors.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "each variant explains its fields")]
pub enum MirrorOp {
    /// A new mirror.
    Create { name: String, mirror: Box<Mirror> },
    /// A change of the mirror with this id.
    Change { id: u128, change: Box<Change> },
}

/// A change of one mirror. The first eight and the last five are an operator's.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "each variant explains its fields")]
pub enum Change {
    /// Change some settings.
    Adjust(Adjustment),
    /// Record a new token, which replaces an unused one.
    Invite { hash: u128, expires: u64, dials: Dials },
    /// Use a new token of the far site.
    Rejoin(FarSite),
    /// Begin a switch.
    Leave,
    /// Give a switch up.
    Stay,
    /// Make this site the source, without the far site's consent.
    Promote,
    /// Give this site's content up, and become the standby.
    Yield,
    /// Forget the mirror; a standby returns to its recovery point first.
    Delete,
    /// The last writer has left.
    Close,
    /// A site that yields in this era has kept its content.
    Follow { era: u64, recovery: RecoveryPoint },
    /// The volumes have returned to the recovery point, for the promotion or the deletion in this era [P21].
    RolledBack { era: u64 },
    /// A session begins, and ends the one before. The far node has shown `key`, and the secret with `hash`.
    Begin { session: u64, key: Fingerprint, hash: Option<u128>, now: u64, nodes: Vec<FarNode> },
    /// A step of the session with this number. It is refused once another session has begun [P20].
    Step { session: u64, step: Step },
    /// A standby takes the data of a source that does not go on from the recovery point with this id [P26].
    GiveUp(PointId),
    /// Like `Promote`, with the content of another snapshot than the recovery point, which must still be `instead_of`.
    PromoteTo { chosen: RecoveryPoint, instead_of: Option<PointId> },
    /// Begin a comparison of the sites at this time, unless one runs that does the same.
    Compare { repairs: bool, time: u64 },
    /// Stop the comparison.
    StopComparing,
    /// Give a source these volumes, and let it follow this service or none.
    SetVolumes { volumes: Vec<VolumeId>, service: Option<String> },
}

impl Change {
    /// The lowest feature level at which every node knows this change.
    pub(crate) fn level(&self) -> Level {
        match self {
            Self::GiveUp(_) | Self::PromoteTo { .. } => Level::MIRROR_CHOICES,
            Self::Compare { .. }
            | Self::StopComparing
            | Self::SetVolumes { .. }
            | Self::Step {
                step: Step::Compared(_) | Step::Outlined(_) | Step::Expect(_) | Step::Settle,
                ..
            } => Level::MIRROR_CARE,
            Self::Step { step: Step::Advance(Position { voucher: Some(_), .. }), .. } => Level::MIRROR_PROOFS,
            _ => Level::MIRRORS,
        }
    }
}

/// The settings that an operator changes; `None` leaves one as it is.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Adjustment {
    /// [`MirrorSettings::every_s`].
    pub every_s: Option<u64>,
    /// [`MirrorSettings::alert_after_s`].
    pub alert_after_s: Option<u64>,
    /// [`MirrorSettings::rate`]; 0 lifts the limit.
    pub rate: Option<u64>,
    /// [`MirrorSettings::is_paused`].
    pub is_paused: Option<bool>,
    /// [`FarSite::dials`], which concerns this site alone.
    pub dials: Option<Dials>,
}

/// What a session records.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "each variant explains its fields")]
pub enum Step {
    /// The far site has these nodes and settings.
    Learn { nodes: Vec<FarNode>, settings: MirrorSettings },
    /// The far site was heard. A source also notes the time of the far site's recovery point.
    Hear { contact: Contact, far_time: Option<u64> },
    /// The far site admits writers in this era, which is not below this site's.
    Supersede { era: u64 },
    /// A standby follows the source of this era.
    Adopt { era: u64 },
    /// A standby has come so far.
    Advance(Position),
    /// A pass has ended exact, and all volumes have the new recovery point [P25]. The volumes that it has not carried
    /// leave the mirror [P36]; those in `partial` have no whole state.
    Arrive {
        position: Box<Position>,
        recovery: RecoveryPoint,
        common: CommonPoint,
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        partial: Vec<VolumeId>,
    },
    /// A volume lacks the snapshot of the recovery point.
    LoseRecovery,
    /// The standby has the last state of a closed source, which now becomes a standby itself [P24].
    Hand { recovery: RecoveryPoint, common: CommonPoint },
    /// The far site has handed over, for this era.
    TakeOver { era: u64 },
    /// A comparison has come so far, here or at the far site. The greater record stays.
    Compared(Comparison),
    /// The far site has these volumes and services, or tells none.
    Outlined(Option<Outline>),
    /// A standby has a volume for each of the source's. That ends the session.
    Expect(Keyed),
    /// The standby has the same volumes as this source, and no others.
    Settle,
}

const STANDBY: Role = Role::Standby { has_handed: false };

fn outdated() -> Refused {
    Refused::Overtaken("the mirror's role has changed".into())
}

impl Mirror {
    /// True if the session with this number may write to the volumes [P20].
    #[must_use]
    pub fn admits_session(&self, session: u64) -> bool {
        self.role == STANDBY && self.is_current(session)
    }

    /// True if no other session has begun since that with this number, and no operator has ended it.
    #[must_use]
    pub fn is_current(&self, session: u64) -> bool {
        session == self.session || mutated(Mutation::P20)
    }

    /// True while the promotion or the deletion of this era waits for a rollback to `point` [P21].
    #[must_use]
    pub fn awaits_rollback(&self, era: u64, point: PointId) -> bool {
        matches!(self.role, Role::Promoting | Role::Dissolving)
            && self.era == era
            && self.recovery.is_some_and(|recovery| recovery.point == point)
    }

    /// The record after a change; `None` if the mirror is gone.
    ///
    /// # Errors
    /// The role does not allow the change, or a value is out of bounds.
    pub fn changed(&self, name: &str, change: Change) -> Result<Option<Self>, Refused> {
        let mut next = self.clone();
        match (change, self.role) {
            (Change::Adjust(adjustment), _) => next.adjust(adjustment),
            (Change::Invite { hash, expires, dials }, _) => {
                next.far.pairing = Some(Pairing::Invited { hash, expires });
                next.far.dials = dials;
            }
            (Change::Rejoin(far), _) => next.far = far,
            (Change::Compare { repairs, time }, _) => {
                next.comparison = Some(Comparison::asked(next.comparison, repairs, self.era, time));
            }
            (Change::StopComparing, _) => next.comparison.iter_mut().for_each(Comparison::stop),
            (Change::SetVolumes { volumes, service }, Role::Source) => {
                next.set_volumes(name, &volumes)?;
                next.roster.served.retain(|_| volumes == self.volumes);
                next.roster.follows = service.is_some();
                next.roster.service = service;
            }
            (Change::SetVolumes { .. }, role) => {
                let role = role.sentence(name);
                return Err(Refused::WrongState(format!("{role}; only the source changes the volumes")));
            }
            (Change::Leave, Role::Source) => next.leave(name)?,
            (Change::Stay, Role::Leaving { .. }) => next.take_role(Role::Source, self.era),
            (Change::Promote, Role::Standby { .. }) if self.recovery.is_some() => {
                next.take_role(Role::Promoting, self.era.saturating_add(1));
            }
            (Change::Promote, Role::Superseded) => next.take_role(Role::Source, self.era.saturating_add(1)),
            (Change::PromoteTo { chosen, instead_of }, Role::Standby { .. } | Role::Promoting)
                if self.recovery.map(|recovery| recovery.point) == instead_of =>
            {
                next.take_role(Role::Promoting, self.era.saturating_add(1));
                next.recovery = Some(chosen);
            }
            (Change::GiveUp(point), STANDBY) => {
                let recovery = next.recovery.as_mut().filter(|recovery| recovery.point == point);
                recovery
                    .ok_or_else(|| Refused::Overtaken("the recovery point has changed".into()))?
                    .is_given_up = true;
                next.take_role(STANDBY, self.era);
            }
            (Change::GiveUp(_) | Change::PromoteTo { .. }, _) => return Err(outdated()),
            (Change::Yield, Role::Superseded) => next.role = Role::Yielding { is_closed: false },
            (Change::Delete, Role::Source | Role::Superseded | Role::Yielding { .. }) => return Ok(None),
            (Change::Delete, Role::Standby { .. } | Role::Promoting) => {
                next.take_role(Role::Dissolving, self.era)
            }
            (Change::Leave, Role::Leaving { .. })
            | (Change::Stay, Role::Source)
            | (Change::Promote, Role::Promoting)
            | (Change::Yield, Role::Yielding { .. })
            | (Change::Delete, Role::Dissolving) => {}
            (Change::Leave | Change::Stay | Change::Promote | Change::Yield | Change::Delete, _) => {
                return Err(Refused::WrongState(format!(
                    "{}; see `blkrepl mirror show {name}`",
                    self.role.sentence(name)
                )));
            }
            (Change::Close, Role::Leaving { .. }) => next.role = Role::Leaving { is_closed: true },
            (Change::Close, Role::Yielding { .. }) => next.role = Role::Yielding { is_closed: true },
            (Change::Follow { era, recovery }, Role::Yielding { is_closed: true }) if era == self.era => {
                next.follow(recovery);
            }
            (Change::RolledBack { era }, Role::Promoting) if era == self.era => {
                next.role = Role::Source;
                next.recovery = None;
            }
            (Change::RolledBack { era }, Role::Dissolving) if era == self.era => return Ok(None),
            (Change::Close | Change::Follow { .. } | Change::RolledBack { .. }, _) => return Err(outdated()),
            (Change::Begin { .. }, Role::Dissolving) => {
                return Err(Refused::WrongState(self.role.sentence(name)));
            }
            (Change::Begin { session, key, hash, now, nodes }, _) => {
                next.admit(key, hash, now)?;
                if session <= self.session {
                    return Err(Refused::Overtaken("another session has begun".into()));
                }
                next.session = session;
                next.far.nodes = nodes;
            }
            (Change::Step { session, step }, _) if self.is_current(session) => next.take_step(step)?,
            (Change::Step { .. }, _) => return Err(Refused::Overtaken("another session has begun".into())),
        }
        // A promotion or a deletion keeps the volumes of the recovery point [P36].
        next.roster.next.retain(|_| next.role == STANDBY);
        next.comparison.iter_mut().filter(|comparison| comparison.era < next.era).for_each(Comparison::stop);
        next.check().map(|()| Some(next))
    }

    fn leave(&mut self, name: &str) -> Result<(), Refused> {
        if !self.roster.former.is_empty() || !self.roster.unfinished.is_empty() {
            return Err(Refused::WrongState(format!(
                "the volumes of mirror {name} are being changed or restored; see `blkrepl mirror show {name}`"
            )));
        }
        self.role = Role::Leaving { is_closed: false };
        Ok(())
    }

    /// Becomes the standby. Content with an unfinished volume is no state to return to [P40].
    fn follow(&mut self, recovery: RecoveryPoint) {
        let is_whole = std::mem::take(&mut self.roster.unfinished).is_empty();
        self.role = STANDBY;
        self.recovery = is_whole.then_some(recovery);
        self.far_time = None;
        self.roster.former.clear();
    }

    fn adjust(&mut self, Adjustment { every_s, alert_after_s, rate, is_paused, dials }: Adjustment) {
        let old = self.settings;
        let is_set = [every_s.is_some(), alert_after_s.is_some(), rate.is_some(), is_paused.is_some()];
        self.settings = MirrorSettings {
            versions: std::array::from_fn(|at| old.versions[at].saturating_add(is_set[at].into())),
            every_s: every_s.unwrap_or(old.every_s),
            alert_after_s: alert_after_s.or(old.alert_after_s),
            rate: rate.or(old.rate).filter(|rate| *rate > 0),
            is_paused: is_paused.unwrap_or(old.is_paused),
        };
        if let Some(dials) = dials {
            self.far.dials = dials;
        }
    }

    /// Takes a role by an operator's word. That ends the session, and voids the position [P21].
    fn take_role(&mut self, role: Role, era: u64) {
        self.role = role;
        self.era = era;
        self.position = None;
        self.end_session();
    }

    /// Admits a far node by its key, or by a token, which that uses up.
    fn admit(&mut self, key: Fingerprint, hash: Option<u128>, now: u64) -> Result<(), Refused> {
        let is_invited = self.far.has_invited(hash, now);
        if !is_invited && !self.far.knows(key) {
            return Err(Refused::WrongState(
                "the token has expired, or was used or replaced; `blkrepl mirror token` makes another".into(),
            ));
        }
        if !self.far.knows(key) {
            // What is known of the old far site does not hold for a new one.
            self.comparison = None;
            self.roster.far = None;
            self.roster.has_lost = false;
        }
        self.far.pairing.take_if(|pairing| is_invited || matches!(pairing, Pairing::Joining { .. }));
        Ok(())
    }

    fn take_step(&mut self, step: Step) -> Result<(), Refused> {
        match (step, self.role) {
            (Step::Learn { nodes, settings }, _) => {
                self.far.nodes = nodes;
                self.settings = self.settings.merged(settings);
            }
            (Step::Compared(comparison), _) => self.comparison = self.comparison.take().max(Some(comparison)),
            (Step::Hear { contact, far_time }, _) => {
                self.contact = Some(contact);
                self.far_time = far_time;
            }
            (Step::Supersede { era }, Role::Source | Role::Leaving { .. } | Role::Superseded)
                if era >= self.era =>
            {
                self.role = Role::Superseded;
                self.era = era;
                self.far_time = None;
            }
            // No client has written yet, so there is nothing to give up.
            (Step::Supersede { era }, Role::Promoting) | (Step::Adopt { era }, Role::Standby { .. })
                if era >= self.era =>
            {
                self.role = STANDBY;
                self.era = era;
                self.position = None;
            }
            (Step::Advance(position), STANDBY) => {
                self.position = Some(position);
                self.is_blank = false;
            }
            (Step::Outlined(far), role) => {
                if let Some(far) = far.as_ref()
                    && role == STANDBY
                {
                    self.roster.service.clone_from(&far.service);
                }
                self.roster.far = far;
            }
            (Step::Expect(volumes), STANDBY) => self.expect(volumes),
            (Step::Settle, _) => self.roster.former.clear(),
            (Step::Arrive { position, recovery, common, .. }, STANDBY) => {
                if !self.roster.next.is_empty() {
                    self.take_volumes(self.carried());
                }
                self.position = Some(*position);
                self.recovery = Some(recovery);
                self.common = Some(common);
            }
            (Step::LoseRecovery, STANDBY) => self.recovery = None,
            (Step::Hand { recovery, common }, Role::Leaving { is_closed: true }) => {
                self.role = Role::Standby { has_handed: true };
                self.era = self.era.saturating_add(1);
                self.recovery = Some(recovery);
                self.common = Some(common);
                self.far_time = None;
            }
            (Step::TakeOver { era }, STANDBY) if era > self.era && self.recovery.is_some() => {
                self.role = Role::Promoting;
                self.era = era;
                self.position = None;
            }
            _ => return Err(outdated()),
        }
        Ok(())
    }
}
