//! Tests that scans still find every key when they skip gaps: ranges in which earlier scans found only tombstones.

use std::ops::Range;

use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::*;
use crate::{
    model::{range::KeyRange, types::LogTime},
    points::{self, Point},
    routing::{
        scan::{PAGE_BYTES_MAX, Page, PageRequest, Scan},
        totals::Grouping,
    },
};

/// Number of distinct keys in the randomized test. A replica caches a limited number of tombstone ranges so that scans
/// can skip them, and this many keys are enough to overflow that cache.
const KEYS: usize = 1_200;

/// A deterministic pseudorandom number generator.
pub(super) struct Random {
    pub(super) seed: u64,
    pub(super) drawn: u64,
}

impl Random {
    pub(super) fn below(&mut self, end: usize) -> usize {
        self.drawn += 1;
        (xxh3_64_with_seed(&self.drawn.to_le_bytes(), self.seed) % end as u64) as usize
    }

    /// Returns a random range of at most `count_max` consecutive key numbers.
    pub(super) fn run(&mut self, count_max: usize) -> Range<usize> {
        let first = self.below(KEYS);
        first..KEYS.min(first + 1 + self.below(count_max))
    }
}

pub(super) fn name(number: usize) -> Key {
    Key::new(format!("{number:05}")).unwrap()
}

pub(super) fn range_of(keys: Range<usize>) -> KeyRange {
    KeyRange { from: name(keys.start).as_bytes().clone(), to: Some(name(keys.end).as_bytes().clone()) }
}

/// A replica paired with a model of the entries that it should contain.
struct ModelledReplica {
    replica: Replica,
    entries: BTreeMap<Key, Value>,
}

impl ModelledReplica {
    fn new() -> Self {
        Self { replica: Replica::new(Some(Arc::RING)), entries: BTreeMap::new() }
    }

    /// Sets the given keys to `value`, or deletes them if it is `None`, in both the replica and the model.
    fn change(&mut self, keys: Range<usize>, value: Option<&Value>) {
        let mut commands = Vec::new();
        for key in keys.map(name) {
            match value {
                Some(value) => self.entries.insert(key.clone(), value.clone()),
                None => self.entries.remove(&key),
            };
            let action = value.cloned().map_or(Action::Delete, Action::Put);
            let write = Write { key, action, condition: Condition::Always, return_previous: false, session: None };
            commands.push(Command::Write(write));
        }
        self.replica.apply(Term(1), &commands);
    }

    /// Reads pages of a scan until they hold at least `limit` entries or the scan ends. Returns the pages and the total
    /// work done, in bytes.
    fn pages(&mut self, scan: Scan, totals: Option<Grouping>, limit: usize) -> (Vec<Page>, usize) {
        assert!(self.replica.state.order(&mut (1 << 30)));
        let tree = Tree::new(&self.replica.store, REPLICA);
        let mut request = PageRequest {
            scan,
            arc: Arc::RING,
            count_max: limit.min(50),
            bytes_max: PAGE_BYTES_MAX,
            entry_bytes_max: None,
            totals,
        };

        let mut pages = Vec::new();
        let mut found = 0;
        let mut cost = 0;
        while found < limit {
            let (page, page_cost) = self.replica.state.page(&tree, &request, Arc::RING, LogTime(0)).unwrap();
            found += page.entries.len();
            cost += page_cost;
            let next = page.next.clone();
            pages.push(page);
            match next {
                Some(next) if request.scan.reverse => request.scan.range.to = Some(next),
                Some(next) => request.scan.range.from = next,
                None => break,
            }
        }
        (pages, cost)
    }

    /// Returns the model's entries in the range, in ascending key order.
    fn expected(&self, range: &KeyRange) -> Vec<(Key, Value)> {
        let within = self.entries.iter().filter(|(key, _)| range.contains(key.as_bytes()));
        within.map(|(key, value)| (key.clone(), value.clone())).collect()
    }

    /// Scans the first `limit` entries of a range and asserts that they match the model. Returns the work that the scan
    /// did, in bytes.
    fn check_entries(&mut self, range: KeyRange, reverse: bool, limit: usize) -> usize {
        let mut expected = self.expected(&range);
        if reverse {
            expected.reverse();
        }
        expected.truncate(limit);

        let scan = Scan { range, reverse, keys_only: false };
        let (pages, cost) = self.pages(scan.clone(), None, limit);
        let found = pages.into_iter().flat_map(|page| page.entries).take(limit);
        assert_eq!(Vec::from_iter(found.map(|found| (found.key, found.entry.value))), expected, "{scan:?}");
        cost
    }

    fn check_totals(&mut self, range: KeyRange) {
        let expected = self.expected(&range);
        let value_bytes: usize = expected.iter().map(|(_, value)| value.as_bytes().len()).sum();

        let scan = Scan { range, ..Scan::default() };
        let (pages, _) = self.pages(scan.clone(), Some(Grouping::default()), usize::MAX);
        let totals = || pages.iter().flat_map(|page| &page.groups).map(|(_, totals)| totals);
        assert_eq!(totals().map(|totals| totals.keys).sum::<u64>(), expected.len() as u64, "{scan:?}");
        assert_eq!(totals().map(|totals| totals.value_bytes).sum::<u64>(), value_bytes as u64, "{scan:?}");
    }

    fn take_a_random_step(&mut self, random: &mut Random) {
        let fresh = value(random.drawn.to_string().as_bytes());
        let range = if random.below(4) == 0 { KeyRange::default() } else { range_of(random.run(400)) };
        match random.below(40) {
            0..6 => self.change(random.run(200), None),
            6..13 => self.change(random.run(2), Some(&fresh)),
            13..15 => self.change(random.run(200), Some(&fresh)),
            15 => self.replica.freeze(),
            16 => self.replica.insert(),
            17..22 => self.check_totals(range),
            _ => {
                let reverse = random.below(2) == 0;
                let limit = [1, 1, 10, usize::MAX][random.below(4)];
                self.check_entries(range, reverse, limit);
            }
        }
    }
}

#[test]
#[ignore = "slow"]
fn pages_and_totals_equal_a_model_under_deletes_puts_and_freezes() {
    let _before = points::take();
    for seed in 0..20 {
        let mut random = Random { seed, drawn: 0 };
        let mut modelled = ModelledReplica::new();
        modelled.change(0..KEYS, Some(&value(b"first")));
        for _ in 0..200 {
            modelled.take_a_random_step(&mut random);
        }
    }

    let points = points::take();
    assert!(points.of(Point::GapSkipped) > 50, "{}", points.of(Point::GapSkipped));
    assert!(points.of(Point::GapCut) > 10, "{}", points.of(Point::GapCut));
}

#[test]
fn only_the_first_scan_pays_for_the_tombstones_before_its_first_key() {
    for (deleted, reverse) in [(0..9_000, false), (1_000..10_000, true)] {
        let mut modelled = ModelledReplica::new();
        modelled.change(0..10_000, Some(&value(b"v")));
        modelled.change(deleted, None);

        let first = modelled.check_entries(KeyRange::default(), reverse, 1);
        let second = modelled.check_entries(KeyRange::default(), reverse, 1);
        assert!(second < first / 1_000, "{second} after {first}, reverse: {reverse}");
    }
}

#[test]
fn the_head_of_a_queue_stays_cheap_while_it_is_emptied_and_filled_again() {
    let message = value(b"message");
    let mut modelled = ModelledReplica::new();
    modelled.change(0..5_000, Some(&message));
    modelled.change(0..5_000, None);
    let first = modelled.check_entries(KeyRange::default(), false, 1);

    // The tombstone gap of an empty queue has no upper bound, so every put lands in it and cuts it short.
    for head in 5_000..5_100 {
        modelled.change(head..head + 1, Some(&message));
        let with_a_message = modelled.check_entries(KeyRange::default(), false, 1);
        modelled.change(head..head + 1, None);
        let without = modelled.check_entries(KeyRange::default(), false, 1);
        assert!(with_a_message + without < first / 1_000, "{with_a_message} and {without} after {first}");
    }
}
