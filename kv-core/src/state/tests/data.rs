//! Tests of scan pages, key expiry and transactions at limits that the simulator doesn't reach, and of their on-disk
//! encoding.

use super::*;
use crate::{
    model::{
        command::{Mutation, Transacted, Transaction, decode_batch, encode_batch},
        range::KeyRange,
        types::{LogTime, Ttl, VALUE_BYTES_MAX},
    },
    routing::{
        parallel::Count,
        scan::{Scan, ScanMerger},
        totals::Grouping,
    },
};

fn replica_at_members_level() -> Replica {
    let mut replica = Replica::new(Some(Arc::RING));
    replica.apply(Term(1), &[Command::RaiseLevel(Level::MEMBERS)]);
    replica
}

fn name(number: usize) -> Key {
    Key::new(format!("{{a}}{number:05}")).unwrap()
}

fn change(key: Key, action: Action) -> Command {
    Command::Write(Write { key, action, condition: Condition::Always, return_previous: false, session: None })
}

fn put_with_ttl(number: usize, millis: u64) -> Command {
    change(name(number), Action::PutWithTtl(Value::new("v").unwrap(), Ttl::from_millis(millis).unwrap()))
}

/// Runs a scan to completion. Returns the keys found and the number of empty intermediate pages that the shard
/// returned.
fn scan(replica: &mut Replica, range: KeyRange, reverse: bool) -> (Vec<Key>, usize) {
    assert!(replica.state.order(&mut (1 << 30)));
    let mut merger = ScanMerger::new(Scan { range, reverse, keys_only: false }, None, &ShardMap::default());
    let mut keys = Vec::new();
    let mut empty = 0;
    while !merger.is_done() {
        for request in merger.requests() {
            let tree = Tree::new(&replica.store, REPLICA);
            let (page, _) = replica.state.page(&tree, &request, request.arc, LogTime(0)).unwrap();
            empty += usize::from(page.entries.is_empty() && page.next.is_some());
            merger.handle_page(page).unwrap();
        }
        keys.extend(merger.next_page().into_iter().map(|found| found.key));
    }
    (keys, empty)
}

#[test]
fn a_scan_skips_many_deleted_keys_in_bounded_pages() {
    let mut replica = replica_at_members_level();
    let puts: Vec<_> = (0..30_000).map(|number| change(name(number), Action::Put(Value::default()))).collect();
    replica.apply(Term(1), &puts[..20_000]);
    replica.freeze();
    replica.insert();
    replica.apply(Term(1), &puts[20_000..]);
    replica.freeze();
    let deletes: Vec<_> = (1_500..29_000).map(|number| change(name(number), Action::Delete)).collect();
    replica.apply(Term(1), &deletes);
    assert!(!replica.state.order(&mut 1), "one step orders one run");

    let left: Vec<_> = (0..1_500).chain(29_000..30_000).map(name).collect();
    let (forward, empty) = scan(&mut replica, KeyRange::default(), false);
    assert!(forward == left, "{} keys, {empty} empty pages", forward.len());
    assert!(empty > 0, "{} keys, {empty} empty pages", forward.len());
    replica.insert();
    let (backward, _) = scan(&mut replica, KeyRange::prefix(b"{a}"), true);
    assert!(backward.iter().rev().eq(&left));
}

#[test]
fn a_count_takes_the_newest_record_of_each_key_in_bounded_pages() {
    let mut replica = replica_at_members_level();
    let put = |value: &'static str| move |number| change(name(number), Action::Put(Value::new(value).unwrap()));
    replica.apply(Term(1), &(0..15_000).map(put("1")).collect::<Vec<_>>());
    replica.freeze();
    replica.insert();
    replica.apply(Term(1), &(14_000..16_000).map(put("-20")).collect::<Vec<_>>());
    replica.freeze();
    let deletes = (0..9_000).map(|number| change(name(number), Action::Delete));
    replica.apply(Term(1), &deletes.chain([put_with_ttl(14_000, 1_000), put("300")(15_999)]).collect::<Vec<_>>());
    assert!(replica.state.order(&mut (1 << 30)));

    // All keys hash to the same ring position, so the other arcs must count zero keys.
    let map = crate::membership::bootstrap::tests::record(3, 3, 3).layout();
    let mut count = Count::new(&KeyRange::default(), Grouping::default(), &map);
    while let Some(request) = count.next_request() {
        let tree = Tree::new(&replica.store, REPLICA);
        let (page, cost) = replica.state.page(&tree, &request, request.arc, LogTime(0)).unwrap();
        assert!(page.entries.is_empty(), "{cost}");
        assert!(cost < 2 << 20, "{cost}");
        count.handle_page(request, page).unwrap();
    }
    let all = count.finish()[&b""[..]];
    assert_eq!((all.keys, all.key_bytes, all.value_bytes), (7_000, 8 * 7_000, 5_001 + 3 * 1_999));
    assert_eq!((all.counters, all.sum, all.min, all.max), (6_999, 5_300 - 20 * 1_998, Some(-20), Some(300)));
}

#[test]
fn many_due_keys_expire_in_batches_oldest_first() {
    let mut replica = replica_at_members_level();
    let mut commands = vec![Command::Time(LogTime(1))];
    commands.extend((0..1_000).map(|number| put_with_ttl(number, 1_000 - number as u64)));
    replica.apply(Term(1), &commands);
    replica.freeze();
    replica.insert();
    replica.reload();
    let now = LogTime(600_001);
    let mut gone = Vec::new();
    while let due @ [_, ..] = &replica.state.due_keys(&Tree::new(&replica.store, REPLICA), now, 0).unwrap().rows[..] {
        assert!(due.len() <= 256);
        gone.extend(due.iter().map(|(_, key)| key.clone()));
        replica.apply(Term(1), &[Command::Time(now), Command::Expire(due.to_vec())]);
    }
    assert!(gone == (400..1_000).rev().map(name).collect::<Vec<_>>());
    assert!(replica.get(&name(399)).is_some());
    assert!(replica.get(&name(400)).is_none());
}

#[test]
fn deleted_keys_between_the_due_ones_do_not_slow_expiry() {
    let mut replica = replica_at_members_level();
    let mut commands = vec![Command::Time(LogTime(1))];
    commands.extend((0..3_000).map(|number| put_with_ttl(number, 1 + number as u64)));
    replica.apply(Term(1), &commands);
    replica.freeze();
    replica.insert();
    let deletes = (0..3_000).filter(|number| number % 10 > 0).map(|number| change(name(number), Action::Delete));
    replica.apply(Term(1), &deletes.collect::<Vec<_>>());
    let due = replica.state.due_keys(&Tree::new(&replica.store, REPLICA), LogTime(4_000_000), 0).unwrap().rows;
    assert!(due.into_iter().map(|(_, key)| key).eq((0..3_000).step_by(10).map(name)));
}

#[test]
fn an_expiry_grows_by_the_deadlines_that_were_set_since_the_last_search() {
    let mut replica = replica_at_members_level();
    replica.apply(Term(1), &[Command::Time(LogTime(1))]);
    let mut due_after_puts = |numbers: std::ops::Range<usize>| {
        replica.apply(Term(1), &Vec::from_iter(numbers.map(|number| put_with_ttl(number, 1))));
        replica.state.due_keys(&Tree::new(&replica.store, REPLICA), LogTime(4_000_000), 0).unwrap().rows.len()
    };

    assert_eq!(due_after_puts(0..3_000), 256 + 2_048);
    assert_eq!(due_after_puts(3_000..3_100), 256 + 100);
    assert_eq!(due_after_puts(0..0), 256);
}

#[test]
fn a_transaction_that_would_read_too_much_does_nothing() {
    let mut replica = replica_at_members_level();
    let long = Value::new(vec![0; VALUE_BYTES_MAX]).unwrap();
    replica.apply(Term(1), &[change(name(0), Action::Put(long))]);
    let mutations = vec![Mutation { key: name(0), put: None }];
    let reading = |reads| {
        Command::Transact(Box::new(Transaction { reads, mutations: mutations.clone(), ..Transaction::default() }))
    };
    assert_eq!(replica.apply(Term(1), &[reading(vec![name(0); 2])]), [CommandOutcome::TooLarge]);
    let held = replica.get(&name(0));
    let committed = Transacted::Committed { revisions: vec![Revision(2)], reads: Some(vec![held]), topic: None };
    assert!(replica.apply(Term(1), &[reading(vec![name(0)])]) == [CommandOutcome::Transacted(committed.into())]);
}

#[test]
fn deadlines_have_these_bytes() {
    let commands = [Command::Time(LogTime(7)), put_with_ttl(1, 2)];
    let data = encode_batch(&commands);
    assert_eq!(&data[..], b"\x02\x02\x0e\x07\x01\x40\x08{a}00001\x01\x01v\x02");
    assert_eq!(decode_batch(&data).unwrap(), commands);
    let mut replica = replica_at_members_level();
    replica.apply(Term(1), &commands);
    let (table, _) = replica.state.freeze();
    let row = (&b"d\0\0\0\0\0\0\x07\xd7{a}00001"[..], Some(&b""[..]));
    assert_eq!(table.sorted().collect::<Vec<_>>(), [row, (b"k{a}00001", Some(b"\0\xd7\x0f\x01v"))]);
}

#[test]
fn a_shard_stops_recording_time_after_its_last_deadline_is_gone() {
    let mut replica = replica_at_members_level();
    replica.apply(
        Term(1),
        &[Command::Time(LogTime(1)), put_with_ttl(1, Ttl::MILLIS_MAX), change(name(1), Action::Delete)],
    );
    let later = LogTime(2 * TIME_RECORD_INTERVAL_MICROS_MAX);
    assert_eq!(replica.state.due_keys(&Tree::new(&replica.store, REPLICA), later, 0).unwrap().rows, []);
    assert!(!replica.state.has_deadlines());
    assert!(!replica.state.is_time_record_due(later));
}
