//! One connection between the sites: the greeting, and then *rounds*. In each round both sites tell their standings,
//! and each derives its part from the same two.

use std::time::Duration;

use blkrepl_cluster::mirrors::{Change, Contact, Mirror, Outline, Pairing, RecoveryPoint, Role, Step};
use blkrepl_cluster::service::short_line;
use blkrepl_core::types::Fingerprint;

use crate::care::Errands;
use crate::message::{Care, FINDINGS_MAX, FarFinding, Knock, Message, Release, Standing};
use crate::roster::{check_fit, ids_of, unmatched};
use crate::session::{Session, receive, unexpected};
use crate::site::{Link, Site};
use crate::token::hash_of;
use crate::trouble::{Result, Trouble, TroubleKind};

/// The pause between two rounds in which nothing is to do, and the same while a role changes.
const ROUND_INTERVAL: Duration = Duration::from_secs(1);
const HURRIED_INTERVAL: Duration = Duration::from_millis(100);
/// How often a site records its contact, in seconds.
const CONTACT_INTERVAL: u64 = 60;
/// How long a standing may have waited to be read, in seconds. The age that it tells is so much too young.
const STANDING_DELAY_MAX: u64 = 30;
/// How long a source lets a blocked standby be, in seconds. Each attempt sends some blocks in vain.
const BLOCKED_INTERVAL: u64 = 20;

const EARLIER_ERA: &str = "the source was set back to before a change of roles; let the standby take over, and the \
                           source follow. A standby without a recovery point must delete the mirror, and join it again";

const STANDBY: Role = Role::Standby { has_handed: false };

/// Runs the session of a connection that the far node with `key` has opened with `knock`, until it ends. `begun` gets
/// the number of the session.
pub async fn accept(
    site: &impl Site,
    link: &mut impl Link,
    key: Fingerprint,
    knock: &Knock,
    begun: impl FnOnce(u64),
) -> Trouble {
    let welcomed = async {
        let protocol = Release::ours().agree(&knock.release)?;
        link.send(Message::Welcome { protocol }).await
    };
    let welcomed = welcomed.await;
    converse(site, link, key, welcomed, begun).await
}

/// As [`accept`], for a connection on which this node has just knocked.
pub async fn dial(
    site: &impl Site,
    link: &mut impl Link,
    key: Fingerprint,
    begun: impl FnOnce(u64),
) -> Trouble {
    let ours = Release::ours();
    let welcomed = match receive(link).await {
        Ok(Message::Welcome { protocol }) if (ours.oldest..=ours.newest).contains(&protocol) => Ok(()),
        Ok(_) => Err(unexpected("its welcome")),
        Err(trouble) if trouble.kind == TroubleKind::Link => Err(TroubleKind::Link.with(format!(
            "the far node does not answer ({trouble}); a release without mirrors behaves like that"
        ))),
        Err(trouble) => Err(trouble),
    };
    converse(site, link, key, welcomed, begun).await
}

async fn converse(
    site: &impl Site,
    link: &mut impl Link,
    key: Fingerprint,
    welcomed: Result<()>,
    begun: impl FnOnce(u64),
) -> Trouble {
    let greeted = async {
        welcomed?;
        Ok((greet(site, link, key).await?, site.record()?))
    }
    .await;
    let ((number, far_count), record) = match greeted {
        Ok(greeted) => greeted,
        Err(trouble) => return part(link, trouble).await,
    };
    begun(number);
    // Whatever changes this list also ends the session.
    let site = &site.with(ids_of(&record.carried()));
    let far_time = record.far_time;
    let mut session = Session {
        site,
        link,
        number,
        far_time,
        far_point: None,
        ended: None,
        counted: None,
        looked: 0,
        tried: Default::default(),
        refused: 0,
        far_count,
    };
    let Err(trouble) = session.rounds().await;
    let trouble = part(session.link, trouble).await;
    if let Ok(record) = session.record() {
        site.report(|report| {
            report.pass = None;
            if trouble.kind == TroubleKind::Diverged {
                report.recovery = record.recovery.map(|recovery| recovery.point);
            }
            report.trouble = Some(trouble.clone()).filter(Trouble::is_own).or(report.trouble.take());
        });
        let _only_for_the_operator = session.note_contact().await;
    }
    trouble
}

/// Tells the far site why the session ends.
async fn part(link: &mut impl Link, trouble: Trouble) -> Trouble {
    if !matches!(trouble.kind, TroubleKind::Link | TroubleKind::Far) {
        let _may_be_gone = link.send(Message::Refusal(trouble.clone().cleaned())).await;
    }
    trouble
}

/// Exchanges the greetings, and begins the session. A node with an unknown key gets no greeting before it has shown
/// the secret of a token. Returns the number of the session, and that of the far site's volumes.
async fn greet(site: &impl Site, link: &mut impl Link, key: Fingerprint) -> Result<(u64, usize)> {
    let record = site.record()?;
    let secret = if let Some(Pairing::Joining { secret }) = record.far.pairing { Some(secret) } else { None };
    let hello = Message::Hello { secret, nodes: site.nodes(), volumes: record.carried().len() };
    let stranger = || {
        TroubleKind::Refused.with(
            "the other node's key is not known, and it has no valid token; `blkrepl mirror token` at the source makes \
             one",
        )
    };
    let is_known = record.far.knows(key);
    if is_known {
        link.send(hello.clone()).await?;
    } else if !matches!(record.far.pairing, Some(Pairing::Invited { .. })) {
        return Err(stranger());
    }
    let Message::Hello { secret, nodes, volumes } = receive(link).await? else {
        return Err(unexpected("its greeting"));
    };
    let hash = secret.map(hash_of);
    let now = site.now();
    if !is_known && !record.far.has_invited(hash, now) {
        return Err(stranger());
    }
    let session = site.record()?.session.saturating_add(1);
    site.commit(Change::Begin { session, key, hash, now, nodes }).await?;
    if !is_known {
        link.send(hello).await?;
    }
    Ok((session, volumes))
}

/// The first findings, with texts that are safe to store and to print.
fn cleaned(findings: &[FarFinding]) -> Vec<FarFinding> {
    let first = findings.iter().take(FINDINGS_MAX);
    first
        .map(|finding| FarFinding { kind: short_line(&finding.kind), text: short_line(&finding.text) })
        .collect()
}

/// True of a site that admits writers, or is about to.
fn claims(role: Role) -> bool {
    matches!(role, Role::Source | Role::Leaving { .. } | Role::Promoting)
}

/// True if passes go from the site `source` to the site `standby`.
fn sends_to(source: &Standing, standby: &Standing) -> bool {
    matches!(source.role, Role::Source | Role::Leaving { .. })
        && standby.role == STANDBY
        && source.era == standby.era
}

/// The change of role that follows from the far site's standing, if any.
fn reaction(own: &Mirror, far: &Standing) -> Option<Step> {
    let era = far.era;
    match own.role {
        role if claims(role) && claims(far.role) && era >= own.era => Some(Step::Supersede { era }),
        Role::Superseded if claims(far.role) && era > own.era => Some(Step::Supersede { era }),
        Role::Standby { has_handed } if claims(far.role) && far.role != Role::Promoting => {
            (era > own.era || era == own.era && has_handed).then_some(Step::Adopt { era })
        }
        STANDBY if far.role == (Role::Standby { has_handed: true }) && era > own.era => {
            let has_last = own.recovery.zip(far.common).is_some_and(|(own, common)| own.point == common.far);
            has_last.then_some(Step::TakeOver { era })
        }
        _ => None,
    }
}

impl<S: Site, L: Link> Session<'_, S, L> {
    async fn rounds(&mut self) -> Result<!> {
        let begun = self.site.now();
        // The first round of a session has no errands, so that one which always fails cannot keep the passes away. But
        // a pass that has met a bad block needs the errand that heals it.
        let last = self.site.report(|report| report.trouble.as_ref().map(|why| why.kind));
        let mut unsent = None;
        let mut is_turn_of_errands = last == Some(TroubleKind::Unreadable);
        loop {
            let record = self.record()?;
            let (own, far) = self.exchange(&record, unsent.take()).await?;
            let now = self.site.now();
            let is_hurried = [own.role, far.role]
                .iter()
                .any(|role| ![Role::Source, Role::Superseded, STANDBY].contains(role));
            if sends_to(&far, &own) {
                let Some(source) = unmatched(&far, &own) else {
                    if std::mem::take(&mut self.refused) > 0 {
                        // The source no longer asks for that volume.
                        self.site.report(|report| report.trouble = None);
                    }
                    self.follow(&far).await?;
                    continue;
                };
                self.match_volumes(&record, source).await;
                self.record()?;
            } else if sends_to(&own, &far) && unmatched(&own, &far).is_none() {
                if !far.is_changing() {
                    self.settle(&record).await?;
                }
                let is_blocked = far.trouble.as_ref().is_some_and(Trouble::lasts);
                let is_whole = record.roster.unfinished.is_empty();
                self.far_point = far.common.map(|common| common.far);
                let is_turn = std::mem::replace(&mut is_turn_of_errands, true);
                let errands =
                    if is_turn && is_whole && !is_blocked { Errands::allowed(&own, &far) } else { None };
                let waits = !is_whole || is_blocked && now.abs_diff(begun) < BLOCKED_INTERVAL;
                let has_worked = self.lead(&record, waits, far.is_changing(), errands).await?;
                // During a switch, the clients would wait for the count.
                if !(has_worked && is_hurried) {
                    unsent = self.count_unsent().await;
                }
                if has_worked {
                    continue;
                }
            } else if let Some(step) = reaction(&record, &far) {
                self.commit(step).await?;
                continue;
            } else if own.role == STANDBY && claims(far.role) && far.era < own.era {
                self.site.report(|report| report.trouble = Some(TroubleKind::Site.with(EARLIER_ERA)));
            }
            self.site.sleep(if is_hurried { HURRIED_INTERVAL } else { ROUND_INTERVAL }).await;
        }
    }

    /// Tells this site's standing, and takes in that of the far site.
    async fn exchange(&mut self, record: &Mirror, unsent: Option<u64>) -> Result<(Standing, Standing)> {
        let recovery = record.recovery.filter(|point| !point.is_given_up);
        let is_same = |at: RecoveryPoint| self.site.report(|report| report.recovery == Some(at.point));
        if record.role != STANDBY || !recovery.is_some_and(is_same) {
            self.site.report(|report| report.trouble.take_if(|why| why.kind == TroubleKind::Diverged));
        }
        let own = Standing {
            role: record.role,
            era: record.era,
            settings: record.settings,
            nodes: self.site.nodes(),
            common: record.common,
            recovery_age: recovery.map(|point| self.site.age(point.time)),
            unsent,
            trouble: self.site.report(|report| report.trouble.clone()).map(Trouble::cleaned),
            care: self
                .site
                .findings()
                .map(|all| Care { comparison: record.comparison.clone(), findings: cleaned(&all) }),
            outline: self.site.outline(record),
            has_keys: !record.roster.keys.is_empty() || !record.roster.next.is_empty(),
        };
        self.link.send(Message::Standing(Box::new(own.clone()))).await?;
        let Message::Standing(far) = self.receive().await? else { return Err(unexpected("its standing")) };
        check_fit(record, &own, &far, self.far_count)?;
        if let Some(own) = &own.outline {
            let kept = |far: Outline| if own.site.is_some() { far } else { far.without_protection() };
            let outline = far.outline.clone().map(kept);
            if outline != record.roster.far {
                self.commit(Step::Outlined(outline)).await?;
            }
        }
        let time = self.site.now();
        self.site.report(|report| {
            report.heard = Some(Contact { time, unsent: unsent.or(far.unsent) });
            report.far_role = Some(far.role);
            report.far_trouble = far.trouble.clone().map(Trouble::cleaned);
            report.far_findings = far.care.as_ref().map(|care| cleaned(&care.findings));
        });
        let far_comparison = far.care.as_ref().and_then(|care| care.comparison.as_ref());
        if let Some(newer) = far_comparison
            && own.care.is_some()
            && far_comparison > record.comparison.as_ref()
        {
            self.commit(Step::Compared(newer.clone())).await?;
        }
        if far.nodes != record.far.nodes || record.settings.merged(far.settings) != record.settings {
            self.commit(Step::Learn { nodes: far.nodes.clone(), settings: far.settings }).await?;
        }
        let told =
            if sends_to(&own, &far) { far.recovery_age.map(|age| time.saturating_sub(age)) } else { None };
        self.far_time = told.map(|told| {
            self.far_time.filter(|known| known.abs_diff(told) <= STANDING_DELAY_MAX).unwrap_or(told)
        });
        let is_old = record.contact.is_none_or(|contact| contact.time.abs_diff(time) >= CONTACT_INTERVAL);
        if is_old || self.far_time != record.far_time {
            self.note_contact().await?;
        }
        self.note_unsent().await?;
        Ok((own, *far))
    }
}
