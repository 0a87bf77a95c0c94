//! The devices that are mapped on this machine. It needs no node.

use blkrepl_api::devices::DeviceTrouble;

use super::{Findings, Subject};

/// `told`: what the cluster's health has reported already.
pub(super) fn judge(found: &mut Findings, told: &[DeviceTrouble]) {
    let certain = blkrepl_device::trouble::signs().into_iter().filter(|sign| sign.stands_at.is_none());
    for trouble in certain.map(|sign| sign.trouble).filter(|it| !told.contains(it)) {
        found.warning(Subject::Volumes, &trouble.text, &trouble.advice);
    }
}
