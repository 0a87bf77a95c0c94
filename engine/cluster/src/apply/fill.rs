//! The command that records the fill of a volume.

use blkrepl_core::types::VolumeId;
use blkrepl_snapshots::PointId;

use super::Effect;
use crate::level::Level;
use crate::refused::{Refused, User};
use crate::state::ClusterState;
use crate::state::fill::Fill;
use crate::state::services::record::short_line;

pub(super) fn set(
    state: &mut ClusterState,
    volume: VolumeId,
    unfinished: Option<PointId>,
    fill: Option<Fill>,
) -> Effect {
    let missing = || Refused::NoSuchVolume(volume.to_string());
    let record = state.volumes.get(&volume).ok_or_else(missing)?;
    record.check_not_retired()?;
    let fill = fill.map(|fill| {
        let original = if state.level >= Level::BRANCHES { fill.original.as_deref() } else { None };
        Fill { what: short_line(&fill.what), original: original.map(short_line), ..fill }
    });
    fill.iter()
        .flat_map(|fill| &fill.before)
        .try_for_each(|name| super::nodes::check_name("snapshot", name))?;
    if record.fill != fill && record.unfinished().map(|fill| fill.source) != unfinished {
        record.check_finished()?;
        return Err(Refused::Overtaken(format!("another command has finished volume {}", record.name)));
    }
    if fill.as_ref().is_some_and(|fill| !fill.is_finished) {
        // A source sends no pass while a volume is unfinished.
        let is_source = state.mirror_bars(volume).is_none();
        state.check_users(record, |user| {
            !(matches!(user, User::Service(_)) || user.is_mirror() && is_source)
        })?;
    }
    let record = state.volumes.get_mut(&volume).ok_or_else(missing)?;
    // A clone is as blank as its source.
    record.life.blank &= record.fill.iter().chain(&fill).any(|fill| fill.job.is_some());
    record.fill = fill;
    // A device that is away must learn that its cache is out of date, even on the host that restores.
    let is_overwritten = record.before_restore().is_some();
    let is_renewed = state.level >= Level::BRANCHES && record.unfinished().is_some() && unfinished.is_none();
    if let Some(tenure) = &mut record.tenure
        && (is_overwritten || is_renewed && tenure.client.is_some())
    {
        tenure.share();
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::ClusterOp;
    use crate::fixture::{Cluster, VOL};

    fn set(unfinished: Option<u128>, source: u128, is_finished: bool) -> ClusterOp {
        let fill = Some(Fill { is_finished, ..Fill::new(PointId(source), "a copy".into()) });
        ClusterOp::SetFill { volume: VOL, unfinished: unfinished.map(PointId), fill }
    }

    #[test]
    fn a_restore_in_place_ends_the_tenure_and_is_not_given_up_by_a_deletion() {
        let mut c = Cluster::pair();
        c.must(ClusterOp::RaiseLevel(Level::PLANS));
        let tenure = c.vol().tenure.clone().unwrap().number;
        let fill = Fill { before: Some("old".into()), ..Fill::new(PointId(1), "a backup".into()) };
        c.must(ClusterOp::SetFill { volume: VOL, unfinished: None, fill: Some(fill) });
        assert!(c.vol().outlived("n1", tenure).is_some());
        assert!(c.refused(set(None, 2, false)).ends_with("`blkrepl health`"));
    }

    #[test]
    fn only_its_own_source_finishes_a_fill_and_a_refused_part_undoes_the_others() {
        let mut c = Cluster::pair();
        c.must(ClusterOp::RaiseLevel(Level::SPECS));
        let share = ClusterOp::Share { volume: VOL, shared: true };
        c.must(set(None, 1, false));
        for other in [set(None, 2, false), set(Some(2), 2, true), set(None, 2, true)] {
            assert!(c.refused(ClusterOp::Together(vec![share.clone(), other])).contains("is not finished"));
        }
        assert!(c.refused(ClusterOp::Together(vec![ClusterOp::RaiseLevel(Level::SPECS)])).contains("only"));
        c.must(ClusterOp::Together(vec![share, set(Some(1), 1, true)]));
        c.must(set(Some(1), 1, true));
        assert!(c.vol().shared && c.vol().check_finished().is_ok());
        assert!(c.refused(set(Some(1), 1, false)).contains("has finished"));
    }
}
