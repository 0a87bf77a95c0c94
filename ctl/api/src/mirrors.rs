//! Mirrors, as the status shows them, and their texts.

use blkrepl_cluster::mirrors::Role;
use blkrepl_snapshots::PointId;
use serde::{Deserialize, Serialize};

use crate::comparison::ComparisonView;
use crate::refusal::{Refusal, RefusalKind};
use crate::size::bytes;
use crate::table::{table, word};
use crate::time::span;
use crate::verify::date;

/// A site that has ended a session is heard again within so many seconds.
pub const REDIAL_TIME_S: u64 = 10;

/// One mirror, as this site sees it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct MirrorView {
    /// Its name.
    pub name: String,
    /// The names of its volumes at this site.
    pub volumes: Vec<String>,
    /// The service whose volumes it follows.
    #[serde(default)]
    pub service: Option<String>,
    /// At a standby: the new volumes that take passes, and are not in the recovery point yet.
    #[serde(default)]
    pub joining: Vec<String>,
    /// The change of its volumes that the recovery point does not have yet, such as `adds logs`.
    #[serde(default)]
    pub change: Option<String>,
    /// Why the source sends no pass, while one of its volumes is unfinished.
    #[serde(default)]
    pub waits: Option<String>,
    /// The far site's services on the mirror's volumes, as of the last contact; `null` if it tells none.
    #[serde(default)]
    pub far_services: Option<Vec<FarServiceView>>,
    /// Where the services of the two sites do not match.
    #[serde(default)]
    pub service_gaps: Vec<ServiceGap>,
    /// This site's role.
    pub role: MirrorRole,
    /// The far site's role at the last contact; `null` if no running node has had one.
    pub far_role: Option<MirrorRole>,
    /// The names of the far site's nodes that carry the link; empty until a site has joined.
    pub far_nodes: Vec<String>,
    /// The addresses at which this site dials the far site; empty if the far site dials.
    pub dials: Vec<String>,
    /// The seconds from one pass to the next.
    pub every_s: u64,
    /// The age of the recovery point above which the mirror is behind, in seconds.
    pub alert_after_s: u64,
    /// The most bytes per second; `null`: no limit.
    pub rate: Option<u64>,
    /// An operator has paused the mirror.
    pub is_paused: bool,
    /// The last whole state at the standby, whichever site that is; `null` while there is none.
    pub recovery: Option<RecoveryView>,
    /// The bytes that the source had changed since then, at the last contact; `null` if that is not known.
    pub unsent_bytes: Option<u64>,
    /// The pass that is under way.
    pub pass: Option<PassView>,
    /// The connection between the sites.
    pub link: LinkView,
    /// Why the standby has no room for the pass.
    pub blocked: Option<String>,
    /// Why the standby takes no pass until an operator has chosen between the data of the two sites.
    #[serde(default)]
    pub diverged: Option<String>,
    /// The far site's findings about the mirror's volumes; `null` without a link, or if the far site tells none.
    #[serde(default)]
    pub far_findings: Option<Vec<FarFindingView>>,
    /// The newest comparison of the sites.
    #[serde(default)]
    pub comparison: Option<ComparisonView>,
    /// Why the last pass or change of role has failed, or what the change of role waits for.
    pub trouble: Option<String>,
}

/// A service of the far site.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct FarServiceView {
    /// Its name.
    pub name: String,
    /// The mirror's volumes that it uses, by their names there.
    pub volumes: Vec<String>,
    /// No operator has stopped it.
    pub is_enabled: bool,
}

/// A service that runs nowhere or at both sites, or would do so after a change of roles.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct ServiceGap {
    /// What is wrong.
    pub text: String,
    /// What to do about it.
    pub advice: String,
    /// False if a change of roles does no harm, as when only the standby can run the service.
    pub bars_switch: bool,
}

/// A finding of the far site.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct FarFindingView {
    /// The word of its kind.
    pub kind: String,
    /// What is wrong, with the far site's names of volumes and nodes.
    pub text: String,
}

/// What a site does with the volumes of a mirror.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum MirrorRole {
    /// It admits writers, and sends their changes.
    Source,
    /// It receives, and admits no client.
    Standby,
    /// A source in a switch: it stops its services, and sends the rest.
    Leaving,
    /// It has ended its part of a switch, and waits for the far site to take over.
    HandedOver,
    /// It returns to its recovery point, and then is the source.
    Promoting,
    /// It was the source, and has learned that the far site was promoted.
    Superseded,
    /// A superseded site that stops its services, and then is the standby.
    Yielding,
    /// It returns to its recovery point, and then forgets the mirror.
    Deleting,
}

/// A state that all volumes of a mirror had at one instant.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct RecoveryView {
    /// That instant, in seconds since 1970.
    pub time: u64,
    /// The seconds since then.
    pub age_s: u64,
    /// The id of its snapshot; `null` at the source.
    pub snapshot: Option<PointId>,
    /// It is the state that this site gave up when it began to follow, and none of the present source.
    pub is_given_up: bool,
}

/// How far a pass has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct PassView {
    /// The bytes of the volumes that are sent, or found to be equal.
    pub done_bytes: u64,
    /// The bytes that were left when the present connection took the pass up.
    pub total_bytes: u64,
}

/// The connection between the sites of a mirror.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct LinkView {
    /// The node of this site that has the connection; `null` while there is none.
    pub node: Option<String>,
    /// The seconds since the far site was last heard; `null` if it never was.
    pub silent_s: Option<u64>,
    /// Why there is no connection, if that is known.
    pub failure: Option<String>,
    /// TCP's congestion control on the connection, such as `bbr`.
    pub congestion: Option<String>,
    /// The bytes that this site's running nodes have sent since they started, without TLS's and TCP's own.
    pub sent_bytes: u64,
    /// The same of the bytes that they have received.
    pub received_bytes: u64,
    /// The passes that have ended since then.
    pub passes: u64,
}

/// The reply to `mirror token`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct MirrorInvited {
    /// The mirror's name.
    pub mirror: String,
    /// The token, for `blkrepl mirror join`.
    pub token: String,
    /// Seconds until the token expires.
    pub expires_s: u64,
    /// What the token means for the present far site, if there is one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub note: Option<String>,
}

impl From<Role> for MirrorRole {
    fn from(role: Role) -> Self {
        match role {
            Role::Source => Self::Source,
            Role::Leaving { .. } => Self::Leaving,
            Role::Superseded => Self::Superseded,
            Role::Yielding { .. } => Self::Yielding,
            Role::Standby { has_handed: false } => Self::Standby,
            Role::Standby { has_handed: true } => Self::HandedOver,
            Role::Promoting => Self::Promoting,
            Role::Dissolving => Self::Deleting,
        }
    }
}

impl MirrorRole {
    /// The role in a text, such as `handed over`.
    pub fn words(self) -> String {
        word(self).replace('_', " ")
    }

    /// True of a role that ends by itself.
    pub fn is_passing(self) -> bool {
        !matches!(self, Self::Source | Self::Standby | Self::Superseded)
    }
}

impl FarServiceView {
    /// Such as "shop on db, wal (stopped)".
    fn words(&self) -> String {
        let on = if self.volumes.is_empty() { "" } else { " on " };
        format!(
            "{}{on}{}{}",
            self.name,
            self.volumes.join(", "),
            if self.is_enabled { "" } else { " (stopped)" }
        )
    }
}

impl PassView {
    /// Such as "120 MiB of 2 GiB".
    pub fn words(&self) -> String {
        format!("{} of {}", bytes(self.done_bytes), bytes(self.total_bytes))
    }
}

impl MirrorView {
    /// The age in seconds of the newest state of the source that the standby has whole.
    pub fn age_s(&self) -> Option<u64> {
        self.recovery.as_ref().filter(|recovery| !recovery.is_given_up).map(|recovery| recovery.age_s)
    }

    /// True if that state is older than promised.
    pub fn is_behind(&self) -> bool {
        self.age_s().is_some_and(|age| age > self.alert_after_s)
    }

    /// Why the standby takes no pass.
    pub fn refusal(&self) -> Option<&String> {
        self.diverged.as_ref().or(self.blocked.as_ref())
    }

    /// True if the link is down only for a moment, because a pass has failed.
    pub fn is_failing(&self) -> bool {
        let was_just_heard = self.link.silent_s.is_some_and(|age| age <= REDIAL_TIME_S);
        self.link.node.is_none() && was_just_heard && self.trouble.is_some() && self.refusal().is_none()
    }

    /// A sentence, with a blank before it, if the sites are known to differ.
    pub fn warning(&self) -> String {
        let differing = self.comparison.as_ref().map(|last| last.differing_bytes).filter(|len| *len > 0);
        let name = &self.name;
        differing.map(bytes).map_or_else(String::new, |len| {
            format!(" The sites DIFFER in {len}, and either may be the wrong one; see `blkrepl mirror verify {name}`.")
        })
    }

    /// A sentence, with a blank before it, for each service that a change of roles would leave in a wrong state.
    pub fn service_warnings(&self) -> String {
        let gaps = self.service_gaps.iter().filter(|gap| gap.bars_switch);
        gaps.map(|gap| format!(" WARNING: {}; {}.", gap.text, gap.advice)).collect()
    }

    /// Why the sites can be neither switched nor compared now.
    pub fn obstacle(&self) -> Option<(RefusalKind, String)> {
        let far_role =
            if self.role == MirrorRole::Standby { MirrorRole::Source } else { MirrorRole::Standby };
        if let Some(why) = &self.waits {
            Some((RefusalKind::NotInSync, why.clone()))
        } else if let Some(change) = &self.change {
            let see = format!("see `blkrepl mirror show {}`", self.name);
            Some((RefusalKind::NotInSync, format!("a change of its volumes has not ended ({change}); {see}")))
        } else if let Some(why) = self.trouble.as_ref()
            && self.is_failing()
        {
            Some((RefusalKind::NotInSync, format!("its passes fail: {why}")))
        } else if self.link.node.is_none() {
            Some((RefusalKind::Unreachable, format!("the link is {}", self.link_words())))
        } else if self.is_paused {
            Some((RefusalKind::Failed, format!("it is paused; `blkrepl mirror resume {}` first", self.name)))
        } else if self.far_role != Some(far_role) || self.age_s().is_none() {
            let standby = if far_role == MirrorRole::Standby { "the far site" } else { "this site" };
            Some((RefusalKind::NotInSync, format!("{standby} has no whole copy yet")))
        } else {
            self.refusal().map(|why| (RefusalKind::NotInSync, why.clone()))
        }
    }

    /// The recovery point in a few words, such as "45 s old".
    pub fn age_words(&self) -> String {
        self.age_s().map_or_else(|| "none yet".into(), |age| format!("{} old", span(age)))
    }

    /// What the mirror does now, in a few words.
    pub fn activity(&self) -> String {
        match (&self.link.node, self.pass) {
            _ if self.far_nodes.is_empty() => "no site has joined".into(),
            _ if self.diverged.is_some() => "diverged".into(),
            // These roles change without the link.
            _ if matches!(self.role, MirrorRole::Promoting | MirrorRole::Yielding | MirrorRole::Deleting) => {
                "changing its role".into()
            }
            _ if self.is_failing() => "passes fail".into(),
            (None, _) => "link down".into(),
            _ if self.blocked.is_some() => "blocked".into(),
            (_, Some(pass)) => format!("pass at {}", pass.words()),
            _ if self.role.is_passing() => "changing its role".into(),
            _ if self.is_paused => "paused".into(),
            _ if self.role == MirrorRole::Superseded || self.far_role == Some(MirrorRole::Superseded) => {
                "split".into()
            }
            _ if self.waits.is_some() => "waits for an unfinished volume".into(),
            _ if self.change.is_some() => "changing its volumes".into(),
            _ => match self.comparison.as_ref().filter(|comparison| comparison.is_running()) {
                Some(at) => format!("comparing, at {} of {}", bytes(at.done_bytes), bytes(at.total_bytes)),
                None => "idle".into(),
            },
        }
    }

    /// The link in words.
    pub fn link_words(&self) -> String {
        let LinkView { node, silent_s, failure, congestion, .. } = &self.link;
        if let Some(node) = node {
            let is_slow = congestion.as_ref().is_some_and(|name| !name.starts_with("bbr"));
            return format!(
                "up, through {node}{}",
                if is_slow { "; without BBR, so a lossy link is slow" } else { "" }
            );
        }
        let heard =
            silent_s.map_or_else(|| "never heard".into(), |age| format!("last heard {} ago", span(age)));
        let waits = self.dials.is_empty().then_some("it dials this site");
        let why = failure.as_deref().or(waits).map(|why| format!(": {why}")).unwrap_or_default();
        format!("down; the far site was {heard}{why}")
    }

    /// The mirror in several lines, for `mirror show`.
    pub fn text(&self) -> String {
        let far_role = self.far_role.map_or_else(|| "role not known".into(), MirrorRole::words);
        let recovery = self.recovery.as_ref().map_or_else(
            || "none yet".into(),
            |at| match at.is_given_up {
                true => format!("only what this site gave up at {}", date(at.time)),
                false => format!("{}, {} old", date(at.time), span(at.age_s)),
            },
        );
        let rate = self.rate.map(|rate| format!(", at most {} a second", bytes(rate))).unwrap_or_default();
        let paused = if self.is_paused { "paused; otherwise " } else { "" };
        let every = span(self.every_s);
        let late = span(self.alert_after_s);
        let rows = [
            ("volumes", Some(self.volumes.join(", "))),
            ("follows", self.service.as_ref().map(|service| format!("service {service}"))),
            ("change", self.change.as_ref().map(|change| format!("{change}; not in the recovery point yet"))),
            ("this site", Some(self.role.words())),
            (
                "far site",
                (!self.far_nodes.is_empty()).then(|| format!("{far_role} ({})", self.far_nodes.join(", "))),
            ),
            ("recovery point", Some(recovery)),
            ("not sent", self.unsent_bytes.map(bytes)),
            ("passes", Some(format!("{paused}every {every}{rate}; behind after {late}"))),
            ("now", Some(self.activity())),
            ("waits", self.waits.clone()),
            ("link", Some(self.link_words())),
            ("dials", (!self.dials.is_empty()).then(|| self.dials.join(", "))),
            ("comparison", self.comparison.as_ref().map(ComparisonView::words)),
            ("trouble", self.refusal().or(self.trouble.as_ref()).cloned()),
        ];
        let far =
            self.far_findings.iter().flatten().map(|finding| ("at the far site", Some(finding.text.clone())));
        let services =
            self.far_services.iter().flatten().map(|service| ("far service", Some(service.words())));
        let gaps =
            self.service_gaps.iter().map(|gap| ("warning", Some(format!("{}; {}", gap.text, gap.advice))));
        let lines = rows
            .into_iter()
            .chain(services)
            .chain(gaps)
            .chain(far)
            .filter_map(|(name, text)| Some(format!("  {name:16}{}\n", text?)));
        format!("mirror {}\n{}", self.name, lines.collect::<String>())
    }
}

/// The mirrors as a table.
pub fn list(mirrors: &[MirrorView]) -> String {
    if mirrors.is_empty() {
        return "There is no mirror; `blkrepl mirror create NAME --volumes VOLUMES` makes one.\n".into();
    }
    let row = |one: &MirrorView| {
        vec![one.name.clone(), one.volumes.join(","), one.role.words(), one.age_words(), one.activity()]
    };
    let head = ["MIRROR", "VOLUMES", "THIS SITE", "RECOVERY POINT", "NOW"];
    table(&head, &mirrors.iter().map(row).collect::<Vec<_>>())
}

/// The refusal for a name that none of the `known` mirrors has.
pub fn no_such_mirror<'a>(name: &str, known: impl Iterator<Item = &'a str>) -> Refusal {
    let known = Vec::from_iter(known).join(", ");
    let known = if known.is_empty() { "there are none".into() } else { format!("there are: {known}") };
    RefusalKind::NotFound.with(format!("no mirror is named '{name}'; {known}"))
}
