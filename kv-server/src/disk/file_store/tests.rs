use std::assert_matches;
use std::{
    os::unix::fs::FileExt,
    time::{Duration, Instant},
};

use kv_core::{
    checkpoint::{
        Worker,
        job::{CheckpointEvent, CheckpointJob},
    },
    disk::{FileDisk, Lookup, OwnedSpan},
    level::Level,
    state::{memtable::Memtable, record::StateHeader},
    types::{LogIndex, ShardId, Term},
};
use tempfile::TempDir;

use super::*;
use crate::{
    disk::{DataPath, FileGuard, GuardedFiles, RealFiles},
    telemetry::metrics::{unregistered_counter, unregistered_gauge},
};

const SHARD: ShardId = ShardId(1);

/// A checkpoint worker and a key index that operate on real files in a temporary directory.
struct Fixture {
    directory: TempDir,
    store: KeyIndex,
    worker: Worker,
    /// The cluster feature level at which checkpoints are written. The initial level is too low for compression.
    level: Level,
}

fn header(index: u64) -> StateHeader {
    StateHeader { index: LogIndex(index), term: Term(1), ..StateHeader::default() }
}

fn key(number: u32) -> Vec<u8> {
    format!("k{number:016}").into_bytes()
}

impl Fixture {
    fn new(memory_bytes_max: u64, open_max: u64) -> Self {
        Self::on(tempfile::tempdir().unwrap(), memory_bytes_max, open_max)
    }

    fn on(directory: TempDir, memory_bytes_max: u64, open_max: u64) -> Self {
        let meters = IndexMetrics::new(|_, _| unregistered_counter(), |_, _| unregistered_gauge());
        std::fs::write(directory.path().join("lock"), "").unwrap();
        let guard =
            FileGuard::new(DataPath::hold(directory.path()).unwrap(), &Arc::default(), &Metrics::new()).unwrap();
        let files = GuardedFiles::checkpoints(&Arc::new(guard), 0).unwrap();
        let store = KeyIndex::new(files.inventory(), FileLimits { memory_bytes_max, open_max }, meters);
        let worker = Worker::new(Box::new(files), Box::new(store.clone())).with_compaction_trigger(4);
        Self { directory, store, worker, level: Level::FIRST }
    }

    fn run(&mut self, job: CheckpointJob) -> Vec<CheckpointEvent> {
        self.worker.submit(job);
        let mut events = Vec::new();
        while !self.worker.is_idle() {
            events.extend(self.worker.step().events);
        }
        events
    }

    fn load(&mut self, replica: ReplicaId) {
        let at_least = LogIndex(1);
        let initial = Some(header(1));
        let events = self.run(CheckpointJob::Load { shard: SHARD, replica, at_least, install: None, initial });
        assert_matches!(events[..], [CheckpointEvent::Loaded { .. }], "{events:?}");
    }

    /// Writes a checkpoint at log index `index`, and marks it as confirmed by a quorum. The value of each key in `keys`
    /// consists of the byte `index`, repeated.
    fn write(&mut self, replica: ReplicaId, index: u8, keys: impl Iterator<Item = u32>) {
        let mut table = Memtable::default();
        keys.for_each(|number| table.set(&key(number), Some(&[index; 130])));
        let table = Arc::new(table);
        let header = StateHeader { level: self.level, ..header(index.into()) };

        let events = self.run(CheckpointJob::Write { shard: SHARD, replica, table, header });
        let [CheckpointEvent::Durable { footer, .. }, CheckpointEvent::Inserted { index, .. }] = &events[..] else {
            panic!("{events:?}")
        };
        self.run(CheckpointJob::Confirmed { shard: SHARD, replica, index: *index, digest: footer.digest });
    }

    /// Looks up a key the way a client's get does, and returns the first byte of its value.
    fn get(&self, tree: ReplicaId, number: u32) -> u8 {
        self.store.tree(tree).unwrap().fetch(&Lookup::Key(key(number).into()), &TreeFile::fetch).unwrap();
        self.store.try_get_caching(tree, &key(number)).unwrap().unwrap()[0]
    }

    /// Reads a key repeatedly until it is in the row cache, asserts a cache hit, and returns the first byte of its
    /// value.
    fn get_cached(&self, tree: ReplicaId, number: u32) -> u8 {
        (0..2).for_each(|_| _ = self.get(tree, number));
        let hits = self.store.shared.index_metrics.row_hits.get();
        let byte = self.get(tree, number);
        assert!(self.store.shared.index_metrics.row_hits.get() > hits);
        byte
    }

    fn row_bytes(&self) -> u64 {
        self.store.shared.index_metrics.rows.get() as u64
    }

    fn used(&self) -> IndexUsage {
        *lock(&self.store.shared.usage)
    }
}

#[test]
fn trees_read_correctly_with_few_open_files_and_release_all_resources() {
    for open_max in [1, 2, 100] {
        let mut bench = Fixture::new(1 << 20, open_max);
        let replica = ReplicaId(1);
        bench.load(replica);
        for index in 2..9 {
            bench.write(replica, index, u32::from(index)..600);
        }

        for _ in 0..2 {
            for number in 0..610 {
                let value = (2..600).contains(&number).then(|| vec![number.min(8) as u8; 130].into());
                assert_eq!(bench.store.get(replica, &key(number)).unwrap(), value);
            }
            assert!((lock(&bench.store.shared.open).len() as u64) <= open_max);
            bench.load(replica);
        }
        assert_eq!(
            lock(&bench.store.shared.open).len() as u64,
            open_max.min(3),
            "a base of five checkpoints, and two deltas"
        );

        bench.run(CheckpointJob::RemoveCheckpoints { replica });
        assert_eq!(bench.used(), IndexUsage::default());
        assert!(bench.store.get(replica, &key(5)).is_err(), "no tree is not an empty tree");
    }
}

#[test]
fn a_reader_keeps_the_files_that_a_compaction_removes() {
    let mut bench = Fixture::new(1 << 20, 1);
    let replica = ReplicaId(1);
    bench.load(replica);
    bench.write(replica, 2, 0..10);
    let old = bench.store.tree(replica).unwrap();
    (3..7).for_each(|index| bench.write(replica, index, 0..10));
    assert!(!bench.directory.path().join("checkpoints/r1/set-1/base-2").exists());
    assert_eq!(old.get(&key(1)).unwrap().unwrap(), [2; 130][..]);
}

#[test]
fn a_reader_keeps_the_end_of_a_large_file_that_is_removed() {
    let mut bench = Fixture::new(1 << 20, 1);
    let replica = ReplicaId(1);
    bench.load(replica);
    bench.write(replica, 2, 0..30_000);

    let mut files = RealFiles::at(bench.directory.path().join("checkpoints"));
    files.remove("r1/set-1/base-2").unwrap();
    assert_eq!(bench.store.get(replica, &key(29_999)).unwrap().unwrap(), [2; 130][..]);
}

#[test]
fn a_corrupt_or_truncated_file_is_named_in_the_error() {
    let mut bench = Fixture::new(1 << 20, 100);
    let replica = ReplicaId(1);
    bench.load(replica);
    bench.write(replica, 2, 0..10);
    let file = File::options().write(true).open(bench.directory.path().join("checkpoints/r1/set-1/base-2")).unwrap();
    file.write_all_at(b"x", 100).unwrap();
    assert!(bench.store.get(replica, &key(0)).unwrap_err().0.contains("base-2 has changed"));
    file.set_len(100).unwrap();
    assert!(bench.store.get(replica, &key(0)).unwrap_err().0.contains("base-2"));
}

#[test]
fn indexes_stay_within_a_low_memory_limit() {
    // Without a limit, the indexes would take 120 KiB.
    let mut bench = Fixture::new(64 * 1024, 100);
    let limit = 64 * 1024;
    for replica in (1..=8).map(ReplicaId) {
        bench.load(replica);
        for index in 2..5 {
            bench.write(replica, index, 0..1_500);
        }
        assert_eq!(bench.store.get(replica, &key(1_499)).unwrap().unwrap(), [4; 130][..]);
    }
    assert!((limit / 2..limit + limit / 10).contains(&bench.used().memory_bytes), "{:?}", bench.used());

    drop((bench.store, bench.worker));
    std::fs::remove_dir_all(bench.directory.path().join("index")).unwrap();
    let mut bench = Fixture::on(bench.directory, limit, 100);
    for replica in 1..=8 {
        let before = bench.used().memory_bytes;
        bench.load(ReplicaId(replica));
        let taken = bench.used().memory_bytes - before;
        assert!((limit / 12..limit / 7).contains(&taken), "after a start each gets its part, {replica} has {taken}");
    }
    let short = bench.store.plan(10_000).bytes_per_mib;
    for replica in (2..=8).map(ReplicaId) {
        bench.run(CheckpointJob::Destroy { replica });
    }
    assert!(bench.store.plan(10_000).bytes_per_mib > 5 * short, "the memory of replicas that left is free for others");
}

#[test]
fn non_blocking_reads_find_exactly_what_was_fetched() {
    let mut bench = Fixture::new(1 << 20, 100);
    let replica = ReplicaId(1);
    bench.load(replica);
    bench.write(replica, 2, 0..2_000);
    let store = &bench.store;
    let tree = bench.store.tree(replica).unwrap();
    lock(&store.shared.stalls).record_read(Instant::now(), Duration::from_hours(24), 0);

    for (reverse, from) in [(false, 500), (true, 1_000)] {
        let span = Span {
            from: &key(from),
            to: &key(from + 400),
            reverse,
            count_max: 300,
            bytes_max: usize::MAX,
            shares_buffers: false,
            changed_after: None,
        };
        assert_eq!(store.try_scan(replica, &span), Err(NotRead::Cold { record_bytes: 0 }));
        tree.fetch(&Lookup::Span(OwnedSpan::new(&span)), &TreeFile::fetch).unwrap();
        assert_eq!(store.try_scan(replica, &span).unwrap(), store.scan_in_turn(replica, &span).unwrap());
    }

    let before = store.shared.index_metrics.reads.get();
    assert_eq!(store.try_get(replica, &key(7)), Err(NotRead::Cold { record_bytes: 0 }));
    tree.fetch(&Lookup::Key(key(7).into()), &TreeFile::fetch).unwrap();
    assert_eq!(store.try_get(replica, &key(7)).unwrap().unwrap(), [2; 130][..]);
    assert_eq!(store.shared.index_metrics.reads.get() - before, 1);
}

#[test]
fn checkpoint_lookups_that_miss_the_page_cache_run_on_reader_threads() {
    let mut bench = Fixture::new(1 << 20, 1);
    let replica = ReplicaId(1);
    bench.store.shared.cached_reads_unsupported.store(true, Ordering::Relaxed);
    bench.load(replica);
    bench.write(replica, 2, 0..3_000);
    bench.write(replica, 3, (0..3_000).step_by(30));
    // Reloading verifies the digest, whose computation depended on looking up the old records.
    bench.load(replica);
    let keys: Vec<_> = (0..3_100).step_by(10).map(key).collect();
    let keys: Vec<&[u8]> = keys.iter().map(|key| &key[..]).collect();
    let single: Vec<_> = keys.iter().map(|key| bench.store.get(replica, key).unwrap()).collect();
    assert_eq!(bench.store.get_first(replica, &keys).unwrap(), single);
    assert_eq!(bench.store.try_get(replica, keys[0]).unwrap(), single[0], "the loop reads until reads are slow");
    assert!(!bench.store.shared.readers.close().is_empty());
}

#[test]
fn a_lookup_at_a_checkpoint_ignores_newer_files() {
    let mut bench = Fixture::new(1 << 20, 1);
    let replica = ReplicaId(1);
    bench.load(replica);
    bench.write(replica, 2, 0..10);
    bench.write(replica, 3, 10..20);

    let keys = [5, 15, 25].map(key);
    let keys: Vec<&[u8]> = keys.iter().map(|key| &key[..]).collect();
    let existed_at = |index| bench.store.existed_at(replica, LogIndex(index), &keys);
    assert_eq!(existed_at(2).unwrap(), [true, false, false]);
    assert_eq!(existed_at(3).unwrap(), [true, true, false]);
    assert!(existed_at(4).is_err(), "no file holds that checkpoint");
}

#[test]
fn the_loop_reads_a_compressed_section_once() {
    let mut bench = Fixture { level: Level::COMPRESSION, ..Fixture::new(1 << 20, 100) };
    let replica = ReplicaId(1);
    bench.store.shared.cached_reads_unsupported.store(true, Ordering::Relaxed);
    bench.load(replica);
    bench.write(replica, 2, 0..2_000);
    let used = bench.used();
    assert!(4 * used.file_bytes < used.logical_bytes, "{used:?}");

    let reads = &bench.store.shared.index_metrics.reads;
    let before = reads.get();
    for number in [7, 8, 7] {
        assert_eq!(bench.store.try_get(replica, &key(number)).unwrap().unwrap(), [2; 130][..]);
    }
    assert_eq!(reads.get() - before, 1);

    bench.run(CheckpointJob::RemoveCheckpoints { replica });
    assert_eq!(bench.used(), IndexUsage::default());
}

#[test]
fn reader_threads_read_compressed_files_and_report_corruption() {
    let mut bench = Fixture { level: Level::COMPRESSION, ..Fixture::new(1 << 20, 100) };
    let replica = ReplicaId(1);
    bench.store.shared.cached_reads_unsupported.store(true, Ordering::Relaxed);
    bench.load(replica);
    bench.write(replica, 2, 0..2_000);

    let keys: Vec<_> = (0..2_000).step_by(100).map(key).collect();
    let keys: Vec<&[u8]> = keys.iter().map(|key| &key[..]).collect();
    let expected = Some(Bytes::from(vec![2; 130]));
    assert_eq!(bench.store.get_first(replica, &keys).unwrap(), vec![expected; 20]);

    // Corrupt the first block of the file.
    let file = File::options().write(true).open(bench.directory.path().join("checkpoints/r1/set-1/base-2")).unwrap();
    file.write_all_at(b"rot", 30).unwrap();
    assert!(bench.store.get(replica, &key(0)).unwrap_err().0.contains("base-2 has changed"));
}

const PINS: [ReplicaId; 2] = [ReplicaId(1 << 63), ReplicaId(1 << 63 | 1)];

#[test]
fn pins_keep_the_files_that_compactions_replace_and_the_index_does_not_count_them() {
    let replica = ReplicaId(1);
    let compacted_under = |pins: &[ReplicaId]| {
        let mut bench = Fixture::new(1 << 20, 1);
        bench.load(replica);
        bench.write(replica, 2, 0..500);
        bench.write(replica, 3, 0..10);
        let pinned = bench.used();
        pins.iter().for_each(|pin| bench.store.pin(replica, *pin).unwrap());
        assert_eq!(bench.store.replaced(pins), Replaced::default());
        (4..12).for_each(|index| bench.write(replica, index, 0..600));
        (bench, pinned)
    };
    let (plain, _) = compacted_under(&[]);
    let (bench, pinned) = compacted_under(&PINS);
    let store = &bench.store;

    assert!(!bench.directory.path().join("checkpoints/r1/set-1/base-2").exists());
    assert_eq!(bench.used(), plain.used());
    let replaced = Replaced { memory_bytes: pinned.memory_bytes, file_bytes: pinned.file_bytes, files: 2 };
    assert_eq!(store.replaced(&PINS), replaced, "the pins share their files");
    assert!(store.pin(replica, PINS[0]).is_err(), "a turn would drop the older tree");

    for pin in PINS {
        assert_eq!(store.get(pin, &key(9)).unwrap().unwrap(), [3; 130][..]);
        assert_eq!(store.get(pin, &key(10)).unwrap().unwrap(), [2; 130][..]);
        assert_eq!(store.get(pin, &key(500)).unwrap(), None);
        store.remove(pin).unwrap();
        assert!(store.get(pin, &key(9)).is_err());
    }
    assert_eq!(store.shared.replaced_files.load(Ordering::Relaxed), 0);
    assert_eq!(bench.used(), plain.used());
}

#[test]
fn replaced_files_take_their_descriptors_from_the_cache_of_open_files() {
    let mut bench = Fixture::new(1 << 20, 4);
    let replicas = [1, 2, 3, 4, 5].map(ReplicaId);
    for replica in replicas {
        bench.load(replica);
        bench.write(replica, 2, 0..10);
    }
    for (replica, pin) in replicas.into_iter().zip(PINS) {
        bench.store.pin(replica, pin).unwrap();
        (3..7).for_each(|index| bench.write(replica, index, 0..10));
    }

    let store = &bench.store;
    let open_after_reads = || {
        replicas.iter().for_each(|replica| assert!(store.get(*replica, &key(1)).unwrap().is_some()));
        lock(&store.shared.open).len()
    };
    assert_eq!(store.replaced(&PINS).files, store.replaced_files_max());
    assert_eq!(open_after_reads(), 2);
    PINS.into_iter().for_each(|pin| store.remove(pin).unwrap());
    assert_eq!(open_after_reads(), 4);
}

#[test]
fn cached_rows_follow_checkpoints_compactions_and_pins_and_leave_with_their_files() {
    let mut bench = Fixture::new(1 << 20, 100);
    let replica = ReplicaId(1);
    bench.load(replica);
    bench.write(replica, 2, 0..10);
    bench.store.pin(replica, PINS[0]).unwrap();
    for index in 3..12 {
        bench.write(replica, index, 0..10);
        assert_eq!(bench.get_cached(replica, 1), index);
        assert_eq!(bench.get_cached(PINS[0], 1), 2);
    }

    bench.store.remove(PINS[0]).unwrap();
    bench.run(CheckpointJob::Destroy { replica });
    assert_eq!(bench.row_bytes(), 0);
}

#[test]
fn growing_indexes_take_their_memory_back_from_the_rows() {
    let limit = 64 * 1024;
    let mut bench = Fixture::new(limit, 100);
    let replica = ReplicaId(1);
    bench.load(replica);
    bench.write(replica, 2, 0..200);
    (0..400).for_each(|step| _ = bench.get(replica, step / 2));
    let before = bench.row_bytes();

    bench.load(ReplicaId(2));
    bench.write(ReplicaId(2), 2, 0..5_000);
    let lent = (limit - bench.used().memory_bytes) / 2;
    assert!(before > lent);
    assert!((lent - 500..=lent).contains(&bench.row_bytes()));
}
