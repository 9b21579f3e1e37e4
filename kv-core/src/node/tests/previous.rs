//! Tests the memory used by small commands that return large values: at admission, within a log entry, and when no
//! client is waiting for the result.

use super::*;
use crate::{
    model::{
        command::{CommandOutcome, Previous, Transaction},
        types::VALUE_BYTES_MAX,
    },
    state::Tree,
};

const KEYS: usize = 12;

/// Starts a single-node cluster whose response budget per event loop turn fits four maximum-size values.
fn with_small_answer_budget() -> (Cluster, ShardId, NodeId) {
    let mut cluster = Cluster::start(1, 1, &Settings { answer_bytes_max: 4 * VALUE_BYTES_MAX, ..Settings::default() });
    cluster.raise_level();
    let (shard, node) = cluster.shard_and_leader(&key("0"));
    (cluster, shard, node)
}

fn large(number: usize) -> Operation {
    put(write(&number.to_string(), &"v".repeat(VALUE_BYTES_MAX)), Durability::Sync)
}

fn delete_returning_previous(number: usize) -> Write {
    Write { action: Action::Delete, return_previous: true, ..write(&number.to_string(), "") }
}

#[test]
fn writes_whose_answers_exceed_the_budget_are_refused_and_not_applied() {
    let (mut cluster, shard, node) = with_small_answer_budget();
    (0..KEYS).for_each(|number| drop(cluster.answer(node, shard, large(number)).unwrap()));
    let asked: Vec<_> = (0..KEYS)
        .map(|number| cluster.ask(node, shard, put(delete_returning_previous(number), Durability::Sync)))
        .collect();
    cluster.run_ticks(4);
    for (number, id) in asked.into_iter().enumerate() {
        let left = value_of(&cluster.answer(node, shard, get(&number.to_string(), Consistency::Linearizable)));
        match &cluster.hooks.replies[&id] {
            Ok(Answer::Written { previous: Previous::Entry(_), .. }) if number < 4 => assert!(left.is_none()),
            Err(error) if number >= 4 => assert!(error.kind() == ErrorKind::Overloaded && left.is_some()),
            other => panic!("delete {number} has the wrong answer; failed: {}", other.is_err()),
        }
    }
}

#[test]
fn an_entry_is_bounded_by_what_it_may_return_also_if_the_values_are_not_written_yet() {
    let read = |_| Operation::Transact(Box::new(Transaction { reads: vec![key("0")], ..Transaction::default() }));
    let kinds: [&dyn Fn(usize) -> Operation; 2] =
        [&|number| put(delete_returning_previous(number), Durability::Sync), &read];
    for kind in kinds {
        let (mut cluster, shard, node) = with_small_answer_budget();
        let last_index = |cluster: &Cluster| cluster.nodes[&node].shard_status(shard).unwrap().last_index.0;
        cluster.begin_generation(shard);
        let before = last_index(&cluster);
        let asked: Vec<_> = (0..KEYS).map(|number| cluster.ask(node, shard, kind(number))).collect();
        cluster.run_ticks(1);
        assert!(asked.iter().all(|id| cluster.hooks.replies[id].is_ok()));
        assert_eq!(last_index(&cluster) - before, KEYS as u64 / 2);
    }
}

#[test]
fn an_entry_for_which_nobody_waits_keeps_no_values_and_makes_the_same_state() {
    let (mut cluster, shard, node) = with_small_answer_budget();
    (0..KEYS).for_each(|number| drop(cluster.answer(node, shard, large(number)).unwrap()));
    let replica = cluster.nodes[&node].replicas.get(shard).unwrap();
    let state = replica.state().unwrap();
    let tree = Tree::new(&cluster.stores[&node], replica.id());
    let commands: Vec<_> =
        (0..KEYS).map(|number| crate::model::command::Command::Write(delete_returning_previous(number))).collect();
    let [kept, dropped] = [usize::MAX, 0].map(|kept_bytes_max| {
        let mut state = state.clone();
        let mut outcomes = Vec::new();
        let (index, term) = (state.applied().0.next(), state.applied().1);
        state.apply_with_value_budget(&tree, index, term, &commands, kept_bytes_max, &mut outcomes).unwrap();
        let has_value = |outcome: &&_| matches!(outcome, CommandOutcome::Written { previous: Previous::Entry(_), .. });
        (outcomes.iter().filter(has_value).count(), state.header().clone())
    });
    assert_eq!((kept.0, dropped.0), (KEYS, 0));
    assert_eq!(kept.1, dropped.1);
}
