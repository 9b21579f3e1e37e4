//! Maps on disks. A node stores the newest map that it has, and begins with it. A machine that joins stores its first map,
//! and only then its identity.
//!
//! The release 0.1.0 stores no map, and does not look for one.
//!
//! *Never produced*: a map file that is damaged (a node without one asks its peers), and one of another cluster.

use kv_core::{
    disk::{DiskError, DiskErrorKind},
    identity::{load_map, store_map},
    level::Level,
    shard_map::{NodeDescription, ShardMap},
    types::NodeId,
};

use crate::simulator::{
    plan::Plan,
    world::{World, cluster::machine::Machine},
};

/// The zone of a founder, in runs that have zones. Each has its own, so no replica moves for the sake of zones.
pub(crate) fn zone_of(node: NodeId) -> String {
    format!("zone-{node}")
}

impl Machine {
    /// The node's addresses and attributes, as it announces them to the cluster.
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

    /// The map that the node has stored last.
    ///
    /// # Errors
    /// If the disk fails.
    pub(crate) fn stored_map(&self) -> Result<Option<ShardMap>, DiskError> {
        if self.build < Level::MEMBERS {
            return Ok(None);
        }
        load_map(&mut self.disk.files(), self.record().cluster_id())
    }

    /// Stores the map that the machine was told when it joined, if it has just joined.
    pub(crate) fn store_first_map(&mut self) -> Result<(), DiskError> {
        let first = self.join_response.as_mut().and_then(|newcomer| newcomer.map.take());
        first.map_or(Ok(()), |map| self.store_map(&map))
    }

    fn store_map(&self, map: &ShardMap) -> Result<(), DiskError> {
        store_map(&mut self.disk.files(), self.record().cluster_id(), map)
    }
}

impl World {
    /// Takes a node's new map, and stores it. Without room on the disk the node goes on with the map that it has stored
    /// before.
    pub(crate) fn take_map(&mut self, node: usize, map: &ShardMap) {
        self.trace.log(self.now, || {
            format!("n{} has map {} of {} shards, {:?}", node + 1, map.version, map.shards.len(), map.members)
        });
        self.membership.observe_map(map);
        if self.machines[node].build < Level::MEMBERS {
            return;
        }
        match self.machines[node].store_map(map) {
            Err(error) if error.kind != DiskErrorKind::Full => self.fail_stop(node, &error.to_string()),
            _ => {}
        }
    }
}

/// The address of a node for clients.
pub(crate) fn client_address(node: NodeId) -> String {
    format!("node-{node}:7101")
}
