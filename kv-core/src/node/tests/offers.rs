//! Tests Raft snapshot offers that a correct leader would never send.

use super::*;
use crate::{
    checkpoint::job::{FileDescription, Manifest},
    model::{
        shard_map::CheckedMap,
        types::{RECOVERY_BUMP, TERM_BUMP},
    },
    turn::{
        io::Notice,
        message::{RaftMessage, SnapshotMark},
    },
};

/// Starts a three-node cluster with a few entries in shard 1. Returns the cluster, the shard's leader and one follower.
fn cluster() -> (Cluster, NodeId, NodeId) {
    let mut cluster = Cluster::start(3, 1, &Settings::default());
    let leader = cluster.leader(ShardId(1));
    for name in ["a", "b", "c"] {
        cluster.answer(leader, ShardId(1), put(write(name, "1"), Durability::Sync)).unwrap();
    }
    let follower = *cluster.nodes.keys().find(|node| **node != leader).unwrap();
    let of_leader = status(&cluster, leader);
    let of_follower = status(&cluster, follower);
    assert_eq!((of_leader.commit, of_leader.term), (of_follower.commit, of_follower.term));
    assert_eq!((of_follower.commit, of_follower.term), (of_follower.last_index, of_follower.last_term));
    (cluster, leader, follower)
}

fn status(cluster: &Cluster, node: NodeId) -> ShardStatus {
    cluster.nodes[&node].shard_status(ShardId(1)).unwrap()
}

fn header(cluster: &Cluster, node: NodeId) -> StateHeader {
    cluster.nodes[&node].replicas.get(ShardId(1)).unwrap().state().unwrap().header().clone()
}

/// Builds the message with which the leader offers a Raft snapshot to the node `to`. `index` and `term` identify the
/// snapshot's last log entry. `of` is the term in which the message is sent.
fn offer(cluster: &Cluster, leader: NodeId, to: NodeId, index: LogIndex, term: Term, of: Term) -> Input {
    let (from, to) = (status(cluster, leader).replica, status(cluster, to).replica);
    let configuration = header(cluster, leader).configurations.last().unwrap().1.clone();
    let message = RaftMessage {
        kind: RaftMessageKind::Snapshot,
        to,
        from,
        term: of,
        log_term: Term(0),
        index: LogIndex(0),
        entries: Vec::new(),
        commit: LogIndex(0),
        commit_term: Term(0),
        snapshot: Some(Box::new(SnapshotMark { index, term, configuration })),
        request_snapshot: LogIndex(0),
        reject: false,
        reject_hint: LogIndex(0),
        context: Bytes::new(),
        priority: 0,
        follows_large_append: false,
    };
    let files = vec![FileDescription { name: "base-1".to_owned(), bytes: 100, hash: 1 }];
    let manifest = Manifest { files, index, term, digest: Digest(0) };
    let message =
        PeerMessage::SnapshotOffer { shard: ShardId(1), stream: 7, manifest, message: Some(Box::new(message)) };
    Input::Peer { from: leader, message }
}

/// Runs one event loop turn on `node` with the given input, and returns the outputs.
fn run_turn(cluster: &mut Cluster, node: NodeId, input: Input) -> Vec<Output> {
    let mut inputs = vec![input];
    let mut outputs = Vec::new();
    cluster.now = cluster.now.plus_micros(10);
    cluster.nodes.get_mut(&node).unwrap().turn(cluster.now, &mut inputs, &mut outputs);
    outputs
}

fn stages(outputs: &[Output]) -> bool {
    outputs
        .iter()
        .any(|output| matches!(output, Output::Checkpoint(job) if matches!(**job, CheckpointJob::Stage { .. })))
}

/// Returns whether `outputs` notify a snapshot's sender that the transfer ended with the expected result: success if
/// `is_complete` is set, and failure otherwise.
fn ends_stream(outputs: &[Output], is_complete: bool) -> bool {
    outputs.iter().any(|output| {
        let Output::Send { message: PeerMessage::SnapshotEnd { complete, .. }, .. } = output else { return false };
        *complete == is_complete
    })
}

fn quarantined(outputs: &[Output]) -> Option<&str> {
    outputs.iter().find_map(|output| match output {
        Output::Notice(Notice::Quarantined { reason, .. }) => Some(reason.as_str()),
        _ => None,
    })
}

#[test]
fn a_snapshot_that_the_log_covers_is_answered_without_fetching_files() {
    let (mut cluster, leader, follower) = cluster();
    let here = status(&cluster, follower);
    let offer = offer(&cluster, leader, follower, here.commit, here.last_term, here.term);
    let outputs = run_turn(&mut cluster, follower, offer);
    assert!(ends_stream(&outputs, true), "{outputs:?}");
    assert!(!stages(&outputs), "{outputs:?}");
    assert!(quarantined(&outputs).is_none(), "{outputs:?}");
}

#[test]
fn a_snapshot_that_contradicts_committed_entries_quarantines_the_replica() {
    for below in 0..2 {
        let (mut cluster, leader, follower) = cluster();
        let here = status(&cluster, follower);
        let at = LogIndex(here.commit.0 - below);
        // Raft would let the snapshot at the commit index replace entries that are already committed and applied.
        let offer = offer(&cluster, leader, follower, at, Term(here.last_term.0 + 1), Term(here.term.0 + 1));
        let outputs = run_turn(&mut cluster, follower, offer);
        assert!(quarantined(&outputs).is_some_and(|reason| reason.contains("committed here")), "{outputs:?}");
        assert!(ends_stream(&outputs, false), "{outputs:?}");
        assert!(!stages(&outputs), "{outputs:?}");
        assert_eq!(status(&cluster, follower).commit, here.commit);
    }
}

#[test]
fn a_snapshot_contradicted_during_its_transfer_quarantines_the_replica() {
    let (mut cluster, leader, follower) = cluster();
    let here = status(&cluster, follower);
    // The snapshot is just past the end of the follower's log, so nothing contradicts it yet.
    let (index, term) = (here.last_index.next(), Term(here.term.0 + 1));
    let offer = offer(&cluster, leader, follower, index, term, term);
    let Input::Peer { message: PeerMessage::SnapshotOffer { manifest, .. }, .. } = &offer else { unreachable!() };
    let staging = manifest.staging();
    let outputs = run_turn(&mut cluster, follower, offer);
    assert!(stages(&outputs), "{outputs:?}");

    // Meanwhile, an entry from a different term is committed at that index.
    let header = header(&cluster, leader);
    cluster.perform(follower, outputs);
    cluster.hooks.other_jobs.clear();
    cluster.run_ticks(60);
    let now_leads = cluster.leader(ShardId(1));
    cluster.answer(now_leads, ShardId(1), put(write("d", "1"), Durability::Sync)).unwrap();
    let after = status(&cluster, follower);
    assert!(after.commit >= index, "{after:?}");

    let replica = after.replica;
    let staged = CheckpointEvent::Staged { replica, staging, missing: Vec::new() };
    let outputs = run_turn(&mut cluster, follower, Input::Checkpoint(Box::new(staged)));
    assert!(
        outputs
            .iter()
            .any(|output| matches!(output, Output::Checkpoint(job) if matches!(**job, CheckpointJob::Verify { .. }))),
        "{outputs:?}"
    );
    let header = StateHeader { index, term, ..header };
    let verified = CheckpointEvent::Verified { replica, staging, header };
    let outputs = run_turn(&mut cluster, follower, Input::Checkpoint(Box::new(verified)));
    assert!(quarantined(&outputs).is_some(), "{outputs:?}");
    assert!(ends_stream(&outputs, false), "{outputs:?}");
}

#[test]
fn the_highest_accepted_term_grows_with_the_number_of_recoveries() {
    for (recoveries, refused) in [(0, vec![MessageRefusal::OutOfRange]), (300, Vec::new())] {
        let mut cluster = Cluster::start(3, 1, &Settings::default());
        let leader = cluster.leader(ShardId(1));
        let follower = NodeId(leader.0 % 3 + 1);
        let environment = &mut cluster.nodes.get_mut(&follower).unwrap().environment;
        let mut map = environment.map.map().clone();
        map.shards.iter_mut().for_each(|row| row.epoch.0 += recoveries * RECOVERY_BUMP);
        environment.map = CheckedMap::new(map).unwrap();

        let term = Term(300 * TERM_BUMP);
        let offer = offer(&cluster, leader, follower, LogIndex(100), term, term);
        cluster.push_input(follower, offer);
        cluster.round();
        assert_eq!(cluster.hooks.refused, refused, "{recoveries} recoveries");
    }
}
