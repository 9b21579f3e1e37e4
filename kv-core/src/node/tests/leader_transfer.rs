//! Tests that leadership is offered to the preferred leader, with a backoff if it doesn't take over.

use super::*;

#[test]
fn transfers_back_off_if_the_preferred_leader_does_not_take_over() {
    let settings = Settings { hand_over_ticks: 20, hand_over_pause_ticks: 100, ..Settings::default() };
    let mut cluster = Cluster::start(3, 1, &settings);
    let shard = ShardId(1);
    let preferred = cluster.leader(shard);
    let other = *cluster.nodes.keys().find(|node| **node != preferred).unwrap();
    cluster.ask(preferred, shard, Operation::TransferLeader { to: other });
    cluster.settle();
    assert_eq!(cluster.leader(shard), other);

    // The preferred leader is responsive and up to date, but can't win an election.
    cluster.hooks.ignores_timeout_now = Some(preferred);
    let begun = cluster.now;
    cluster.run_ticks(250);
    let ticks = |time: &Time| time.micros_since(begun) / 50_000;
    let attempts: Vec<u64> = cluster.hooks.dropped_timeout_nows.iter().map(ticks).collect();
    let first = settings.hand_over_ticks;
    let pause = settings.hand_over_pause_ticks;
    assert_eq!(attempts.len(), 3, "{attempts:?}");
    assert!((first..first + 5).contains(&attempts[0]), "{attempts:?}");
    assert!(attempts.array_windows().all(|[a, b]| (pause..pause + 5).contains(&(b - a))), "{attempts:?}");

    // The transfers had no effect, and the same leader still accepts writes.
    assert_eq!(cluster.leader(shard), other);
    cluster.answer(other, shard, put(write("a", "1"), Durability::Sync)).unwrap();
    cluster.assert_healthy();
}
