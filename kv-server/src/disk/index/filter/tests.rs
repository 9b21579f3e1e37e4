//! Tests that filters never hide a key, on the real engines, and what they cost, on an engine that counts.

use std::{
    collections::BTreeSet,
    path::Path,
    sync::atomic::{AtomicUsize, Ordering::SeqCst},
    thread,
    time::Duration,
};

use fastrand::Rng;
use kv_core::disk::StateStore;

use super::{
    pieces::{KEYS_MAX, KEYS_NEW_MAX, PIECE_BYTES},
    *,
};
use crate::disk::index::{Engine, IndexMemory, IndexStore};

const TREE: ReplicaId = ReplicaId(7);
/// Changes of one write, as in a checkpoint.
const SLICE: usize = 256;

fn key(number: u32) -> Vec<u8> {
    [FIRST, &number.to_be_bytes()].concat()
}

/// A share with a fixed seed, and the values of its counters.
struct Watched {
    share: Arc<FilterShare>,
}

impl Watched {
    fn new(bytes_max: usize) -> Self {
        let mut share = FilterShare::new(bytes_max);
        share.seed = 1;
        Self { share: Arc::new(share) }
    }

    fn open(&self, root: &Path, engine: Engine) -> IndexStore {
        let memory = IndexMemory { filters: Arc::clone(&self.share), ..IndexMemory::default() };
        IndexStore::with_pause(root.to_owned(), engine, memory, Duration::ZERO)
    }

    /// An empty tree on an engine that counts.
    fn counting(&self) -> (Filtered, Counting) {
        let engine = Counting::default();
        let mut filtered = Filtered::new(Box::new(engine.clone()), &self.share);
        filtered.reset(TREE).unwrap();
        (filtered, engine)
    }

    /// The lookups that were skipped, and the false positives, during some work.
    fn during(&self, work: impl FnOnce()) -> (u64, u64) {
        self.share.skipped.reset();
        self.share.false_positives.reset();
        work();
        (self.share.skipped.get(), self.share.false_positives.get())
    }

    fn bytes(&self) -> usize {
        self.share.bytes.load(SeqCst)
    }
}

/// An engine of one tree in memory.
#[derive(Clone, Default)]
struct Counting {
    records: Arc<RwLock<BTreeMap<Bytes, Bytes>>>,
    lookups: Arc<AtomicUsize>,
    scanned: Arc<AtomicUsize>,
    /// Makes writes fail after they took effect.
    fails: Arc<Mutex<bool>>,
}

impl Database for Counting {
    fn trees(&self) -> Vec<ReplicaId> {
        vec![TREE]
    }

    fn get(&self, _: ReplicaId, key: &[u8]) -> Result<Option<Bytes>, Problem> {
        self.lookups.fetch_add(1, SeqCst);
        Ok(self.records.read().unwrap().get(key).cloned())
    }

    fn get_many(&self, tree: ReplicaId, keys: &[&[u8]]) -> Result<Vec<Option<Bytes>>, Problem> {
        keys.iter().map(|key| self.get(tree, key)).collect()
    }

    fn range(&self, _: ReplicaId, from: &[u8], count_max: usize) -> Result<Vec<(Bytes, Bytes)>, Problem> {
        let span = Span { from, to: &[0xff], reverse: false, count_max, bytes_max: usize::MAX };
        Ok(span.read(&self.records.read().unwrap()))
    }

    fn scan(&self, _: ReplicaId, span: &Span<'_>) -> Result<Vec<(Bytes, Bytes)>, Problem> {
        let records = span.read(&self.records.read().unwrap());
        self.scanned.fetch_add(records.len(), SeqCst);
        Ok(records)
    }

    fn each(&self, _: ReplicaId, call: &mut Call<'_>) -> Result<(), Problem> {
        self.records.read().unwrap().iter().try_for_each(|(key, value)| call(key, value))
    }

    fn write(&self, _: ReplicaId, changes: &[Change<'_>]) -> Result<(), Problem> {
        let mut records = self.records.write().unwrap();
        for (key, value) in changes {
            match value {
                Some(value) => records.insert(Bytes::copy_from_slice(key), Bytes::copy_from_slice(value)),
                None => records.remove(*key),
            };
        }
        if *self.fails.lock().unwrap() { Err(Problem::Damaged("by request".to_owned())) } else { Ok(()) }
    }

    fn reset(&mut self, tree: ReplicaId) -> Result<(), Problem> {
        self.remove(tree)
    }

    fn remove(&mut self, _: ReplicaId) -> Result<(), Problem> {
        self.records.write().unwrap().clear();
        Ok(())
    }

    fn may_have_stubs(&self) -> Result<bool, Problem> {
        Ok(false)
    }

    fn note_stubs(&self) -> Result<(), Problem> {
        Ok(())
    }
}

/// Puts or removes the keys of these numbers in one write.
fn write(database: &dyn Database, numbers: &[u32], is_put: bool) -> Result<(), Problem> {
    let keys: Vec<_> = numbers.iter().map(|number| key(*number)).collect();
    database.write(TREE, &keys.iter().map(|key| (&key[..], is_put.then_some(&b"1"[..]))).collect::<Vec<_>>())
}

/// The same in slices.
fn write_all(database: &dyn Database, numbers: impl Iterator<Item = u32>, is_put: bool) {
    numbers.collect::<Vec<_>>().chunks(SLICE).for_each(|slice| write(database, slice, is_put).unwrap());
}

/// How many of these numbers have keys.
fn found(database: &dyn Database, numbers: impl Iterator<Item = u32>) -> usize {
    numbers.filter(|number| database.get(TREE, &key(*number)).unwrap().is_some()).count()
}

/// Reads a whole tree in slices, as its proof does.
fn prove(range: impl Fn(&[u8]) -> Vec<(Bytes, Bytes)>) {
    let mut from = Vec::new();
    while let Some((last, _)) = range(&from).get(SLICE - 1) {
        from = above(last);
    }
}

/// Compares a store with a set of keys: some of the set, and others beside them.
fn compare(store: &IndexStore, model: &BTreeSet<Vec<u8>>, random: &mut Rng) {
    let present = model.iter().skip(random.usize(..16)).step_by(16).cloned();
    let mut keys: Vec<_> = (0..200).map(|_| key(random.u32(..40_000))).chain(present).collect();
    keys.sort();
    let keys: Vec<&[u8]> = keys.iter().map(Vec::as_slice).collect();
    for (key, value) in keys.iter().zip(store.get_many(TREE, &keys).unwrap()) {
        assert_eq!(value.as_deref(), model.get(*key).map(Vec::as_slice), "{key:?}");
    }
    for key in (0..50).map(|_| keys[random.usize(..keys.len())]) {
        assert_eq!(store.get(TREE, key).unwrap().is_some(), model.contains(key), "{key:?}");
    }
}

#[test]
fn a_filtered_index_behaves_like_an_ordered_map() {
    // The last has room for two pieces only.
    for (seed, engine, pieces) in [(1, Engine::Sled, 99), (2, Engine::Redb, 99), (3, Engine::Sled, 2)] {
        let (root, watched) = (tempfile::tempdir().unwrap(), Watched::new(pieces * (PIECE_BYTES + 500)));
        let (mut random, mut model) = (Rng::with_seed(seed), BTreeSet::new());
        let (mut store, mut bytes_most) = (watched.open(root.path(), engine), 0);
        store.reset(TREE).unwrap();
        for round in 0..36 {
            // The tree grows, and then shrinks. Some keys lie at the ends of the users' keys, and beyond them.
            let (first, puts) = (random.u32(..30_000), if round < 24 { 9 } else { 1 });
            let numbers = (first..first + 4_000).filter(|_| random.u8(..3) == 0 || round >= 24);
            let keys: Vec<_> = numbers.map(key).chain([FIRST, END, b"j", b"k\xff\xff"].map(Vec::from)).collect();
            let changes: Vec<Change<'_>> =
                keys.iter().map(|key| (&key[..], (random.u8(..10) < puts).then_some(&key[..]))).collect();
            store.write(TREE, &changes).unwrap();
            for (key, value) in changes {
                let _changed = if value.is_some() { model.insert(key.to_vec()) } else { model.remove(key) };
            }
            if round % 12 == 2 || round % 12 == 10 {
                // This also looks every key up in the filter.
                prove(|from| store.range(TREE, from, SLICE).unwrap());
            }
            if round % 12 == 10 {
                drop(store);
                assert_eq!(watched.bytes(), 0);
                store = watched.open(root.path(), engine);
            }
            // Islands of pieces, between which writes fall into gaps.
            store.range(TREE, &key(random.u32(..40_000)), random.usize(..2_000)).unwrap();
            if round % 4 == 3 {
                compare(&store, &model, &mut random);
            }
            bytes_most = bytes_most.max(watched.bytes());
        }
        assert!((2..=pieces).contains(&(bytes_most / PIECE_BYTES)), "{bytes_most}");
        assert!(watched.share.skipped.get() > 100);
    }
}

#[test]
fn a_filter_grows_with_its_tree_and_reads_few_keys_for_that() {
    for is_shuffled in [false, true] {
        let watched = Watched::new(INDEX_FILTER_BYTES);
        let (filtered, engine) = watched.counting();
        let mut numbers: Vec<u32> = (0..40_000).map(|number| 2 * number).collect();
        if is_shuffled {
            Rng::with_seed(1).shuffle(&mut numbers);
        }
        write_all(&filtered, numbers.iter().copied(), true);
        let scanned = engine.scanned.load(SeqCst);
        assert!((KEYS_MAX..2 * numbers.len()).contains(&scanned), "{scanned}");
        assert!((8..=16).contains(&(8 * watched.bytes() / numbers.len())), "{} bytes", watched.bytes());

        let absent = (0..10_000).map(|number| 8 * number + 1);
        let (skipped, false_positives) = watched.during(|| assert_eq!(found(&filtered, absent), 0));
        assert!((1..220).contains(&false_positives), "{false_positives}");
        assert_eq!((skipped + false_positives, engine.lookups.load(SeqCst) as u64), (10_000, false_positives));
        assert_eq!(found(&filtered, numbers.iter().copied()), numbers.len());

        write_all(&filtered, numbers.iter().copied(), true);
        assert_eq!(engine.scanned.load(SeqCst), scanned, "new values of old keys wear no piece");
    }
}

#[test]
fn a_filter_forgets_removed_keys_and_gives_their_memory_back() {
    for is_reversed in [false, true] {
        let watched = Watched::new(INDEX_FILTER_BYTES);
        let (mut filtered, engine) = watched.counting();
        write_all(&filtered, 0..30_000, true);
        assert!(watched.bytes() > 4 * PIECE_BYTES);
        engine.scanned.store(0, SeqCst);
        write_all(&filtered, (10..30_000).map(|number| if is_reversed { 30_009 - number } else { number }), false);
        assert!(watched.bytes() < 2 * PIECE_BYTES, "{}", watched.bytes());
        assert!(engine.scanned.load(SeqCst) < 2 * 30_000);
        let (skipped, _) = watched.during(|| assert_eq!(found(&filtered, 0..30_000), 10));
        assert!(skipped > 29_000, "{skipped}");
        filtered.remove(TREE).unwrap();
        assert_eq!(watched.bytes(), 0);
    }
}

#[test]
fn keys_past_the_limit_of_memory_get_a_filter_when_there_is_room() {
    let watched = Watched::new(3 * (PIECE_BYTES + 500));
    let ((filtered, _), other) = (watched.counting(), watched.counting());
    let count = 3 * KEYS_NEW_MAX as u32 - 100;
    write_all(&filtered, (0..count).map(|number| 2 * number), true);
    assert_eq!(watched.bytes() / PIECE_BYTES, 3);
    let unfiltered = || {
        let (skipped, false_positives) = watched.during(|| assert_eq!(found(&filtered, 0..2 * count), count as usize));
        u64::from(count) - skipped - false_positives
    };
    assert!(unfiltered() > 4_000);
    drop(other);
    prove(|from| filtered.range(TREE, from, SLICE).unwrap());
    assert_eq!(unfiltered(), 0);
}

#[test]
fn an_index_that_is_opened_again_has_no_filter_until_its_tree_is_read() {
    let problems: [fn(String) -> Problem; 2] = [Problem::Refused, Problem::Failed];
    for (problem, keeps_trees) in problems.into_iter().zip([true, false]) {
        let (root, watched) = (tempfile::tempdir().unwrap(), Watched::new(INDEX_FILTER_BYTES));
        let store = watched.open(root.path(), Engine::Redb);
        let skipped = || watched.during(|| assert_eq!(store.get(TREE, b"kb"), Ok(None))).0;
        store.reset(TREE).unwrap();
        store.write(TREE, &[(b"ka", Some(b"1"))]).unwrap();
        assert_eq!(skipped(), 1);

        let generation = store.read_state().place.generation;
        store.failed(TREE, generation, problem("by request".to_owned()));
        assert!(store.get(TREE, b"kb").is_err(), "no filter answers for an index that is closed");
        store.ready().unwrap();
        assert!(store.get(TREE, b"kb").is_err() && watched.bytes() == 0);
        store.begin_proof(TREE);
        if keeps_trees {
            assert_eq!(skipped(), 0);
            prove(|from| store.range(TREE, from, SLICE).unwrap());
            assert_eq!((skipped(), store.get(TREE, b"ka")), (1, Ok(Some("1".into()))));
        }
    }
}

#[test]
fn a_write_that_fails_leaves_its_keys_in_the_filter() {
    let (filtered, engine) = Watched::new(INDEX_FILTER_BYTES).counting();
    *engine.fails.lock().unwrap() = true;
    assert!(write(&filtered, &[1], true).is_err());
    assert_eq!(found(&filtered, 0..9), 1);
}

#[test]
fn a_key_that_its_piece_lacks_is_damage_and_ends_the_filter() {
    for is_scrub in [true, false] {
        let watched = Watched::new(INDEX_FILTER_BYTES);
        let (filtered, engine) = watched.counting();
        write(&engine, &[0], true).unwrap();
        let many: Vec<u32> = (1..9_000).collect();
        let result = if is_scrub { filtered.range(TREE, b"", 9).map(drop) } else { write(&filtered, &many, true) };
        assert!(matches!(result, Err(Problem::Damaged(_))), "{result:?}");
        assert_eq!((watched.bytes(), found(&filtered, 0..1)), (0, 1));
    }
}

#[test]
fn reads_do_not_wait_for_a_writer_and_make_no_piece_beside_it() {
    let watched = Watched::new(INDEX_FILTER_BYTES);
    let engine = Counting::default();
    let filtered = Filtered::new(Box::new(engine.clone()), &watched.share);
    write(&filtered, &[1], true).unwrap();
    let filter = &filtered.filters[&TREE];
    let held = (filter.writing.lock().unwrap(), filter.pieces_mut());
    assert_eq!((found(&filtered, 0..9), filtered.range(TREE, b"", 9).unwrap().len()), (1, 1));
    drop(held);
    assert_eq!((engine.lookups.load(SeqCst), watched.bytes()), (9, 0));
}

#[test]
fn a_reader_beside_the_writer_finds_every_key_that_was_written() {
    let (root, watched) = (tempfile::tempdir().unwrap(), Watched::new(INDEX_FILTER_BYTES));
    let store = watched.open(root.path(), Engine::Sled);
    store.reset(TREE).unwrap();
    let (keys, written) = ((0..20_000).map(key).collect::<Vec<_>>(), AtomicUsize::new(0));
    let lookups = AtomicUsize::new(0);
    thread::scope(|scope| {
        let reader = scope.spawn(|| {
            let mut random = Rng::with_seed(1);
            while written.load(SeqCst) < keys.len() {
                let Some(key) = random.choice(&keys[..written.load(SeqCst)]) else { continue };
                assert!(store.get(TREE, key).unwrap().is_some(), "{key:?} is missing");
                lookups.fetch_add(1, SeqCst);
            }
        });
        for slice in keys.chunks(SLICE) {
            let result = store.write(TREE, &slice.iter().map(|key| (&key[..], Some(&b"1"[..]))).collect::<Vec<_>>());
            // A failure also ends the reader.
            written.fetch_add(if result.is_ok() { slice.len() } else { keys.len() - written.load(SeqCst) }, SeqCst);
            result.unwrap();
            while lookups.load(SeqCst) == 0 && !reader.is_finished() {
                thread::yield_now();
            }
        }
    });
    assert!(watched.bytes() > 3 * PIECE_BYTES);
}
