//! Tests how checkpoints behave when the disk fills up, and how space is reclaimed on a disk that kv filled itself.

use std::assert_matches;

use kv_core::checkpoint::job::{CheckpointEvent, CheckpointJob};

use crate::checkpoint::{
    bench::{Bench, REPLICA, SHARD},
    history::History,
};

const VALUE_BYTES: usize = 64 * 1024;

#[test]
fn deletes_free_space_for_other_values() {
    let fill: Vec<_> = (0..40).map(|key| (key, Some(VALUE_BYTES))).collect();
    let delete: Vec<_> = (0..30).map(|key| (key, None)).collect();
    let more: Vec<_> = (100..125).map(|key| (key, Some(VALUE_BYTES))).collect();
    let without_deletes = History::of(&[fill.clone(), more.clone()]);
    let history = History::of(&[fill, delete, more]);

    let mut bench = Bench::bootstrap(&history);
    bench.write(&history, [1]);
    let full = bench.disk.bytes_used() + 12 * VALUE_BYTES as u64;
    bench.disk.set_bytes_max(Some(full));
    bench.submit_write(&without_deletes, 2);
    assert_matches!(bench.run()[..], [CheckpointEvent::NoSpace { .. }]);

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
fn a_compaction_that_ran_out_of_space_is_retried_regardless_of_writes() {
    let fill: Vec<_> = (0..40).map(|key| (key, Some(VALUE_BYTES))).collect();
    let delete: Vec<_> = (0..30).map(|key| (key, None)).collect();
    let history = History::of(&[fill, delete]);
    let mut bench = Bench::bootstrap(&history);
    bench.write(&history, [1]);
    bench.disk.set_bytes_max(Some(bench.disk.bytes_used() + VALUE_BYTES as u64));
    bench.write(&history, [2]);
    assert_eq!(bench.checkpoint_files().len(), 2, "there is no room for a base of ten values");
    bench.disk.set_bytes_max(None);
    for _ in 0..20 {
        bench.submit_scrub(REPLICA, false, u64::MAX);
        assert!(bench.run().is_empty());
    }
    assert_eq!(bench.checkpoint_files().len(), 1);
}

#[test]
fn a_state_is_not_discarded_for_a_temporarily_unusable_index() {
    let history = History::new(31, 3, 20, 40);
    let mut bench = Bench::bootstrap(&history);
    bench.write(&history, 1..=3);
    let mut bench = bench.restart();
    let at_least = history.index(1);
    let mut events = Vec::new();
    bench.worker.submit(CheckpointJob::Load { shard: SHARD, replica: REPLICA, at_least, install: None, initial: None });
    while !bench.worker.is_idle() {
        bench.store.fail_read_after(0);
        events.append(&mut bench.step().events);
    }
    assert_matches!(events[..], [CheckpointEvent::LoadDeferred { .. }], "{events:?}");
    let loaded = bench.load(at_least, None, None);
    assert_eq!(bench.check(&history, loaded), history.index(3), "nothing was wrong with its files");
}

#[test]
fn deltas_are_compacted_while_there_is_no_space_for_a_base() {
    let mut changes =
        vec![(0..40).map(|key| (key, Some(VALUE_BYTES))).collect(), (0..30).map(|key| (key, None)).collect()];
    changes.extend((0..70).map(|bytes| vec![(100, Some(bytes))]));
    let history = History::of(&changes);
    let mut bench = Bench::bootstrap(&history);
    bench.write(&history, [1]);
    bench.disk.set_bytes_max(Some(bench.disk.bytes_used() + VALUE_BYTES as u64));
    bench.write(&history, 2..=changes.len());
    assert!((2..10).contains(&bench.checkpoint_files().len()), "{:?}", bench.checkpoint_files());
}
