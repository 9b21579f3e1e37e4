//! The facts about its cluster that a data directory holds.

use std::path::Path;

use kv_client::text::shown_path;
use kv_core::{
    bootstrap::BootstrapRecord,
    identity::{Refusal, load_map},
    shard_map::{ShardMap, Standing},
    types::{MapVersion, NodeId},
};

use crate::{
    disk::DataDirectory,
    shared::{Shared, identity::Cluster},
    support::stop::{Failure, Trouble},
};

/// All that a node knows of its cluster when it begins as a member.
pub(crate) struct Membership {
    /// The node.
    pub(crate) node: NodeId,
    /// The founding record.
    pub(crate) record: BootstrapRecord,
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
        record: BootstrapRecord,
        admitted: Option<ShardMap>,
    ) -> Result<Self, Failure> {
        let stored = load_map(&mut directory.files(), record.cluster_id())?;
        let admitted_at = admitted.as_ref().map(|map| map.version);
        let map = stored.into_iter().chain(admitted).max_by_key(|map| map.version);
        if map.as_ref().is_some_and(|map| map.members.standing(node) == Standing::Removed) {
            return Err(removed_failure(node));
        }
        Ok(Self { node, record, map, admitted: admitted_at })
    }

    /// Checks that the node runs in the host that the cluster knows it in. Elsewhere it could share a machine with another
    /// vote of its shards.
    ///
    /// # Errors
    /// If its directory was moved, or that of the first member was emptied.
    pub(crate) fn check_host(&self, shared: &Shared, directory: &Path) -> Result<(), Failure> {
        let host = self.map.as_ref().map_or(self.node, |map| map.members.hosts.of(self.node));
        let incarnation = self.map.as_ref().and_then(|map| map.node(host)).map(|first| first.incarnation);
        // The incarnation shows whether the first member is still the one with which this member has joined.
        let is_there = match shared.host.first() {
            Some(first) => host != self.node && incarnation == Some(first.identity.incarnation()),
            None => host == self.node,
        };

        let advice = if host == self.node {
            "needs a machine of its own; move it there, and give it as --data"
        } else {
            "runs only with that host's whole directory as --data; put it back. If the first member's part is lost, replace the \
             host, and keep this directory until `kv status` shows all shards whole"
        };
        let message = format!("{} belongs to node {} on host {host}, and {advice}", shown_path(directory), self.node);
        if is_there { Ok(()) } else { Err(Failure::new(Trouble::DataDirectory, message)) }
    }

    /// The part that the node's tasks share.
    pub(crate) fn cluster(&self) -> Cluster {
        Cluster { id: self.record.cluster_id(), record: self.record.clone(), admitted: self.admitted }
    }
}

/// The end of a node that was removed from its cluster.
pub(crate) fn removed_failure(node: NodeId) -> Failure {
    Failure::new(Trouble::DataDirectory, Refusal::Removed { node }.to_string())
}

/// Whether a start has failed with [`removed_failure`], for whichever node.
pub(crate) fn is_removal(failure: &Failure) -> bool {
    let words = |failure: &Failure| failure.message.replace(|letter: char| letter.is_ascii_digit(), "");
    words(failure) == words(&removed_failure(NodeId(0)))
}
