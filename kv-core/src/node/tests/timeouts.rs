//! Followers that reach their election timeouts while their nodes still trust the leader, and so do not hurry.

use super::*;
use crate::points::{self, Point};

const SHARD: ShardId = ShardId(1);

fn status(cluster: &Cluster, node: NodeId) -> ShardStatus {
    cluster.nodes[&node].shard_status(SHARD).unwrap()
}

/// Gives a follower ticks until it asks for pre-votes. Its node keeps hearing from its peers, though not of any shard.
fn time_out(cluster: &mut Cluster, follower: NodeId) {
    let settings = Settings::default();
    let have = cluster.nodes[&follower].map().version;
    let peers: Vec<NodeId> = cluster.nodes.keys().copied().filter(|node| *node != follower).collect();
    for _ in 0..2 * settings.election_ticks {
        cluster.now = cluster.now.plus_micros(settings.tick_micros);
        for peer in &peers {
            cluster.give(follower, Input::Peer { from: *peer, message: PeerMessage::MapAsk { have } });
        }
        cluster.give(follower, Input::Tick);
        cluster.settle();
        if status(cluster, follower).role == Role::PreCandidate {
            return;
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

    // Neither hears the other before it has sent its own request.
    let _before = points::take();
    cluster.hooks.silent = Some(leader);
    cluster.delay(|_, _| true);
    for follower in &followers {
        time_out(&mut cluster, *follower);
    }
    assert_eq!(points::take().of(Point::LeaderLost), 0, "a follower hurries");

    // No tick follows, so a split vote would stay without a winner.
    cluster.end_delay();
    cluster.settle();
    let roles: Vec<Role> = followers.iter().map(|node| status(&cluster, *node).role).collect();
    assert!(roles.contains(&Role::Leader), "{roles:?}");
    for follower in followers {
        assert_eq!(status(&cluster, follower).term, term.next());
    }
}
