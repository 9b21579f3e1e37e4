//! Tests nodes that are shutting down: which nodes they transfer leadership to, and when they stop trying.

use super::*;

fn stop(cluster: &mut Cluster, nodes: &[NodeId]) {
    for node in nodes {
        cluster.inputs.get_mut(node).unwrap().push(Input::PrepareToStop);
    }
    cluster.settle();
}

fn terms(cluster: &Cluster, shard: ShardId) -> Vec<Term> {
    cluster.nodes.values().map(|node| node.shard_status(shard).unwrap().term).collect()
}

#[test]
fn if_all_nodes_stop_none_campaigns_and_each_gives_up_after_trying_all_others() {
    let settings = Settings::default();
    let mut cluster = Cluster::start(3, 4, &settings);
    let before: Vec<_> = (0..=4).map(|shard| terms(&cluster, ShardId(shard))).collect();
    let nodes: Vec<NodeId> = cluster.nodes.keys().copied().collect();
    stop(&mut cluster, &nodes);
    cluster.run_ticks(2);
    assert!(cluster.nodes.values().any(|node| !node.is_idle()), "it is tried");
    cluster.run_ticks(2 * (settings.election_ticks + 2));
    assert!(cluster.nodes.values().all(Node::is_idle));
    // No election starts later either.
    cluster.run_ticks(10 * settings.election_ticks);
    let after: Vec<_> = (0..=4).map(|shard| terms(&cluster, ShardId(shard))).collect();
    assert_eq!(before, after);
}

#[test]
fn a_stopping_leader_transfers_to_the_node_that_keeps_running() {
    for stays in 0..2 {
        let settings = Settings::default();
        let mut cluster = Cluster::start(3, 1, &settings);
        let shard = ShardId(1);
        let leader = cluster.leader(shard);
        let others: Vec<NodeId> = cluster.nodes.keys().copied().filter(|node| *node != leader).collect();
        stop(&mut cluster, &[others[1 - stays]]);
        // The leader is asked to shut down while writes are in flight.
        let writes: Vec<_> = (0..20)
            .map(|number| cluster.ask(leader, shard, put(write(&format!("k{number}"), "v"), Durability::Async)))
            .collect();
        stop(&mut cluster, &[leader]);
        cluster.run_ticks(2 * (settings.election_ticks + 2));
        assert_eq!(cluster.leader(shard), others[stays]);
        assert!(cluster.nodes.values().all(|node| node.id() == others[stays] || node.is_idle()));
        assert!(writes.iter().all(|id| cluster.hooks.replies[id].is_ok()));
        let kept = get("k19", Consistency::Linearizable);
        assert_eq!(value_of(&cluster.answer(others[stays], shard, kept)).as_deref(), Some("v"));
    }
}

#[test]
fn a_follower_that_stops_does_not_campaign_when_its_leader_is_gone() {
    let mut cluster = Cluster::start(3, 1, &Settings::default());
    let shard = ShardId(1);
    let leader = cluster.leader(shard);
    let stopping = *cluster.nodes.keys().find(|node| **node != leader).unwrap();
    stop(&mut cluster, &[stopping]);
    cluster.hooks.isolated = Some(leader);
    cluster.run_ticks(60);
    let other = *cluster.nodes.keys().find(|node| ![leader, stopping].contains(*node)).unwrap();
    let status = cluster.nodes[&other].shard_status(shard).unwrap();
    assert_eq!(status.role, Role::Leader, "the one that stays is elected, with the vote of the one that stops");
}

fn decline_leadership(cluster: &mut Cluster, nodes: &[NodeId], declines: bool) {
    for node in nodes {
        cluster.inputs.get_mut(node).unwrap().push(Input::DeclineLeadership(declines));
    }
    cluster.settle();
}

#[test]
fn a_node_that_declines_leadership_transfers_it_and_later_regains_it() {
    let settings = Settings { hand_over_ticks: 20, hand_over_pause_ticks: 40, ..Settings::default() };
    let mut cluster = Cluster::start(3, 1, &settings);
    let shard = ShardId(1);
    cluster.run_ticks(100);
    let preferred = cluster.leader(shard);
    decline_leadership(&mut cluster, &[preferred], true);
    for _ in 0..100 {
        cluster.run_ticks(2);
        assert_ne!(cluster.leader(shard), preferred);
    }
    decline_leadership(&mut cluster, &[preferred], false);
    cluster.run_ticks(100);
    assert_eq!(cluster.leader(shard), preferred);
}

#[test]
fn if_all_decline_leadership_shards_keep_serving_and_move_to_the_first_to_accept() {
    let mut cluster = Cluster::start(3, 1, &Settings::default());
    let shard = ShardId(1);
    let leader = cluster.leader(shard);
    let nodes = Vec::from_iter(cluster.nodes.keys().copied());
    decline_leadership(&mut cluster, &nodes, true);
    cluster.run_ticks(50);
    assert!(cluster.answer(leader, shard, put(write("k", "v"), Durability::Sync)).is_ok());
    // With this cluster's seeds, nodes 2 and 3 get the same election timeouts, and would split every vote below if both
    // campaigned.
    let back = NodeId(2);
    assert_ne!(leader, back);
    decline_leadership(&mut cluster, &[back], false);
    cluster.run_ticks(250);
    assert_eq!(cluster.leader(shard), back);
    // If that node fails, the others still elect a leader.
    cluster.hooks.isolated = Some(back);
    cluster.run_ticks(150);
    let leads = |node: &NodeId| cluster.nodes[node].shard_status(shard).unwrap().role == Role::Leader;
    assert!(nodes.iter().filter(|node| **node != back).any(leads));
}

#[test]
fn a_sole_voter_records_the_shard_time_before_it_stops() {
    let mut cluster = Cluster::start(1, 1, &Settings::default());
    cluster.raise_level();
    let (shard, node) = cluster.shard_and_leader(&key("a"));
    let action = Action::PutWithTtl(Value::default(), crate::model::types::Ttl::from_millis(3_600_000).unwrap());
    cluster.answer(node, shard, put(Write { action, ..write("a", "") }, Durability::Sync)).unwrap();
    let recorded_time = |cluster: &Cluster| cluster.nodes[&node].replicas.get(shard).unwrap().state().unwrap().time().0;
    let before = recorded_time(&cluster);
    cluster.run_ticks(400);
    assert_eq!(recorded_time(&cluster), before, "a key with an hour left needs a note only once a minute");
    stop(&mut cluster, &[node]);
    while !cluster.nodes[&node].is_idle() {
        cluster.run_ticks(1);
    }
    assert!(recorded_time(&cluster) >= before + 20_000_000);
}
