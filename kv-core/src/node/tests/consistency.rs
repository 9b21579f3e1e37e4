//! Tests how a replica reacts to other replicas' checkpoint digests, and how it responds to requests that are waiting
//! on its own state.
//!
//! These tests use fake digest reports. The simulator covers real ones, along with the faults that can occur in
//! between.

use super::*;
use crate::{
    model::error::Outcome,
    turn::message::{MarkDigest, MarkReport, PeerMessage, REPORTED_MARKS_MAX},
};

const OTHER: Digest = Digest(77);

/// Starts a three-node cluster whose first shard has a confirmed checkpoint. Returns the cluster, the shard and its
/// leader.
fn cluster_with_checkpoint() -> (Cluster, ShardId, NodeId) {
    let settings = Settings { checkpoint_ticks: 10, ..Settings::default() };
    let mut cluster = Cluster::start(3, 1, &settings);
    let (shard, leader) = cluster.shard_and_leader(&key("a"));
    cluster.answer(leader, shard, put(write("a", "1"), Durability::Sync)).unwrap();
    cluster.run_ticks(30);
    for node in cluster.nodes.values() {
        let status = node.shard_status(shard).unwrap();
        assert!(status.confirmed.is_some(), "{status:?}");
        assert_eq!(status.confirmed, status.checkpoint, "{status:?}");
    }
    (cluster, shard, leader)
}

/// Delivers a fake report to the node `to`, claiming that the node `from` has the given checkpoints. The receiver
/// treats the report as if `from` had restarted, and treats its next real report as another restart.
fn report_checkpoints(cluster: &mut Cluster, to: NodeId, from: NodeId, shard: ShardId, checkpoints: Vec<MarkDigest>) {
    deliver_report(cluster, to, from, shard, MarkReport { checkpoints, ..MarkReport::default() });
}

fn deliver_report(cluster: &mut Cluster, to: NodeId, from: NodeId, shard: ShardId, report: MarkReport) {
    cluster.hooks.injected_reports += 1;
    let report = MarkReport { number: (1 << 60) + cluster.hooks.injected_reports, ..report };
    let input = Input::Peer { from, message: PeerMessage::Marks { shard, report } };
    cluster.push_input(to, input);
}

fn others(leader: NodeId) -> [NodeId; 2] {
    let mut others = (1..=3).map(NodeId).filter(|node| *node != leader);
    [others.next().unwrap(), others.next().unwrap()]
}

fn outcome(cluster: &Cluster, id: RequestId) -> (ErrorKind, Outcome) {
    let error = cluster.hooks.replies.get(&id).expect("answered").as_ref().unwrap_err();
    (error.kind(), error.outcome())
}

#[test]
fn pending_requests_are_answered_when_the_state_is_lost() {
    let (mut cluster, shard, leader) = cluster_with_checkpoint();
    // Advance the state past the newest checkpoint mark.
    cluster.ask(leader, shard, put(write("a", "1b"), Durability::Sync));
    cluster.settle();

    // Drop the leader's messages from here on, so that its proposals stay uncommitted.
    cluster.hooks.isolated = Some(leader);
    cluster.answer(leader, shard, put(write("b", "1"), Durability::Async)).unwrap();
    let proposed = cluster.ask(leader, shard, put(write("a", "2"), Durability::Sync));
    let read = cluster.ask(leader, shard, get("a", Consistency::Linearizable));
    let status = cluster.nodes[&leader].shard_status(shard).unwrap();
    let token = Token { shard, term: status.term, index: status.last_index };
    let durable = cluster.ask(leader, shard, Operation::WaitDurable { token });
    cluster.settle();
    assert!([proposed, read, durable].iter().all(|id| !cluster.hooks.replies.contains_key(id)), "they wait");

    let late = cluster.ask(leader, shard, put(write("a", "3"), Durability::Sync));
    let digest = MarkDigest { index: status.last_index.next(), digest: Digest(1) };
    let [one, two] = others(leader);
    report_checkpoints(&mut cluster, leader, one, shard, vec![digest]);
    report_checkpoints(&mut cluster, leader, two, shard, vec![digest]);
    cluster.settle();
    assert!(
        !cluster.hooks.replies.contains_key(&late),
        "what others hold where it holds nothing is nothing against it"
    );

    // Both followers report a digest that contradicts one of the leader's checkpoints.
    let index = diverging_checkpoint(&mut cluster, leader, shard);
    let queued = cluster.ask(leader, shard, put(write("a", "4"), Durability::Sync));
    report_checkpoints(&mut cluster, leader, one, shard, vec![MarkDigest { index, digest: OTHER }]);
    report_checkpoints(&mut cluster, leader, two, shard, vec![MarkDigest { index, digest: OTHER }]);
    cluster.settle();
    assert!(!cluster.nodes[&leader].shard_status(shard).unwrap().live, "its state is thrown away");
    assert_eq!(outcome(&cluster, queued), (ErrorKind::NoQuorum, Outcome::NotApplied));
    assert_eq!(outcome(&cluster, read), (ErrorKind::NoQuorum, Outcome::NotApplied));
    for id in [proposed, late, durable] {
        assert_eq!(outcome(&cluster, id), (ErrorKind::NoQuorum, Outcome::Unknown));
    }

    let refused = cluster.ask(leader, shard, get("a", Consistency::Bounded { age_micros_max: 1_000_000 }));
    cluster.settle();
    assert_eq!(outcome(&cluster, refused), (ErrorKind::NoQuorum, Outcome::NotApplied), "it would wait in vain");
    let waiting = cluster.nodes[&leader].shard_status(shard).unwrap().waiting;
    assert!(waiting >= 3, "the records of uncommitted writes stay: {waiting}");
}

/// Gives a replica a fake checkpoint that no other replica has confirmed. Returns the checkpoint's log index, which is
/// the replica's applied index.
fn diverging_checkpoint(cluster: &mut Cluster, node: NodeId, shard: ShardId) -> LogIndex {
    let replica = cluster.nodes[&node].shard_status(shard).unwrap().replica;
    let index = cluster.nodes[&node].shard_status(shard).unwrap().applied;
    let header = StateHeader { index, term: Term(1), ..StateHeader::default() };
    let footer = Footer { header, digest: Digest(5) };
    let event = CheckpointEvent::Durable { shard, replica, data_bytes: 0, footer };
    cluster.push_input(node, Input::Checkpoint(Box::new(event)));
    index
}

#[test]
fn a_dispute_between_two_replicas_stops_the_third_until_a_quorum_agrees() {
    let (mut cluster, shard, leader) = cluster_with_checkpoint();
    let [one, two] = others(leader);
    let applied = cluster.nodes[&leader].shard_status(shard).unwrap().applied;
    let index = LogIndex(applied.0 + 1);
    cluster.hooks.isolated = Some(leader);

    report_checkpoints(&mut cluster, leader, one, shard, vec![MarkDigest { index, digest: OTHER }]);
    cluster.settle();
    assert!(!cluster.nodes[&leader].shard_status(shard).unwrap().disputed, "one voice contradicts nobody");

    report_checkpoints(&mut cluster, leader, two, shard, vec![MarkDigest { index, digest: Digest(78) }]);
    let read = cluster.ask(leader, shard, get("a", Consistency::Linearizable));
    let stale = cluster.ask(leader, shard, get("a", Consistency::Stale));
    let written = cluster.ask(leader, shard, put(write("a", "2"), Durability::Sync));
    cluster.settle();
    assert!(cluster.nodes[&leader].shard_status(shard).unwrap().disputed);
    for id in [read, stale, written] {
        assert_eq!(outcome(&cluster, id), (ErrorKind::Corrupt, Outcome::NotApplied));
    }

    // One follower retracts its report. That alone doesn't establish which side is right.
    report_checkpoints(&mut cluster, leader, one, shard, Vec::new());
    cluster.settle();
    assert!(cluster.nodes[&leader].shard_status(shard).unwrap().disputed);

    cluster.hooks.isolated = None;
    cluster.inputs.values_mut().for_each(Vec::clear);
    cluster.answer(leader, shard, put(write("a", "3"), Durability::Sync)).unwrap_err();
    cluster.run_ticks(120);
    let leader = cluster.leader(shard);
    assert!(!cluster.nodes[&leader].shard_status(shard).unwrap().disputed, "a further mark is confirmed");
    cluster.answer(leader, shard, put(write("a", "3"), Durability::Sync)).unwrap();
}

#[test]
fn invalid_digest_reports_are_rejected_and_change_nothing() {
    let (mut cluster, shard, leader) = cluster_with_checkpoint();
    let [one, _] = others(leader);
    let mark = |index: u64| MarkDigest { index: LogIndex(index), digest: OTHER };
    let too_many = (1..=REPORTED_MARKS_MAX as u64 + 1).map(mark).collect();
    for checkpoints in [vec![mark(7), mark(7)], vec![mark(8), mark(7)], too_many] {
        report_checkpoints(&mut cluster, leader, one, shard, checkpoints);
        cluster.settle();
        assert_eq!(cluster.hooks.refused, [MessageRefusal::InvalidCheckpointReport]);
        cluster.hooks.refused.clear();
    }
    assert!(!cluster.nodes[&leader].shard_status(shard).unwrap().disputed);
}

#[test]
fn mark_requests_are_rate_limited() {
    let (mut cluster, shard, leader) = cluster_with_checkpoint();
    let [one, _] = others(leader);
    let before = cluster.hooks.checkpoints;
    for _ in 0..100 {
        deliver_report(&mut cluster, leader, one, shard, MarkReport { wants_mark: true, ..MarkReport::default() });
        cluster.run_ticks(1);
    }
    let checkpoints_taken = cluster.hooks.checkpoints - before;
    assert!(
        (3..=3 * 11).contains(&checkpoints_taken),
        "{checkpoints_taken} checkpoints of three replicas in 100 ticks"
    );
}

#[test]
fn the_only_voter_with_a_state_confirms_it_once_the_other_keeps_asking_for_one() {
    let settings = Settings { checkpoint_ticks: 10, ..Settings::default() };
    let mut cluster = Cluster::bootstrap(None, 2, 1, 2, &settings);
    let (shard, leader) = cluster.shard_and_leader(&key("a"));
    let other = NodeId(3 - leader.0);
    // Mimic a replica without state, which accepts entries but reports no checkpoints.
    cluster.delay(move |to, message| to == leader && matches!(message, PeerMessage::Marks { .. }));
    cluster.answer(leader, shard, put(write("a", "1"), Durability::Sync)).unwrap();
    cluster.run_ticks(30);
    let newest = cluster.nodes[&leader].shard_status(shard).unwrap().checkpoint;
    let mut ask_and_wait = |ticks: u64| {
        let message = PeerMessage::StateAsk { shard, at_least: newest.unwrap(), at_most: newest.unwrap() };
        cluster.push_input(leader, Input::Peer { from: other, message });
        cluster.run_ticks(ticks);
        cluster.nodes[&leader].shard_status(shard).unwrap().confirmed >= newest
    };
    assert!(!ask_and_wait(500), "one question may be a late one");
    assert!(!(0..5).any(|_| ask_and_wait(19)), "it is not patient");
    assert!((0..3).any(|_| ask_and_wait(20)));
}
