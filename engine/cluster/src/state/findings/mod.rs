//! What the cluster state holds about health: the findings that have begun, and the risks that operators accept.

mod kind;

use std::collections::BTreeSet;

use blkrepl_core::types::{NodeId, VolumeId};
use serde::{Deserialize, Serialize};

use super::ClusterState;
use super::services::record::short_line;
use crate::level::Level;
use crate::shared::Shared;
pub use kind::{About, FindingKind, Nature, Severity};

/// Maximum number of findings on record. Further findings are recorded when others have ended.
pub const OPEN_MAX: usize = 256;
/// In a cluster with many volumes, this many similar findings or events are told one by one.
pub const ALIKE_MAX: usize = 5;

/// The findings on record, and the accepted risks.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Findings {
    /// The findings that have begun and have not ended, oldest first. None of them is accepted.
    pub open: Vec<OpenFinding>,
    /// The accepted risks, whether or not they exist at present.
    pub accepted: Shared<BTreeSet<FindingKey>>,
}

impl ClusterState {
    /// The replicas that run on a deleted file, as far as health has recorded that.
    pub(crate) fn lost_files(&self) -> impl Iterator<Item = (VolumeId, NodeId)> {
        self.findings.open.iter().filter_map(|finding| match finding.key {
            FindingKey { kind: FindingKind::FileDeleted, subject: Subject::Replica(id, node) } => {
                Some((id, node))
            }
            _ => None,
        })
    }

    /// True if a replica runs on a deleted file, and so ends when its node stops.
    #[must_use]
    pub fn has_lost_file(&self, volume: VolumeId, node: NodeId) -> bool {
        self.lost_files().any(|lost| lost == (volume, node))
    }
}

/// What a finding is about. Volumes are named by id, so that a rename neither ends nor begins a finding.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[allow(missing_docs, reason = "the names say it")]
pub enum Subject {
    Cluster,
    Node(NodeId),
    Volume(VolumeId),
    Replica(VolumeId, NodeId),
    Service(String),
    Mirror(String),
    /// In a cluster with many volumes: all volumes whose findings of this kind are not on record one by one.
    OtherVolumes,
}

/// The identity of a finding.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct FindingKey {
    /// Its kind.
    pub kind: FindingKind,
    /// What it is about.
    pub subject: Subject,
}

impl FindingKey {
    /// True if findings of this kind can have this subject.
    pub(crate) fn fits(&self) -> bool {
        self.subject.about() == self.kind.about()
            || (&self.subject, self.kind.about()) == (&Subject::OtherVolumes, About::Replica)
    }

    fn level(&self) -> Level {
        if self.subject == Subject::OtherVolumes { Level::MANY_VOLUMES } else { self.kind.level() }
    }
}

/// A finding on record.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OpenFinding {
    /// Its identity.
    pub key: FindingKey,
    /// The name of its node, volume or service, as the texts have it; empty for the cluster.
    pub name: String,
    /// What is wrong.
    pub text: String,
    /// What to do.
    pub advice: String,
}

/// A change of the findings on record, or of the accepted risks. Repeating it changes nothing.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "each variant explains its fields")]
pub enum HealthOp {
    /// Record that findings have begun and ended. A finding that is open already only gets the new texts.
    Record { begun: Vec<OpenFinding>, ended: Vec<FindingKey> },
    /// Accept a risk, or take the acceptance back.
    Accept { risk: FindingKey, accepted: bool },
}

impl HealthOp {
    /// The lowest feature level at which every node knows the kinds that the command names.
    pub(crate) fn level(&self) -> Level {
        match self {
            Self::Accept { risk, .. } => risk.level(),
            Self::Record { begun, ended } => {
                let keys = begun.iter().map(|finding| &finding.key).chain(ended);
                keys.map(FindingKey::level).fold(Level::HEALTH, Level::max)
            }
        }
    }
}

impl OpenFinding {
    /// Creates a finding. Truncates the texts, and replaces their control characters.
    #[must_use]
    pub fn new(key: FindingKey, name: String, text: &str, advice: &str) -> Self {
        Self { key, name, text: short_line(text), advice: short_line(advice) }
    }
}

impl Findings {
    /// True if there is neither an open finding nor an accepted risk.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.open.is_empty() && self.accepted.is_empty()
    }

    /// The open finding with this identity.
    #[must_use]
    pub fn get(&self, key: &FindingKey) -> Option<&OpenFinding> {
        self.open.iter().find(|open| open.key == *key)
    }
}

impl Subject {
    /// The kind of this subject.
    #[must_use]
    pub fn about(&self) -> About {
        match self {
            Self::Cluster => About::Cluster,
            Self::Node(_) => About::Node,
            Self::Volume(_) | Self::OtherVolumes => About::Volume,
            Self::Replica(..) => About::Replica,
            Self::Service(_) => About::Service,
            Self::Mirror(_) => About::Mirror,
        }
    }

    /// True for a volume, and for one of its replicas.
    pub(crate) fn is_one_volume(&self) -> bool {
        matches!(self, Self::Volume(_) | Self::Replica(..))
    }
}

impl ClusterState {
    /// How many more volumes can have a finding of this kind on record one by one; `None` if there is no such limit.
    /// A finding that stands for many volumes keeps the limit in force when some of these volumes are deleted.
    pub(crate) fn room_for_alike(&self, kind: FindingKind) -> Option<usize> {
        let is_summed = self.findings.get(&FindingKey { kind, subject: Subject::OtherVolumes }).is_some();
        let alike = self.findings.open.iter().filter(|open| open.key.kind == kind);
        let named = alike.filter(|open| open.key.subject.is_one_volume());
        (is_summed || self.has_many_volumes()).then(|| ALIKE_MAX.saturating_sub(named.count()))
    }

    /// The name of a subject: of its volume for a replica, and empty for the cluster. `None` if it does not exist.
    #[must_use]
    pub fn name_of(&self, subject: &Subject) -> Option<&str> {
        match subject {
            Subject::Cluster => Some(""),
            Subject::OtherVolumes => Some("(others)"),
            Subject::Node(node) => Some(&self.nodes.get(node)?.name),
            Subject::Volume(volume) => Some(&self.volumes.get(volume)?.name),
            Subject::Replica(volume, node) => {
                Some(&self.volumes.get(volume).filter(|volume| volume.replica(*node).is_some())?.name)
            }
            Subject::Service(name) => Some(self.services.named(name)?.0),
            Subject::Mirror(name) => Some(self.mirrors.get_key_value(name)?.0),
        }
    }

    /// The identity of a finding about the subject with this name. `node` names the node of a replica. `None` if there
    /// is no such subject.
    #[must_use]
    pub fn finding_key(&self, kind: FindingKind, name: &str, node: Option<&str>) -> Option<FindingKey> {
        let subject = match kind.about() {
            About::Cluster => Subject::Cluster,
            About::Node => Subject::Node(self.node_by_name(name)?.id),
            About::Volume => Subject::Volume(self.volume_by_name(name)?.id),
            About::Replica => Subject::Replica(self.volume_by_name(name)?.id, self.node_by_name(node?)?.id),
            About::Service => Subject::Service(name.into()),
            About::Mirror => Subject::Mirror(name.into()),
        };
        self.name_of(&subject).is_some().then_some(FindingKey { kind, subject })
    }
}
