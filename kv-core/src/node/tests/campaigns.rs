//! Tests that followers who lose their leader agree on one candidate without waiting for an election timeout.

use super::*;

fn role(cluster: &Cluster, node: NodeId, shard: ShardId) -> Role {
    cluster.nodes[&node].shard_status(shard).unwrap().role
}

/// Tests an election in which one candidate is on a slow node. Only three of five replicas detect the loss of the
/// leader, so the winner needs all three votes. One of the three has a shorter log, and the other two compete. `slow`
/// and `rival` are the indexes of those two in the list of followers.
fn elect_with_a_slow_candidate(slow: usize, rival: usize) {
    let mut cluster = Cluster::bootstrap(None, 5, 1, 5, &Settings::default());
    let (shard, leader) = cluster.shard_and_leader(&key("a"));
    let followers: Vec<NodeId> = cluster.nodes.keys().copied().filter(|node| *node != leader).collect();
    let slow = followers[slow];
    let rival = followers[rival];
    let behind = followers[2];

    cluster.hooks.broken_link = Some([leader, behind]);
    cluster.ask(leader, shard, put(write("a", "1"), Durability::Sync));
    cluster.settle();
    cluster.nodes.get_mut(&slow).unwrap().environment.pressure.set_slow(true);

    // The other candidate's log is shorter, so the slow replica campaigns too. The fourth follower still considers the
    // leader alive and ignores the requests.
    let loss = Input::Contact { peer: leader, level: None };
    cluster.hooks.isolated = Some(leader);
    cluster.delay(move |to, _| to == rival);
    cluster.push_input(slow, loss.clone());
    cluster.push_input(behind, loss.clone());
    cluster.settle();
    assert_eq!(role(&cluster, slow, shard), Role::PreCandidate);

    // The rival campaigns before receiving anything from the others, so its vote request crosses the slow replica's.
    cluster.push_input(rival, loss);
    cluster.end_delay();
    cluster.settle();

    let roles = [slow, rival].map(|node| role(&cluster, node, shard));
    assert!(roles.contains(&Role::Leader), "slow node {slow} and node {rival} are {roles:?}");
}

#[test]
fn a_slow_replica_that_campaigns_does_not_yield_to_one_that_yields_to_it() {
    // The two could only yield to each other if the slow replica has the higher hash, which is the case in one of these
    // two runs.
    elect_with_a_slow_candidate(0, 1);
    elect_with_a_slow_candidate(1, 0);
}
