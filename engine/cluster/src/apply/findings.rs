//! The commands about health: the record of findings, and the accepted risks.

use crate::notify::findings::{Ending, begin, end};
use crate::refused::Refused;
use crate::state::ClusterState;
use crate::state::findings::{FindingKey, FindingKind, HealthOp, Nature, Subject};

pub(super) fn apply(state: &mut ClusterState, op: HealthOp) -> Result<(), Refused> {
    if state.level < op.level() {
        return Err(Refused::NeedsLevel);
    }
    match op {
        HealthOp::Record { begun, ended } => {
            for key in &ended {
                end(state, key, Ending::Resolved);
            }
            for finding in begun.into_iter().filter(|finding| finding.key.fits()) {
                begin(state, finding.key, &finding.text, &finding.advice);
            }
        }
        HealthOp::Accept { risk, accepted: false } => drop(state.findings.accepted.remove(&risk)),
        HealthOp::Accept { risk, accepted: true } => {
            if risk.kind.nature() != Nature::Risk {
                return Err(Refused::Invalid(format!(
                    "{} is no risk that can be accepted",
                    risk.kind.word()
                )));
            }
            if !risk.fits() || state.name_of(&risk.subject).is_none() {
                return Err(Refused::NotFound(
                    "the node, volume or service does not exist; see `blkrepl health`".into(),
                ));
            }
            end(state, &risk, Ending::Accepted);
            match risk {
                // This loss is accepted, and not the next one.
                FindingKey { kind: FindingKind::ProtectionLost, subject: Subject::Volume(volume) } => {
                    state.protection.lost.remove(&volume);
                }
                _ => drop(state.findings.accepted.insert(risk)),
            }
        }
    }
    Ok(())
}
