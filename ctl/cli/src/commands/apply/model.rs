//! A cluster state in this process, on which changes are tried by the cluster's own rules. It has the real cluster's
//! nodes, volumes and services, but nothing runs in it.

use blkrepl_cluster::pools::{Backing, PoolOp};
use blkrepl_cluster::service::{self, ServiceOp};
use blkrepl_cluster::state::check_settings;
use blkrepl_cluster::{
    Applied, ClusterOp, ClusterState, Command, DatabaseId, Level, Mistake, NodeAddrs, NodeKind, NodeRecord,
    Refused, RequestId, apply,
};
use blkrepl_core::types::{
    BLOCK_SIZE_DEFAULT, ClusterId, Geometry, Incarnation, LineageId, LogIndex, Member, NodeId,
    REGION_SIZE_DEFAULT, VolumeId, VolumeSettings,
};

use crate::commands::cluster_file::Volume;
use crate::commands::cluster_file::present::Present;

/// The node that asks for every change, and holds every volume.
const HOLDER: Member = Member { node: NodeId(1), incarnation: Incarnation { boot: 1, nonce: 1 } };

#[derive(Clone)]
pub(super) struct Model(ClusterState);

impl Model {
    /// A model with the nodes and services of the cluster, and without volumes.
    pub(super) fn of(present: &Present) -> Result<Self, Refused> {
        let level = Level::try_from(present.status.feature_level)?;
        let mut state = ClusterState { cluster: Some(ClusterId(1)), level, ..ClusterState::default() };
        for (node, id) in present.status.nodes.iter().zip((HOLDER.node.0..).map(NodeId)) {
            let record = NodeRecord {
                id,
                name: node.name.clone(),
                kind: NodeKind::Data,
                addrs: NodeAddrs::default(),
                database: DatabaseId(id.0.into()),
                incarnation: Some(HOLDER.incarnation),
                os_boot: 0,
            };
            state.nodes.insert(id, record);
        }
        for (name, one) in &present.setup.services {
            let one = service::Service { spec: one.spec.clone(), ..service::Service::default() };
            let services = &mut state.services;
            let all = if one.spec.every_node { &mut services.every_node } else { &mut *services.by_name };
            all.insert(name.clone(), one);
        }
        Ok(Self(state))
    }

    /// Fails if the cluster would refuse this volume's settings, or has no room for another volume.
    pub(super) fn add_volume(&mut self, name: &str, volume: &Volume) -> Result<(), Mistake> {
        let settings = volume.settings.as_change().of(VolumeSettings::default());
        check_settings(&settings)?;
        let geometry = Geometry::new(volume.size, BLOCK_SIZE_DEFAULT, REGION_SIZE_DEFAULT);
        self.commit(ClusterOp::CreateVolume {
            id: VolumeId(u128::from(self.0.applied.0) + 1),
            name: name.into(),
            geometry: geometry.map_err(|why| Mistake::new(&["size"], why))?,
            settings,
            replicas: vec![HOLDER.node],
            first: HOLDER,
            lineage: LineageId(1),
            home: None,
        })
        .map_err(|why| Mistake::new(&[], why))
    }

    /// Fails if the cluster would refuse this pool. Does nothing for an unknown node.
    pub(super) fn add_pool(&mut self, name: &str, node: &str, backing: &Backing) -> Result<(), Refused> {
        let nodes = self.0.node_by_name(node).map(|node| node.id).into_iter().collect();
        self.commit(ClusterOp::Pool(PoolOp::Add { name: name.into(), nodes, backing: backing.clone() }))
    }

    /// Fails if the cluster would refuse this change of a stopped service.
    pub(super) fn change(&mut self, op: ServiceOp) -> Result<(), Refused> {
        self.commit(ClusterOp::Service(op))
    }

    fn commit(&mut self, op: ClusterOp) -> Result<(), Refused> {
        let number = self.0.applied.0 + 1;
        let request = RequestId { node: HOLDER.node, incarnation: HOLDER.incarnation, volume: None, number };
        match apply(&mut self.0, LogIndex(number), Command::new(request, op)) {
            Applied::Refused(why) => Err(why),
            _ => Ok(()),
        }
    }
}
