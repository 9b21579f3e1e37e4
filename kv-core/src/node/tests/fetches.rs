//! Tests lookups that miss the cache: which work waits for the disk fetch, which work continues in the meantime, and
//! the limits involved.

use std::assert_matches;

use super::*;
use crate::turn::io::TURN_WAITS_MAX;

/// Starts a single-node cluster in which the keys "0" to "9" exist only in checkpoint files, and every lookup misses
/// the cache.
fn cold(settings: Settings) -> (Cluster, ShardId, NodeId) {
    let mut cluster = Cluster::start(1, 1, &Settings { active_bytes_max: 4_000, ..settings });
    let (shard, node) = cluster.shard_and_leader(&key("0"));
    for number in 0..10 {
        cluster.answer(node, shard, put(write(&number.to_string(), "old"), Durability::Sync)).unwrap();
    }
    cluster.answer(node, shard, filler()).unwrap();
    cluster.stores[&node].is_cold.set(true);
    (cluster, shard, node)
}

/// Returns a put that is large enough to trigger a checkpoint.
fn filler() -> Operation {
    put(write("filler", &"v".repeat(5_000)), Durability::Sync)
}

fn delete(number: usize) -> Operation {
    put(Write { action: Action::Delete, ..write(&number.to_string(), "") }, Durability::Sync)
}

/// Completes all pending disk fetches. If `are_lost` is set, the fetched data isn't cached, so lookups miss again.
fn end_fetches(cluster: &mut Cluster, node: NodeId, are_lost: bool) {
    cluster.stores[&node].is_cold.set(are_lost);
    for fetch in std::mem::take(&mut cluster.hooks.fetches) {
        cluster.push_input(node, Input::Fetched(Box::new(fetch)));
    }
    cluster.settle();
}

#[test]
fn a_cold_get_blocks_nothing_and_reads_the_state_after_its_fetch() {
    let (mut cluster, shard, node) = cold(Settings::default());
    let asked = cluster.ask(node, shard, get("0", Consistency::Linearizable));
    cluster.settle();
    cluster.answer(node, shard, put(write("0", "new"), Durability::Sync)).unwrap();
    assert!(!cluster.hooks.replies.contains_key(&asked));
    assert!(!cluster.nodes[&node].has_more());
    end_fetches(&mut cluster, node, false);
    assert_eq!(value_of(&cluster.hooks.replies[&asked]).as_deref(), Some("new"));
}

#[test]
fn a_bounded_get_needs_a_new_confirmation_after_a_long_fetch() {
    let (mut cluster, shard, node) = cold(Settings::default());
    let asked = cluster.ask(node, shard, get("0", Consistency::Bounded { age_micros_max: 10_000 }));
    cluster.run_ticks(3);
    end_fetches(&mut cluster, node, false);
    assert!(!cluster.hooks.replies.contains_key(&asked));
    cluster.run_ticks(1);
    assert_matches!(cluster.hooks.replies[&asked], Ok(Answer::Got { age_micros: Some(..=10_000), .. }));
}

#[test]
fn entries_wait_for_their_fetches_together() {
    // In the second case the budget is too small to keep any fetched record, so each is read again when its entry is
    // applied.
    for (answer_bytes_max, waits) in [(1 << 20, 0), (1, 10)] {
        let (mut cluster, shard, node) = cold(Settings { answer_bytes_max, ..Settings::default() });
        let mut asked = Vec::new();
        for number in 0..10 {
            asked.push(cluster.ask(node, shard, delete(number)));
            cluster.settle();
        }
        assert_eq!((cluster.hooks.fetches.len(), cluster.hooks.replies.len()), (10, 0));
        assert!(!cluster.nodes[&node].has_more(), "the loop may sleep");
        end_fetches(&mut cluster, node, false);
        let is_done = |id| matches!(cluster.hooks.replies[id], Ok(Answer::Written { revision: Revision(1..), .. }));
        assert!(asked.iter().all(is_done));
        assert_eq!(cluster.stores[&node].waits.get(), waits);
    }
}

#[test]
fn requests_finish_with_few_blocking_reads_per_turn_if_fetches_are_never_cached() {
    let (mut cluster, shard, node) = cold(Settings::default());
    for number in 0..300 {
        cluster.ask(node, shard, get("filler", Consistency::Stale));
        cluster.ask(node, shard, delete(number));
    }
    cluster.settle();
    assert_eq!(cluster.hooks.fetches.len(), 300 + 256);
    for _ in 0..160 {
        end_fetches(&mut cluster, node, true);
        assert!(cluster.stores[&node].waits.take() <= TURN_WAITS_MAX);
    }
    assert_eq!(cluster.hooks.replies.values().filter(|reply| reply.is_ok()).count(), 600);
}

#[test]
fn a_disk_that_hangs_gets_a_bounded_number_of_fetches() {
    let (mut cluster, shard, node) = cold(Settings::default());
    let ask = |cluster: &mut Cluster| cluster.ask(node, shard, get("0", Consistency::Stale));
    let kind = |cluster: &Cluster, id| cluster.hooks.replies.get(&id).map(|reply| reply.as_ref().unwrap_err().kind());
    let asked: Vec<_> = (0..8_192).map(|_| ask(&mut cluster)).collect();
    cluster.run_ticks(110);
    assert!(asked.into_iter().all(|id| kind(&cluster, id) == Some(ErrorKind::Timeout)));
    let refused = ask(&mut cluster);
    end_fetches(&mut cluster, node, true);
    let taken = ask(&mut cluster);
    cluster.settle();
    assert_eq!([refused, taken].map(|id| kind(&cluster, id)), [Some(ErrorKind::Overloaded), None]);
}
