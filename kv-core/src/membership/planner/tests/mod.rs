//! Planner tests. The commands are applied to the real meta shard state machine, as if every Raft group carried them
//! out immediately.

mod hosts;
mod inputs;
mod leaders;
mod zones;

use super::*;
use crate::{
    membership::bootstrap::{BootstrapRecord, tests::record},
    model::{
        command::{ClusterOutcome, JoiningNode},
        types::Incarnation,
    },
    state::meta::testing::TestCluster,
};

/// A test cluster in which every planner command is carried out immediately.
struct Cluster {
    meta: TestCluster,
    replication: usize,
    unreachable: BTreeSet<NodeId>,
    moved: usize,
    planner_input: PlannerInput,
}

impl Cluster {
    fn new(nodes: u64, shards: u32, replication: u32) -> Self {
        Self::bootstrapped(&record(nodes, shards, replication))
    }

    fn bootstrapped(record: &BootstrapRecord) -> Self {
        let meta = TestCluster::new(&record.layout());
        let replication = record.replication as usize;
        Self { meta, replication, unreachable: BTreeSet::new(), moved: 0, planner_input: PlannerInput::default() }
    }

    fn map(&self) -> ShardMap {
        self.meta.map()
    }

    fn join(&mut self, weight: u32) -> NodeId {
        self.join_in("", weight)
    }

    fn join_in(&mut self, zone: &str, weight: u32) -> NodeId {
        match self.ask_to_join(zone, weight, None) {
            ClusterOutcome::Joined(node) => node,
            other => panic!("{other:?}"),
        }
    }

    fn ask_to_join(&mut self, zone: &str, weight: u32, host: Option<NodeId>) -> ClusterOutcome {
        let number = u128::from(self.map().version.0) + 10_000;
        let newcomer = JoiningNode {
            incarnation: Incarnation(number),
            peer_address: format!("new-{number}:1"),
            client_address: String::new(),
            zone: zone.to_owned(),
            weight,
            host,
        };
        self.meta.apply(&ClusterCommand::Join(newcomer))
    }

    fn set_member_state(&mut self, node: u64, member_state: Standing) {
        self.plan(&ClusterCommand::SetMemberState { node: NodeId(node), member_state });
    }

    fn plan(&mut self, command: &ClusterCommand) {
        assert_eq!(self.meta.apply(command), ClusterOutcome::Done, "{command:?}");
    }

    fn commands(&self) -> Vec<ClusterCommand> {
        let map = &self.map();
        let is_reachable = |node: NodeId| !self.unreachable.contains(&node);
        next_commands(&PlannerContext {
            map,
            replication: self.replication,
            planner_input: &self.planner_input,
            is_reachable,
        })
    }

    /// Runs the planner and carries out its commands until it produces no more. Adds the number of newly created
    /// replicas to `moved`.
    fn settle(&mut self) {
        self.moved += self.meta.complete_plans();
        for _ in 0..1_000 {
            let map = self.map();
            let commands = self.commands();
            if commands.is_empty() {
                self.check();
                return;
            }
            commands.iter().for_each(|command| zones::check_command(&map, command));
            commands.iter().for_each(|command| self.plan(command));
            self.moved += self.meta.complete_plans();
        }
        panic!("the commands do not end");
    }

    fn check(&self) {
        let map = self.map();
        assert!(map.members.plans.is_empty());
        assert!(crate::model::shard_map::CheckedMap::new(map).is_ok());
    }

    fn replicas(&self, node: NodeId) -> usize {
        self.map().shards[1..].iter().filter(|row| row.replica_on(node).is_some()).count()
    }

    fn preferred(&self, node: NodeId) -> usize {
        self.map().shards[1..].iter().filter(|row| row.preferred_leader() == Some(node)).count()
    }
}

#[test]
fn a_bootstrapped_cluster_stays_as_it_is() {
    for (nodes, shards, replication) in
        [(1, 12, 3), (2, 12, 3), (3, 12, 3), (4, 12, 2), (5, 12, 3), (10, 12, 3), (30, 12, 5)]
    {
        let mut cluster = Cluster::new(nodes, shards, replication);
        let before = cluster.map();
        cluster.settle();
        assert!(cluster.map() == before, "{nodes} nodes");
    }
}

#[test]
fn the_number_of_replicas_follows_its_setting_and_stays_balanced() {
    let mut cluster = Cluster::new(6, 24, 3);
    for (replication, is_set, replicas) in [(5, true, 5), (3, false, 5), (3, true, 3), (1, true, 1), (3, false, 3)] {
        cluster.replication = replication;
        cluster.planner_input.lowers_replicas = is_set;
        cluster.settle();
        let map = cluster.map();
        assert!(map.shards[1..].iter().all(|row| row.replicas.len() == replicas));
        assert_eq!(map.shards[0].replicas.len(), 5);
        let held: Vec<_> = (1..=6).map(|node| cluster.replicas(NodeId(node))).collect();
        assert!(held.iter().all(|held| held.abs_diff(4 * replicas) <= 2), "{held:?}");
    }
    // The remaining replica must not be on an unreachable or draining node.
    cluster.replication = 1;
    cluster.planner_input.lowers_replicas = true;
    cluster.unreachable = [NodeId(1)].into();
    cluster.set_member_state(2, Standing::Draining);
    cluster.settle();
    assert_eq!((cluster.replicas(NodeId(1)), cluster.replicas(NodeId(2))), (0, 0));
}

#[test]
fn shards_with_more_replicas_than_at_bootstrap_are_repaired_and_keep_them() {
    for member_state in [Standing::Dead, Standing::Draining, Standing::Leaving] {
        let mut cluster = Cluster { replication: 1, ..Cluster::new(6, 12, 3) };
        cluster.unreachable.extend((member_state == Standing::Dead).then_some(NodeId(2)));
        cluster.set_member_state(2, member_state);
        cluster.settle();
        assert_eq!(cluster.replicas(NodeId(2)), 0, "{member_state:?}");
        assert!(cluster.map().shards[1..].iter().all(|row| row.replicas.len() == 3), "{member_state:?}");
    }
}

#[test]
fn a_single_node_grows_to_three_and_back() {
    let mut cluster = Cluster::new(1, 12, 3);
    let second = cluster.join(1);
    cluster.settle();
    assert_eq!((cluster.replicas(NodeId(1)), cluster.replicas(second)), (12, 0), "no only copy moves for balance");
    let third = cluster.join(1);
    cluster.settle();
    assert!(cluster.map().shards.iter().all(|row| row.replicas.len() == 3), "{:?}", cluster.map().shards);
    assert!([NodeId(1), second, third].iter().all(|node| cluster.preferred(*node) >= 3));
    cluster.set_member_state(second.0, Standing::Leaving);
    cluster.set_member_state(third.0, Standing::Leaving);
    cluster.settle();
    let map = cluster.map();
    assert_eq!(map.nodes.len(), 1);
    assert!(map.shards.iter().all(|row| row.replicas.len() == 1));
}

#[test]
fn a_joined_node_gets_its_share_and_nothing_else_moves() {
    for nodes in [3_u64, 4, 9, 30] {
        let mut cluster = Cluster::new(nodes, 64, 3);
        let new = cluster.join(1);
        let old: Vec<_> = (1..=nodes).map(|node| cluster.replicas(NodeId(node))).collect();
        cluster.settle();
        let share = 64.0 * 3.0 / (nodes + 1) as f64;
        assert!(cluster.moved as f64 <= 1.05 * share + 3.0, "{} of {share} moved", cluster.moved);
        assert!((cluster.replicas(new) as f64) > share - 2.0, "{} of {share}", cluster.replicas(new));
        assert!(cluster.preferred(new) as f64 > 64.0 / (nodes + 1) as f64 - 2.0, "{}", cluster.preferred(new));
        assert!((1..=nodes).zip(old).all(|(node, before)| cluster.replicas(NodeId(node)) <= before));
    }
}

#[test]
fn a_drained_node_holds_nothing_and_gets_its_share_back() {
    let mut cluster = Cluster::new(4, 12, 3);
    cluster.set_member_state(2, Standing::Draining);
    cluster.settle();
    assert_eq!((cluster.replicas(NodeId(2)), cluster.preferred(NodeId(2))), (0, 0));
    assert!(cluster.map().shards.iter().all(|row| row.replica_on(NodeId(2)).is_none()));
    cluster.set_member_state(2, Standing::Active);
    cluster.settle();
    assert!(cluster.replicas(NodeId(2)) >= 8, "{}", cluster.replicas(NodeId(2)));
}

#[test]
fn a_draining_node_keeps_replicas_that_have_nowhere_to_go() {
    let mut cluster = Cluster::new(3, 12, 3);
    cluster.set_member_state(2, Standing::Draining);
    cluster.settle();
    assert_eq!((cluster.replicas(NodeId(2)), cluster.preferred(NodeId(2))), (12, 0));
    cluster.set_member_state(2, Standing::Active);
    cluster.settle();
    assert_eq!(cluster.preferred(NodeId(2)), 4);
}

#[test]
fn the_meta_shard_shrinks_for_a_drain_if_it_stays_as_fault_tolerant_as_others() {
    for (nodes, replication, drained, meta) in [(5, 3, 1, 3), (5, 3, 2, 3), (6, 3, 1, 5), (6, 3, 2, 3), (5, 5, 1, 5)] {
        let mut cluster = Cluster::new(nodes, 12, replication);
        for node in 1..=drained {
            cluster.set_member_state(node, Standing::Draining);
            cluster.settle();
        }
        let map = cluster.map();
        let holds = map.shards.iter().any(|row| row.nodes().iter().any(|node| node.0 <= drained));
        assert_eq!((map.shards[0].replicas.len(), holds), (meta, replication == 5), "{drained} of {nodes}");
        (1..=drained).for_each(|node| cluster.set_member_state(node, Standing::Active));
        cluster.settle();
        assert_eq!(cluster.map().shards[0].replicas.len(), 5);
    }
}

#[test]
fn replicas_moved_by_an_operator_stay_in_place() {
    let mut cluster = Cluster::new(4, 12, 3);
    let new = cluster.join(1);
    cluster.settle();
    let map = cluster.map();
    let row = map.shards.iter().rfind(|row| row.replica_on(new).is_none()).unwrap();
    let nodes = vec![new, row.replicas[0].node, row.replicas[1].node];
    cluster.plan(&ClusterCommand::Plan { shard: row.shard, epoch: row.epoch, nodes: nodes.clone() });
    cluster.settle();
    let rows = cluster.map().shards;
    let row = rows.iter().find(|other| other.shard == row.shard).unwrap();
    assert_eq!(row.replicas.iter().map(|place| place.node).collect::<Vec<_>>(), nodes);
}

#[test]
fn a_removed_node_leaves_and_its_replicas_are_rebuilt() {
    let mut cluster = Cluster::new(3, 12, 3);
    cluster.unreachable.insert(NodeId(2));
    let new = cluster.join(1);
    cluster.set_member_state(2, Standing::Leaving);
    cluster.settle();
    assert_eq!(cluster.replicas(new), 12);
    let map = cluster.map();
    assert_eq!(map.members.standing(NodeId(2)), Standing::Removed);
    assert!(map.nodes.iter().all(|node| node.node != NodeId(2)));
    // With no other node to take over, the shards continue with two replicas.
    cluster.set_member_state(3, Standing::Leaving);
    cluster.settle();
    assert!(cluster.map().shards.iter().all(|row| row.replicas.len() == 2));
}

#[test]
fn five_replicas_shrink_to_three_where_four_nodes_are_left() {
    let mut cluster = Cluster::new(5, 3, 5);
    cluster.set_member_state(5, Standing::Leaving);
    cluster.settle();
    assert!(cluster.map().shards.iter().all(|row| row.replicas.len() == 3), "{:?}", cluster.map().shards);
}

fn zoned(nodes: u64, shards: u32, replication: u32, zones: u64) -> Cluster {
    let mut record = record(nodes, shards, replication);
    for (at, member) in record.members.iter_mut().enumerate() {
        member.zone = format!("z{}", at as u64 % zones);
    }
    Cluster::bootstrapped(&record)
}

/// Returns the number of data shards that have at least two replicas in the same zone.
fn shards_with_shared_zone(cluster: &Cluster) -> usize {
    let map = cluster.map();
    let zone = |node: NodeId| map.nodes.iter().find(|known| known.node == node).unwrap().zone.clone();
    let is_doubled = |row: &&ShardRow| {
        row.replicas.iter().map(|place| zone(place.node)).collect::<BTreeSet<_>>().len() < row.replicas.len()
    };
    map.shards[1..].iter().filter(is_doubled).count()
}

#[test]
fn a_single_replica_never_grows_to_two() {
    let mut cluster = Cluster::new(1, 12, 3);
    cluster.join(1);
    cluster.join(1);
    let map = cluster.map();
    // The third node has an id, but is not connected yet.
    let commands = next_commands(&PlannerContext {
        map: &map,
        replication: 3,
        planner_input: &cluster.planner_input,
        is_reachable: |node| node != NodeId(3),
    });
    let two =
        commands.iter().filter(|command| matches!(command, ClusterCommand::Plan { nodes, .. } if nodes.len() == 2));
    assert_eq!(two.count(), 0, "{commands:?}");
}

#[test]
fn a_new_node_keeps_zones_apart() {
    let mut cluster = zoned(3, 48, 3, 3);
    assert_eq!(shards_with_shared_zone(&cluster), 0);
    cluster.join_in("z0", 1);
    cluster.settle();
    assert_eq!(shards_with_shared_zone(&cluster), 0);
}

#[test]
fn a_dead_node_is_replaced_in_its_zone() {
    let mut cluster = zoned(9, 90, 3, 3);
    let before = shards_with_shared_zone(&cluster);
    cluster.unreachable.insert(NodeId(1));
    cluster.set_member_state(1, Standing::Dead);
    cluster.settle();
    assert_eq!(shards_with_shared_zone(&cluster), before, "before {before}");
}

#[test]
fn replicas_on_unreachable_nodes_are_dropped_first() {
    let mut cluster = Cluster::new(5, 3, 5);
    cluster.unreachable.insert(NodeId(2));
    cluster.set_member_state(5, Standing::Leaving);
    cluster.settle();
    let map = cluster.map();
    assert!(map.shards.iter().all(|row| row.replica_on(NodeId(2)).is_none()), "{:?}", map.shards);
}

#[test]
fn a_drain_of_one_of_two() {
    let mut cluster = Cluster::new(2, 4, 3);
    cluster.set_member_state(2, Standing::Draining);
    cluster.settle();
    assert!(cluster.map().shards.iter().all(|row| row.replicas.len() == 2), "{:?}", cluster.map().shards);
}

#[test]
fn stuck_plans_do_not_block_other_plans() {
    let mut cluster = Cluster::new(12, 60, 3);
    let map = cluster.map();

    // Two nodes die while up to eight shards with replicas on them are being moved.
    let mut silent = BTreeSet::new();
    let pair = [map.shards[1].replicas[0].node, map.shards[1].replicas[1].node];
    silent.extend(pair);
    for row in map.shards[1..].iter().filter(|row| row.replicas.iter().any(|place| pair.contains(&place.node))).take(8)
    {
        let free = map
            .nodes
            .iter()
            .map(|node| node.node)
            .find(|node| row.replica_on(*node).is_none() && !pair.contains(node))
            .unwrap();
        let nodes = vec![row.replicas[0].node, row.replicas[1].node, free];
        cluster.plan(&ClusterCommand::Plan { shard: row.shard, epoch: row.epoch, nodes });
    }

    let other = map.shards[0].replicas.iter().map(|place| place.node).find(|node| !pair.contains(node)).unwrap();
    cluster.set_member_state(other.0, Standing::Leaving);
    let map = cluster.map();
    let commands = next_commands(&PlannerContext {
        map: &map,
        replication: 3,
        planner_input: &cluster.planner_input,
        is_reachable: |node| !silent.contains(&node),
    });

    assert!(
        commands.iter().any(|command| matches!(command, ClusterCommand::Plan { shard: META_SHARD, .. })),
        "{commands:?}"
    );
}

#[test]
fn a_removed_node_is_replaced_before_it_goes() {
    let mut cluster = Cluster::new(4, 24, 3);
    cluster.set_member_state(2, Standing::Leaving);
    let map = cluster.map();
    let commands = next_commands(&PlannerContext {
        map: &map,
        replication: 3,
        planner_input: &cluster.planner_input,
        is_reachable: |_| true,
    });
    let two =
        commands.iter().filter(|command| matches!(command, ClusterCommand::Plan { nodes, .. } if nodes.len() == 2));
    assert_eq!(two.count(), 0, "{commands:?}");
}

#[test]
fn adding_a_node_to_each_zone_keeps_replicas_in_separate_zones() {
    let mut cluster = zoned(3, 48, 3, 3);
    for zone in 0..3 {
        cluster.join_in(&format!("z{zone}"), 1);
    }
    cluster.settle();
    let loads: Vec<_> = (1..=6).map(|node| cluster.replicas(NodeId(node))).collect();
    assert_eq!(shards_with_shared_zone(&cluster), 0, "{loads:?}");
}

#[test]
fn a_group_that_has_grown_does_not_shrink_again() {
    let mut cluster = Cluster::new(1, 2, 3);
    let nodes = vec![NodeId(1), cluster.join(1), cluster.join(1)];
    let row = cluster.map().shards[1].clone();
    cluster.plan(&ClusterCommand::Plan { shard: row.shard, epoch: row.epoch, nodes });
    // The Raft group may have three voters by now, although the map row doesn't show that yet.
    cluster.set_member_state(3, Standing::Draining);
    let map = cluster.map();
    let commands = next_commands(&PlannerContext {
        map: &map,
        replication: 3,
        planner_input: &cluster.planner_input,
        is_reachable: |_| true,
    });
    let one =
        commands.iter().filter(|command| matches!(command, ClusterCommand::Plan { nodes, .. } if nodes.len() == 1));
    assert_eq!(one.count(), 0, "{commands:?}");
}

#[test]
fn a_plan_ends_for_a_node_that_leaves_meanwhile() {
    let mut cluster = Cluster::new(5, 4, 3);
    let row = cluster.map().shards[1].clone();
    let nodes: Vec<NodeId> = row.replicas.iter().map(|place| place.node).collect();
    let free = (1..=5).map(NodeId).find(|node| !nodes.contains(node)).unwrap();
    cluster.plan(&ClusterCommand::Plan { shard: row.shard, epoch: row.epoch, nodes: vec![nodes[0], nodes[1], free] });

    // Both the old and the new replicas exist when one of the nodes that the plan keeps is lost.
    cluster.unreachable.insert(nodes[1]);
    cluster.set_member_state(nodes[1].0, Standing::Leaving);

    let map = cluster.map();
    let commands = next_commands(&PlannerContext {
        map: &map,
        replication: 3,
        planner_input: &cluster.planner_input,
        is_reachable: |node| node != nodes[1],
    });

    let names = |command: &ClusterCommand| match command {
        ClusterCommand::Plan { shard, nodes: wanted, .. } => *shard == row.shard && !wanted.contains(&nodes[1]),
        _ => false,
    };
    assert!(commands.iter().any(names), "{commands:?}");
}

#[test]
fn a_larger_cluster_moves_more_shards_at_a_time() {
    for (nodes, plans) in [(7, PLANS_MAX), (31, 30)] {
        let mut cluster = Cluster::new(nodes, 512, 3);
        cluster.set_member_state(nodes, Standing::Draining);
        for _ in 0..6 {
            let map = &cluster.map();
            let planner_input = &PlannerInput::default();
            let commands =
                next_commands(&PlannerContext { map, replication: 3, planner_input, is_reachable: |_| true });
            assert!(commands.len() <= PLANS_MAX);
            commands.iter().for_each(|command| cluster.plan(command));
        }
        assert_eq!(cluster.map().members.plans.len(), plans);
    }
}
