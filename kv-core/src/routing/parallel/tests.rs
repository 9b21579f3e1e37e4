//! Tests of scan partitions and counts against fake shards that can split between any two pages.

use std::collections::BTreeSet;

use proptest::{collection, prelude::*};

use super::*;
use crate::{
    membership::bootstrap::tests::record,
    model::{
        codec::hex,
        range::successor,
        ring::position,
        types::{Entry, Key, Position, Revision, Value},
    },
    routing::scan::{Found, ScanMerger},
};

#[derive(Clone, Debug)]
struct Shards {
    counters: BTreeMap<String, i64>,
    /// The last hash ring position of each shard.
    ends: BTreeSet<u64>,
    /// The scripted conditions for each page request of the test. Each has the hash ring position at which a shard
    /// splits just before the request, if any, and whether the response has entries instead of totals.
    events: Vec<(Option<u64>, bool)>,
}

impl Shards {
    fn page(&mut self, request: &PageRequest) -> Page {
        let (split, returns_entries) = self.events.pop().unwrap_or_default();
        self.ends.extend(split);

        let end = self.ends.range(request.arc.first.0..).next().map_or(u64::MAX, |end| *end);
        let arc = Arc { last: request.arc.last.min(Position(end)), ..request.arc };
        let is_asked = |key: &[u8]| request.scan.range.contains(key) && arc.contains(position(key));

        let found = |(key, number): (&String, &i64)| Found {
            key: Key::new(key.clone()).unwrap(),
            entry: Entry { revision: Revision(1), value: Value::new(number.to_string()).unwrap() },
            ttl_millis: None,
        };
        let asked = self.counters.iter().filter(|(key, _)| is_asked(key.as_bytes()));
        let mut entries: Vec<_> = asked.take(request.count_max.min(3)).map(found).collect();

        let next = entries.last().map(|last| successor(last.key.as_bytes()));
        let mut groups = Vec::new();
        if let Some(grouping) = request.totals.as_ref().filter(|_| !returns_entries) {
            let mut tally = Tally::new(grouping);
            entries.drain(..).for_each(|found| tally.count(found.key.as_bytes(), found.entry.value.as_bytes()));
            groups = tally.finish();
        }
        Page { arc, entries, next, left_out: None, groups }
    }

    fn scan(&mut self, Partition { range, arc }: Partition, limit: u64, map: &ShardMap) -> Vec<Bytes> {
        let mut merger = ScanMerger::new(Scan { range, ..Scan::default() }, Some(limit), map).within(arc);
        let mut keys = Vec::new();
        while !merger.is_done() {
            merger.requests().iter().for_each(|request| merger.handle_page(self.page(request)).unwrap());
            keys.extend(merger.next_page().iter().map(|found| found.key.as_bytes().clone()));
        }
        keys
    }
}

fn shards() -> impl Strategy<Value = Shards> {
    let counters = collection::btree_map(r"(a|b|\{t\})[ab/]{0,5}", any::<i64>(), 0..150);
    (counters, collection::vec(any::<(Option<u64>, bool)>(), 0..30)).prop_map(|(counters, events)| Shards {
        counters,
        ends: BTreeSet::new(),
        events,
    })
}

fn maps() -> impl Strategy<Value = ShardMap> {
    (1..6_u32).prop_map(|shards| record(3, shards, 3).layout())
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(96))]
    #[test]
    #[ignore = "slow"]
    fn partitions_cover_each_key_once_through_splits_and_resumptions(
        mut shards in shards(),
        prefix in r"(a|\{t\})?",
        (planners_map, workers_map) in (maps(), maps()),
        limit in 1..40_u64,
    ) {
        let mut keys = Vec::new();
        for mut partition in Partition::all(&KeyRange::prefix(prefix.as_bytes()), &planners_map) {
            loop {
                let found = shards.scan(Partition::decode(&partition.encode()).unwrap(), limit, &workers_map);
                let Some(last) = found.last() else { break };
                partition.range = partition.range.behind(last, false);
                keys.extend(found);
            }
        }
        keys.sort();
        let expected: Vec<_> = shards.counters.into_keys().filter(|key| key.starts_with(&prefix)).collect();
        prop_assert_eq!(keys, expected);
    }

    #[test]
    fn a_count_is_exact_through_splits_and_with_older_nodes(
        mut shards in shards(),
        prefix in r"(a|\{t\})?",
        separator in "[a/]{0,2}",
        map in maps(),
    ) {
        let grouping = Grouping::new(prefix.len(), separator.as_bytes()).unwrap();
        let mut count = Count::new(&KeyRange::prefix(prefix.as_bytes()), grouping, &map);
        while let Some(request) = count.next_request() {
            let page = shards.page(&request);
            count.handle_page(request, page).unwrap();
        }

        let mut groups = BTreeMap::<_, Vec<_>>::new();
        for (key, number) in &shards.counters {
            let Some(rest) = key.strip_prefix(&prefix) else { continue };
            let level = rest.split_once(&separator).map(|(name, _)| format!("{name}{separator}"));
            groups.entry(format!("{prefix}{}", level.unwrap_or_default())).or_default().push((key, *number));
        }
        let totals = |all: Vec<(&String, i64)>| Totals {
            keys: all.len() as u64,
            key_bytes: all.iter().map(|(key, _)| key.len() as u64).sum(),
            value_bytes: all.iter().map(|(_, number)| number.to_string().len() as u64).sum(),
            counters: all.len() as u64,
            sum: all.iter().map(|(_, number)| i128::from(*number)).sum(),
            min: all.iter().map(|(_, number)| *number).min(),
            max: all.iter().map(|(_, number)| *number).max(),
        };

        prop_assert_eq!(count.finish(), groups.into_iter().map(|(prefix, all)| (prefix.into(), totals(all))).collect());
    }

    #[test]
    fn any_bytes_with_a_checksum_are_rejected_or_round_trip(body in collection::vec(0..3_u8, 16..23)) {
        let mut bytes = [&[FORMAT], &body[..]].concat();
        bytes.extend(checksum(&bytes));
        prop_assert!(Partition::decode(&bytes).ok().is_none_or(|partition| partition.encode() == bytes));
    }
}

#[test]
fn a_partition_has_a_stable_encoding_and_detects_corruption() {
    let arc = Arc { first: Position(1), last: Position(2) };
    let bytes = Partition { range: KeyRange::prefix(b"a"), arc }.encode();
    assert_eq!(hex(&bytes), "010100000000000000020000000000000001610101627d8f69d7");
    for at in 0..bytes.len() {
        let mut changed = bytes.clone();
        changed[at] ^= 1;
        assert!(Partition::decode(&changed).is_err());
        assert!(Partition::decode(&bytes[..at]).is_err());
    }
}

#[test]
fn a_count_refuses_a_page_without_progress_and_too_many_groups() {
    let refusal = |next, groups| {
        let mut count = Count::new(&KeyRange::prefix(b"a"), Grouping::default(), &ShardMap::default());
        let request = count.next_request().unwrap();
        let entries = Vec::new();
        count.handle_page(request, Page { arc: Arc::RING, entries, next, left_out: None, groups }).unwrap_err().kind()
    };
    assert_eq!(refusal(Some("a".into()), Vec::new()), ErrorKind::Internal);
    assert_eq!(refusal(None, vec![(vec![0; GROUPS_BYTES_MAX].into(), Totals::default())]), ErrorKind::Invalid);
}
