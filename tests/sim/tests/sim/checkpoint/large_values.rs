//! Tests overwrites of large values on a node with spare memory, covering the record hash cache and deferred major
//! compactions.

use std::assert_matches;

use kv_core::{
    checkpoint::job::CheckpointEvent,
    points::{self, Point},
};
use kv_sim::disk::AMPLE_PLAN;

use crate::checkpoint::{bench::Bench, history::History};

fn start(history: &History, memory_bytes: u64) -> Bench {
    Bench::new().start_with(history, AMPLE_PLAN, |worker| worker.with_memory(memory_bytes))
}

fn puts(keys: usize, value_bytes: usize) -> Vec<(usize, Option<usize>)> {
    (0..keys).map(|key| (key, Some(value_bytes))).collect()
}

#[test]
fn digests_are_right_while_keys_get_long_values_short_ones_and_none() {
    let history = History::new(1, 30, 20, 3_000);
    let written = start(&history, u64::MAX).write(&history, 1..=30);

    assert_eq!(written.durable, Some(history.index(30)));
    assert!(points::take().of(Point::OldRecordCached) > 100);
}

#[test]
fn an_overwrite_reads_the_old_record_only_if_the_data_are_larger_than_the_memory() {
    let history = History::of(&[puts(100, 1_000), puts(100, 1_001)]);
    for (memory_bytes, reads) in [(200_000, false), (100_000, true)] {
        let mut bench = start(&history, memory_bytes);
        bench.write(&history, [1]);
        bench.scrub(1);

        bench.store.fail_read_after(0);
        bench.submit_write(&history, 2);
        let events = bench.run();
        assert_eq!(matches!(events[0], CheckpointEvent::TreeFailed { .. }), reads, "{events:?}");
    }
}

#[test]
fn a_checkpoint_that_ran_out_of_space_leaves_no_hashes_behind() {
    let history = History::of(&[puts(100, 1_000), puts(100, 1_001)]);
    let mut bench = start(&history, u64::MAX);
    bench.write(&history, [1]);

    bench.disk.set_bytes_max(Some(bench.disk.bytes_used()));
    bench.submit_write(&history, 2);
    assert_matches!(bench.run()[..], [CheckpointEvent::NoSpace { .. }]);

    bench.disk.set_bytes_max(None);
    assert_eq!(bench.write(&history, [2]).durable, Some(history.index(2)));
}

#[test]
fn a_major_compaction_deferred_by_sustained_writes_runs_when_idle() {
    let history = History::of(&[puts(160, 65_000), puts(80, 65_001)]);
    let mut bench = start(&history, u64::MAX);
    bench.write(&history, [1, 2]);
    bench.scrub(1);
    assert_eq!(bench.checkpoint_files().len(), 2);

    (0..90).for_each(|_| bench.pass_second());
    bench.scrub(1);
    assert_eq!(bench.checkpoint_files().len(), 1);
}

#[test]
fn a_file_of_long_records_takes_fewer_syncs_than_one_of_short_records() {
    let [short, long] = [puts(3_200, 3_250), puts(160, 65_000)].map(|delta| {
        let history = History::of(&[puts(1, 10), delta]);
        let mut bench = start(&history, u64::MAX);
        bench.write(&history, [1]);
        bench.scrub(1);

        bench.disk.take_counters();
        bench.write(&history, [2]);
        bench.disk.take_counters().syncs
    });
    assert!(long + 4 < short, "{long} and {short} syncs");
}
