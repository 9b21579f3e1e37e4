//! What a data directory knows of its cluster.

use kv_core::{
    founding::FoundingRecord,
    identity::{Refusal, load_map},
    shard_map::{ShardMap, Standing},
    types::{MapVersion, NodeId},
};

use crate::{
    disk::{DataDirectory, RealFiles},
    shared::identity::Cluster,
    support::stop::{Failure, Trouble},
};

/// All that a node knows of its cluster when it begins as a member.
pub(crate) struct Membership {
    /// The node.
    pub(crate) node: NodeId,
    /// The founding record.
    pub(crate) record: FoundingRecord,
    /// The newest map that the node has stored; `None` if it has none and took part in the founding.
    pub(crate) map: Option<ShardMap>,
    /// If the node joined after the founding: the version of the map that admitted it.
    pub(crate) admitted: Option<MapVersion>,
}

impl Membership {
    /// A directory's knowledge of its cluster. A stored map that is newer than the one that admitted the node replaces
    /// it.
    ///
    /// # Errors
    /// If the disk fails, or if the node knows that it was removed from the cluster.
    pub(crate) fn read(
        directory: &DataDirectory,
        node: NodeId,
        record: FoundingRecord,
        admitted: Option<ShardMap>,
    ) -> Result<Self, Failure> {
        let stored = load_map(&mut RealFiles::at(directory.path()), record.cluster_id())?;
        let admitted_at = admitted.as_ref().map(|map| map.version);
        let map = stored.into_iter().chain(admitted).max_by_key(|map| map.version);
        if map.as_ref().is_some_and(|map| map.members.standing(node) == Standing::Removed) {
            return Err(removed(node));
        }
        Ok(Self { node, record, map, admitted: admitted_at })
    }

    /// The part that the node's tasks share.
    pub(crate) fn cluster(&self) -> Cluster {
        Cluster { id: self.record.cluster_id(), record: self.record.clone(), admitted: self.admitted }
    }
}

/// The end of a node that was removed from its cluster.
pub(crate) fn removed(node: NodeId) -> Failure {
    Failure::new(Trouble::DataDirectory, Refusal::Removed { node }.to_string())
}
