//! The command that changes a volume's labels. It changes no config and no epoch.

use crate::level::Level;
use crate::refused::Refused;
use crate::state::ClusterState;
use crate::state::labels::LabelOp;

pub(super) fn apply(state: &mut ClusterState, op: &LabelOp) -> Result<(), Refused> {
    if state.level < Level::MANY_VOLUMES {
        return Err(Refused::NeedsLevel);
    }
    let missing = || Refused::NoSuchVolume(op.volume.to_string());
    let volume = state.volumes.get_mut(&op.volume).ok_or_else(missing)?;
    volume.labels = op.applied_to(&volume.labels)?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::ClusterOp;
    use crate::fixture::{Cluster, VOL};
    use crate::state::labels::{LABEL_BYTES_MAX, LABELS_MAX};

    fn label(change: &[(&str, Option<&str>)]) -> ClusterOp {
        let change = change.iter().map(|(key, value)| ((*key).into(), value.map(Into::into))).collect();
        ClusterOp::Label(LabelOp { volume: VOL, change })
    }

    #[test]
    fn labels_wait_for_their_level_change_no_epoch_and_outlast_a_rename() {
        let mut c = Cluster::pair();
        c.must(ClusterOp::RaiseLevel(Level::SENTRIES));
        assert_eq!(c.refused(label(&[("a", Some("b"))])), Refused::NeedsLevel.to_string());
        c.must(ClusterOp::RaiseLevel(Level::MANY_VOLUMES));
        let epoch = c.epoch();
        c.must(label(&[("app.kubernetes.io/name", Some("pg")), ("old", Some("")), ("note", Some("a, b=c"))]));
        (0..2).for_each(|_| c.must(label(&[("old", None), ("note", Some("new"))])));
        c.must(ClusterOp::RenameVolume { volume: VOL, from: "vol0".into(), to: "db".into() });
        let labels: Vec<_> = c.state.volumes[&VOL].labels.iter().map(|(k, v)| format!("{k}={v}")).collect();
        assert_eq!(labels, ["app.kubernetes.io/name=pg", "note=new"]);
        assert_eq!(c.epoch(), epoch);
    }

    #[test]
    fn a_wrong_label_or_one_too_many_changes_nothing() {
        let mut c = Cluster::pair();
        c.must(ClusterOp::RaiseLevel(Level::MANY_VOLUMES));
        for key in ["", "a b", "a-", "!a", "a=b", "a,b"] {
            assert!(c.refused(label(&[("good", Some("")), (key, Some(""))])).contains("is no key"), "{key}");
        }
        assert!(c.refused(label(&[("a", Some("\u{1b}[2J"))])).contains("control character"));
        assert!(c.refused(label(&[("a", Some(&"x".repeat(LABEL_BYTES_MAX)))])).contains("1025 bytes"));
        assert!(c.state.volumes[&VOL].labels.is_empty());
        (0..LABELS_MAX).for_each(|number| c.must(label(&[(&format!("k{number}"), Some(""))])));
        assert!(c.refused(label(&[("more", Some(""))])).contains("would have 33"));
        c.must(label(&[("more", Some("")), ("k0", None)]));
    }
}
