//! Tests followers that campaign because their election timeout expired, while their nodes still consider the leader
//! alive or are slow.

use super::*;
use crate::points::{self, Point};

const SHARD: ShardId = ShardId(1);

fn status(cluster: &Cluster, node: NodeId) -> ShardStatus {
    cluster.nodes[&node].shard_status(SHARD).unwrap()
}

/// Ticks only the given follower. Its node keeps receiving messages from its peers, but no Raft messages.
fn tick(cluster: &mut Cluster, follower: NodeId) {
    let have = cluster.nodes[&follower].map().version;
    let peers: Vec<NodeId> = cluster.nodes.keys().copied().filter(|node| *node != follower).collect();
    cluster.now = cluster.now.plus_micros(Settings::default().tick_micros);
    for peer in peers {
        cluster.push_input(follower, Input::Peer { from: peer, message: PeerMessage::MapAsk { have } });
    }
    let is_slow = cluster.nodes[&follower].environment.pressure.is_slow();
    cluster.push_input(follower, Input::Tick);
    cluster.settle();
    // No peer reports the node as slow, so every round of pings clears the flag that the test has set.
    cluster.nodes.get_mut(&follower).unwrap().environment.pressure.set_slow(is_slow);
}

/// Ticks a follower until it requests pre-votes, and returns the number of ticks that took.
fn time_out(cluster: &mut Cluster, follower: NodeId) -> u64 {
    for ticks in 1..=4 * Settings::default().election_ticks {
        tick(cluster, follower);
        if status(cluster, follower).role == Role::PreCandidate {
            return ticks;
        }
    }
    panic!("node {follower} never times out");
}

#[test]
fn two_followers_that_time_out_together_produce_one_candidate() {
    let mut cluster = Cluster::start(3, 1, &Settings::default());
    let leader = cluster.leader(SHARD);
    let term = status(&cluster, leader).term;
    let followers: Vec<NodeId> = cluster.nodes.keys().copied().filter(|node| *node != leader).collect();

    // Neither follower receives the other's request before sending its own.
    let _before = points::take();
    cluster.hooks.isolated = Some(leader);
    cluster.delay(|_, _| true);
    for follower in &followers {
        time_out(&mut cluster, *follower);
    }
    assert_eq!(points::take().of(Point::LeaderLost), 0, "a follower hurries");

    // No more ticks follow, so a split vote would leave the shard without a leader.
    cluster.end_delay();
    cluster.settle();
    let roles: Vec<Role> = followers.iter().map(|node| status(&cluster, *node).role).collect();
    assert!(roles.contains(&Role::Leader), "{roles:?}");
    for follower in followers {
        assert_eq!(status(&cluster, follower).term, term.next());
    }
}

/// Starts a three-node cluster whose leader is isolated, and in which all other messages are delayed. The follower at
/// index `position` is marked as slow. Returns the cluster and its nodes in the order leader, slow follower, other
/// follower.
fn start_with_a_slow_follower(position: usize) -> (Cluster, [NodeId; 3]) {
    let mut cluster = Cluster::start(3, 1, &Settings::default());
    let leader = cluster.leader(SHARD);
    let followers: Vec<NodeId> = cluster.nodes.keys().copied().filter(|node| *node != leader).collect();
    let slow = followers[position];

    cluster.nodes.get_mut(&slow).unwrap().environment.pressure.set_slow(true);
    cluster.hooks.isolated = Some(leader);
    cluster.delay(|_, _| true);
    (cluster, [leader, slow, followers[1 - position]])
}

fn elect_after_the_timeout_of_a_slow_follower(position: usize) {
    // Identical clusters generate identical timeouts, so a trial run shows when the slow follower will time out.
    let (mut rehearsal, [_, slow, _]) = start_with_a_slow_follower(position);
    let timeout_ticks = time_out(&mut rehearsal, slow);

    // The slow follower loses its leader just before that. It defers to the others until its timeout makes it campaign.
    let (mut cluster, [leader, slow, rival]) = start_with_a_slow_follower(position);
    let loss = Input::Contact { peer: leader, level: None };
    for _ in 1..timeout_ticks {
        tick(&mut cluster, slow);
    }
    cluster.push_input(slow, loss.clone());
    cluster.settle();
    assert_eq!(status(&cluster, slow).role, Role::Follower);
    tick(&mut cluster, slow);
    assert_eq!(status(&cluster, slow).role, Role::PreCandidate);

    // The two requests cross. No more ticks follow, so no leader is elected if each replica yields to the other.
    cluster.push_input(rival, loss);
    cluster.settle();
    assert_eq!(status(&cluster, rival).role, Role::PreCandidate);
    cluster.end_delay();
    cluster.settle();

    let roles = [slow, rival].map(|node| status(&cluster, node).role);
    assert!(roles.contains(&Role::Leader), "slow node {slow} and node {rival} are {roles:?}");
}

#[test]
fn a_slow_follower_that_has_timed_out_is_ranked_like_any_other() {
    // The two could only yield to each other if the slow replica has the higher hash, which is the case in one of these
    // two runs.
    elect_after_the_timeout_of_a_slow_follower(0);
    elect_after_the_timeout_of_a_slow_follower(1);
}
