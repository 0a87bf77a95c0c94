//! The commands about mirrors, as far as they concern more than the mirror's own record.

use std::collections::BTreeSet;

use blkrepl_core::types::LogIndex;

use super::nodes::check_name;
use super::services;
use crate::level::Level;
use crate::refused::{Refused, User};
use crate::state::ClusterState;
use crate::state::mirrors::{Change, MIRRORS_MAX, Mirror, MirrorOp, Role};

pub(super) fn apply(state: &mut ClusterState, index: LogIndex, op: MirrorOp) -> Result<(), Refused> {
    if state.level < Level::MIRRORS {
        return Err(Refused::NeedsLevel);
    }
    match op {
        // Sessions count on from the log index, so that they lie above those of an earlier record with this id.
        MirrorOp::Create { name, mirror } => create(state, name, Mirror { session: index.0, ..*mirror })?,
        MirrorOp::Change { id, change: wanted } => change(state, id, *wanted)?,
    }
    services::settle(state);
    Ok(())
}

fn create(state: &mut ClusterState, name: String, mirror: Mirror) -> Result<(), Refused> {
    check_name("mirror", &name)?;
    mirror.check()?;
    if state.mirrors.contains_key(&name) || state.mirror_by_id(mirror.id).is_some() {
        return Err(Refused::Exists(format!(
            "a mirror named {name} exists; see `blkrepl mirror show {name}`"
        )));
    }
    if state.mirrors.len() >= MIRRORS_MAX {
        return Err(Refused::maximum(MIRRORS_MAX, "mirrors"));
    }
    let known: BTreeSet<_> = mirror.volumes.iter().filter(|id| state.volumes.contains_key(id)).collect();
    if known.len() < mirror.volumes.len() {
        return Err(Refused::NotFound("a mirror names each of its volumes once, and they must exist".into()));
    }
    known.iter().try_for_each(|id| state.check_users(&state.volumes[*id], User::is_mirror))?;
    known.iter().try_for_each(|id| state.volumes[*id].check_finished())?;
    if mirror.role != Role::Source {
        check_unused(state, &mirror)?;
    }
    state.mirrors.insert(name, mirror);
    Ok(())
}

fn check_unused(state: &ClusterState, mirror: &Mirror) -> Result<(), Refused> {
    state.mirror_user(mirror).map_or(Ok(()), |user| {
        Err(Refused::Busy(format!("{user}; end that first, or wait if it has just ended")))
    })
}

fn change(state: &mut ClusterState, id: u128, change: Change) -> Result<(), Refused> {
    let (name, mirror) =
        state.mirror_by_id(id).ok_or_else(|| Refused::NotFound("the mirror was deleted".into()))?;
    if state.level < change.level() {
        return Err(Refused::NeedsLevel);
    }
    if change == Change::Close {
        check_unused(state, mirror)?;
    }
    // The far site runs these services. They must not start here, too, only because the mirror has gone.
    let holds_back = change == Change::Delete && mirror.role != Role::Source;
    let idle = state
        .services_on(mirror)
        .filter(|(_, service)| service.run.as_ref().is_none_or(|run| run.ending.is_some()));
    let idle: Vec<String> = idle.filter(|_| holds_back).map(|(name, _)| name.clone()).collect();
    let (next, name) = (mirror.changed(name, change)?, name.to_owned());
    match next {
        Some(next) => state.mirrors.insert(name, next),
        None => state.mirrors.remove(&name),
    };
    for name in idle {
        state
            .services
            .parts_mut(crate::service::base_name(&name))
            .into_iter()
            .for_each(|part| part.enabled = false);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use blkrepl_core::types::Fingerprint;

    use super::*;
    use crate::command::ClusterOp;
    use crate::fixture::{Cluster, MIRROR, VOL, create_mirror};
    use crate::state::mirrors::{Adjustment, FarNode, Step};

    fn change(change: Change) -> ClusterOp {
        ClusterOp::Mirror(MirrorOp::Change { id: MIRROR, change: Box::new(change) })
    }

    fn mirrored() -> Cluster {
        let mut c = Cluster::pair();
        c.must(ClusterOp::RaiseLevel(Level::SNAPSHOTS));
        assert_eq!(c.refused(create_mirror("shop")), Refused::NeedsLevel.to_string());
        c.must(ClusterOp::RaiseLevel(Level::MIRRORS));
        c.must(create_mirror("shop"));
        c
    }

    fn begin(c: &Cluster, key: u8, hash: Option<u128>, now: u64) -> ClusterOp {
        let (session, key) = (c.state.mirrors["shop"].session + 1, Fingerprint([key; 32]));
        let nodes = vec![FarNode { name: "far".into(), key, address: "10.0.0.1:7000".into() }];
        change(Change::Begin { session, key, hash, now, nodes })
    }

    fn attach(c: &Cluster, client: &str) -> ClusterOp {
        let by = c.vol().primary.unwrap();
        ClusterOp::Attach { volume: VOL, client: client.into(), by, tenure: None, writes: true }
    }

    #[test]
    fn a_token_admits_one_site_once_and_only_in_time() {
        let mut c = mirrored();
        for (hash, now) in [(None, 1), (Some(6), 1), (Some(5), 101)] {
            assert!(c.refused(begin(&c, 1, hash, now)).contains("token"));
        }
        c.must(begin(&c, 1, Some(5), 100));
        assert!(c.refused(begin(&c, 2, Some(5), 1)).contains("token"));
        c.must(begin(&c, 1, None, 999));
    }

    #[test]
    fn p20_a_new_session_ends_the_steps_of_the_old_one() {
        let mut c = mirrored();
        c.must(begin(&c, 1, Some(5), 1));
        let old = c.state.mirrors["shop"].session;
        c.must(begin(&c, 1, None, 1));
        c.refused(change(Change::Step { session: old, step: Step::Supersede { era: 1 } }));
        c.must(change(Change::Step { session: old + 1, step: Step::Supersede { era: 1 } }));
        assert!(c.refused(attach(&c, "h1")).contains("the far site of mirror shop was promoted"));
    }

    #[test]
    fn a_switch_keeps_the_writer_that_it_finds_and_closes_only_after_it() {
        let mut c = mirrored();
        c.must(attach(&c, "h1"));
        c.must(change(Change::Leave));
        c.must(attach(&c, "h1"));
        assert!(c.refused(change(Change::Close)).contains("a client still uses volume"));
        c.must(ClusterOp::Evict { volume: VOL, client: "h1".into() });
        c.must(change(Change::Close));
        assert!(c.refused(attach(&c, "h1")).contains("admits no new writer"));
        assert!(c.refused(change(Change::Delete)).contains("is being switched"));
        c.must(change(Change::Stay));
        c.must(attach(&c, "h2"));
    }

    #[test]
    fn settings_that_were_changed_at_both_sites_are_merged_one_by_one() {
        let changed = |adjustments: &[Adjustment]| {
            let mut c = mirrored();
            adjustments.iter().for_each(|one| c.must(change(Change::Adjust(one.clone()))));
            c.state.mirrors["shop"].settings
        };
        let every = |seconds| Adjustment { every_s: Some(seconds), ..Adjustment::default() };
        let here = changed(&[every(900), every(300)]);
        let (rate, is_paused, alert_after_s) = (Some(1 << 20), Some(true), Some(200));
        let there = changed(&[Adjustment { rate, is_paused, alert_after_s, ..every(100) }]);
        let both = here.merged(there);
        assert_eq!((both.every_s, both.rate, both.is_paused, both.alert_after_s), (300, rate, true, None));
        assert_eq!([there.merged(here), both.merged(there), there.merged(both)], [both; 3]);
    }

    #[test]
    fn a_volume_is_in_one_mirror_and_outlasts_it() {
        let mut c = mirrored();
        assert!(c.refused(create_mirror("other")).contains("exists"));
        let delete = ClusterOp::DeleteVolume { volume: VOL, expected_epoch: c.epoch(), clears: false };
        assert!(c.refused(delete.clone()).contains("belongs to mirror shop"));
        c.refused(change(Change::Adjust(Adjustment { every_s: Some(0), ..Adjustment::default() })));
        c.must(change(Change::Delete));
        c.must(delete);
    }
}
