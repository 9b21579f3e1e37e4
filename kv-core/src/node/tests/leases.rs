//! Tests when a leader serves a read from its lease, and when it needs a ReadIndex round.

use super::*;
use crate::turn::message::RaftMessage;

/// A three-node cluster for read lease tests, along with the shard that holds key `a` and that shard's leader.
struct LeaseFixture {
    cluster: Cluster,
    shard: ShardId,
    leader: NodeId,
}

impl LeaseFixture {
    fn with(settings: &Settings) -> Self {
        let cluster = Cluster::start(3, 1, settings);
        let (shard, leader) = cluster.shard_and_leader(&key("a"));
        Self { cluster, shard, leader }
    }

    fn start() -> Self {
        let mut leased = Self::with(&with_leases());
        leased.cluster.raise_level();
        leased
    }

    fn follower(&self) -> NodeId {
        *self.cluster.nodes.keys().find(|node| **node != self.leader).unwrap()
    }

    /// Performs a linearizable read on the leader. Returns whether it was served from the lease.
    fn reads_by_lease(&mut self) -> bool {
        let leased = |cluster: &Cluster| cluster.nodes[&self.leader].status().leased_reads;
        let before = leased(&self.cluster);
        let read = self.cluster.ask(self.leader, self.shard, get("a", Consistency::Linearizable));
        self.cluster.settle();
        let is_leased = leased(&self.cluster) > before;
        assert!(!is_leased || self.cluster.hooks.replies[&read].is_ok());
        is_leased
    }

    fn delay_read_rounds(&mut self) {
        self.cluster.delay(|_, message| matches!(message, PeerMessage::LeadershipAsk { .. }));
    }
}

fn with_leases() -> Settings {
    Settings { read_lease: true, ..Settings::default() }
}

#[test]
fn a_round_gives_a_lease_of_half_an_election_timeout() {
    let mut leased = LeaseFixture::start();
    assert!(!leased.reads_by_lease());
    leased.delay_read_rounds();
    leased.cluster.run_ticks(2);
    assert!(leased.reads_by_lease(), "no peer is asked");
    assert!(leased.cluster.hooks.delayed.is_empty(), "no peer is asked");
    leased.cluster.run_ticks(2);
    assert!(leased.reads_by_lease(), "both peers are asked for a new lease");
    assert_eq!(leased.cluster.hooks.delayed.len(), 2, "both peers are asked for a new lease");
    leased.cluster.run_ticks(1);
    assert!(!leased.reads_by_lease());
}

#[test]
fn steady_reads_renew_the_lease_before_it_ends() {
    let mut leased = LeaseFixture::start();
    leased.reads_by_lease();
    for _ in 0..100 {
        leased.cluster.run_ticks(1);
        assert!(leased.reads_by_lease());
    }
    leased.cluster.assert_healthy();
}

#[test]
fn there_is_no_lease_by_default() {
    let mut leased = LeaseFixture::with(&Settings::default());
    leased.cluster.raise_level();
    assert!(!leased.reads_by_lease());
    assert!(!leased.reads_by_lease());
}

#[test]
fn a_pause_of_half_a_lease_or_a_clock_that_goes_back_ends_it() {
    let steps: [fn(Time) -> Time; 2] = [|now| now.plus_micros(130_000), |now| now.minus_micros(1_000)];
    for step in steps {
        let mut leased = LeaseFixture::start();
        leased.reads_by_lease();
        leased.cluster.now = step(leased.cluster.now);
        assert!(!leased.reads_by_lease());
        assert!(leased.reads_by_lease(), "the round has given a new one");
    }
}

#[test]
fn a_leader_transfer_waits_for_no_promise() {
    let mut leased = LeaseFixture::start();
    leased.reads_by_lease();
    let to = leased.follower();
    leased.cluster.ask(leased.leader, leased.shard, Operation::TransferLeader { to });
    leased.cluster.settle();
    assert_eq!(leased.cluster.leader(leased.shard), to);
}

#[test]
fn an_aborted_leader_transfer_leaves_the_term_without_leases() {
    let mut leased = LeaseFixture::start();
    let to = leased.follower();
    leased.cluster.hooks.ignores_timeout_now = Some(to);
    leased.cluster.ask(leased.leader, leased.shard, Operation::TransferLeader { to });
    leased.cluster.run_ticks(30);
    assert_eq!(leased.cluster.leader(leased.shard), leased.leader);
    assert!(!leased.reads_by_lease());
    assert!(!leased.reads_by_lease());
}

#[test]
fn followers_without_heartbeats_elect_nobody_until_their_promises_expire() {
    let mut leased = LeaseFixture::start();
    let shard = leased.shard;
    let leader = leased.leader;
    let ShardStatus { term, replica, .. } = leased.cluster.nodes[&leader].shard_status(shard).unwrap();
    let is_of_leader = move |message: &RaftMessage| message.from == replica;
    leased
        .cluster
        .delay(move |_, message| matches!(message, PeerMessage::Raft { message, .. } if is_of_leader(message)));
    let status = |cluster: &Cluster, node| cluster.nodes[&node].shard_status(shard).unwrap();
    while status(&leased.cluster, leader).role == Role::Leader {
        leased.reads_by_lease();
        leased.cluster.run_ticks(1);
    }
    // The last ReadIndex round started less than half a lease ago, and the followers' promise not to vote lasts one and
    // a half leases.
    leased.cluster.run_ticks(3);
    assert!(leased.cluster.nodes.keys().all(|node| status(&leased.cluster, *node).term == term));
    leased.cluster.run_ticks(40);
    assert_ne!(leased.cluster.leader(shard), leader);
}

#[test]
fn preferred_leaders_lead_as_soon_as_the_promise_of_their_start_is_over() {
    // Starting the cluster takes 40 ticks here, and the promise not to vote after startup lasts 33.
    let cluster = Cluster::start(3, 4, &Settings { election_ticks: 44, ..with_leases() });
    // Use the initial map, because the planner may since have chosen other preferred leaders.
    for row in record(3, 4, 3).layout().shards {
        assert_eq!(Some(cluster.leader(row.shard)), row.preferred_leader());
    }
}
