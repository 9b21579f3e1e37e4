//! A test harness that runs the cluster state without the rest of the meta shard, and simulates Raft groups that carry
//! out every plan instantly.

use super::*;

pub(crate) struct TestCluster {
    state: ClusterState,
    nodes: BTreeMap<NodeId, NodeDescription>,
    version: MapVersion,
    index: LogIndex,
    pub(crate) level: Level,
}

impl TestCluster {
    pub(crate) fn new(map: &ShardMap) -> Self {
        let mut state = ClusterState::default();
        let nodes = state.bootstrap(map, &BTreeMap::new(), &mut Vec::new());
        let nodes = nodes.into_iter().map(|node| (node.node, node)).collect();
        Self { state, nodes, version: MapVersion(1), index: LogIndex(1), level: Level::THIRD }
    }

    pub(crate) fn map(&self) -> ShardMap {
        self.state.map(self.level, self.version, &self.nodes)
    }

    pub(crate) fn apply(&mut self, command: &ClusterCommand) -> ClusterOutcome {
        self.version = self.version.next();
        let mut changes = Vec::new();
        let (outcome, new) = self.state.apply(command, self.level, self.version, &self.nodes, &mut changes);
        self.nodes.extend(new.map(|node| (node.node, node)));
        outcome
    }

    /// Instantly completes all planned replica moves and shard splits, and deletes the removed replicas. Returns the
    /// number of new replicas that the moves created.
    pub(crate) fn complete_plans(&mut self) -> usize {
        let mut new = 0;
        for (shard, plan) in self.map().members.plans {
            let row = self.map().shards.into_iter().find(|row| row.shard == shard).unwrap();
            new += plan.replicas.iter().filter(|place| !row.replicas.contains(place)).count();
            self.index = self.index.next();
            let follow = ClusterCommand::ReportReplicas {
                shard,
                index: self.index,
                plan: plan.number,
                voters: plan.replicas,
                others: Vec::new(),
            };
            assert_eq!(self.apply(&follow), ClusterOutcome::Done);
        }

        for (shard, Split { child, .. }) in self.map().members.splits {
            self.apply(&ClusterCommand::Divide { shard, child });
            self.apply(&ClusterCommand::Settle { shard, child });
        }

        for (replica, node) in self.map().members.removed {
            assert_eq!(
                self.apply(&ClusterCommand::ReplicasDeleted { node, replicas: vec![replica] }),
                ClusterOutcome::Done
            );
        }
        new
    }
}
