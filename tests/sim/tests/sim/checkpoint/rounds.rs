//! Tests that a replica that needs several Raft snapshots in a row keeps its existing files and reads only the new
//! ones.

use std::assert_matches;

use kv_core::checkpoint::{
    Worker,
    job::{CheckpointEvent, CheckpointJob, Manifest},
};
use kv_sim::disk::MemoryStore;

use crate::checkpoint::{
    bench::{Bench, LoadOutcome, REPLICA},
    history::History,
    install::{GatherOutcome, STREAM, gather, install_of, offer, send},
};

/// Returns a history with a 200 KB base, and deltas that overwrite, delete and add records.
fn history() -> History {
    let mut changes = vec![(0..1_000).map(|key| (key, Some(200))).collect::<Vec<_>>()];
    changes.extend((1..4).map(|key| vec![(key, Some(10)), (key + 10, None), (key + 1_000, Some(20))]));
    changes.push(vec![(0, Some(30))]);
    History::of(&changes)
}

/// A test fixture for a replica that receives a second Raft snapshot. The receiver has already installed checkpoint 2,
/// and the sender now offers checkpoint 5.
struct Round {
    history: History,
    sender: Bench,
    receiver: Bench,
    first: Manifest,
    second: Manifest,
}

impl Round {
    fn second(mut receiver: Bench) -> Self {
        let history = history();
        let mut sender = Bench::bootstrap(&history);
        sender.write(&history, 1..=2);
        let first = offer(&mut sender, STREAM).unwrap();
        receiver.take(&mut sender, &first);
        assert_matches!(receiver.load(first.index, Some(install_of(&first)), None), LoadOutcome::Loaded(..));
        sender.write(&history, 3..=5);
        let second = offer(&mut sender, STREAM).unwrap();
        Self { history, sender, receiver, first, second }
    }

    fn gather(&mut self) -> GatherOutcome {
        gather(&mut self.sender, &mut self.receiver, &self.second, |_, _| {})
    }

    fn load(&mut self) -> LoadOutcome {
        self.receiver.load(self.second.index, Some(install_of(&self.second)), None)
    }

    fn finish(&mut self, files_sent: usize) {
        assert_matches!(self.gather(), GatherOutcome::Verified(sent) if sent == files_sent);
        let loaded = self.load();
        assert_eq!(self.receiver.check(&self.history, loaded), self.second.index);
    }

    fn corrupt_base(&self, byte: u64) {
        self.receiver.disk.flip_bit("files/r7/set-1/base-11", byte * 8);
    }
}

#[test]
fn the_first_round_reads_the_base_once_and_the_second_neither_reads_nor_writes_it() {
    let mut round = Round::second(Bench::new());
    let base_bytes = round.first.files[0].bytes;
    let work = round.receiver.disk.take_counters();
    assert!((base_bytes..base_bytes * 11 / 10).contains(&work.bytes_read), "{work:?}");
    assert_matches!(round.gather(), GatherOutcome::Verified(3));
    let loaded = round.load();
    let work = round.receiver.disk.take_counters();
    assert!(work.bytes_read + work.bytes_written < base_bytes / 5, "{work:?}");
    assert!(round.receiver.worker.is_verified(REPLICA));
    round.receiver.check(&round.history, loaded);
}

#[test]
fn a_disk_without_links_copies() {
    let mut receiver = Bench::new();
    receiver.worker = Worker::new(Box::new(receiver.disk.files().without_links()), Box::new(receiver.store.clone()));
    Round::second(receiver).finish(3);
}

#[test]
#[ignore = "slow"]
fn a_crash_at_any_step_of_a_further_round_leaves_the_state_that_the_log_names() {
    let mut round = Round::second(Bench::new());
    round.receiver.disk.record_images();
    assert_matches!(round.gather(), GatherOutcome::Verified(3));
    let logged = round.receiver.disk.images_taken();
    round.load();
    for (step, image) in round.receiver.disk.take_images().iter().enumerate() {
        let unsynced = image.unsynced();
        let named = if step < logged { &round.first } else { &round.second };
        // Try every subset of the unsynced changes.
        for kept in 0..1_u32 << unsynced.count() {
            let disk = image.after_power_loss(&unsynced, |change| kept >> change & 1 == 1);
            let store = if kept.count_ones() % 2 == 0 { round.receiver.store.fork() } else { MemoryStore::default() };
            let mut crashed = Bench::on(disk, store);
            let loaded = crashed.load(named.index, Some(install_of(named)), None);
            assert_eq!(crashed.check(&round.history, loaded), named.index, "step {step}, kept {kept:b}");
        }
    }
}

#[test]
fn a_corrupt_new_delta_is_refused() {
    for spoiled in 2..5 {
        let mut round = Round::second(Bench::new());
        let spoil = |file, bytes: &mut Vec<u8>| bytes[30] ^= u8::from(file == spoiled);
        assert_matches!(gather(&mut round.sender, &mut round.receiver, &round.second, spoil), GatherOutcome::Failed(_));
        round.finish(3);
    }
}

#[test]
fn a_new_delta_with_right_checksums_and_a_wrong_record_is_refused() {
    let mut round = Round::second(Bench::new());
    // Simulate a bit flip in the sender's memory, after the digest was computed but before the checksums were.
    let path = "files/r7/set-1/delta-51";
    let mut bytes = round.sender.disk.content(path).unwrap();
    bytes[30] ^= 1;
    let payload = 16..16 + usize::from(bytes[8]);
    let hashed = bytes.len() - 16;
    let checksum = crc32fast::hash(&[&8_u64.to_le_bytes(), &bytes[payload]].concat());
    bytes[12..16].copy_from_slice(&checksum.to_le_bytes());
    round.second.files[4].hash = xxhash_rust::xxh3::xxh3_128(&bytes[..hashed]);
    bytes[hashed..].copy_from_slice(&round.second.files[4].hash.to_le_bytes());
    round.sender.disk.replace(path, bytes);
    assert_matches!(round.gather(), GatherOutcome::Failed(reason) if reason.contains("do not match its digest"));
}

#[test]
fn a_corrupt_kept_file_fails_a_round_and_is_fetched_in_the_next() {
    let mut round = Round::second(Bench::new());
    round.corrupt_base(30);
    assert_matches!(round.gather(), GatherOutcome::Failed(_));
    round.finish(4);
}

#[test]
fn a_replica_that_has_caught_up_checks_the_files_that_it_keeps() {
    let mut round = Round::second(Bench::new());
    round.receiver.worker.submit(CheckpointJob::Pin { replica: REPLICA, index: None });
    round.corrupt_base(150_000);
    round.finish(4);
}

#[test]
fn verification_proceeds_in_slices_while_the_replica_writes_checkpoints() {
    let mut round = Round::second(Bench::new());
    assert!(send(&mut round.sender, &mut round.receiver, &round.second, |_, _| {}).is_ok());
    round.receiver.worker = round.receiver.worker.with_step_records_max(1);
    for part in 0.. {
        round.receiver.worker.submit(CheckpointJob::Verify {
            replica: REPLICA,
            staging: round.second.staging(),
            bytes_max: 1,
        });
        match round.receiver.run()[..] {
            [CheckpointEvent::VerifiedPart { .. }] if part == 0 => drop(round.receiver.write(&round.history, [3])),
            [CheckpointEvent::VerifiedPart { .. }] => {}
            [CheckpointEvent::Verified { .. }] if part > 100 => break,
            ref other => panic!("part {part}: {other:?}"),
        }
    }
    let loaded = round.load();
    round.receiver.check(&round.history, loaded);
}

#[test]
fn a_large_file_is_synced_while_it_is_received() {
    let history = history();
    let mut sender = Bench::bootstrap(&history);
    sender.worker = sender.worker.with_chunks_of(512);
    sender.write(&history, [1]);
    let manifest = offer(&mut sender, STREAM).unwrap();
    let mut receiver = Bench::new();
    let disk = receiver.disk.clone();
    assert!(send(&mut sender, &mut receiver, &manifest, |_, _| assert!(disk.unsynced().len() < 8)).is_ok());
}
