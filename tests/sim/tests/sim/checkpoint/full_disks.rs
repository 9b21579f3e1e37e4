//! Disks that run full: what happens to checkpoints meanwhile, and how a disk that kv has filled is emptied.

use std::{cell::Cell, rc::Rc};

use bytes::Bytes;
use kv_core::{
    checkpoint::{
        Worker,
        job::{CheckpointEvent, CheckpointJob},
    },
    disk::{Change, Span, StateStore, StoreError},
    types::{LogIndex, ReplicaId},
};
use kv_sim::disk::MemoryStore;

use crate::checkpoint::{
    bench::{Bench, REPLICA, SHARD},
    history::History,
};

const VALUE_BYTES: usize = 64 * 1024;

#[test]
fn what_is_deleted_makes_room_for_other_values() {
    let fill: Vec<_> = (0..40).map(|key| (key, Some(VALUE_BYTES))).collect();
    let delete: Vec<_> = (0..30).map(|key| (key, None)).collect();
    let more: Vec<_> = (100..125).map(|key| (key, Some(VALUE_BYTES))).collect();
    let without_deletes = History::of(&[fill.clone(), more.clone()]);
    let history = History::of(&[fill, delete, more]);

    let mut bench = Bench::found(&history);
    bench.write(&history, [1]);
    let full = bench.disk.bytes_used() + 12 * VALUE_BYTES as u64;
    bench.disk.set_bytes_max(Some(full));
    bench.submit_write(&without_deletes, 2);
    assert!(matches!(bench.run()[..], [CheckpointEvent::NoRoom { .. }]));

    bench.write(&history, [2]);
    assert!(
        bench.disk.bytes_used() < 11 * VALUE_BYTES as u64,
        "ten values are left, and {} bytes",
        bench.disk.bytes_used()
    );
    let written = bench.write(&history, [3]);
    assert_eq!(written.durable, Some(history.index(3)));
    let mut bench = bench.restart();
    let loaded = bench.load(history.index(3), None, None);
    assert_eq!(bench.check(&history, loaded), history.index(3));
}

#[test]
fn files_that_had_no_room_to_be_merged_are_merged_when_there_is_whatever_is_written() {
    let fill: Vec<_> = (0..40).map(|key| (key, Some(VALUE_BYTES))).collect();
    let delete: Vec<_> = (0..30).map(|key| (key, None)).collect();
    let history = History::of(&[fill, delete]);
    let mut bench = Bench::found(&history);
    bench.write(&history, [1]);
    bench.disk.set_bytes_max(Some(bench.disk.bytes_used() + VALUE_BYTES as u64));
    bench.write(&history, [2]);
    assert_eq!(bench.checkpoint_files().len(), 2, "there is no room for a base of ten values");
    bench.disk.set_bytes_max(None);
    for _ in 0..20 {
        bench.worker.submit(CheckpointJob::Scrub { shard: SHARD, replica: REPLICA });
        assert!(bench.run().is_empty());
    }
    assert_eq!(bench.checkpoint_files().len(), 1);
}

/// A key index that for a while can't be opened, or fails every call.
#[derive(Clone, Default)]
struct Refused {
    store: MemoryStore,
    is_closed: Rc<Cell<bool>>,
    fails: Rc<Cell<bool>>,
}

impl Refused {
    fn store(&self) -> Result<&MemoryStore, StoreError> {
        if self.fails.get() { Err(StoreError("there is no room".to_owned())) } else { Ok(&self.store) }
    }
}

impl StateStore for Refused {
    fn ready(&self) -> Result<(), StoreError> {
        if self.is_closed.get() { Err(StoreError("there is no room".to_owned())) } else { Ok(()) }
    }

    fn get(&self, tree: ReplicaId, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        self.store()?.get(tree, key)
    }

    fn range(&self, tree: ReplicaId, from: &[u8], count_max: usize) -> Result<Vec<(Bytes, Bytes)>, StoreError> {
        self.store()?.range(tree, from, count_max)
    }

    fn scan(&self, tree: ReplicaId, span: &Span<'_>) -> Result<Vec<(Bytes, Bytes)>, StoreError> {
        self.store()?.scan(tree, span)
    }

    fn write(&self, tree: ReplicaId, changes: &[Change<'_>]) -> Result<(), StoreError> {
        self.store()?.write(tree, changes)
    }

    fn reset(&self, tree: ReplicaId) -> Result<(), StoreError> {
        self.store()?.reset(tree)
    }

    fn remove(&self, tree: ReplicaId) -> Result<(), StoreError> {
        self.store()?.remove(tree)
    }
}

#[test]
fn a_state_is_not_given_up_for_an_index_that_can_not_be_used_for_now() {
    let history = History::new(31, 3, 20, 40);
    let mut bench = Bench::found(&history);
    bench.write(&history, 1..=3);
    let index = Refused::default();
    let mut worker = Worker::new(bench.disk.files(), index.clone());
    let mut load = || {
        let at_least = LogIndex(1);
        worker.submit(CheckpointJob::Load { shard: SHARD, replica: REPLICA, at_least, install: None, initial: None });
        let mut events = Vec::new();
        while !worker.is_idle() {
            events.append(&mut worker.step().events);
        }
        events
    };

    index.is_closed.set(true);
    bench.disk.take_counters();
    assert!(matches!(load()[..], [CheckpointEvent::LoadPutOff { .. }]));
    assert_eq!(bench.disk.take_counters().bytes_read, 0, "no file is read in vain");
    index.is_closed.set(false);
    index.fails.set(true);
    assert!(matches!(load()[..], [CheckpointEvent::LoadPutOff { .. }]));
    index.fails.set(false);
    let [CheckpointEvent::Loaded { footer, .. }] = &load()[..] else { panic!("nothing was wrong with its files") };
    assert_eq!(*footer, history.points[3].footer);
}
