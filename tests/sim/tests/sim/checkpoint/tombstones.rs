//! Tests which tombstones a minor compaction drops, how it handles a failing key index, and that moves, splits,
//! snapshots and backups see the same state afterwards.

use std::assert_matches;
use std::{collections::BTreeMap, ops::Range};

use bytes::Bytes;
use kv_core::{
    backup::{BackupDiff, BackupReader, BackupShard, FileSource},
    checkpoint::{
        COMPACTION_WIDTH, STEP_RECORDS_MAX,
        job::{CheckpointEvent, CheckpointJob},
    },
    command::{Action, Command, Condition, Write},
    disk::{DiskError, Span, StateStore},
    file_tree::IndexPlan,
    points::{self, Point},
    types::{Key, ReplicaId, Value},
};
use kv_sim::disk::AMPLE_PLAN;

use crate::checkpoint::{
    bench::{Bench, REPLICA, SHARD},
    history::{History, Records},
    install::{GatherOutcome, STREAM, gather, install_of, offer},
    levels::{COMPRESSED, Changes, deletes, history, noise, record_key},
    offers::read_all,
    split_copy::{NEW, Parent, split},
};

/// The number of the checkpoint that triggers the first minor compaction.
const COMPACTED: usize = COMPACTION_WIDTH + 1;
/// The keys in the base of [`lifetimes`].
const OLD_KEYS: Range<usize> = 0..100;
/// The numbers of the keys in [`lifetimes`] that are deleted although the base has them.
const DELETED_OLD_KEYS: [usize; 3] = [1, 2, 3];

fn puts(keys: impl IntoIterator<Item = usize>) -> Changes {
    keys.into_iter().map(|key| (key, Some(b"value".to_vec()))).collect()
}

/// Builds a history from a base and deltas. Empty deltas are appended until there are `checkpoints` checkpoints.
fn padded(mut changes: Vec<Changes>, checkpoints: usize) -> History {
    changes.resize(checkpoints, Vec::new());
    history(changes.into_iter().map(|changes| (COMPRESSED, changes)).collect())
}

/// Returns a base and four deltas, in which keys are created and deleted in different orders:
///
/// | key | base | deltas |
/// |---|---|---|
/// | 1 | put | delete |
/// | 2 | put | put, delete |
/// | 3 | put | delete, put, delete |
/// | 200 | | put, delete |
/// | 201 | | put, delete, put, delete |
/// | 202 | | put, delete, put |
fn lifetimes() -> Vec<Changes> {
    vec![
        noise(OLD_KEYS, 500),
        [deletes([1, 3].into_iter()), puts([2, 200, 201, 202])].concat(),
        [deletes([2, 200, 201, 202].into_iter()), puts([3])].concat(),
        [deletes([3].into_iter()), puts([201, 202])].concat(),
        deletes([201].into_iter()),
    ]
}

/// Returns the keys of the tombstones that a scan of the tree has to skip.
fn tombstones(bench: &Bench, tree: ReplicaId) -> Vec<Bytes> {
    let span = Span {
        from: b"",
        to: &[u8::MAX],
        reverse: false,
        count_max: usize::MAX,
        bytes_max: usize::MAX,
        shares_buffers: false,
        changed_after: None,
    };
    let scanned = bench.store.scan_in_turn(tree, &span).unwrap();
    assert!(!scanned.has_more);
    scanned.records.into_iter().filter(|(_, value)| value.is_none()).map(|(key, _)| key).collect()
}

/// Returns a harness that has written all checkpoints of `history`.
fn written(history: &History) -> Bench {
    let mut bench = Bench::bootstrap(history);
    bench.write(history, 1..history.points.len());
    bench
}

/// Returns a harness in which the first minor compaction of `history` starts as soon as the worker runs.
fn about_to_compact(history: &History) -> Bench {
    let mut bench = Bench::bootstrap(history);
    bench.write(history, 1..COMPACTED);
    bench.submit_write(history, COMPACTED);
    bench.run();
    bench.confirm(&history.points[COMPACTED].footer);
    bench
}

/// Loads a copy of the files without their stored indexes, which verifies all records against the digest, and asserts
/// that they hold the last checkpoint of `history`.
fn assert_files_match(bench: &Bench, history: &History) {
    let mut copy = bench.fork();
    let loaded = copy.load(history.index(history.points.len() - 1), None, None);
    copy.check(history, loaded);
}

#[test]
fn a_minor_compaction_keeps_only_the_tombstones_that_hide_a_record() {
    let history = padded(lifetimes(), COMPACTED);
    let mut bench = about_to_compact(&history);
    assert_eq!(tombstones(&bench, REPLICA), [1, 2, 3, 200, 201].map(record_key));

    bench.run();
    assert_eq!(tombstones(&bench, REPLICA), DELETED_OLD_KEYS.map(record_key));
    assert_files_match(&bench, &history);
}

#[test]
fn a_delta_below_the_inputs_decides_before_the_base() {
    // The first delta is too large to be compacted with the others. It creates key 200 and deletes key 1.
    let below = [noise(300..500, 1_000), puts([200]), deletes([1].into_iter())].concat();
    let changes = vec![noise(OLD_KEYS, 3_000), below, puts([1, 200]), deletes([1, 200].into_iter())];
    let history = padded(changes, COMPACTED + 1);
    let bench = written(&history);

    let points = points::take();
    assert_eq!(bench.checkpoint_files().len(), 3);
    assert_eq!(points.of(Point::UnneededTombstoneDropped), 1);
    assert_eq!(points.of(Point::ShadowingTombstoneKept), 1);
    assert_files_match(&bench, &history);
}

#[test]
fn tombstones_do_not_accumulate_while_keys_come_and_go() {
    let keys = |round: usize| 1_000 + 10 * round..1_010 + 10 * round;
    let rounds = (1..=5 * COMPACTION_WIDTH).map(|round| [puts(keys(round)), deletes(keys(round - 1))].concat());
    let changes: Vec<_> = [noise(OLD_KEYS, 500)].into_iter().chain(rounds).collect();
    let checkpoints = changes.len();
    let history = padded(changes, checkpoints);

    let mut bench = Bench::bootstrap(&history);
    bench.write(&history, [1]);
    for number in 2..=checkpoints {
        bench.write(&history, [number]);
        assert!(tombstones(&bench, REPLICA).len() < 10 * COMPACTION_WIDTH, "after checkpoint {number}");
    }
    assert_eq!(points::take().of(Point::MajorCompactionDone), 0);
    assert_files_match(&bench, &history);
}

#[test]
fn a_mass_delete_of_old_keys_needs_no_lookups() {
    let history = padded(vec![noise(OLD_KEYS, 500), deletes(OLD_KEYS)], COMPACTED);
    let mut bench = about_to_compact(&history);
    bench.store.fail_read_after(0);
    bench.run();

    assert_eq!(bench.checkpoint_files().len(), 2);
    assert!(bench.store.is_about_to_fail(), "the compaction read from the tree");
}

#[test]
fn lookups_stay_within_the_budget_of_a_step() {
    // Old and short-lived keys alternate, and there are more of them than one batch of records or lookups covers.
    let old = || (0..600).step_by(2);
    let base = noise(0..600, 500).into_iter().step_by(2).collect();
    let history = padded(vec![base, puts(0..600), deletes(0..600)], COMPACTED);
    let mut bench = about_to_compact(&history);
    while !bench.worker.is_idle() {
        assert!(bench.step().records <= STEP_RECORDS_MAX);
    }

    assert_eq!(tombstones(&bench, REPLICA), old().map(record_key).collect::<Vec<_>>());
    assert_files_match(&bench, &history);
}

#[test]
#[ignore = "slow"]
fn lookups_of_large_values_are_spread_over_several_steps() {
    let base = (0..10).step_by(2).chain(20..23).map(|key| (key, Some(vec![7; 1 << 20]))).collect();
    let history = padded(vec![base, puts(0..10), deletes(0..10)], COMPACTED);
    let mut bench = Bench::bootstrap(&history);
    bench.write(&history, [1]);

    // The pin defers the major compaction that the deletes would trigger.
    bench.worker.submit(CheckpointJob::Pin { replica: REPLICA, index: Some(history.index(1)) });
    bench.write(&history, 2..=COMPACTED);

    assert!(points::take().of(Point::ShadowingTombstoneKept) > 1);
    assert_files_match(&bench, &history);
}

#[test]
fn replicas_with_different_filters_write_identical_files() {
    let history = padded(lifetimes(), COMPACTED);
    let manifest = |plan| {
        let mut bench = Bench::new().start_with(&history, plan, |worker| worker);
        bench.write(&history, 1..=COMPACTED);
        offer(&mut bench, STREAM).unwrap()
    };
    assert_eq!(manifest(AMPLE_PLAN), manifest(IndexPlan { bytes_per_mib: 0, seed: 2, ..AMPLE_PLAN }));
}

/// Asserts that the pending compaction fails without replacing any file.
fn assert_compaction_fails(bench: &mut Bench, history: &History) {
    let files = bench.checkpoint_files();
    let events = bench.run();
    assert_matches!(events.last(), Some(CheckpointEvent::TreeFailed { .. }), "{events:?}");
    assert_eq!(bench.checkpoint_files(), files);
    assert_files_match(bench, history);
}

#[test]
fn a_failed_lookup_aborts_the_compaction() {
    let history = padded(lifetimes(), COMPACTED);
    let mut bench = about_to_compact(&history);
    bench.store.fail_read_after(0);
    assert_compaction_fails(&mut bench, &history);
}

#[test]
fn a_corrupt_filter_resurrects_no_key() {
    let history = padded(lifetimes(), COMPACTED);
    let mut bench = about_to_compact(&history);
    bench.store.hide_key(REPLICA, record_key(2));
    assert_compaction_fails(&mut bench, &history);
}

/// Returns a harness in which a major compaction will finish between the first and the last lookup of a minor
/// compaction of the deltas above it.
fn about_to_compact_in_both_slots() -> (Bench, History) {
    let outweighing = (10..15).map(|key| (key, Some(vec![7; 1 << 20]))).collect();
    let mut changes = vec![puts([0, 99_999]), outweighing, puts([0, 1, 99_998, 99_999])];
    changes.push(deletes([0, 1, 99_998, 99_999].into_iter()));
    changes.push(puts(100..500));
    let history = padded(changes, COMPACTED + 1);

    let mut bench = Bench::bootstrap(&history);
    bench.worker = bench.worker.with_step_records_max(4);
    (1..=COMPACTED + 1).for_each(|number| bench.submit_write(&history, number));
    bench.run();
    bench.confirm(&history.points[2].footer);
    (0..2).for_each(|_| drop(bench.step()));
    bench.confirm(&history.points[COMPACTED + 1].footer);
    (bench, history)
}

#[test]
fn lookups_continue_in_a_base_that_replaced_the_files_below_the_inputs() {
    let (mut bench, history) = about_to_compact_in_both_slots();
    let mut order = Vec::new();
    while !bench.worker.is_idle() {
        bench.step();
        let points = points::take();
        let watched = [Point::UnneededTombstoneDropped, Point::MajorCompactionDone];
        order.extend(watched.into_iter().filter(|point| points.of(*point) > 0));
    }

    assert_eq!(order, [Point::UnneededTombstoneDropped, Point::MajorCompactionDone, Point::UnneededTombstoneDropped]);
    assert_eq!(bench.checkpoint_files().len(), 2);
    assert_files_match(&bench, &history);
}

#[test]
fn a_major_compaction_does_not_discard_a_corrupt_filter_that_a_minor_compaction_used() {
    let (mut bench, history) = about_to_compact_in_both_slots();
    bench.store.hide_key(REPLICA, record_key(0));
    assert_compaction_fails(&mut bench, &history);
}

#[test]
fn a_move_catches_up_from_a_compacted_delta() {
    let history = padded(lifetimes(), COMPACTED);
    let mut sender = Bench::bootstrap(&history);
    let mut receiver = Bench::new();

    // The second round sends only the compacted delta, and the receiver computes the digest from its own state.
    for numbers in [1..=1, 2..=COMPACTED] {
        sender.write(&history, numbers);
        let manifest = offer(&mut sender, STREAM).unwrap();
        assert_matches!(gather(&mut sender, &mut receiver, &manifest, |_, _| {}), GatherOutcome::Verified(1));
        let loaded = receiver.load(manifest.index, Some(install_of(&manifest)), None);
        receiver.check(&history, loaded);
    }
    assert_eq!(points::take().of(Point::OnlyNewDeltasVerified), 1);
    assert_eq!(tombstones(&receiver, REPLICA), DELETED_OLD_KEYS.map(record_key));
}

#[test]
fn a_replica_that_still_has_a_short_lived_key_loses_it_in_a_transfer() {
    let history = padded(lifetimes(), COMPACTED);
    let mut sender = written(&history);
    let mut receiver = Bench::bootstrap(&history);
    receiver.write(&history, 1..=2);
    assert!(receiver.tree().contains_key(&record_key(200)));

    let manifest = offer(&mut sender, STREAM).unwrap();
    receiver.take(&mut sender, &manifest);
    let loaded = receiver.load(manifest.index, Some(install_of(&manifest)), None);
    assert_eq!(receiver.check(&history, loaded), history.index(COMPACTED));
    assert_eq!(tombstones(&receiver, REPLICA), DELETED_OLD_KEYS.map(record_key));
}

#[test]
fn a_read_snapshot_keeps_a_key_whose_records_were_all_dropped() {
    const SNAPSHOT: ReplicaId = ReplicaId(1_000);
    let history = padded(lifetimes(), COMPACTED);
    let mut bench = Bench::bootstrap(&history);
    bench.write(&history, 1..=2);
    bench.store.pin(REPLICA, SNAPSHOT).unwrap();
    bench.write(&history, 3..=COMPACTED);

    assert_eq!(tombstones(&bench, REPLICA), DELETED_OLD_KEYS.map(record_key));
    let seen: Records = bench.store.range(SNAPSHOT, b"", usize::MAX).unwrap().into_iter().collect();
    assert_eq!(seen, history.points[2].records);
}

#[test]
fn replicas_of_an_older_release_exchange_files_with_current_ones() {
    let mut changes = lifetimes();
    changes.resize(COMPACTED, Vec::new());
    changes.extend([puts([4, 200, 300]), deletes([4, 200, 300].into_iter())]);
    let last = COMPACTED + COMPACTION_WIDTH - 1;
    let history = padded(changes, last);

    // One release compacts the first deltas. The other receives the output, and compacts it with further deltas.
    for is_sender_older in [true, false] {
        let mut sender = Bench::bootstrap(&history);
        let mut receiver = Bench::bootstrap(&history);
        let older = if is_sender_older { &sender } else { &receiver };
        older.store.keep_all_tombstones();
        sender.write(&history, 1..=COMPACTED + 1);
        receiver.write(&history, 1..=COMPACTED);

        // Both compacted deltas have the same name and state, but only the base can be reused.
        let manifest = offer(&mut sender, STREAM).unwrap();
        assert_matches!(gather(&mut sender, &mut receiver, &manifest, |_, _| {}), GatherOutcome::Verified(2));
        let loaded = receiver.load(manifest.index, Some(install_of(&manifest)), None);
        receiver.check(&history, loaded);
        receiver.write(&history, COMPACTED + 2..=last);
        assert_eq!(receiver.checkpoint_files().len(), 2);

        let expected = if is_sender_older { [1, 2, 3, 4, 200, 201] } else { [1, 2, 3, 4, 200, 300] };
        assert_eq!(tombstones(&receiver, REPLICA), expected.map(record_key));
        assert_files_match(&receiver, &history);
    }
}

fn key(number: usize) -> Key {
    Key::new(format!("key-{number}")).unwrap()
}

/// Applies `action` to the given keys, and writes a checkpoint.
fn apply(parent: &mut Parent, keys: Range<usize>, action: &Action) {
    let write = |number| Write {
        key: key(number),
        action: action.clone(),
        condition: Condition::Always,
        return_previous: false,
        session: None,
    };
    parent.checkpoint(&keys.map(write).map(Command::Write).collect::<Vec<_>>());
}

/// Overwrites the last 20 of a parent's 500 keys and creates 20 more, in one checkpoint.
fn put_old_and_new_keys(parent: &mut Parent) {
    apply(parent, 480..520, &Action::Put(Value::new("other").unwrap()));
}

/// Deletes the keys that [`put_old_and_new_keys`] wrote, and writes checkpoints until both changes are compacted.
fn delete_and_compact(parent: &mut Parent) {
    apply(parent, 480..520, &Action::Delete);
    (2..COMPACTION_WIDTH).for_each(|_| parent.checkpoint(&[]));
    assert_eq!(tombstones(&parent.bench, REPLICA).len(), 20);
}

#[test]
fn a_split_child_catches_up_from_a_compacted_delta() {
    let mut parent = Parent::new(500);
    parent.bench.worker.submit(CheckpointJob::Prepare { from: REPLICA, to: NEW, split: split(2, 1 << 63) });
    parent.bench.run();
    put_old_and_new_keys(&mut parent);
    delete_and_compact(&mut parent);

    parent.keys.truncate(480);
    let split_child = parent.split(split(2, 1 << 63));
    parent.split_copy_and_load(&split_child);
    assert_eq!(points::take().of(Point::SplitChildWasPrepared), 1);
}

#[test]
fn a_split_child_that_copied_a_short_lived_key_still_gets_its_tombstone() {
    let mut parent = Parent::new(500);
    put_old_and_new_keys(&mut parent);
    parent.bench.worker.submit(CheckpointJob::Prepare { from: REPLICA, to: NEW, split: split(2, 1 << 63) });
    parent.bench.run();

    // The copy pins the delta that has the puts, so the keys exist below the inputs of the compaction.
    apply(&mut parent, 480..520, &Action::Put(Value::new("third").unwrap()));
    apply(&mut parent, 480..520, &Action::Delete);
    (2..COMPACTION_WIDTH).for_each(|_| parent.checkpoint(&[]));
    assert_eq!(points::take().of(Point::ShadowingTombstoneKept), 1);

    parent.keys.truncate(480);
    let split_child = parent.split(split(2, 1 << 63));
    parent.split_copy_and_load(&split_child);
    assert_eq!(points::take().of(Point::SplitChildWasPrepared), 1);
}

/// The files of a backup, by name.
struct BackupFiles(BTreeMap<String, Bytes>);

impl BackupFiles {
    fn file(&self, path: &str) -> &Bytes {
        &self.0[path.rsplit('/').next().unwrap()]
    }
}

impl FileSource for BackupFiles {
    fn size_of(&mut self, path: &str) -> Result<Option<u64>, DiskError> {
        Ok(Some(self.file(path).len() as u64))
    }

    fn read_at(&mut self, path: &str, offset: u64, bytes_max: usize) -> Result<Bytes, DiskError> {
        let rest = self.file(path).slice(offset as usize..);
        Ok(rest.slice(..rest.len().min(bytes_max)))
    }
}

/// Copies the files of the parent's confirmed checkpoint.
fn back_up(parent: &mut Parent) -> (BackupFiles, BackupShard) {
    parent.bench.worker.submit(CheckpointJob::OfferForBackup { shard: SHARD, replica: REPLICA, stream: STREAM });
    let Some(CheckpointEvent::Offered { manifest, header, .. }) = parent.bench.run().pop() else { panic!("no offer") };
    let contents = read_all(&mut parent.bench, STREAM, &manifest);
    parent.bench.worker.submit(CheckpointJob::Release { stream: STREAM });
    parent.bench.run();

    let names: Vec<_> = manifest.files.into_iter().map(|file| file.name).collect();
    let files = BackupFiles(names.iter().cloned().zip(contents.into_iter().map(Bytes::from)).collect());
    (files, BackupShard { arc: header.arc, time: header.time, digest: manifest.digest, files: names })
}

#[test]
fn backups_and_their_diff_show_deletes_that_left_no_tombstone() {
    let mut parent = Parent::new(500);
    put_old_and_new_keys(&mut parent);
    let (mut earlier_files, earlier) = back_up(&mut parent);
    delete_and_compact(&mut parent);
    let (mut later_files, later) = back_up(&mut parent);

    let mut reader = BackupReader::default();
    reader.verify_shard(&mut later_files, &later).unwrap();
    assert_eq!(reader.keys, 480);

    // An undo writes back the earlier value of each difference.
    let mut differences = Vec::new();
    BackupDiff::new(Bytes::new())
        .compare(&mut earlier_files, &earlier, &mut later_files, &later, &mut |difference| {
            differences.push((difference.key, difference.earlier.map(|found| found.entry.value), difference.later));
        })
        .unwrap();
    let deleted = |number| (key(number), Some(Value::new("other").unwrap()), None);
    assert_eq!(differences, (480..520).map(deleted).collect::<Vec<_>>());
}
