//! Tests that the scrub detects corruption while the worker is running, and reports no false positives.

use std::assert_matches;

use kv_core::{
    checkpoint::{COMPACTION_TRIGGER_FILES, job::CheckpointEvent},
    disk::StateStore,
    points::{self, Point},
};

use crate::checkpoint::{
    bench::{Bench, REPLICA},
    history::History,
};

/// Number of scrub jobs to run, which is more than enough to reread all of the test's checkpoint files.
const SLICES: usize = 40;

#[test]
fn a_filter_that_misses_a_key_is_detected_and_the_tree_rebuilt() {
    let history = History::new(31, 6, 800, 40);
    let mut bench = Bench::bootstrap(&history);
    bench.write(&history, 1..=6);
    assert!(bench.scrub(SLICES).is_empty(), "nothing is wrong");
    assert!(points::take().of(Point::ScrubPassed) > 0);
    bench.store.hide_random_key(REPLICA, &mut fastrand::Rng::with_seed(1)).unwrap();
    let found = bench.scrub(SLICES);
    assert_matches!(found[..], [CheckpointEvent::TreeFailed { .. }], "once: {found:?}");
    let loaded = bench.load(history.index(6), None, None);
    assert_eq!(bench.check(&history, loaded), history.index(6));
}

#[test]
fn a_bit_that_flips_anywhere_in_a_file_is_found() {
    let history = History::new(32, 3, 20, 40);
    let mut bench = Bench::bootstrap(&history);
    bench.write(&history, 1..=3);
    for path in bench.checkpoint_files().iter().filter(|path| path.contains("set-")) {
        let bits = bench.disk.content(path).unwrap().len() as u64 * 8;
        for bit in (0..bits).step_by(97).chain([bits - 1]) {
            let mut bench = bench.fork();
            let loaded = bench.load(history.index(3), None, None);
            bench.check(&history, loaded);
            bench.disk.flip_bit(path, bit);
            let found = bench.scrub(SLICES);
            assert_matches!(&found[..], [CheckpointEvent::TreeFailed { reason, .. }] if reason.contains("set-1"));
        }
    }
}

#[test]
fn checkpoints_and_compactions_during_a_pass_are_not_mistaken_for_corruption() {
    let history = History::new(33, COMPACTION_TRIGGER_FILES + 8, 600, 30);
    let mut random = fastrand::Rng::with_seed(2);
    let mut bench = Bench::bootstrap(&history);
    for number in 1..=COMPACTION_TRIGGER_FILES + 8 {
        bench.submit_write(&history, number);
        if random.bool() {
            bench.confirm(&history.points[number - 1].footer);
        }
        while !bench.worker.is_idle() {
            if random.u8(..3) == 0 {
                bench.submit_scrub(REPLICA, false, u64::MAX);
            }
            let events = bench.step().events;
            assert!(!events.iter().any(|event| matches!(event, CheckpointEvent::TreeFailed { .. })), "{events:?}");
        }
    }
    assert!(points::take().of(Point::ScrubPassed) > 3);
    let tree = bench.store.range(REPLICA, &[], usize::MAX).unwrap();
    assert!(tree.len() > 400, "a pass takes several slices: {}", tree.len());
}
