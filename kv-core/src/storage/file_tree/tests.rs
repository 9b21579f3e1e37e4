use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    rc::Rc,
};

use proptest::{collection, option, prelude::*, test_runner::RngSeed};

use super::*;
use crate::model::{
    codec::{put_bytes, put_u8},
    types::LogIndex,
};

type Changes = BTreeMap<Bytes, Option<Bytes>>;

const AMPLE: IndexPlan = IndexPlan { bytes_per_mib: 1 << 20, section_bytes: SECTION_BYTES, seed: 7 };

/// An in-memory file that counts its reads. Clones share the contents and the counter.
#[derive(Clone, Debug, Default)]
struct MemoryFile {
    bytes: Rc<RefCell<Vec<u8>>>,
    reads: Rc<Cell<usize>>,
}

impl OpenFile for MemoryFile {
    fn read_at(&self, offset: u64, count: usize) -> Result<Bytes, StoreError> {
        self.reads.set(self.reads.get() + 1);
        Ok(Bytes::copy_from_slice(&self.bytes.borrow()[usize::try_from(offset).unwrap()..][..count]))
    }

    fn path(&self) -> &str {
        "memory"
    }
}

/// Builds an in-memory checkpoint file and its index, with `block_records` records per block. The file holds the
/// changes between log indexes `from` and `to`. If `from` is 0, it is a base file (a full state) rather than a delta.
fn file(changes: &Changes, from: u64, to: u64, block_records: usize, plan: IndexPlan) -> (MemoryFile, FileIndex) {
    let mut bytes = Vec::new();
    let mut blocks = Vec::new();
    for records in Vec::from_iter(changes).chunks(block_records) {
        bytes.extend([0xee; 8]);
        let begin = bytes.len();
        for (key, value) in records {
            put_bytes(&mut bytes, key);
            put_u8(&mut bytes, u8::from(value.is_some()));
            value.iter().for_each(|value| put_bytes(&mut bytes, value));
        }
        blocks.push(begin..bytes.len());
    }
    let based_on = (from > 0).then_some(LogIndex(from));
    let mut builder = IndexBuilder::new(plan, based_on, LogIndex(to), bytes.len() as u64, changes.len() as u64);
    for block in blocks {
        builder.block(block.start as u64, &Bytes::copy_from_slice(&bytes[block])).unwrap();
    }
    (MemoryFile { bytes: Rc::new(RefCell::new(bytes)), ..MemoryFile::default() }, builder.finish())
}

fn tree_of(files: &[Changes], block_records: usize, plan: IndexPlan) -> (FileTree<MemoryFile>, Vec<MemoryFile>) {
    let mut tree = FileTree::default();
    let mut memories = Vec::new();
    for (state, changes) in (0..).zip(files) {
        let (memory, index) = file(changes, state, state + 1, block_records, plan);
        tree = tree.with(memory.clone(), index).unwrap();
        memories.push(memory);
    }
    (tree, memories)
}

fn numbered(count: u32, value_bytes: Option<usize>) -> Changes {
    (0..count).map(|number| (key(number), value_bytes.map(|bytes| vec![1; bytes].into()))).collect()
}

fn key(number: u32) -> Bytes {
    format!("k{number:015}").into()
}

fn reads(memories: &[MemoryFile]) -> usize {
    memories.iter().map(|memory| memory.reads.take()).sum()
}

fn any_key() -> impl Strategy<Value = Bytes> {
    collection::vec(prop_oneof![Just(0), Just(b'a'), Just(255)], 0..5)
        .prop_map(|rest| [&b"k"[..], &rest].concat().into())
}

fn any_file() -> impl Strategy<Value = Changes> {
    let value = collection::vec(any::<u8>(), 0..150).prop_map(Bytes::from);
    collection::btree_map(any_key(), option::weighted(0.7, value), 0..50)
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn a_tree_reads_as_an_ordered_map(
        files in collection::vec(any_file(), 0..5),
        (block_records, section_bytes, bytes_per_mib) in (1..40_usize, 1..400_usize, prop_oneof![0..30_000_u64, Just(1 << 20)]),
        keys in collection::vec(any_key(), 2..40),
        (reverse, count_max, bytes_max) in (any::<bool>(), 1..60_usize, 1..4_000_usize),
    ) {
        let (tree, _) = tree_of(&files, block_records, IndexPlan { bytes_per_mib, section_bytes, seed: 1 });
        let newest: Changes = files.into_iter().flatten().collect();
        let live: BTreeMap<Bytes, Bytes> = newest.iter().filter_map(|(key, value)| Some((key.clone(), value.clone()?))).collect();
        let keys: Vec<&[u8]> = keys.iter().map(|key| &key[..]).collect();
        let values: Vec<_> = keys.iter().map(|key| live.get(*key).cloned()).collect();
        prop_assert_eq!(&keys.iter().map(|key| tree.get(key).unwrap()).collect::<Vec<_>>(), &values);
        prop_assert_eq!(tree.get_many(&keys).unwrap(), values);
        prop_assert_eq!(tree.range(b"", usize::MAX).unwrap(), Vec::from_iter(live.clone()));

        let span = Span { from: keys[0], to: keys[1], reverse, count_max, bytes_max, shares_buffers: count_max % 2 == 0, changed_after: None };
        prop_assert_eq!(tree.scan(&span).unwrap(), span.read(&live));
        // A tombstone counts towards the limits like an empty value.
        let all = newest.iter().map(|(key, value)| (key.clone(), value.clone().unwrap_or_default())).collect();
        let expected: Vec<_> = span.read(&all).into_iter().map(|(key, _)| (key.clone(), newest[&key].clone())).collect();
        prop_assert_eq!(tree.scan_in_turn(&span).unwrap().records, expected);
    }
}

#[test]
fn a_file_replaces_its_sources_and_must_fit_the_chain() {
    let value = |text: &'static str| Changes::from([(key(0), Some(Bytes::from(text)))]);
    let (tree, _) = tree_of(&[value("1"), value("2"), value("3"), value("4")], 9, AMPLE);
    let with = |(from, to)| {
        let (memory, index) = file(&value("new"), from, to, 9, AMPLE);
        tree.with(memory, index).ok().map(|tree| (tree.files.len(), tree.get(&key(0)).unwrap().unwrap()))
    };
    assert_eq!(with((0, 3)), Some((2, "4".into())), "a base of the older files");
    assert_eq!(with((1, 4)), Some((2, "new".into())), "one delta for three");
    assert_eq!(with((4, 9)), Some((5, "new".into())), "the next delta");
    assert_eq!(with((5, 9)), None, "a delta is missing");
    let (memory, index) = file(&value("9"), 4, 9, 9, AMPLE);
    let (older, older_index) = file(&value("6"), 0, 6, 9, AMPLE);
    assert!(
        tree.with(memory, index).unwrap().with(older, older_index).is_err(),
        "the newest is based on another state"
    );
}

#[test]
fn a_changed_byte_is_an_error_or_is_not_read() {
    let changes = numbered(12, Some(20));
    let (tree, memories) = tree_of(std::slice::from_ref(&changes), 5, IndexPlan { section_bytes: 100, ..AMPLE });
    let length = memories[0].bytes.borrow().len();
    let mut unnoticed = 0;
    for at in 0..length {
        memories[0].bytes.borrow_mut()[at] ^= 4;
        assert!(changes.iter().all(|(key, value)| tree.get(key).ok().is_none_or(|found| found == *value)), "{at}");
        unnoticed += usize::from(tree.range(b"", 99).is_ok());
        memories[0].bytes.borrow_mut()[at] ^= 4;
    }
    assert_eq!(unnoticed, 3 * 8, "only the heads of the blocks are in no section");
}

#[test]
fn an_index_fits_its_budget_and_is_a_fortieth_the_size_of_small_records() {
    let changes = numbered(20_000, Some(130));
    let share = |bytes_per_mib| {
        let (_, index) = file(&changes, 0, 1, 440, IndexPlan { bytes_per_mib, ..AMPLE });
        (index.memory_bytes() << 20) / index.file_bytes()
    };
    assert!(share(1 << 20) < (1 << 20) / 40);
    let least = share(0);
    assert!(least < 1_000, "{least}");
    for planned in [500, 3_000, 10_000, 20_000] {
        assert!((planned * 9 / 10..=planned + least).contains(&share(planned)), "{planned}: {}", share(planned));
    }
}

#[test]
fn a_lookup_reads_once_and_an_absent_key_hardly_ever() {
    let part = |part: u32| numbered(8_000, Some(130)).into_iter().skip(part as usize).step_by(8).collect();
    let (tree, memories) = tree_of(&(0..4).map(part).collect::<Vec<_>>(), 440, AMPLE);
    assert!((0..8_000).filter(|number| number % 8 < 4).all(|number| tree.get(&key(number)).unwrap().is_some()));
    assert!((4_000..4_100).contains(&reads(&memories)));
    assert!((0..8_000).filter(|number| number % 8 >= 4).all(|number| tree.get(&key(number)).unwrap().is_none()));
    assert!(reads(&memories) < 120);
}

#[test]
fn a_bounded_scan_reads_neither_shadowed_large_values_nor_all_tombstones() {
    let span = Span {
        from: b"k",
        to: b"l",
        reverse: false,
        count_max: 3,
        bytes_max: usize::MAX,
        shares_buffers: false,
        changed_after: None,
    };
    let (tree, memories) = tree_of(&vec![numbered(5, Some(10_000)); 20], 5, AMPLE);
    assert_eq!((tree.scan_in_turn(&span).unwrap().records.len(), reads(&memories)), (3, 3));
    let (tree, memories) = tree_of(&[numbered(9_000, Some(130)), numbered(9_000, None)], 440, AMPLE);
    assert_eq!((tree.scan_in_turn(&span).unwrap().records.len(), reads(&memories)), (3, 2));
}

#[test]
fn a_bounded_scan_counts_shadowed_records_and_stops_at_its_limit() {
    let span = Span {
        from: b"k",
        to: b"l",
        reverse: false,
        count_max: 1_000,
        bytes_max: usize::MAX,
        shares_buffers: false,
        changed_after: None,
    };
    let (tree, _) = tree_of(&vec![numbered(300, Some(1_000)); 20], 60, AMPLE);
    let scanned = tree.scan_in_turn(&span).unwrap();
    assert!(scanned.has_more, "{}", scanned.records.len());
    assert!((90..110).contains(&scanned.records.len()), "{}", scanned.records.len());
    assert!((TURN_READ_BYTES_MAX..TURN_READ_BYTES_MAX + 20 * SECTION_BYTES).contains(&scanned.read_bytes));
}

#[test]
fn a_batch_stops_at_its_byte_limit_and_keys_share_section_reads() {
    let keys: Vec<_> = (0..20).map(key).collect();
    let keys: Vec<&[u8]> = keys.iter().map(|key| &key[..]).collect();
    for (value_bytes, block_records, expected) in [(10, 20, (20, 1)), (1 << 20, 1, (4, 4))] {
        let (tree, memories) = tree_of(&[numbered(20, Some(value_bytes))], block_records, AMPLE);
        assert_eq!((tree.get_first(&keys).unwrap().len(), reads(&memories)), expected);
        assert_eq!(tree.get_many(&keys).unwrap().iter().flatten().count(), 20);
    }
}
