//! Tests of a cluster's normal operation, with a perfect network and disk. The simulator covers behaviour under faults.

use std::assert_matches;

use bytes::Bytes;

use super::*;
use crate::{
    checkpoint::job::{CheckpointEvent, CheckpointJob},
    membership::bootstrap::{BootstrapRecord, tests::record},
    model::{
        command::{Action, Condition, Previous, SessionStamp, Write},
        error::{Error, ErrorKind, Outcome},
        level::Level,
        types::{
            Digest, Durability, Entry, Epoch, Key, LogIndex, META_SHARD, NodeId, ReplicaId, RequestId, Revision,
            Sequence, SessionId, ShardId, Term, Token, UserId, Value,
        },
    },
    state::record::{Footer, StateHeader},
    storage::{
        disk::StoreError,
        log::record::{LogEntry, Recovered},
    },
    turn::{
        io::{Answer, Consistency, LogReport, MessageRefusal, Notice, Operation, Request},
        message::{PeerMessage, RaftMessageKind},
        settings::Settings,
    },
};

mod append_order;
mod backup_cut;
mod campaigns;
mod catch_up;
mod clock;
mod cluster;
mod conflicts;
mod consistency;
mod cut;
mod expiry;
mod fetches;
mod full_disk;
mod leader_transfer;
mod leases;
mod locks;
mod lost_hard_state;
mod memtable_shares;
mod offers;
mod pacing;
mod pings;
mod previous;
mod probes;
mod quiescence;
mod rounds;
mod sessions;
mod snapshots;
mod step_sender;
mod stopping;
mod timeouts;
mod topics;
mod users;

use cluster::{Cluster, MemoryStore};

fn key(text: &str) -> Key {
    Key::new(text.to_owned()).unwrap()
}

fn write(name: &str, value: &str) -> Write {
    Write {
        key: key(name),
        action: Action::Put(Value::new(value.to_owned()).unwrap()),
        condition: Condition::Always,
        return_previous: false,
        session: None,
    }
}

fn put(write: Write, durability: Durability) -> Operation {
    Operation::Write { write, durability: Some(durability) }
}

fn get(name: &str, consistency: Consistency) -> Operation {
    Operation::Get { key: key(name), consistency }
}

fn value_of(answer: &Result<Answer, Error>) -> Option<String> {
    match answer.as_ref().unwrap() {
        Answer::Got { entry, .. } => {
            entry.as_ref().map(|Entry { value, .. }| String::from_utf8(value.as_bytes().to_vec()).unwrap())
        }
        other => panic!("not a read: {other:?}"),
    }
}

#[test]
fn preferred_leaders_lead_from_the_start_and_the_map_knows_all_addresses() {
    let cluster = Cluster::start(5, 8, &Settings::default());
    // Use the initial map. The planner soon evens out the preferred leaders, and leadership follows much later.
    for row in record(5, 8, 3).layout().shards {
        assert_eq!(cluster.leader(row.shard), row.preferred_leader().unwrap(), "shard {}", row.shard);
    }
    for node in cluster.nodes.values() {
        assert!(node.map().nodes.iter().all(|node| !node.client_address.is_empty()), "node {}", node.id());
    }
}

#[test]
fn only_a_cluster_upgraded_from_the_first_level_waits_for_acceptance() {
    for level in [Level::FIRST, Level::SERVED_MIN, Level::NEWEST] {
        let record = BootstrapRecord { level, ..record(3, 1, 3) };
        let mut cluster = Cluster::open(&record, &Settings::default(), cluster::TestHooks::default());
        cluster.run_ticks(40);
        cluster.raise_level();
        for node in cluster.nodes.values() {
            assert_eq!(node.map().members.awaits_acceptance, level == Level::FIRST, "from level {level}");
        }
    }
}

#[test]
fn a_write_is_read_at_the_leader_and_at_followers() {
    let mut cluster = Cluster::start(3, 4, &Settings::default());
    let (shard, leader) = cluster.shard_and_leader(&key("a"));
    let written = cluster.answer(leader, shard, put(write("a", "1"), Durability::Sync)).unwrap();
    let Answer::Written { revision, previous: Previous::NotAsked, token: Some(token) } = written else {
        panic!("{written:?}")
    };
    assert_eq!(revision, Revision(1));
    assert_eq!(value_of(&cluster.answer(leader, shard, get("a", Consistency::Linearizable))).as_deref(), Some("1"));
    assert_eq!(cluster.answer(leader, shard, Operation::WaitDurable { token }), Ok(Answer::Durable));
    let lost = Token { term: Term(1), ..token };
    assert_eq!(cluster.answer(leader, shard, Operation::WaitDurable { token: lost }), Ok(Answer::Lost));
    let follower = *cluster.nodes.keys().find(|node| **node != leader).unwrap();
    let refused = cluster.answer(follower, shard, get("a", Consistency::Linearizable)).unwrap_err();
    assert_eq!((refused.kind(), refused.leader()), (ErrorKind::NotLeader, Some(leader)));
    let bounded = Consistency::Bounded { age_micros_max: 1_000_000 };
    assert_eq!(value_of(&cluster.answer(follower, shard, get("a", bounded))).as_deref(), Some("1"));
    assert_eq!(value_of(&cluster.answer(follower, shard, get("a", Consistency::Stale))).as_deref(), Some("1"));
}

#[test]
fn an_async_write_is_acknowledged_before_any_disk_and_read_once_it_is_committed() {
    let mut cluster = Cluster::start(3, 1, &Settings::default());
    let (shard, leader) = cluster.shard_and_leader(&key("a"));
    let id = cluster.ask(leader, shard, put(write("a", "1"), Durability::Async));
    let read = cluster.ask(leader, shard, get("a", Consistency::Linearizable));
    let mut inputs = std::mem::take(cluster.inputs.get_mut(&leader).unwrap());
    let mut outputs = Vec::new();
    let now = cluster.now;
    cluster.nodes.get_mut(&leader).unwrap().turn(now, &mut inputs, &mut outputs);
    assert!(
        outputs.iter().any(
            |output| matches!(output, Output::Reply { request, result: Ok(Answer::Accepted { .. }) } if *request == id)
        ),
        "acknowledged in the turn that took it"
    );
    cluster.perform(leader, outputs);
    cluster.settle();
    assert_eq!(value_of(&cluster.hooks.replies[&read]).as_deref(), Some("1"));
    let conditional = Write { condition: Condition::Absent, ..write("b", "1") };
    let refused = cluster.answer(leader, shard, put(conditional, Durability::Async)).unwrap_err();
    assert_eq!(refused.kind(), ErrorKind::Invalid);
}

#[test]
fn another_user_neither_reads_nor_changes_a_session() {
    let mut cluster = Cluster::start(3, 1, &Settings::default());
    let (shard, leader) = cluster.shard_and_leader(&key("a"));
    let session = cluster.open_session(shard, UserId(7));
    let mut send = |user, number, durability| {
        let stamp = SessionStamp { session, sequence: Sequence(number), floor: Sequence(number), user };
        cluster.answer(leader, shard, put(Write { session: Some(stamp), ..write("a", "1") }, durability))
    };
    send(UserId(7), 1, Durability::Sync).unwrap();
    for other in [UserId(8), UserId::NOBODY] {
        for (number, durability) in [(1, Durability::Sync), (5, Durability::Async)] {
            assert_eq!(send(other, number, durability).unwrap_err().kind(), ErrorKind::SessionExpired);
        }
    }
    assert_matches!(send(UserId(7), 1, Durability::Sync), Ok(Answer::Written { revision: Revision(1), .. }));
}

#[test]
fn a_write_sent_twice_in_a_session_runs_once() {
    let mut cluster = Cluster::start(3, 1, &Settings::default());
    let (shard, leader) = cluster.shard_and_leader(&key("a"));
    let session = cluster.open_session(shard, UserId::NOBODY);
    let stamp = SessionStamp { session, sequence: Sequence(1), floor: Sequence(1), user: UserId::NOBODY };
    let once = Write { condition: Condition::Absent, session: Some(stamp), ..write("a", "1") };
    let first = cluster.answer(leader, shard, put(once.clone(), Durability::Sync));
    let second = cluster.answer(leader, shard, put(once, Durability::Sync));
    for answer in [first, second] {
        assert_matches!(answer, Ok(Answer::Written { revision: Revision(1), .. }));
    }
    let expired = SessionStamp { session: SessionId(session.0 + 8), ..stamp };
    let write = Write { session: Some(expired), ..write("a", "2") };
    let refused = cluster.answer(leader, shard, put(write, Durability::Sync)).unwrap_err();
    assert_eq!(refused.kind(), ErrorKind::SessionExpired);
}

#[test]
fn internal_commands_get_no_reply_when_leadership_is_lost() {
    let mut cluster = Cluster::start(3, 2, &Settings::default());
    let leader = cluster.leader(META_SHARD);
    let other = *cluster.nodes.keys().find(|node| **node != leader).unwrap();
    let mut own = cluster.nodes[&leader].map().nodes.iter().find(|node| node.node == leader).unwrap().clone();
    own.client_address = "elsewhere:2".to_owned();
    // The node's address update waits for the leadership transfer to finish, and then can no longer be proposed on this
    // node.
    cluster.ask(leader, META_SHARD, Operation::TransferLeader { to: other });
    cluster.inputs.get_mut(&leader).unwrap().extend([Input::Describe(own), Input::Tick]);
    cluster.settle();
    assert_eq!(cluster.leader(META_SHARD), other);
    cluster.run_ticks(40);
    for node in cluster.nodes.values() {
        let known = node.map().nodes.iter().find(|known| known.node == leader).unwrap();
        assert_eq!(known.client_address, "elsewhere:2");
    }
}

#[test]
fn leadership_is_transferred_on_request_and_comes_back_to_the_preferred_leader() {
    let mut cluster = Cluster::start(3, 2, &Settings { hand_over_ticks: 20, ..Settings::default() });
    let shard = ShardId(1);
    let preferred = cluster.leader(shard);
    let other = *cluster.nodes.keys().find(|node| **node != preferred).unwrap();
    let begun = cluster.ask(preferred, shard, Operation::TransferLeader { to: other });
    cluster.settle();
    assert_eq!(cluster.hooks.replies[&begun], Ok(Answer::TransferBegun));
    assert_eq!(cluster.leader(shard), other);
    cluster.run_ticks(30);
    assert_eq!(cluster.leader(shard), preferred);
}

#[test]
fn checkpoints_free_the_log_and_the_tables() {
    let settings = Settings { active_bytes_max: 4_000, kept_bytes_max: 2_000, ..Settings::default() };
    let mut cluster = Cluster::start(3, 1, &settings);
    let (shard, leader) = cluster.shard_and_leader(&key("a"));
    for round in 0..40 {
        let name = format!("k{}", round % 7);
        cluster.answer(leader, shard, put(write(&name, &"v".repeat(200)), Durability::Sync)).unwrap();
    }
    assert!(cluster.hooks.checkpoints > 3);
    assert_eq!(cluster.hooks.freed, cluster.hooks.checkpoints);
    for node in cluster.nodes.values() {
        let status = node.shard_status(shard).unwrap();
        assert!(status.log_bytes < 6_000, "{status:?}");
        assert!(status.table_bytes < 6_000, "{status:?}");
    }
    assert!(value_of(&cluster.answer(leader, shard, get("k3", Consistency::Linearizable))).is_some());
    cluster.assert_healthy();
}

#[test]
fn a_leader_reports_unresponsive_followers_and_snapshot_receivers() {
    let settings = Settings { active_bytes_max: 4_000, kept_bytes_max: 2_000, ..Settings::default() };
    let mut cluster = Cluster::start(3, 1, &settings);
    let (shard, leader) = cluster.shard_and_leader(&key("a"));
    let silent = *cluster.nodes.keys().find(|node| **node != leader).unwrap();
    let seen = |cluster: &Cluster| {
        let status = cluster.nodes[&leader].shard_status(shard).unwrap();
        assert_eq!(status.followers.len(), 2);
        for follower in status.followers.iter().filter(|follower| follower.node != silent) {
            assert!(follower.active, "{follower:?}");
            assert!(!follower.snapshot, "{follower:?}");
            assert!(follower.matched >= status.commit, "{follower:?}");
        }
        let follower = status.followers.iter().find(|follower| follower.node == silent).unwrap();
        (follower.active, follower.snapshot, status.commit.0 - follower.matched.0)
    };

    // The follower must count as active even right after Raft clears its `recent_active` flags.
    for _ in 0..30 {
        cluster.run_ticks(1);
        assert_eq!(seen(&cluster), (true, false, 0));
    }

    cluster.hooks.isolated = Some(silent);
    cluster.run_ticks(settings.election_ticks + 1);
    assert_eq!(seen(&cluster), (false, false, 0));

    for round in 0..40 {
        let name = format!("k{}", round % 7);
        cluster.answer(leader, shard, put(write(&name, &"v".repeat(200)), Durability::Sync)).unwrap();
    }
    // Checkpoint marks are log entries too, so the lag can exceed the number of writes.
    let (active, snapshot, lag) = seen(&cluster);
    assert!(!active, "{lag}");
    assert!(!snapshot, "{lag}");
    assert!((40..60).contains(&lag), "{lag}");
    cluster.assert_healthy();

    cluster.hooks.isolated = None;
    cluster.run_ticks(settings.heartbeat_ticks + 2);
    assert_eq!(seen(&cluster), (true, true, lag));
    assert!(!cluster.hooks.other_jobs.is_empty(), "the files of the snapshot are asked for");
}

#[test]
fn unservable_requests_are_rejected_with_a_reason() {
    let mut cluster = Cluster::start(3, 2, &Settings::default());
    let (shard, leader) = cluster.shard_and_leader(&key("a"));
    let other = if shard == ShardId(1) { ShardId(2) } else { ShardId(1) };
    let wrong = cluster.leader(other);
    let refused = cluster.answer(wrong, other, put(write("a", "1"), Durability::Sync)).unwrap_err();
    assert_eq!(refused.kind(), ErrorKind::NotLeader);
    assert!(refused.row().is_some());
    // An unknown shard may come from a recent split, unless its epoch says that it has existed since bootstrap.
    for (epoch, kind) in
        [(None, ErrorKind::NoQuorum), (Some(Epoch(2)), ErrorKind::NoQuorum), (Some(Epoch(1)), ErrorKind::Invalid)]
    {
        let id = cluster.ask(leader, ShardId(99), get("a", Consistency::Linearizable));
        let Some(Input::Request(request)) = cluster.inputs.get_mut(&leader).unwrap().last_mut() else { unreachable!() };
        request.epoch = epoch;
        cluster.settle();
        assert_eq!(cluster.hooks.replies[&id].as_ref().unwrap_err().kind(), kind, "{epoch:?}");
    }
    let meta = cluster.leader(META_SHARD);
    let misplaced = cluster.answer(meta, META_SHARD, put(write("a", "1"), Durability::Sync)).unwrap_err();
    assert_eq!(misplaced.kind(), ErrorKind::NotLeader);
    cluster.push_input(leader, Input::DiskFree { bytes: 1 });
    let full = cluster.answer(leader, shard, put(write("a", "1"), Durability::Sync)).unwrap_err();
    assert_eq!(full.kind(), ErrorKind::DiskFull);
}

#[test]
fn requests_queued_during_a_leader_transfer_are_bounded_in_bytes() {
    let mut cluster = Cluster::start(3, 1, &Settings::default());
    let (shard, leader) = cluster.shard_and_leader(&key("a"));
    let silent = *cluster.nodes.keys().find(|node| **node != leader).unwrap();
    cluster.hooks.isolated = Some(silent);
    cluster.ask(leader, shard, Operation::TransferLeader { to: silent });
    cluster.settle();
    let large = "v".repeat(crate::model::types::VALUE_BYTES_MAX);
    let asked: Vec<_> =
        (0..40).map(|_| cluster.ask(leader, shard, put(write("a", &large), Durability::Sync))).collect();
    cluster.settle();
    // The write pacer defers part of such a burst to the next tick.
    cluster.run_ticks(1);
    let refused = asked.iter().filter_map(|id| cluster.hooks.replies.get(id)).map(|reply| reply.as_ref().unwrap_err());
    assert!(
        refused.clone().all(|error| (error.kind(), error.outcome()) == (ErrorKind::Overloaded, Outcome::NotApplied))
    );
    assert_eq!(refused.count(), 40 - 8, "8 of a MiB each may wait");
    // The leadership transfer times out, and the queued writes are then applied.
    cluster.run_ticks(2 * Settings::default().election_ticks);
    let written = asked.iter().filter(|id| cluster.hooks.replies.get(id).is_some_and(Result::is_ok)).count();
    assert_eq!(written, 8);
}
