//! Tests of key expiry with very many topic timers, and with forged records that are too large for the simulator.

use super::*;
use crate::model::{
    command::Transaction,
    topic::{Head, Name, Partition, Slot, TopicAction, TopicCommand},
    types::{LogTime, Ttl},
};

const NOW: LogTime = LogTime(1_000_000);

fn at_level(level: Level) -> Replica {
    let mut replica = Replica::new(Some(Arc::RING));
    replica.apply(Term(1), &[Command::RaiseLevel(level), Command::Time(LogTime(1))]);
    replica
}

fn partition(number: u32) -> Partition {
    Partition::new(&Name::new("t").unwrap(), number).unwrap()
}

fn set(replica: &mut Replica, key: Key, value: Vec<u8>, millis: u64) {
    let action = Action::PutWithTtl(Value::new(value).unwrap(), Ttl::clamped(millis));
    let write = Write { key, action, condition: Condition::Always, return_previous: false, session: None };
    replica.apply(Term(1), &[Command::Write(write)]);
}

/// Runs one round of expiry: searches for due keys and applies an `Expire` command for them. Returns the keys that the
/// search found.
fn expire(replica: &mut Replica, appended_bytes_max: u64) -> Vec<Key> {
    let rows = replica.state.due_keys(&Tree::new(&replica.store, REPLICA), NOW, appended_bytes_max).unwrap().rows;
    replica.apply(Term(1), &[Command::Time(NOW), Command::Expire(rows.clone())]);
    rows.into_iter().map(|(_, key)| key).collect()
}

#[test]
fn keys_and_retries_overtake_more_waiting_messages_than_one_search_reads() {
    let mut replica = at_level(Level::NEWEST);
    let timers: Vec<_> = (0..35_000).map(|number| partition(0).slot(Slot::Timer { number, bytes: 1 })).collect();
    timers.iter().for_each(|timer| set(&mut replica, timer.clone(), Vec::new(), 1));
    let others = [Key::new("lease").unwrap(), partition(0).slot(Slot::Timer { number: 0, bytes: 0 })];
    others.iter().for_each(|key| set(&mut replica, key.clone(), Vec::new(), 2));

    let without_space: Vec<_> = (0..8).flat_map(|_| expire(&mut replica, 0)).collect();
    assert_eq!(without_space, others);
    assert!(replica.state.has_deadlines());

    assert_eq!(expire(&mut replica, 1), timers[..1]);
    assert_eq!(expire(&mut replica, u64::MAX), timers[1..257]);
}

#[test]
fn a_timer_that_is_larger_than_its_key_says_is_not_written_again() {
    let cases = [(Level::TOPIC_TIMERS, 0, true), (Level::FAIR_EXPIRY, 0, false), (Level::FAIR_EXPIRY, 100, true)];
    for (level, bytes, is_rewritten) in cases {
        let mut replica = at_level(level);
        let timer = partition(0).slot(Slot::Timer { number: 0, bytes });
        set(&mut replica, timer.clone(), [&b"\xffTT1"[..], &[1; 109]].concat(), 1);

        assert_eq!(expire(&mut replica, u64::MAX).len(), 1);
        assert_eq!(replica.get(&timer).is_some(), is_rewritten, "{level:?}, {bytes} bytes");
    }
}

#[test]
fn an_entry_processes_only_a_few_huge_heads() {
    let mut head = Head::default().encode();
    head.resize(1_000_000, 0);

    for (level, deferred) in [(Level::TOPIC_TIMERS, 0), (Level::FAIR_EXPIRY, 3)] {
        let mut replica = at_level(level);
        for number in 0..8 {
            set(&mut replica, partition(number).head().clone(), head.clone(), 60_000);
            set(&mut replica, partition(number).message(0), Vec::new(), 1);
        }

        // The last partition has a small head record, so its expiry is never deferred because of the others.
        set(&mut replica, partition(8).head().clone(), Head::default().encode(), 60_000);
        set(&mut replica, partition(8).message(0), Vec::new(), 1);
        assert_eq!([(); 3].map(|()| expire(&mut replica, 0).len()), [9, deferred, 0]);

        let topic = Some(Box::new(TopicCommand { partition: partition(0), topic_id: 0, action: TopicAction::Sweep }));
        let sweep = Command::Transact(Box::new(Transaction { topic, ..Transaction::default() }));
        let outcomes = replica.apply(Term(1), &vec![sweep; 8]);
        assert_eq!(outcomes.iter().filter(|outcome| **outcome == CommandOutcome::Locked).count(), deferred);
    }
}

#[test]
fn an_expiry_processes_only_a_few_partitions_with_a_small_head_and_a_huge_record() {
    for key_of in [Partition::extra, Partition::index] {
        let mut replica = at_level(Level::FAIR_EXPIRY);
        for number in 0..8 {
            set(&mut replica, partition(number).head().clone(), Head::default().encode(), 60_000);
            set(&mut replica, key_of(&partition(number)), vec![0; 1_000_000], 60_000);
            set(&mut replica, partition(number).message(0), Vec::new(), 1);
        }
        assert_eq!([(); 3].map(|()| expire(&mut replica, 0).len()), [8, 3, 0]);
    }
}
