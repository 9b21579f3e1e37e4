//! Tests client sessions at a node's memory limit, and during a shard split.

use super::*;
use crate::{
    model::command::ClusterCommand,
    state::sessions::{SESSION_OVERHEAD_BYTES, SessionBounds},
};

#[test]
fn sessions_of_ended_clients_are_evicted_for_new_ones() {
    let session_bounds = SessionBounds { bytes_max: 2_048, ..SessionBounds::default() };
    let settings = Settings { session_bounds, ..Settings::default() };
    let mut cluster = Cluster::start(3, 20, &settings);
    cluster.raise_level();
    let (shard, _) = cluster.shard_and_leader(&key("a"));
    let open = Operation::OpenSession(UserId::NOBODY, None);
    let Ok(Answer::SessionOpened(session)) = cluster.answer(cluster.leader(shard), shard, open.clone()) else {
        panic!("no session")
    };
    // Without trimming, each shard would keep 2 KiB of sessions, and 16 such shards reach the node's limit.
    for sequence in (1..=70).map(Sequence) {
        let asked: Vec<_> = (1..=20).map(ShardId).map(|at| cluster.ask(cluster.leader(at), at, open.clone())).collect();
        let stamp = SessionStamp { session, sequence, floor: sequence, user: UserId::NOBODY };
        let own = put(Write { session: Some(stamp), ..write("a", "1") }, Durability::Sync);
        cluster.answer(cluster.leader(shard), shard, own).expect("a session that is in use stays");
        cluster.run_ticks(6);
        assert!(asked.iter().all(|id| cluster.hooks.replies[id].is_ok()));
    }
    cluster.run_ticks(10);
    for node in cluster.nodes.values() {
        let memory: usize = node.replicas.iter().filter_map(|own| Some(own.state()?.sessions_memory())).sum();
        assert!((1..=settings.node_sessions_bytes_max() / 4 * 3).contains(&memory), "{memory}");
    }
}

/// Opens 200 sessions in each of four shards, on three nodes with the given memory budgets. Returns the resulting
/// session memory usage of each node.
fn sessions_memory_with(budgets: [usize; 3]) -> Vec<usize> {
    let mut cluster = Cluster::start(3, 4, &Settings::default());
    cluster.raise_level();
    for (node, bytes) in (1..).map(NodeId).zip(budgets) {
        cluster.push_input(node, Input::MemoryBudget { bytes });
    }

    for shard in (1..=4).map(ShardId) {
        for _ in 0..200 {
            cluster.ask(cluster.leader(shard), shard, Operation::OpenSession(UserId::NOBODY, None));
        }
    }
    cluster.run_ticks(30);

    let memory = |node: &Node| node.replicas.iter().filter_map(|own| Some(own.state()?.sessions_memory())).sum();
    cluster.nodes.values().map(memory).collect()
}

#[test]
fn sessions_are_trimmed_to_a_quarter_of_the_memory_budget() {
    let untrimmed = sessions_memory_with([usize::MAX; 3])[0];
    assert!(untrimmed > 800 * SESSION_OVERHEAD_BYTES, "{untrimmed}");
    assert_eq!(sessions_memory_with([6 * untrimmed; 3]), [untrimmed; 3]);

    let budget = 2 * untrimmed;
    for memory in sessions_memory_with([budget; 3]) {
        assert!((budget / 16..=budget / 4).contains(&memory), "{memory} of {budget}");
    }
}

#[test]
fn replicas_with_different_memory_budgets_keep_the_same_sessions() {
    let memory = sessions_memory_with([100_000, 200_000, usize::MAX]);
    assert!(memory[0] < 800 * SESSION_OVERHEAD_BYTES, "{memory:?}");
    assert_eq!(memory, [memory[0]; 3]);
}

#[test]
fn a_session_for_a_key_is_not_opened_behind_the_split_that_takes_the_key() {
    let mut cluster = Cluster::start(3, 1, &Settings::default());
    cluster.raise_level();
    let shard = ShardId(1);
    let operation = Operation::ChangeCluster(Box::new(ClusterCommand::Split { shard, epoch: Epoch(1) }));
    cluster.answer(cluster.leader(META_SHARD), META_SHARD, operation).unwrap();
    let leader = cluster.leader(shard);
    let split = cluster.nodes[&leader].map().members.splits[&shard].clone();
    let is_taken = |key: &Key| crate::model::ring::position(key.as_bytes()) >= split.cut;
    let keys = || (0..).map(|number| key(&format!("k{number}")));
    let open = |key: Option<Key>| Operation::OpenSession(UserId::NOBODY, key);
    let taken = open(keys().find(is_taken));
    let kept = open(keys().find(|key| !is_taken(key)));
    let node = cluster.nodes.get_mut(&leader).unwrap();
    node.replicas
        .get_mut(shard)
        .unwrap()
        .queue_internal(crate::model::command::Command::Split(Box::new(split.clone())));
    node.replicas.touch(shard);
    let meanwhile = cluster.answer(leader, shard, taken.clone()).unwrap_err();
    assert_eq!((meanwhile.kind(), meanwhile.outcome()), (ErrorKind::NoQuorum, Outcome::NotApplied));
    let later = cluster.answer(leader, shard, taken).unwrap_err();
    assert_eq!((later.kind(), later.row().map(|row| row.shard)), (ErrorKind::NotLeader, Some(split.child)));
    assert!(cluster.answer(leader, shard, kept).is_ok());
}
