//! Tests that the cluster state round-trips through its records, and that delayed or invalid commands don't corrupt it.

mod chosen;

use super::*;
use crate::model::command::JoiningNode;
use crate::{
    membership::bootstrap::tests::record,
    model::{
        command::ClusterOutcome,
        types::{Epoch, Incarnation, META_SHARD},
    },
};

#[test]
fn the_cluster_state_round_trips_through_its_records() {
    let map = record(3, 2, 3).layout();
    let mut state = ClusterState::default();
    let mut changes = Vec::new();
    let mut nodes: BTreeMap<_, _> =
        state.bootstrap(&map, &BTreeMap::new(), &mut changes).into_iter().map(|node| (node.node, node)).collect();

    let newcomer = JoiningNode {
        incarnation: Incarnation(77),
        peer_address: "d:1".into(),
        client_address: "d:2".into(),
        zone: String::new(),
        weight: 1,
        host: None,
    };
    let place = |replica, node| ReplicaPlace { replica: ReplicaId(replica), node: NodeId(node) };
    let [one, two] = [1, 2].map(|node| place(map.shards[1].replica_on(NodeId(node)).unwrap().0, node));

    for command in [
        ClusterCommand::Join(newcomer),
        ClusterCommand::Plan { shard: ShardId(1), epoch: Epoch(1), nodes: [1, 2, 4].map(NodeId).to_vec() },
        ClusterCommand::ReportReplicas {
            shard: ShardId(1),
            index: LogIndex(300),
            plan: MapVersion(300),
            voters: vec![one, two],
            others: vec![place(10, 4)],
        },
        ClusterCommand::SetMemberState { node: NodeId(3), member_state: Standing::Draining },
    ] {
        let (_, new) = state.apply(&command, Level::MEMBERS, MapVersion(300), &nodes, &mut changes);
        nodes.extend(new.map(|node| (node.node, node)));
    }
    assert!(!state.removed.is_empty(), "{state:?}");
    assert!(!state.member_states.is_empty(), "{state:?}");

    let records: BTreeMap<_, _> = changes.into_iter().collect();
    let mut read = ClusterState::default();
    for (key, record) in records {
        record.into_iter().for_each(|record| read.restore(&key, record.into()).unwrap());
    }
    assert_eq!(read, state);
}

fn plan_of(user_store: &testing::TestCluster, shard: u64) -> Option<Plan> {
    user_store.map().members.plans.get(&ShardId(shard)).cloned()
}

#[test]
fn a_late_replica_report_does_not_complete_a_newer_plan() {
    let mut user_store = testing::TestCluster::new(&record(5, 1, 3).layout());
    let row = user_store.map().shards[1].clone();
    let nodes: Vec<NodeId> = row.replicas.iter().map(|place| place.node).collect();
    let free = (1..=5).map(NodeId).find(|node| !nodes.contains(node)).unwrap();
    let plan = |nodes: Vec<NodeId>| ClusterCommand::Plan { shard: row.shard, epoch: row.epoch, nodes };

    // The leader sends this report at the end of an earlier plan, and repeats it until it sees that the report was
    // applied.
    let reported = ClusterCommand::ReportReplicas {
        shard: row.shard,
        index: LogIndex(50),
        plan: MapVersion(0),
        voters: row.replicas.clone(),
        others: Vec::new(),
    };

    assert_eq!(user_store.apply(&reported), ClusterOutcome::Done);
    assert_eq!(user_store.apply(&plan(vec![nodes[0], nodes[1], free])), ClusterOutcome::Done);
    let new = plan_of(&user_store, row.shard.0).unwrap().replicas[2];
    assert_eq!(user_store.apply(&plan(nodes)), ClusterOutcome::Done);
    assert_eq!(user_store.apply(&reported), ClusterOutcome::Done);

    let removed = user_store.map().members.removed;
    assert!(plan_of(&user_store, row.shard.0).is_some(), "{new:?} is deleted: {removed:?}");
    assert!(removed.is_empty(), "{new:?} is deleted: {removed:?}");
}

#[test]
fn an_invalid_replica_report_does_not_corrupt_the_map() {
    let mut user_store = testing::TestCluster::new(&record(5, 2, 3).layout());
    let row = user_store.map().shards[1].clone();
    let free = (1..=5).map(NodeId).find(|node| row.replica_on(*node).is_none()).unwrap();
    let nodes = vec![row.replicas[0].node, row.replicas[1].node, free];
    user_store.apply(&ClusterCommand::Plan { shard: row.shard, epoch: row.epoch, nodes });
    let voters = vec![ReplicaPlace { replica: ReplicaId(9_999), node: NodeId(77) }];
    let _ = user_store.apply(&ClusterCommand::ReportReplicas {
        shard: row.shard,
        index: LogIndex(u64::MAX),
        plan: MapVersion(3),
        voters,
        others: Vec::new(),
    });
    let removed = user_store.map().members.removed;
    assert!(removed.is_empty(), "all replicas are deleted: {removed:?}");
    assert!(crate::model::shard_map::CheckedMap::new(user_store.map()).is_ok());
}

#[test]
fn a_node_that_was_kept_is_not_removed() {
    let mut user_store = testing::TestCluster::new(&record(3, 1, 2).layout());
    let newcomer = JoiningNode {
        incarnation: Incarnation(77),
        peer_address: "d:1".into(),
        client_address: "d:2".into(),
        zone: String::new(),
        weight: 1,
        host: None,
    };
    let ClusterOutcome::Joined(node) = user_store.apply(&ClusterCommand::Join(newcomer)) else { panic!() };
    // The leader had already proposed `Removed` when the operator cancelled the removal.
    for member_state in [Standing::Leaving, Standing::Active, Standing::Removed] {
        user_store.apply(&ClusterCommand::SetMemberState { node, member_state });
    }
    assert_ne!(user_store.map().members.standing(node), Standing::Removed);
}

#[test]
fn a_split_is_planned_once_and_gives_the_upper_half_away() {
    let mut user_store = testing::TestCluster::new(&record(3, 2, 3).layout());
    let row = user_store.map().shards[1].clone();
    let shard = row.shard;
    let epoch = row.epoch;
    let arc = row.arc.unwrap();
    let refused = |reported, reason| assert_eq!(reported, ClusterOutcome::NotChanged(reason));
    let split_command = ClusterCommand::Split { shard, epoch };
    assert_eq!(user_store.apply(&split_command), ClusterOutcome::Done);
    refused(user_store.apply(&split_command), NoChangeReason::InProgress);
    for node in [NodeId(1), NodeId(2)] {
        user_store.apply(&ClusterCommand::SplitReady { shard, node });
    }
    let nodes = vec![NodeId(1)];
    refused(user_store.apply(&ClusterCommand::Plan { shard, epoch, nodes }), NoChangeReason::InProgress);
    refused(
        user_store.apply(&ClusterCommand::Split { shard: META_SHARD, epoch: Epoch(1) }),
        NoChangeReason::Indivisible,
    );

    let split = user_store.map().members.splits[&shard].clone();
    let known: BTreeSet<_> = user_store.map().shards.iter().flat_map(|row| row.replicas.clone()).collect();
    assert!(split.replicas.iter().all(|place| known.iter().all(|other| other.replica != place.replica)));
    assert_eq!(user_store.map().shards.len(), 3, "the new shard has no row until the arc is cut");
    // Each step may be reported twice, and the last one may be reported too early.
    let divide = ClusterCommand::Divide { shard, child: split.child };
    let settle = ClusterCommand::Settle { shard, child: split.child };
    for command in [&settle, &divide, &divide] {
        assert_eq!(user_store.apply(command), ClusterOutcome::Done);
        assert!(user_store.map().members.splits.contains_key(&shard));
    }
    let map = user_store.map();
    let arc_of = |shard| map.shards.iter().find(|row| row.shard == shard).unwrap().arc.unwrap();
    assert_eq!((arc_of(shard).first, arc_of(split.child).last), (arc.first, arc.last));
    assert_eq!(arc_of(shard).last.0 + 1, arc_of(split.child).first.0);
    assert_eq!(user_store.apply(&settle), ClusterOutcome::Done);
    assert_eq!(user_store.map().members, Members { splits: BTreeMap::new(), ..map.members });
    refused(user_store.apply(&split_command), NoChangeReason::Outdated);
}

#[test]
fn a_plan_aborts_an_unprepared_split_and_its_ids_are_not_reused() {
    let mut user_store = testing::TestCluster::new(&record(3, 2, 3).layout());
    let shard = ShardId(1);
    let other = ShardId(2);
    let epoch = Epoch(1);
    user_store.apply(&ClusterCommand::Split { shard, epoch });
    user_store.apply(&ClusterCommand::SplitReady { shard, node: NodeId(1) });
    let split = user_store.map().members.splits[&shard].clone();
    assert_eq!(user_store.apply(&ClusterCommand::Plan { shard, epoch, nodes: vec![NodeId(1)] }), ClusterOutcome::Done);
    let members = user_store.map().members;
    assert!(members.splits.is_empty());
    assert_eq!(members.removed, split.replicas.iter().map(|place| (place.replica, place.node)).collect());
    user_store.apply(&ClusterCommand::Split { shard: other, epoch });
    assert!(user_store.map().members.splits[&other].child > split.child);
}

#[test]
fn a_cancelled_operation_withdraws_its_plans_from_level_3_on() {
    for (level, member_state, kept) in [
        (Level::PLAN_WITHDRAWAL, Standing::Leaving, true),
        (Level::PLAN_WITHDRAWAL, Standing::Draining, true),
        (Level::MEMBERS, Standing::Leaving, false),
    ] {
        let mut user_store = testing::TestCluster::new(&record(3, 2, 3).layout());
        user_store.level = level;
        let node = NodeId(2);

        user_store.apply(&ClusterCommand::SetMemberState { node, member_state });
        for (shard, nodes) in [(1, [1, 3]), (2, [1, 2])] {
            let nodes = nodes.map(NodeId).to_vec();
            user_store.apply(&ClusterCommand::Plan { shard: ShardId(shard), epoch: Epoch(1), nodes });
        }

        user_store.apply(&ClusterCommand::SetMemberState { node, member_state: Standing::Active });
        user_store.complete_plans();

        let rows = user_store.map().shards;
        assert_eq!(rows[1].replica_on(node).is_some(), kept, "{level:?} {member_state:?}");
        assert_eq!(rows[2].nodes(), [1, 2].map(NodeId), "a plan that keeps the node goes on");
    }
}
