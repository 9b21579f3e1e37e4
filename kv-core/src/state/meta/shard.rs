//! The part of a shard's state that only the meta shard uses: the node descriptions and the cluster state.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::{ClusterState, is_cluster_key};
use crate::{
    model::{
        backup::Restore,
        codec::{CodecError, Reader},
        command::{ClusterCommand, ClusterOutcome, CommandOutcome, NoChangeReason},
        level::Level,
        shard_map::{NodeDescription, ShardMap},
        types::{MapVersion, NodeId, Revision},
    },
    state::{
        memtable::Memtable,
        record::{StateHeader, codec::node_key},
    },
};

/// The meta shard's records, which are all kept in memory. Empty in all other shards.
#[derive(Clone, Debug, Default)]
pub(crate) struct MetaShard {
    pub(crate) nodes: BTreeMap<NodeId, NodeDescription>,
    pub(crate) cluster: ClusterState,
}

impl MetaShard {
    /// Loads a node description or a cluster state record from a checkpoint.
    pub(crate) fn restore(&mut self, key: &[u8], record: Bytes) -> Result<(), CodecError> {
        if is_cluster_key(key) {
            return self.cluster.restore(key, record);
        }
        let mut reader = Reader::new(record);
        let node = NodeDescription::decode(&mut reader)?;
        reader.finish()?;
        if *key != *node_key(node.node) {
            return Err(CodecError("a node under its own number"));
        }
        self.nodes.insert(node.node, node);
        Ok(())
    }

    /// Returns the cluster's shard map, or `None` if this is not the meta shard or the cluster is still at the first
    /// feature level.
    pub(crate) fn map(&self, header: &StateHeader) -> Option<ShardMap> {
        let has_map = header.arc.is_none() && header.level >= Level::MEMBERS;
        has_map.then(|| self.cluster.map(header.level, MapVersion(header.revision.0), &self.nodes))
    }

    /// Records a node's addresses, zone and weight.
    pub(crate) fn describe_node(
        &mut self,
        header: &mut StateHeader,
        records: &mut Memtable,
        node: &NodeDescription,
    ) -> CommandOutcome {
        if header.arc.is_some() {
            return CommandOutcome::WrongShardKind;
        }

        // The revision is the shard map's version, so an unchanged description must not increment it.
        if self.nodes.get(&node.node) != Some(node) {
            header.next_revision();
            self.record_node(records, node);
        }
        CommandOutcome::NodeDescribed
    }

    fn record_node(&mut self, records: &mut Memtable, node: &NodeDescription) {
        let mut record = Vec::with_capacity(64 + node.text_bytes());
        node.encode(&mut record);
        records.set(&node_key(node.node), Some(&record));
        self.nodes.insert(node.node, node.clone());
    }

    /// Applies a cluster command, and writes the changed records to the memtable `records`.
    pub(crate) fn change_cluster(
        &mut self,
        header: &mut StateHeader,
        records: &mut Memtable,
        command: &ClusterCommand,
    ) -> CommandOutcome {
        if header.arc.is_some() {
            return CommandOutcome::WrongShardKind;
        }

        let mut changes = Vec::new();
        if let ClusterCommand::Recover(map) = command {
            header.level = header.level.max(map.members.level);
            header.revision = header.revision.max(Revision(map.version.0));
            if header.notes.restore.is_running() {
                // Cancel the restore, because shards may have lost entries that its progress counts as written.
                header.notes.restore.progress = Restore::CANCELLED;
            }
            for node in self.cluster.recover(map, &self.nodes, &mut changes) {
                self.record_node(records, &node);
            }
        }

        // The first feature level upgrade creates the cluster's rows. Until then, other commands have nothing to
        // change.
        if let ClusterCommand::RaiseLevel { level, map } = command {
            if header.level < *level {
                header.level = *level;
                header.next_revision();
                for node in self.cluster.bootstrap(map, &self.nodes, &mut changes) {
                    self.record_node(records, &node);
                }
            }
        } else if header.level < Level::MEMBERS {
            return CommandOutcome::Cluster(ClusterOutcome::NotChanged(NoChangeReason::Level));
        }

        // A plan's number is the version of the first shard map that includes it.
        let version = MapVersion(header.revision.next().0);
        let (outcome, newcomer) = self.cluster.apply(command, header.level, version, &self.nodes, &mut changes);
        // A duplicate `Join` returns a node that is already recorded, which is not a change.
        let newcomer = newcomer.filter(|node| self.nodes.get(&node.node) != Some(node));

        // The revision is the shard map's version, so only increment it for changes that affect the map.
        let is_in_map = !matches!(
            command,
            ClusterCommand::RaiseLevel { .. }
                | ClusterCommand::RecordUnreachableMinute { .. }
                | ClusterCommand::UserStore(_)
        );
        if is_in_map && (newcomer.is_some() || !changes.is_empty()) {
            header.next_revision();
        }

        if let Some(node) = newcomer {
            self.record_node(records, &node);
        }
        for (key, record) in changes {
            records.set(&key, record.as_deref());
        }
        CommandOutcome::Cluster(outcome)
    }
}
