//! The volumes that the present request has named by their ids.
//!
//! Operations look volumes up by name, and a name can pass to another volume while the request waits. So the ids belong
//! to the request's task, and every lookup checks them.

use std::collections::BTreeMap;

use blkrepl_api::Request;
use blkrepl_cluster::ClusterState;
use blkrepl_core::types::VolumeId;

use super::asker;

tokio::task_local! {
    static MEANT: Meant;
}

/// The id for which each name stands.
#[derive(Default)]
pub struct Meant(BTreeMap<String, VolumeId>);

impl Meant {
    /// Replaces the ids in a request by names, as far as its client may know of these volumes.
    pub fn by(request: &mut Request, state: &ClusterState) -> Self {
        let mut ids = BTreeMap::new();
        request.replace_ids(|id| {
            let volume = state.volumes.get(&id).filter(|volume| asker::sees(volume))?;
            ids.insert(volume.name.clone(), id);
            Some(volume.name.clone())
        });
        Self(ids)
    }

    /// Runs `work`, in which these names find no other volumes.
    pub async fn holds_in<T>(self, work: impl Future<Output = T>) -> T {
        MEANT.scope(self, work).await
    }
}

/// The volume that the present request means by this name, if the request has named it by its id.
pub(super) fn id_of(name: &str) -> Option<VolumeId> {
    MEANT.try_with(|meant| meant.0.get(name).copied()).ok().flatten()
}

#[cfg(test)]
mod tests {
    use blkrepl_api::RefusalKind;
    use blkrepl_api::request::{Demote, by_id};
    use blkrepl_cluster::VolumeRecord;
    use blkrepl_cluster::fixture::{Cluster, VOL};

    use super::*;
    use crate::cluster::lookup::find_volume;

    #[tokio::test]
    async fn an_id_finds_no_heir_of_its_name_and_is_not_found_only_if_its_volume_is_gone() {
        let before = Cluster::pair().state;
        let volume = &before.volumes[&VOL];
        let mut after = ClusterState::default();
        let other = VolumeId(VOL.0 + 1);
        after.volumes.insert(other, VolumeRecord { id: other, ..volume.clone() });
        let mut renamed = after.clone();
        renamed.volumes.insert(VOL, VolumeRecord { name: "new".into(), ..volume.clone() });

        let mut request = Demote { volume: by_id(VOL) }.into();
        let meant = Meant::by(&mut request, &before);
        assert_eq!(request, Demote { volume: volume.name.clone() }.into());
        let found = |state| find_volume(state, &volume.name).map(|it| it.id).map_err(|why| why.kind);
        let all = meant.holds_in(async { [&before, &after, &renamed].map(found) }).await;
        assert_eq!(all, [Ok(VOL), Err(RefusalKind::NotFound), Err(RefusalKind::Overtaken)]);
        assert_eq!(found(&after), Ok(other));
    }
}
