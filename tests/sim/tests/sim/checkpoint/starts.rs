//! Tests startup from stored key indexes: how much it reads, and that corrupt data is never served, sent to a peer or
//! compacted before the files are verified.

use std::assert_matches;

use kv_core::{
    checkpoint::{COMPACTION_WIDTH, job::CheckpointEvent},
    disk::StateStore,
    file_tree::{FileTrees, IndexPlan},
    points::{self, Point},
};
use kv_sim::disk::AMPLE_PLAN;

use crate::checkpoint::{
    bench::{Bench, LoadOutcome, REPLICA},
    history::History,
};

/// Restarts the checkpoint worker and loads the newest checkpoint. Returns the new test harness, and the number of
/// bytes that were read from disk during the load.
fn start(bench: Bench, history: &History) -> (Bench, u64) {
    let mut bench = bench.restart();
    bench.disk.take_counters();
    let loaded = bench.load(history.index(history.points.len() - 1), None, None);
    let read = bench.disk.take_counters().bytes_read;
    bench.check(history, loaded);
    (bench, read)
}

#[test]
fn a_start_reads_only_the_ends_of_files_and_verification_reads_the_rest() {
    let history = History::new(41, 5, 200, 400);
    let mut bench = Bench::bootstrap(&history);
    bench.write(&history, 1..=5);
    let (mut bench, read) = start(bench, &history);
    assert!(read < bench.disk.bytes_used() / 100, "{read}");
    assert_eq!(bench.worker.unverified_replicas(), 1);
    assert!(bench.scrub(5).is_empty());
    assert!(bench.worker.is_verified(REPLICA));

    let all = bench.disk.bytes_used();
    let mut rebuilt_alone = 0;
    for lost in bench.store.indexed_files() {
        bench.store.retain_indexes(REPLICA, &|hash| hash != lost);
        let read;
        (bench, read) = start(bench, &history);
        rebuilt_alone += u32::from(read < all / 3);
        assert_eq!(bench.store.indexed_files().len(), 5);
    }
    assert_eq!(rebuilt_alone, 3, "all but the base and the newest delta");
}

#[test]
fn indexes_of_a_larger_budget_are_rebuilt() {
    let history = History::new(42, 2, 200, 400);
    let mut bench = Bench::bootstrap(&history);
    bench.write(&history, 1..=2);
    let mut bench = bench.restart();
    bench.store.begin(&bench.disk, IndexPlan { bytes_per_mib: 0, ..AMPLE_PLAN });
    let loaded = bench.load(history.index(2), None, None);
    bench.check(&history, loaded);
    assert_eq!(points::take().of(Point::FileReindexed), 2);
}

#[test]
fn corruption_missed_at_startup_is_never_served_or_compacted_and_verification_finds_it() {
    let fill = |from: usize| (from..from + 30).map(|key| (key, Some(300))).collect();
    let history = History::of(&(0..=COMPACTION_WIDTH).map(|number| fill(30 * number)).collect::<Vec<_>>());
    let mut whole = Bench::bootstrap(&history);
    let newest = &history.points[COMPACTION_WIDTH];
    whole.write(&history, 1..=COMPACTION_WIDTH);

    let mut unseen = 0;
    for path in whole.checkpoint_files() {
        for bit in (0..whole.disk.content(&path).unwrap().len() as u64 * 8).step_by(4_001) {
            let mut bench = Bench::on(whole.disk.fork(), whole.store.fork());
            bench.disk.flip_bit(&path, bit);
            let LoadOutcome::Loaded(..) = bench.load(newest.footer.header.index, None, None) else { continue };
            unseen += 1;

            for (key, value) in &newest.records {
                assert!(bench.store.get(REPLICA, key).ok().is_none_or(|found| found.as_ref() == Some(value)));
            }

            let events = if bit % 2 == 0 {
                // The scrub is working on another replica, so only the verification after startup can find the
                // corruption.
                (0..5).for_each(|_| bench.pass_second());
                bench.run()
            } else {
                bench.submit_write(&history, COMPACTION_WIDTH + 1);
                let written = bench.run();
                bench.confirm(&history.points[COMPACTION_WIDTH + 1].footer);
                [written, bench.run()].concat()
            };

            assert_matches!(events.last(), Some(CheckpointEvent::TreeFailed { .. }), "{events:?}");
            assert!(bench.checkpoint_files().contains(&path), "no merge has replaced it");
            assert_matches!(bench.load(newest.footer.header.index, None, None), LoadOutcome::Failed(_));
            assert!(bench.store.indexed_files().is_empty(), "the next start trusts nothing either");
        }
    }

    assert!(unseen > 100, "{unseen}");
}
