//! Tests that a transaction coordinator finds the leader of a shard of which it has no replica.

use super::*;
use crate::model::command::{Mutation, Transacted, Transaction};

/// Runs a transaction that writes `keys`, coordinated by the leader of the `primary` shard. Returns whether it
/// committed.
fn commits(cluster: &mut Cluster, primary: ShardId, coordinator: NodeId, keys: &[Key]) -> bool {
    let set = |key: &Key| Mutation {
        key: key.clone(),
        put: Some((Value::new("v").unwrap(), crate::model::command::Lifetime::Forever)),
    };
    let transaction = Transaction { mutations: keys.iter().map(set).collect(), ..Transaction::default() };
    let id = cluster.ask(coordinator, primary, Operation::Transact(Box::new(transaction)));
    while !cluster.hooks.replies.contains_key(&id) {
        cluster.run_ticks(1);
    }
    matches!(&cluster.hooks.replies[&id], Ok(Answer::Transacted(done)) if matches!(**done, Transacted::Committed { .. }))
}

#[test]
#[ignore = "slow"]
fn steps_get_past_any_two_dead_nodes_of_five_whichever_led_last() {
    for (led, dead) in (0..5).flat_map(|led| (0..5).map(move |other| (led, [led, other]))) {
        let mut cluster = Cluster::bootstrap(None, 6, 6, 5, &Settings::default());
        cluster.raise_level();
        let keys: Vec<Key> = (0..40).map(|number| key(&format!("k{number}"))).collect();
        let row =
            |key: &Key| cluster.nodes[&NodeId(1)].environment.map.row(cluster.shard_and_leader(key).0).unwrap().clone();
        let mut pairs = keys.iter().flat_map(|primary| keys.iter().map(move |other| [primary.clone(), other.clone()]));
        let keys = pairs
            .find(|[primary, other]| row(other).replica_on(cluster.shard_and_leader(primary).1).is_none())
            .unwrap();
        let (primary, coordinator) = cluster.shard_and_leader(&keys[0]);
        let (shard, leader) = cluster.shard_and_leader(&keys[1]);
        let row = row(&keys[1]);
        cluster.answer(leader, shard, Operation::TransferLeader { to: row.replicas[led].node }).unwrap();
        assert!(commits(&mut cluster, primary, coordinator, &keys));

        let nodes = dead.map(|place| row.replicas[place].node);
        cluster.delay(move |to, _| nodes.contains(&to));
        cluster.run_ticks(100);
        assert!((0..3).any(|_| commits(&mut cluster, primary, coordinator, &keys)), "places {dead:?} are dead");
    }
}

#[test]
fn steps_are_relayed_to_a_leader_that_is_partitioned_from_the_coordinator() {
    let mut cluster = Cluster::start(3, 12, &Settings::default());
    cluster.raise_level();
    let led_by =
        |node| (0..200).map(|number| key(&format!("k{number}"))).find(|key| cluster.shard_and_leader(key).1 == node);
    let (one, other) = (NodeId(1), NodeId(2));
    let keys = [led_by(one).unwrap(), led_by(other).unwrap()];
    let (primary, coordinator) = cluster.shard_and_leader(&keys[0]);
    cluster.hooks.broken_link = Some([one, other]);
    for (node, peer) in [(one, other), (other, one)] {
        cluster.push_input(node, Input::Contact { peer, level: None });
    }
    cluster.run_ticks(100);
    assert_eq!(
        (cluster.shard_and_leader(&keys[0]), cluster.shard_and_leader(&keys[1]).1),
        ((primary, coordinator), other)
    );
    assert!((0..3).all(|_| commits(&mut cluster, primary, coordinator, &keys)));
}
