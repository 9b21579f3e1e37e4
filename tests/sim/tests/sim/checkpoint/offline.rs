//! Tests how a cluster recovery verifies and removes checkpoints when the inputs of a compaction still exist.

use std::collections::BTreeMap;

use kv_core::{
    checkpoint::{COMPACTION_WIDTH, CheckpointVerification, remove_corrupt, verify_checkpoints},
    disk::FileDisk,
    log::record::RecoveredShard,
    types::LogIndex,
};
use kv_sim::disk::{MemoryStore, SimDisk, SimFileDisk};

use crate::checkpoint::{
    bench::{Bench, REPLICA},
    history::History,
};

const SET: &str = "r7/set-1";

/// A stopped replica that has both the output and the inputs of a compaction.
struct Stopped {
    history: History,
    disk: SimDisk,
    /// The stored key indexes that a start may find: none, those of the inputs, or those of the output.
    stores: [MemoryStore; 3],
    /// The number of the checkpoint that the output holds.
    compacted: usize,
}

impl Stopped {
    /// Returns a replica after a major compaction and `newer` more checkpoints.
    fn after_major_compaction(newer: usize) -> Self {
        Self::new(30, newer)
    }

    /// Returns a replica after a minor compaction and `newer` more checkpoints.
    fn after_minor_compaction(newer: usize) -> Self {
        Self::new(3_000, newer)
    }

    fn new(base_keys: usize, newer: usize) -> Self {
        let keys = |number| if number == 0 { 0..base_keys } else { 20 * number..20 * number + 30 };
        let changes = |number| keys(number).map(|key| (key, Some(300 + number))).collect();
        let history = History::of(&(0..2 * COMPACTION_WIDTH).map(changes).collect::<Vec<_>>());
        let mut bench = Bench::bootstrap(&history);
        let mut inputs = BTreeMap::new();
        let mut compacted = 0;
        let input_indexes = loop {
            compacted += 1;
            bench.submit_write(&history, compacted);
            bench.run();
            inputs.extend(bench.checkpoint_files().into_iter().map(|path| (path.clone(), bench.disk.content(&path))));
            let indexes = bench.store.fork();
            bench.confirm(&history.points[compacted].footer);
            bench.run();
            if bench.checkpoint_files().len() < compacted {
                break indexes;
            }
        };
        bench.write(&history, compacted + 1..=compacted + newer);

        let mut files = bench.disk.files();
        for (path, bytes) in inputs.into_iter().filter(|(path, _)| bench.disk.content(path).is_none()) {
            let path = path.strip_prefix("files/").unwrap();
            files.write(path, 0, &bytes.unwrap()).unwrap();
            files.sync(path).unwrap();
        }
        files.sync_directory(SET).unwrap();
        Self { history, disk: bench.disk, stores: [MemoryStore::default(), input_indexes, bench.store], compacted }
    }

    fn path(&self, kind: &str, number: usize) -> String {
        format!("{SET}/{kind}-{}", self.history.index(number))
    }

    /// Flips a bit in the records of a file, which leaves its footer intact. Returns the file's path.
    fn corrupt(&self, kind: &str, number: usize) -> String {
        let path = self.path(kind, number);
        assert!(self.disk.content(&SimFileDisk::path(&path)).is_some(), "{path}: {:?}", self.disk.paths());
        self.disk.flip_bit(&SimFileDisk::path(&path), 800);
        path
    }

    /// Asserts that a recovery keeps checkpoint `kept` and removes exactly the files `removed`, even if it is
    /// interrupted, and that the replica then loads that checkpoint. The Raft log starts after index `boundary`.
    fn check(&self, boundary: LogIndex, kept: usize, removed: &[String]) {
        let footer = &self.history.points[kept].footer;
        let verified = verify(&self.disk, boundary);
        assert_eq!(verified.newest_intact.as_ref().map(|footer| footer.header.index), Some(footer.header.index));
        assert_eq!(verified.corrupt, removed);
        assert_eq!(verified.skipped.len(), removed.len(), "{:?}", verified.skipped);
        for (message, path) in verified.skipped.iter().zip(removed) {
            assert!(message.starts_with(&format!("{path} can't be used: ")), "{message}");
        }

        // A power loss can persist any subset of the removals.
        for subset in 0..1_u32 << removed.len() {
            let disk = self.disk.fork();
            for (_, path) in removed.iter().enumerate().filter(|(at, _)| subset & (1 << at) != 0) {
                disk.lose_file(&SimFileDisk::path(path));
            }
            let again = verify(&disk, boundary);
            assert_eq!(again.newest_intact.as_ref(), Some(footer), "subset {subset:b}");
            remove_corrupt(&mut disk.files(), REPLICA, &again.corrupt).unwrap();

            for store in &self.stores {
                let mut bench = Bench::on(disk.fork(), store.fork());
                let loaded = bench.load(boundary, None, None);
                assert_eq!(bench.check(&self.history, loaded), footer.header.index);
                assert!(bench.scrub(20).is_empty());
                assert!(bench.worker.is_verified(REPLICA));
            }
        }
    }
}

fn verify(disk: &SimDisk, boundary: LogIndex) -> CheckpointVerification {
    let mut shard = RecoveredShard { replica: REPLICA, ..RecoveredShard::default() };
    shard.boundary.index = boundary;
    verify_checkpoints(&mut disk.files(), &shard, &mut |_| {}).unwrap()
}

#[test]
fn a_corrupt_base_is_replaced_by_its_inputs() {
    for newer in [0, 2] {
        let stopped = Stopped::after_major_compaction(newer);
        let newest = stopped.compacted + newer;
        let removed = [stopped.corrupt("base", stopped.compacted)];
        for boundary in [LogIndex(0), stopped.history.index(newest)] {
            stopped.check(boundary, newest, &removed);
        }

        stopped.disk.take_counters();
        verify(&stopped.disk, LogIndex(0));
        assert!(stopped.disk.take_counters().bytes_read < 2 * stopped.disk.bytes_used());
    }
}

#[test]
fn corrupt_inputs_of_an_intact_base_are_ignored() {
    for newer in [0, 2] {
        let stopped = Stopped::after_major_compaction(newer);
        stopped.corrupt("base", 1);
        stopped.corrupt("delta", stopped.compacted);
        stopped.check(LogIndex(0), stopped.compacted + newer, &[]);
    }
}

#[test]
fn a_corrupt_base_and_a_corrupt_input_leave_the_checkpoint_before_that_input() {
    for newer in [0, 1] {
        let stopped = Stopped::after_major_compaction(newer);
        let input = stopped.compacted - 1;
        let mut removed = vec![stopped.corrupt("base", stopped.compacted)];
        stopped.corrupt("delta", input);
        removed.extend((input..=stopped.compacted + newer).rev().map(|number| stopped.path("delta", number)));
        stopped.check(LogIndex(0), input - 1, &removed);
    }
}

#[test]
fn a_corrupt_newer_delta_is_removed_whether_or_not_the_base_is_intact() {
    let stopped = Stopped::after_major_compaction(2);
    let delta = stopped.corrupt("delta", stopped.compacted + 2);
    stopped.check(LogIndex(0), stopped.compacted + 1, std::slice::from_ref(&delta));
    let base = stopped.corrupt("base", stopped.compacted);
    stopped.check(LogIndex(0), stopped.compacted + 1, &[base, delta]);
}

#[test]
fn incomplete_inputs_do_not_replace_a_corrupt_base() {
    let stopped = Stopped::after_major_compaction(1);
    stopped.disk.lose_file(&SimFileDisk::path(&stopped.path("base", 1)));
    let base = stopped.corrupt("base", stopped.compacted);
    let verified = verify(&stopped.disk, LogIndex(0));
    assert_eq!(verified.newest_intact, None);
    assert_eq!(verified.corrupt, [stopped.path("delta", stopped.compacted + 1), base]);
}

/// The output of a minor compaction overwrites its newest input, so nothing else holds that checkpoint.
#[test]
fn a_corrupt_compacted_delta_leaves_the_checkpoint_of_its_remaining_inputs() {
    for newer in [0, 2] {
        let stopped = Stopped::after_minor_compaction(newer);
        stopped.corrupt("delta", stopped.compacted);
        let numbers = (stopped.compacted..=stopped.compacted + newer).rev();
        let removed: Vec<_> = numbers.map(|number| stopped.path("delta", number)).collect();
        stopped.check(LogIndex(0), stopped.compacted - 1, &removed);
    }
}
