//! Reads what a data directory records about the node's cluster.

use std::path::Path;

use kv_common::text::shown_path;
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

/// Everything that a node knows about its cluster when it starts as a member.
pub(crate) struct Membership {
    /// This node's id.
    pub(crate) node: NodeId,
    /// The cluster's bootstrap record.
    pub(crate) record: BootstrapRecord,
    /// The newest shard map that the node has stored, or `None` for an initial member that has not stored one yet.
    pub(crate) map: Option<ShardMap>,
    /// The version of the shard map that the node received when it joined the cluster, or `None` if it is an initial
    /// member.
    pub(crate) admitted: Option<MapVersion>,
}

impl Membership {
    /// Reads the node's cluster membership from its data directory. `admitted` is the shard map that the node received
    /// when it joined, if any, and is used if it is newer than the stored map.
    ///
    /// # Errors
    /// Fails on a disk error, or if the shard map shows that the node was removed from the cluster.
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

    /// Checks that the node is running in the server process (host) that the shard map assigns it to. Anywhere else,
    /// two voters of the same shard could end up on one machine.
    ///
    /// # Errors
    /// Fails if the node's data directory was moved to another host, or if the data directory of the host's first node
    /// was wiped.
    pub(crate) fn check_host(&self, shared: &Shared, directory: &Path) -> Result<(), Failure> {
        let host = self.map.as_ref().map_or(self.node, |map| map.members.hosts.of(self.node));
        let incarnation = self.map.as_ref().and_then(|map| map.node(host)).map(|first| first.incarnation);
        // The incarnation shows whether the first member is still the one through which this member joined.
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

    /// Returns the cluster information that is shared among the node's tasks.
    pub(crate) fn cluster(&self) -> Cluster {
        Cluster { id: self.record.cluster_id(), record: self.record.clone(), admitted: self.admitted }
    }
}

/// Returns the failure with which a node exits after it was removed from its cluster.
pub(crate) fn removed_failure(node: NodeId) -> Failure {
    Failure::new(Trouble::DataDirectory, Refusal::Removed { node }.to_string())
}

/// Checks whether `failure` is a [`removed_failure`], for any node id.
pub(crate) fn is_removal(failure: &Failure) -> bool {
    let words = |failure: &Failure| failure.message.replace(|letter: char| letter.is_ascii_digit(), "");
    words(failure) == words(&removed_failure(NodeId(0)))
}
