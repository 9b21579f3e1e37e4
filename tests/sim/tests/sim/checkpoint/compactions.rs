//! Tests minor compactions on top of a large base, combined with crashes, snapshot offers, a major compaction and a
//! flood of checkpoints.

use kv_core::{
    checkpoint::{
        COMPACTION_TRIGGER_FILES, COMPACTION_WIDTH, FILES_MAX,
        job::{CheckpointEvent, CheckpointJob},
    },
    points::{self, Point},
    types::{LogIndex, ReplicaId},
};

use crate::checkpoint::{
    bench::{Bench, SHARD},
    history::History,
    install::offer,
};

/// The number of the checkpoint that triggers the first minor compaction.
const FIRST_COMPACTION_CHECKPOINT: usize = COMPACTION_WIDTH + 1;

/// Returns the changes for a series of checkpoints: a base that writes `values` keys, followed by `deltas` deltas that
/// each overwrite one key and delete another.
fn changes(values: usize, deltas: usize) -> Vec<Vec<(usize, Option<usize>)>> {
    let base = (0..values).map(|key| (key, Some(200))).collect();
    [base].into_iter().chain((0..deltas).map(|number| vec![(number % 3, Some(number)), (10 + number, None)])).collect()
}

#[test]
#[ignore = "slow"]
fn a_crash_at_any_step_of_a_minor_compaction_loses_nothing() {
    let history = History::of(&changes(50, FIRST_COMPACTION_CHECKPOINT));
    let mut random = fastrand::Rng::with_seed(1);
    for attempt in 0.. {
        let mut bench = Bench::bootstrap(&history);
        bench.write(&history, 1..FIRST_COMPACTION_CHECKPOINT);
        bench.disk.power_off_after(attempt / 8);
        let written = bench.write(&history, [FIRST_COMPACTION_CHECKPOINT]);
        if written.failed.is_none() {
            assert_eq!(bench.checkpoint_files(), ["files/r7/set-1/base-11", "files/r7/set-1/delta-91"]);
            assert_eq!(bench.store.indexed_files().len(), 2);
            break;
        }
        bench.disk.crash(&mut random);
        let mut bench = bench.restart();
        let loaded = bench.load(written.durable.unwrap_or(history.index(FIRST_COMPACTION_CHECKPOINT - 1)), None, None);
        bench.check(&history, loaded);
        assert!(bench.confirmed >= Some(history.index(FIRST_COMPACTION_CHECKPOINT - 1)));
        assert!(bench.scrub(8).is_empty());
    }
}

#[test]
fn an_offer_at_any_step_of_a_minor_compaction_gives_intact_files() {
    let history = History::of(&changes(50, FIRST_COMPACTION_CHECKPOINT));
    for steps in 0..12 {
        let mut bench = Bench::bootstrap(&history);
        bench.write(&history, 1..FIRST_COMPACTION_CHECKPOINT);
        bench.submit_write(&history, FIRST_COMPACTION_CHECKPOINT);
        bench.run();
        bench.confirm(&history.points[FIRST_COMPACTION_CHECKPOINT].footer);
        (0..=steps).for_each(|_| drop(bench.step()));
        let manifest = offer(&mut bench, 1).unwrap();
        Bench::new().take(&mut bench, &manifest);
    }
    let points = points::take();
    assert!(points.of(Point::CompactionPreempted) > 2);
    assert!(points.of(Point::SimilarDeltasCompacted) > 0);
}

#[test]
#[ignore = "slow"]
fn a_minor_compaction_overtakes_a_major_compaction() {
    let mut changes = changes(10, COMPACTION_WIDTH);
    changes.insert(1, (0..30_000).map(|key| (key, Some(150))).collect());
    let history = History::of(&changes);
    let mut bench = Bench::bootstrap(&history);
    (1..=changes.len()).for_each(|number| bench.submit_write(&history, number));
    let mut compacted = Vec::new();
    while !bench.worker.is_idle() {
        if let Some(CheckpointEvent::Durable { footer, .. }) = bench.step().events.first() {
            bench.confirm(footer);
        }
        let points = points::take();
        compacted.extend(
            [Point::SimilarDeltasCompacted, Point::MajorCompactionDone]
                .into_iter()
                .filter(|point| points.of(*point) > 0),
        );
    }
    assert_eq!(compacted, [Point::SimilarDeltasCompacted, Point::MajorCompactionDone]);
    assert_eq!(bench.tree(), history.points[changes.len()].records);
}

#[test]
#[ignore = "slow"]
fn no_chain_fills_while_many_shards_grow_as_fast_as_their_checkpoints_allow() {
    const CHECKPOINTS: usize = 250;
    const KEYS: usize = 16;

    let new_keys = |number| (number * KEYS..(number + 1) * KEYS).map(|key| (key, Some(10))).collect();
    let history = History::of(&(0..CHECKPOINTS).map(new_keys).collect::<Vec<_>>());
    let mut bench = Bench::new();
    bench.worker = bench.worker.with_step_records_max(2);
    for replica in (1..=4).map(ReplicaId) {
        let initial = Some(history.initial());
        bench.worker.submit(CheckpointJob::Load {
            shard: SHARD,
            replica,
            at_least: LogIndex(1),
            install: None,
            initial,
        });
    }

    let mut most_files = 0;
    while !bench.worker.is_idle() {
        for event in bench.step().events {
            let (CheckpointEvent::Loaded { replica, footer, .. } | CheckpointEvent::Durable { replica, footer, .. }) =
                event
            else {
                continue;
            };
            let directory = format!("files/r{replica}/");
            let files = bench.checkpoint_files().iter().filter(|path| path.starts_with(&directory)).count();
            most_files = most_files.max(files);

            let index = footer.header.index;
            bench.worker.submit(CheckpointJob::Confirmed { shard: SHARD, replica, index, digest: footer.digest });
            if let Some(next) = history.points.iter().find(|point| point.footer.header.index > index) {
                let header = next.footer.header.clone();
                bench.worker.submit(CheckpointJob::Write { shard: SHARD, replica, table: next.table.clone(), header });
            }
        }
    }
    assert!((COMPACTION_TRIGGER_FILES..FILES_MAX).contains(&most_files), "{most_files}");
}
