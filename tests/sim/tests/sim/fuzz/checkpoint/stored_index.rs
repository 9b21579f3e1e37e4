//! Fuzzes the stored key indexes that a node loads at startup together with intact checkpoint files.
//!
//! An input is a flags byte followed by an index without its checksum. A valid checksum is always added, so that
//! startup trusts the index. With flag 1 the files are compressed. With flag 2 the index belongs to the delta, and
//! otherwise to the base.
//!
//! A forged index may hide records, but it must not make the load fail or make a read return a record that is in no
//! file.

use std::assert_matches;
use std::{collections::BTreeSet, sync::Arc};

use bytes::Bytes;
use kv_core::{
    checkpoint::{
        Worker,
        job::{CheckpointEvent, CheckpointJob},
    },
    disk::{Span, StateStore, StoreError},
    file_tree::{FileTrees, IndexPlan},
    level::Level,
    state::{memtable::Memtable, record::codec::session_key},
    types::{LogIndex, SessionId},
};
use kv_judge::fuzz::Target;
use kv_sim::disk::{AMPLE_PLAN, MemoryStore, SimDisk};
use xxhash_rust::xxh3::xxh3_128;

use super::{
    MEMORY_FACTOR, REPLICA, SHARD,
    disk::run,
    seeds::{BLOCK_BYTES, header, record_key},
};
use crate::fuzz::{bounded, mode, sized, with_mode};

/// Key index parameters that make the indexed sections of a checkpoint file very small. Without compression, a section
/// holds only two records, or one large record.
const PLAN: IndexPlan = IndexPlan { section_bytes: 160, ..AMPLE_PLAN };
const KEYS: u64 = 16;
/// Size in bytes of the hash at the end of a checkpoint file. The checksum at the end of a stored key index has the
/// same size.
const HASH_BYTES: usize = 16;

/// A test fixture with a base file, a delta file and their stored key indexes.
struct Chain {
    disk: SimDisk,
    store: MemoryStore,
    /// The hashes of the base file and the delta file, in that order.
    hashes: Vec<u128>,
    /// All key-value records that appear in the base file or the delta file.
    records: BTreeSet<(Bytes, Bytes)>,
}

impl Chain {
    fn write(level: Level) -> Self {
        let disk = SimDisk::new();
        let store = MemoryStore::default();
        store.begin(&disk, PLAN);
        let mut worker = Worker::new(Box::new(disk.files()), Box::new(store.clone())).with_compression(BLOCK_BYTES);
        let shard = SHARD;
        let replica = REPLICA;
        let initial = Some(header(1, level));
        worker.submit(CheckpointJob::Load { shard, replica, at_least: LogIndex(1), install: None, initial });
        run(&mut worker);

        let mut records = BTreeSet::new();
        for (index, table) in [(10, base_table()), (20, delta_table())] {
            for (key, value) in table.sorted() {
                records.extend(value.map(|value| (Bytes::copy_from_slice(key), Bytes::copy_from_slice(value))));
            }
            worker.submit(CheckpointJob::Write {
                shard,
                replica,
                table: Arc::new(table),
                header: header(index, level),
            });
            run(&mut worker);
        }

        let hash_of = |path: &str| u128::from_le_bytes(*disk.content(path).unwrap().last_chunk().unwrap());
        let hashes = disk.checkpoint_files().iter().map(|file| hash_of(&file.path)).collect();
        Self { disk, store, hashes, records }
    }

    /// Returns the key index that was stored for the given checkpoint file, unmodified but without its checksum.
    fn index(&self, file: usize) -> Bytes {
        let stored = self.store.stored_index(REPLICA, self.hashes[file]).unwrap();
        stored.slice(..stored.len() - HASH_BYTES)
    }

    /// Starts a checkpoint worker with `index` in place of the given file's stored key index, reads all records, and
    /// describes the outcome.
    fn start_with(&self, file: usize, index: &[u8]) -> String {
        let disk = self.disk.fork();
        let store = self.store.fork();
        store.begin(&disk, PLAN);
        let checksum = xxh3_128(index) ^ self.hashes[file];
        store.store_index(REPLICA, self.hashes[file], &[index, &checksum.to_le_bytes()[..]].concat());

        let record_bytes: usize = self.records.iter().map(|(key, value)| key.len() + value.len()).sum();
        let read = bounded(MEMORY_FACTOR, index.len() + record_bytes, || {
            let mut worker = Worker::new(Box::new(disk.files()), Box::new(store.clone()));
            let shard = SHARD;
            let replica = REPLICA;
            worker.submit(CheckpointJob::Load { shard, replica, at_least: LogIndex(1), install: None, initial: None });
            let events = run(&mut worker);
            assert_matches!(events[..], [CheckpointEvent::Loaded { .. }], "{events:?}");
            [look_up(&store), scan(&store, false), scan(&store, true)]
        });

        let mut summary = Vec::new();
        for result in read {
            summary.push(match result {
                Ok(found) => {
                    assert!(found.iter().all(|record| self.records.contains(record)), "no file has all of {found:?}");
                    format!("{} records", found.len())
                }
                Err(error) => error.to_string(),
            });
        }
        summary.join("; ")
    }
}

/// Returns the memtable for the base file. It has runs of compressible and incompressible values, as well as a session
/// record, because sessions are read at startup.
fn base_table() -> Memtable {
    let mut random = fastrand::Rng::with_seed(1);
    let mut table = Memtable::default();
    for number in 0..KEYS {
        let mut value = vec![b'.'; if number == 0 { 300 } else { 60 }];
        if (4..10).contains(&number) {
            random.fill(&mut value);
        }
        table.set(&record_key(number), Some(&value));
    }
    table.set(&session_key(SessionId(1)), Some(&[0; 24]));
    table
}

/// Returns the memtable for the delta file, which overwrites a third of the keys and deletes another third.
fn delta_table() -> Memtable {
    let mut table = Memtable::default();
    for number in (0..KEYS - 1).step_by(3) {
        table.set(&record_key(number), Some(&[b'-'; 80]));
        table.set(&record_key(number + 1), None);
    }
    table
}

/// Looks up all keys both individually and in one batch, asserts that the results agree, and returns the records found.
fn look_up(store: &MemoryStore) -> Result<Vec<(Bytes, Bytes)>, StoreError> {
    let keys: Vec<Bytes> = (0..KEYS).map(|number| Bytes::copy_from_slice(&record_key(number))).collect();
    let names: Vec<&[u8]> = keys.iter().map(|key| &key[..]).collect();
    let together = store.get_many(REPLICA, &names)?;

    let mut found = Vec::new();
    for (key, value) in keys.into_iter().zip(together) {
        assert_eq!(store.get(REPLICA, &key)?, value);
        found.extend(value.map(|value| (key, value)));
    }
    Ok(found)
}

fn scan(store: &MemoryStore, reverse: bool) -> Result<Vec<(Bytes, Bytes)>, StoreError> {
    // A forged index may list the same section many times, so limit the number of results.
    let span = Span {
        from: b"",
        to: &[u8::MAX],
        reverse,
        count_max: 40,
        bytes_max: usize::MAX,
        shares_buffers: false,
        changed_after: None,
    };
    let scanned = store.scan_in_turn(REPLICA, &span)?;
    Ok(scanned.records.into_iter().filter_map(|(key, value)| Some((key, value?))).collect())
}

#[test]
fn stored_indexes() {
    let chains = [Level::THIRD, Level::COMPRESSION].map(Chain::write);
    let chosen = |flags: u8| (&chains[usize::from(flags & 1)], usize::from(flags & 2 != 0));

    let mut seeds = Vec::new();
    for flags in 0..4 {
        let (chain, file) = chosen(flags);
        let index = chain.index(file);
        assert_eq!(index[0], 1 + (flags & 1), "only the index of a compressed file has format 2");
        assert_eq!(chain.start_with(file, &index), "11 records; 12 records; 12 records");
        seeds.push(with_mode(flags, &index));
    }

    Target { name: "stored_index", runs: sized(10_000), bytes_max: 1_024, seeds }.run(|input| {
        let (flags, index) = mode(input);
        let (chain, file) = chosen(flags);
        chain.start_with(file, index)
    });
}
