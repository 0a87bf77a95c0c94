//! What one site knows of a mirror: plain data, and its bounds.

use blkrepl_core::types::{Fingerprint, LineageId, REPLICAS_MAX, VolumeId};
use blkrepl_snapshots::PointId;
use serde::{Deserialize, Serialize};

use super::comparison::{Comparison, FLAWS_MAX};
use super::roster::{MIRRORED_MAX, Roster, is_list};
use crate::refused::Refused;
use crate::state::{ADDR_LEN_MAX, NAME_LEN_MAX, RATE_MIN};

/// The longest time between two passes, and the longest promised age, in seconds.
const SECONDS_MAX: u64 = 366 * 24 * 3600;
/// Unless an operator chooses, no younger recovery point counts as too old; in seconds.
const ALERT_AFTER_MIN: u64 = 600;

/// One site's record of a mirror.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mirror {
    /// Random, and the same at both sites.
    pub id: u128,
    /// The volumes, in the same order at both sites. Never empty. At a standby, those of the recovery point.
    pub volumes: Vec<VolumeId>,
    /// The settings, which the sites keep equal.
    pub settings: MirrorSettings,
    /// The other site.
    pub far: FarSite,
    /// This site's role.
    pub role: Role,
    /// Counts the promotions. Of two sites that both admit writers, the one with the higher era was promoted last.
    pub era: u64,
    /// The number of the only session that may write to the volumes or change this record [P20].
    pub session: u64,
    /// The volumes were made for this mirror, and no pass has begun.
    pub is_blank: bool,
    /// At a standby: the snapshot to which a promotion returns.
    pub recovery: Option<RecoveryPoint>,
    /// At a source: the time of the far site's recovery point, in seconds since 1970.
    pub far_time: Option<u64>,
    /// The last points of the two sites that this site knows to have the same content.
    pub common: Option<CommonPoint>,
    /// At a standby: what its volumes hold of the source.
    pub position: Option<Position>,
    /// The last contact with the far site that was recorded.
    pub contact: Option<Contact>,
    /// The newest comparison of the sites.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub comparison: Option<Comparison>,
    /// What lets the volumes change, and the services of both sites.
    #[serde(default, skip_serializing_if = "Roster::is_empty")]
    pub roster: Roster,
    /// The era of the last takeover at this site, which may have lost writes; `None` below feature level 13.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub takeover_era: Option<u64>,
}

/// What a site does with the volumes of a mirror.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "MirrorRole"))]
pub enum Role {
    /// It admits writers, and sends their changes.
    Source,
    /// A source in a switch: its services stop, and then it sends the rest.
    Leaving {
        /// The last writer has left.
        is_closed: bool,
    },
    /// It was the source, and has learned that the far site was promoted. It admits no new writer, and its services
    /// stop.
    Superseded,
    /// A superseded site that is to follow: its services stop, and then it keeps its content as a snapshot.
    Yielding {
        /// The last writer has left.
        is_closed: bool,
    },
    /// It receives, and admits no client.
    Standby {
        /// It has ended a switch, and does not know yet that the far site has taken over.
        has_handed: bool,
    },
    /// A standby that returns to its recovery point, and then is the source.
    Promoting,
    /// A standby that returns to its recovery point, and then forgets the mirror.
    Dissolving,
}

/// The settings of a mirror. Operators may change them at either site; see [`Self::merged`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MirrorSettings {
    /// Count how often operators have set each of the four settings below, in their order.
    pub versions: [u64; 4],
    /// The seconds from the beginning of one pass to that of the next.
    pub every_s: u64,
    /// The promised age of the recovery point, in seconds; see [`Self::promised_age`].
    pub alert_after_s: Option<u64>,
    /// The most bytes per second that a site sends.
    pub rate: Option<u64>,
    /// No pass runs.
    pub is_paused: bool,
}

/// What a site knows of the other.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FarSite {
    /// Its nodes that may take part in a session. Empty until the first session of the site that made the token.
    pub nodes: Vec<FarNode>,
    /// Which site opens the connections.
    pub dials: Dials,
    /// The token that is under way.
    pub pairing: Option<Pairing>,
}

/// A node of the other site.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FarNode {
    /// Its name.
    pub name: String,
    /// The fingerprint of its key.
    pub key: Fingerprint,
    /// The address of its control port, as its own cluster knows it.
    pub address: String,
}

/// Where a site dials the other.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Dials {
    /// Nowhere: the far site dials.
    Never,
    /// At the addresses of the far site's nodes.
    Nodes,
    /// At these addresses, which lead to the control ports of its nodes.
    At(Vec<String>),
}

/// A token that has not been used yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Pairing {
    /// This site has made it.
    Invited {
        /// The hash of its secret.
        hash: u128,
        /// When it expires, in seconds since 1970.
        expires: u64,
    },
    /// This site was given it, and has not shown it yet.
    Joining {
        /// Its secret, which is of use only until the first session.
        secret: u128,
    },
}

/// A snapshot that all volumes of a standby have, of a state that the source's volumes had at one instant.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecoveryPoint {
    /// Its id at this site.
    pub point: PointId,
    /// That instant, in seconds since 1970.
    pub time: u64,
    /// The state is the one that this site gave up when it began to follow, and not one of the present source.
    pub is_given_up: bool,
}

/// A point of each site. The two had the same content.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CommonPoint {
    /// The point of the site that holds or tells this value.
    pub own: PointId,
    /// The point of the other site.
    pub far: PointId,
}

/// What the volumes of a standby hold of the source.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Position {
    /// The lineages of the source's volumes. The position is void if they change [P22].
    pub source_lineages: Vec<LineageId>,
    /// The same of the standby's volumes.
    pub standby_lineages: Vec<LineageId>,
    /// Which blocks the next pass has to bring.
    pub start: Start,
    /// The pass that has begun from there.
    pub pass: Option<Pass>,
    /// The voucher of that pass, or else of the last pass, if the pass has read the source's live volumes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub voucher: Option<Voucher>,
}

/// A point that the source has cut after it had read blocks of a loose pass. A source that has this point also has all
/// writes that those blocks hold [P41].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Voucher {
    /// The source's point.
    pub point: PointId,
    /// It vouches for the blocks before this one.
    pub until: Cursor,
}

/// Which blocks a pass brings.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Start {
    /// All blocks, to volumes that hold nothing yet.
    Blank,
    /// Those that the source has changed since this point.
    Base(PointId),
    /// Those that either site has changed since their common point, as far as their hashes differ [P23].
    Common {
        /// The source's point.
        source: PointId,
        /// The standby's point.
        standby: PointId,
    },
    /// All blocks whose hashes differ.
    Unknown,
}

/// A pass that has begun.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pass {
    /// The source's point that it brings.
    pub point: PointId,
    /// A time at or before the cut of that point, in seconds since 1970.
    pub time: u64,
    /// The blocks before this one are stable at the standby [P17].
    pub cursor: Cursor,
}

/// A block of one of a mirror's volumes. A pass goes through them in ascending order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Cursor {
    /// The place of the volume in [`Mirror::carried`].
    pub volume: usize,
    /// The block.
    pub block: u64,
}

/// A contact with the far site.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Contact {
    /// When, in seconds since 1970.
    pub time: u64,
    /// The bytes that the source had changed since the recovery point by then, if that is known.
    pub unsent: Option<u64>,
}

impl Mirror {
    /// The record of a new mirror.
    #[must_use]
    pub fn new(id: u128, volumes: Vec<VolumeId>, settings: MirrorSettings, far: FarSite, role: Role) -> Self {
        let era = 0;
        let session = 0;
        let is_blank = false;
        Self {
            id,
            volumes,
            settings,
            far,
            role,
            era,
            session,
            is_blank,
            recovery: Default::default(),
            far_time: Default::default(),
            common: Default::default(),
            position: Default::default(),
            contact: Default::default(),
            comparison: Default::default(),
            roster: Roster::default(),
            takeover_era: None,
        }
    }

    /// Checks the bounds of all that an operator or the far site has given.
    pub(crate) fn check(&self) -> Result<(), Refused> {
        self.settings.check()?;
        self.far.check()?;
        if self.comparison.as_ref().is_some_and(|comparison| comparison.flaws.len() > FLAWS_MAX) {
            return Err(Refused::Invalid(format!("a comparison lists up to {FLAWS_MAX} ranges")));
        }
        let lineages = self.position.iter().flat_map(|at| [&at.source_lineages, &at.standby_lineages]);
        if self.volumes.is_empty()
            || lineages.map(Vec::len).chain([self.volumes.len()]).any(|count| count > MIRRORED_MAX)
        {
            return Err(Refused::Invalid(format!("a mirror has 1 to {MIRRORED_MAX} volumes")));
        }
        if !is_list(self.volumes.iter()) || !self.roster.fits(self.volumes.len()) {
            return Err(Refused::Invalid("a mirror names each volume once, and only by a plain name".into()));
        }
        Ok(())
    }
}

impl MirrorSettings {
    /// The settings of a new mirror with a pass every so many seconds.
    #[must_use]
    pub const fn every(every_s: u64) -> Self {
        Self { versions: [0; 4], every_s, alert_after_s: None, rate: None, is_paused: false }
    }

    /// What both sites come to: of each setting, the value with the greater version, or else the greater value.
    #[must_use]
    pub fn merged(self, far: Self) -> Self {
        let [a, b, c, d] = self.versions;
        let [e, f, g, h] = far.versions;
        let (a, every_s) = (a, self.every_s).max((e, far.every_s));
        let (b, alert_after_s) = (b, self.alert_after_s).max((f, far.alert_after_s));
        let (c, rate) = (c, self.rate).max((g, far.rate));
        let (d, is_paused) = (d, self.is_paused).max((h, far.is_paused));
        // One site's promise may be too short for the other site's interval.
        let alert_after_s = alert_after_s.filter(|age| *age > every_s);
        Self { versions: [a, b, c, d], every_s, alert_after_s, rate, is_paused }
    }

    /// The age of the recovery point above which the mirror is behind, in seconds.
    #[must_use]
    pub fn promised_age(&self) -> u64 {
        self.alert_after_s.unwrap_or(self.every_s.saturating_mul(3).max(ALERT_AFTER_MIN))
    }

    /// Checks that a mirror can work with these settings.
    ///
    /// # Errors
    /// A setting is out of range.
    pub fn check(&self) -> Result<(), Refused> {
        if !(1..=SECONDS_MAX).contains(&self.every_s) {
            return Err(Refused::Invalid("--every is between a second and a year".into()));
        }
        if self.alert_after_s.is_some_and(|age| !(self.every_s + 1..=SECONDS_MAX).contains(&age)) {
            return Err(Refused::Invalid("--alert-after is longer than --every, and at most a year".into()));
        }
        if self.rate.is_some_and(|rate| rate < RATE_MIN) {
            return Err(Refused::Invalid(format!("--rate is at least {RATE_MIN} bytes per second")));
        }
        Ok(())
    }
}

impl FarSite {
    /// True if one of the far site's nodes has this key.
    #[must_use]
    pub fn knows(&self, key: Fingerprint) -> bool {
        self.nodes.iter().any(|node| node.key == key)
    }

    /// True if `hash` is that of the secret of a token which is still valid at the time `now`.
    #[must_use]
    pub fn has_invited(&self, hash: Option<u128>, now: u64) -> bool {
        matches!(self.pairing, Some(Pairing::Invited { hash: own, expires }) if Some(own) == hash && now <= expires)
    }

    /// The addresses at which this site dials the far site.
    #[must_use]
    pub fn addresses(&self) -> Vec<&str> {
        match &self.dials {
            Dials::Never => Vec::new(),
            Dials::Nodes => self.nodes.iter().map(|node| node.address.as_str()).collect(),
            Dials::At(addresses) => addresses.iter().map(String::as_str).collect(),
        }
    }

    /// Checks the bounds of the lists and texts.
    ///
    /// # Errors
    /// One is too long, or a text is not plain.
    pub fn check(&self) -> Result<(), Refused> {
        let is_word =
            |text: &str, max| (1..=max).contains(&text.len()) && text.bytes().all(|c| c.is_ascii_graphic());
        let is_node =
            |node: &FarNode| is_word(&node.name, NAME_LEN_MAX) && is_word(&node.address, ADDR_LEN_MAX);
        let addresses = self.addresses();
        let is_sound = self.nodes.len().max(addresses.len()) <= REPLICAS_MAX
            && self.nodes.iter().all(is_node)
            && addresses.iter().all(|address| is_word(address, ADDR_LEN_MAX));
        let text =
            || format!("a site has up to {REPLICAS_MAX} addresses, each of up to {ADDR_LEN_MAX} characters");
        is_sound.then_some(()).ok_or_else(|| Refused::Invalid(text()))
    }
}

impl CommonPoint {
    /// The same points as the other site names them.
    #[must_use]
    pub fn flipped(self) -> Self {
        Self { own: self.far, far: self.own }
    }
}
