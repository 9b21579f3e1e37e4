//! Nothing is left over (specific to kv): once all moves have finished, no Raft group has a learner or a joint
//! configuration, and no node holds any data of a replica that doesn't belong on it.

use std::collections::{BTreeMap, BTreeSet};

use kv_core::{
    shard_map::ShardMap,
    types::{NodeId, ReplicaId, ShardId},
};

use crate::invariants::facts::groups::ConfigurationHistory;

/// The property name that failure reports use when a finished move leaves a learner, a joint configuration or replica
/// data behind.
pub const NAME: &str = "nothing is left over";

/// An inventory of the replicas and replica data on one node.
#[derive(Clone, Debug, Default)]
pub struct NodeContents {
    /// The id of the node that this inventory describes.
    pub node: NodeId,
    /// For each shard that the node hosts, the id of the node's replica.
    pub replicas: BTreeMap<ShardId, ReplicaId>,
    /// The replicas that have a directory on the node's disk.
    pub directories: BTreeSet<ReplicaId>,
    /// The replicas for which the node's key index (its lookup structure for checkpoint files) still holds data.
    pub trees: BTreeSet<ReplicaId>,
    /// Paths of staging directories, which hold files that were received from peers but never installed.
    pub staging: Vec<String>,
}

/// Checks that finished replica moves left no learners, joint configurations or replica data behind. `nodes` should
/// omit nodes that are permanently down, because those can't delete anything.
///
/// # Errors
/// Returns a description of the first leftover found.
pub fn check(map: &ShardMap, groups: &ConfigurationHistory, nodes: &[NodeContents]) -> Result<(), String> {
    for row in &map.shards {
        let group = groups.newest(row.shard);
        if let Some(group) = group.filter(|group| group.is_joint() || !group.learners.is_empty()) {
            return Err(format!("the group of shard {} is on its way to another: {group:?}", row.shard));
        }
    }

    let is_up = |node: &NodeId| nodes.iter().any(|contents| contents.node == *node);
    if let Some((replica, node)) = map.members.removed.iter().find(|(_, node)| is_up(node)) {
        return Err(format!("node {node} has not told yet that its removed replica {replica} is gone"));
    }

    for NodeContents { node, replicas, directories, trees, staging } in nodes {
        for (shard, replica) in replicas {
            let of_group = groups.newest(*shard).and_then(|group| group.nodes.get(replica));
            if of_group != Some(node) {
                return Err(format!(
                    "node {node} has replica {replica} of shard {shard}, whose group does not have it"
                ));
            }
        }

        let is_here = |replica: &&ReplicaId| replicas.values().any(|own| own == *replica);
        if let Some(replica) = directories.iter().find(|replica| !is_here(replica)) {
            return Err(format!("node {node} has files of replica {replica}, which is not there"));
        }
        if let Some(replica) = trees.iter().find(|replica| !is_here(replica)) {
            return Err(format!("node {node} has a tree of replica {replica}, which is not there"));
        }
        if let Some(staging) = staging.first() {
            return Err(format!("node {node} has files that came from a peer and were never taken over: {staging}"));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use kv_core::{configuration::Configuration, shard_map::ShardRow, types::Epoch};

    use super::*;
    use crate::invariants::facts::{Fact, testing::configured};

    const SHARD: ShardId = ShardId(1);

    fn map() -> ShardMap {
        let row = ShardRow { shard: SHARD, arc: None, epoch: Epoch(1), replicas: Vec::new() };
        ShardMap { shards: vec![row], ..ShardMap::default() }
    }

    fn groups(configuration: impl FnOnce(&mut Configuration)) -> ConfigurationHistory {
        let Fact::Configured { shard, index, configuration: mut changed } = configured(1, &[1, 2, 3]) else {
            unreachable!("it is a configuration")
        };
        configuration(&mut changed);
        let mut groups = ConfigurationHistory::default();
        groups.observe(&Fact::Configured { shard, index, configuration: changed });
        groups
    }

    fn at_rest() -> NodeContents {
        let own = BTreeSet::from([ReplicaId(2)]);
        let replicas = BTreeMap::from([(SHARD, ReplicaId(2))]);
        NodeContents { node: NodeId(2), replicas, directories: own.clone(), trees: own, staging: Vec::new() }
    }

    fn verdict(contents: NodeContents) -> Result<(), String> {
        check(&map(), &groups(|_| {}), &[contents])
    }

    #[test]
    fn a_node_with_only_its_assigned_replicas_is_accepted() {
        assert_eq!(verdict(at_rest()), Ok(()));
        assert_eq!(verdict(NodeContents { node: NodeId(9), ..NodeContents::default() }), Ok(()));
    }

    #[test]
    fn a_group_with_a_learner_or_joint_configuration_is_rejected() {
        let learner = groups(|group| group.learners.push(ReplicaId(4)));
        check(&map(), &learner, &[]).unwrap_err();
        let joint = groups(|group| group.voters_outgoing.push(ReplicaId(4)));
        check(&map(), &joint, &[]).unwrap_err();
    }

    #[test]
    fn leftover_replica_data_is_rejected() {
        let left = BTreeSet::from([ReplicaId(7)]);
        verdict(NodeContents { node: NodeId(1), ..at_rest() }).unwrap_err();
        verdict(NodeContents { replicas: BTreeMap::from([(SHARD, ReplicaId(7))]), ..at_rest() }).unwrap_err();
        verdict(NodeContents { directories: left.clone(), ..at_rest() }).unwrap_err();
        verdict(NodeContents { trees: left, ..at_rest() }).unwrap_err();
        verdict(NodeContents { staging: vec!["r2/staging-1".to_owned()], ..at_rest() }).unwrap_err();
        let mut to_delete = map();
        to_delete.members.removed.insert(ReplicaId(7), NodeId(2));
        check(&to_delete, &groups(|_| {}), &[at_rest()]).unwrap_err();
    }
}
