//! Persistence of the shard map on simulated nodes. A node stores the newest map it has received and loads it at
//! startup. A joining machine stores its first map before it stores its identity.
//!
//! Release 0.1.0 neither stores nor loads a map.
//!
//! *Never produced*: a corrupt map file (a node without a map requests one from its peers), and a map file from another
//! cluster.

use kv_core::{
    disk::{DiskError, DiskErrorKind},
    identity::{load_map, store_map},
    shard_map::{NodeDescription, ShardMap},
    types::NodeId,
};

use crate::simulator::{
    plan::Plan,
    world::{World, cluster::machine::Machine},
};

/// Returns the zone name for a node id, such as "zone-3" for node 3. By default, each initial member is in its own
/// zone, so that no replica has to move to satisfy zone placement.
pub(crate) fn zone_of(node: NodeId) -> String {
    format!("zone-{node}")
}

impl Machine {
    /// Returns the addresses and attributes that this node announces to the cluster.
    #[must_use]
    pub fn description(&self, plan: &Plan) -> NodeDescription {
        if let Some(newcomer) = &self.join_response {
            return newcomer.description.clone();
        }
        let member = self.record().member(self.id()).expect("who has not joined is a founding member");
        NodeDescription {
            node: self.id(),
            incarnation: member.incarnation,
            peer_address: member.peer_address.clone(),
            client_address: client_address(self.id()),
            zone: if plan.members.has_zones {
                zone_of(NodeId(self.id().0.div_ceil(plan.members.zone_nodes)))
            } else {
                member.zone.clone()
            },
            weight: member.weight,
        }
    }

    /// Loads the shard map that the node last stored on its disk. Returns `None` if there is none.
    ///
    /// # Errors
    /// Fails on a disk error.
    pub(crate) fn stored_map(&self) -> Result<Option<ShardMap>, DiskError> {
        load_map(&mut self.disk.files(), self.record().cluster_id())
    }

    /// Stores the shard map from the machine's join response. Does nothing unless the machine just joined the cluster.
    pub(crate) fn store_first_map(&mut self) -> Result<(), DiskError> {
        let first = self.join_response.as_mut().and_then(|newcomer| newcomer.map.take());
        first.map_or(Ok(()), |map| self.store_map(&map))
    }

    fn store_map(&self, map: &ShardMap) -> Result<(), DiskError> {
        store_map(&mut self.disk.files(), self.record().cluster_id(), map)
    }
}

impl World {
    /// Records that a node received a new shard map, and stores the map on the node's disk. If the disk is full, the
    /// node keeps running and the previously stored map stays on disk.
    pub(crate) fn store_new_map(&mut self, node: usize, map: &ShardMap) {
        self.trace.log(self.now, || {
            format!("n{} has map {} of {} shards, {:?}", node + 1, map.version, map.shards.len(), map.members)
        });
        self.membership.observe_map(map);
        match self.machines[node].store_map(map) {
            Err(error) if error.kind != DiskErrorKind::Full => self.fail_stop(node, &error.to_string()),
            _ => {}
        }
    }
}

/// Returns the address at which clients connect to a node.
pub(crate) fn client_address(node: NodeId) -> String {
    format!("node-{node}:7101")
}
