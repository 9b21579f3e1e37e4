//! Tests compactions that a full disk triggers, and the disk headroom that the worker requests for compactions.

use std::ops::Range;

use kv_core::{
    checkpoint::job::CheckpointEvent,
    points::{self, Point},
    types::ReplicaId,
};
use kv_sim::disk::AMPLE_PLAN;

use crate::checkpoint::{
    bench::{Bench, REPLICA},
    history::History,
    levels::{COMPRESSED, RAW, deletes, history, noise, record_bytes, texts},
};

const VALUE_BYTES: usize = 64 * 1024;

/// Submits a scrub job and steps the worker until it reports the required compaction headroom, which is returned in
/// bytes. Returns `None` if the worker becomes idle first.
fn scrub(bench: &mut Bench, is_disk_full: bool) -> Option<u64> {
    bench.submit_scrub(REPLICA, is_disk_full, u64::MAX);
    while !bench.worker.is_idle() {
        match bench.worker.step().events[..] {
            [] => {}
            [CheckpointEvent::CompactionHeadroom { bytes }] => return Some(bytes),
            ref events => panic!("{events:?}"),
        }
    }
    None
}

/// Returns a series of checkpoints. The first writes `values` large values, and each later one deletes one of the key
/// ranges in `deleted`.
fn values_and_deletes(values: usize, deleted: &[Range<usize>]) -> History {
    let mut changes = vec![Vec::from_iter((0..values).map(|key| (key, Some(VALUE_BYTES))))];
    changes.extend(deleted.iter().map(|keys| Vec::from_iter(keys.clone().map(|key| (key, None)))));
    History::of(&changes)
}

#[test]
#[ignore = "slow"]
fn on_a_full_disk_a_major_compaction_is_due_before_it_frees_a_quarter() {
    // No compaction is triggered to free less than 4 MiB. The deletes of both checkpoints together free slightly more
    // than that, about a fifth of the remaining data.
    let history = values_and_deletes(400, &[0..60, 60..68]);
    let mut bench = Bench::bootstrap(&history);
    bench.write(&history, 1..=2);
    scrub(&mut bench, true);
    assert_eq!(bench.checkpoint_files().len(), 2, "it would free too little");

    scrub(&mut bench, false);
    bench.write(&history, [3]);
    scrub(&mut bench, false);
    assert_eq!(bench.checkpoint_files().len(), 3, "the disk has room");

    let _before = points::take();
    scrub(&mut bench, true);
    bench.run();
    assert_eq!(bench.checkpoint_files().len(), 1);
    assert!(points::take().of(Point::CompactionForAFullDisk) > 0);
    assert_eq!(bench.tree(), history.points[3].records);
}

#[test]
fn a_compaction_without_space_is_retried_as_soon_as_deletes_shrink_the_state() {
    let history = values_and_deletes(100, &[0..80, 80..81, 81..97]);
    let mut bench = Bench::bootstrap(&history);
    bench.write(&history, [1]);
    bench.disk.set_bytes_max(Some(bench.disk.bytes_used() + 5 * VALUE_BYTES as u64));

    let _before = points::take();
    bench.write(&history, [2]);
    assert_eq!(points::take().of(Point::CompactionHadNoSpace), 1, "twenty values do not fit");

    bench.write(&history, [3]);
    assert_eq!(points::take().of(Point::CompactionHadNoSpace), 0, "one value less is no reason to fill the disk again");

    // A compaction uses only confirmed files. An attempt before the deletes are confirmed must not consume the retry.
    bench.write(&history, [4]);
    assert_eq!(bench.checkpoint_files().len(), 1, "three values fit");
    assert_eq!(bench.tree(), history.points[4].records);
}

/// Advances the checkpoint worker's time by one second while the disk is full, without scrubbing the test replica.
/// Returns the number of compactions that ran out of space.
fn failures_after_a_second(bench: &mut Bench, free_bytes: u64) -> u64 {
    bench.submit_scrub(ReplicaId(0), true, free_bytes);
    bench.run();
    points::take().of(Point::CompactionHadNoSpace)
}

/// Steps the running compaction until it has written the given number of values.
fn run_until_written(bench: &mut Bench, values: u64) {
    let used_bytes = bench.disk.bytes_used();
    while bench.disk.bytes_used() < used_bytes + values * VALUE_BYTES as u64 {
        assert!(!bench.worker.is_idle(), "a merge runs");
        bench.step();
    }
}

#[test]
fn deletes_confirmed_during_a_failing_compaction_trigger_a_retry_within_a_second() {
    let history = values_and_deletes(100, &[0..80, 80..97]);
    let mut bench = Bench::new().start_with(&history, AMPLE_PLAN, |worker| worker.with_step_records_max(1));
    bench.write(&history, [1]);
    for number in [2, 3] {
        bench.submit_write(&history, number);
        bench.run();
    }
    bench.disk.set_bytes_max(Some(bench.disk.bytes_used() + 10 * VALUE_BYTES as u64));

    let _before = points::take();
    bench.confirm(&history.points[2].footer);
    run_until_written(&mut bench, 1);
    bench.confirm(&history.points[3].footer);
    bench.run();
    assert_eq!(points::take().of(Point::CompactionHadNoSpace), 1, "twenty values do not fit");

    assert_eq!(failures_after_a_second(&mut bench, u64::MAX), 0);
    assert_eq!(bench.checkpoint_files().len(), 1, "three values fit");
}

#[test]
fn a_compaction_without_space_is_retried_as_soon_as_the_disk_has_more() {
    let history = values_and_deletes(100, &[0..40, 40..80]);
    let mut bench = Bench::bootstrap(&history);
    bench.write(&history, 1..=2);
    let free_bytes = 5 * VALUE_BYTES as u64;
    bench.disk.set_bytes_max(Some(bench.disk.bytes_used() + free_bytes));
    failures_after_a_second(&mut bench, free_bytes);
    bench.write(&history, [3]);
    assert_eq!(points::take().of(Point::CompactionHadNoSpace), 1, "twenty values do not fit");

    assert_eq!(failures_after_a_second(&mut bench, free_bytes), 0, "nothing has changed");

    bench.disk.set_bytes_max(None);
    assert_eq!(failures_after_a_second(&mut bench, 10 * free_bytes), 0);
    assert_eq!(bench.checkpoint_files().len(), 1);
}

#[test]
fn a_compaction_is_retried_when_another_program_frees_space() {
    let history = values_and_deletes(100, &[0..40, 40..80]);
    let mut bench = Bench::new().start_with(&history, AMPLE_PLAN, |worker| worker.with_step_records_max(1));
    bench.write(&history, 1..=2);
    bench.submit_write(&history, 3);
    bench.run();
    let free_bytes = 30 * VALUE_BYTES as u64;
    failures_after_a_second(&mut bench, free_bytes);

    bench.confirm(&history.points[3].footer);
    run_until_written(&mut bench, 4);
    bench.disk.set_bytes_max(Some(bench.disk.bytes_used()));
    assert_eq!(failures_after_a_second(&mut bench, 0), 1);

    bench.disk.set_bytes_max(None);
    assert_eq!(failures_after_a_second(&mut bench, free_bytes), 0);
    assert_eq!(bench.checkpoint_files().len(), 1);
}

#[test]
fn free_space_behind_a_quota_brings_no_retry() {
    let history = values_and_deletes(100, &[0..40, 40..80]);
    let mut bench = Bench::new().start_with(&history, AMPLE_PLAN, |worker| worker.with_step_records_max(1));
    bench.write(&history, 1..=2);
    bench.submit_write(&history, 3);
    bench.run();

    // The disk has space for fifteen values, but the quota allows only ten.
    let free_bytes = 15 * VALUE_BYTES as u64;
    bench.disk.set_bytes_max(Some(bench.disk.bytes_used() + 10 * VALUE_BYTES as u64));
    failures_after_a_second(&mut bench, free_bytes);

    // A scrub job reports the free space while the unfinished file is still on the disk.
    bench.confirm(&history.points[3].footer);
    run_until_written(&mut bench, 8);
    assert_eq!(failures_after_a_second(&mut bench, 7 * VALUE_BYTES as u64), 1, "twenty values do not fit");

    assert_eq!(failures_after_a_second(&mut bench, free_bytes), 0);
}

#[test]
fn compaction_headroom_is_the_size_of_the_files_and_is_reported_when_it_changes() {
    let history = history(vec![(COMPRESSED, texts(0..1_000, 1)), (COMPRESSED, texts(0..100, 2))]);
    let mut bench = Bench::bootstrap(&history);
    for number in 1..=2 {
        bench.write(&history, [number]);
        let reported = scrub(&mut bench, false);
        assert_eq!(reported, Some(bench.stored_bytes()));
        assert_eq!(scrub(&mut bench, false), None);
    }
}

#[test]
fn without_compression_compaction_headroom_is_the_size_of_the_records() {
    let history = history(vec![(COMPRESSED, texts(0..1_000, 1))]);
    let mut bench = Bench::bootstrap(&history);
    bench.write(&history, [1]);

    let mut bench = bench.start_with(&history, AMPLE_PLAN, |worker| worker.with_compression(0));
    let reported = scrub(&mut bench, false).unwrap();
    let record_bytes = record_bytes(&history, 1);
    assert!((record_bytes..record_bytes * 11 / 10).contains(&reported), "{reported} for {record_bytes}");
}

#[test]
fn a_running_compaction_needs_no_headroom_for_what_it_has_written() {
    let history = history(vec![(RAW, noise(0..400, 8 * 1024)), (RAW, deletes(100..400))]);
    let mut bench = Bench::new().start_with(&history, AMPLE_PLAN, |worker| worker.with_step_records_max(1));
    bench.write(&history, [1]);
    bench.submit_write(&history, 2);
    bench.run();
    let source_bytes = bench.stored_bytes();

    // The compaction takes one step per record, and the scrub job runs before it finishes.
    bench.confirm(&history.points[2].footer);
    bench.step();
    let reported = scrub(&mut bench, false);

    let written_bytes = bench.stored_bytes() - source_bytes;
    assert!(written_bytes > 0);
    assert_eq!(reported, Some(source_bytes - written_bytes));
}
