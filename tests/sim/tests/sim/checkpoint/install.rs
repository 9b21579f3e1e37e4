//! Tests Raft snapshot installs, with crashes at every step: a peer's checkpoint is fetched and verified, and then
//! replaces the replica's own.

use std::assert_matches;

use kv_core::{
    checkpoint::job::{CheckpointEvent, CheckpointJob, Manifest},
    configuration::Configuration,
    log::record::Install,
    points::{self, Point},
    types::LogIndex,
};

use crate::checkpoint::{
    bench::{Bench, LoadOutcome, REPLICA, SHARD},
    history::History,
};

pub(crate) const STREAM: u64 = 1;

pub(crate) fn offer(sender: &mut Bench, stream: u64) -> Option<Manifest> {
    sender.worker.submit(CheckpointJob::Offer { shard: SHARD, replica: REPLICA, stream });
    match sender.run().remove(0) {
        CheckpointEvent::Offered { manifest, header, .. } => {
            assert_eq!(header.index, manifest.index);
            Some(manifest)
        }
        CheckpointEvent::OfferFailed { .. } => None,
        other => panic!("{other:?}"),
    }
}

pub(crate) fn piece(sender: &mut Bench, stream: u64, file: u32, offset: u64) -> bytes::Bytes {
    sender.worker.submit(CheckpointJob::ReadPiece { stream, file, offset });
    match sender.run().remove(0) {
        CheckpointEvent::PieceRead { bytes, .. } => bytes,
        other => panic!("{other:?}"),
    }
}

pub(crate) fn install_of(manifest: &Manifest) -> Install {
    Install {
        index: manifest.index,
        term: manifest.term,
        configuration: Configuration::default(),
        staging: manifest.staging(),
        digest: manifest.digest,
    }
}

/// The result of transferring and verifying a peer's checkpoint. `Verified` holds the number of files that were sent.
#[derive(Debug)]
pub(crate) enum GatherOutcome {
    Verified(usize),
    Failed(String),
    DiskFailed,
}

/// Sends the files that the receiver is missing, and has the receiver verify them. `spoil` can corrupt each chunk in
/// transit.
pub(crate) fn gather(
    sender: &mut Bench,
    receiver: &mut Bench,
    manifest: &Manifest,
    spoil: impl FnMut(u32, &mut Vec<u8>),
) -> GatherOutcome {
    let sent = match send(sender, receiver, manifest, spoil) {
        Ok(sent) => sent,
        Err(end) => return end,
    };

    receiver.worker.submit(CheckpointJob::Verify {
        replica: REPLICA,
        staging: manifest.staging(),
        bytes_max: u64::MAX,
    });
    match receiver.run().pop() {
        Some(CheckpointEvent::Verified { header, .. }) => {
            assert_eq!((header.index, header.term), (manifest.index, manifest.term));
            GatherOutcome::Verified(sent)
        }
        Some(CheckpointEvent::StageFailed { reason, .. }) => GatherOutcome::Failed(reason),
        Some(CheckpointEvent::DiskFailed { .. }) => GatherOutcome::DiskFailed,
        other => panic!("{other:?}"),
    }
}

/// Sends the files that the receiver is missing, without syncing or verifying them. Returns the number of files sent.
pub(crate) fn send(
    sender: &mut Bench,
    receiver: &mut Bench,
    manifest: &Manifest,
    mut spoil: impl FnMut(u32, &mut Vec<u8>),
) -> Result<usize, GatherOutcome> {
    let staging = manifest.staging();
    receiver.worker.submit(CheckpointJob::Stage { replica: REPLICA, manifest: manifest.clone() });
    let missing = match receiver.run().pop() {
        Some(CheckpointEvent::Staged { missing, .. }) => missing,
        Some(CheckpointEvent::StageFailed { reason, .. }) => return Err(GatherOutcome::Failed(reason)),
        Some(CheckpointEvent::DiskFailed { .. }) => return Err(GatherOutcome::DiskFailed),
        other => panic!("{other:?}"),
    };

    for (file, offset) in &missing {
        let mut offset = *offset;
        while offset < manifest.files[*file as usize].bytes {
            let mut bytes = piece(sender, STREAM, *file, offset).to_vec();
            assert!(!bytes.is_empty());
            spoil(*file, &mut bytes);
            let replica = REPLICA;
            let file = *file;
            receiver.worker.submit(CheckpointJob::WritePiece { replica, staging, file, offset, bytes: bytes.into() });
            match receiver.run().pop() {
                Some(CheckpointEvent::PieceWritten { next_offset, .. }) => offset = next_offset,
                Some(CheckpointEvent::StageFailed { reason, .. }) => return Err(GatherOutcome::Failed(reason)),
                Some(CheckpointEvent::DiskFailed { .. }) => return Err(GatherOutcome::DiskFailed),
                other => panic!("{other:?}"),
            }
        }
    }

    Ok(missing.len())
}

impl Bench {
    /// Protects the files of the checkpoint at `index` from compaction, as both the sender and the receiver of a Raft
    /// snapshot do.
    fn pin(&mut self, index: LogIndex) {
        self.worker.submit(CheckpointJob::Pin { replica: REPLICA, index: Some(index) });
    }

    /// Fetches the checkpoint that `sender` offered, and asserts that it passes verification.
    pub(crate) fn take(&mut self, sender: &mut Bench, manifest: &Manifest) {
        assert_matches!(gather(sender, self, manifest, |_, _| {}), GatherOutcome::Verified(_));
    }
}

/// Returns a sender with 8 checkpoints, and a receiver that has the first 3 of them.
fn pair(history: &History) -> (Bench, Bench) {
    let mut sender = Bench::bootstrap(history);
    sender.write(history, 1..=3);
    let mut receiver = sender.fork();
    let loaded = receiver.load(history.index(3), None, None);
    receiver.check(history, loaded);
    sender.write(history, 4..=8);
    (sender, receiver)
}

fn history() -> History {
    History::new(11, 10, 8, 60)
}

#[test]
fn only_missing_files_are_sent_and_the_replica_continues_from_there() {
    let history = history();
    let (mut sender, receiver) = pair(&history);
    let manifest = offer(&mut sender, STREAM).unwrap();
    assert_eq!(manifest.files.len(), 8);
    for (mut receiver, sent) in [(receiver, 5), (Bench::new(), 8)] {
        assert_matches!(gather(&mut sender, &mut receiver, &manifest, |_, _| {}), GatherOutcome::Verified(count) if count == sent);
        let install = install_of(&manifest);
        let loaded = receiver.load(manifest.index, Some(install.clone()), None);
        assert_eq!(receiver.check(&history, loaded), history.index(8));
        receiver.pin(manifest.index);
        receiver.write(&history, 9..=10);
        // The WAL still records the install. Replaying it must not discard the checkpoints written since then.
        let mut receiver = receiver.restart();
        let loaded = receiver.load(manifest.index, Some(install), None);
        assert_eq!(receiver.check(&history, loaded), history.index(10));
        assert_eq!(receiver.checkpoint_files().len(), 10, "{:?}", receiver.disk.paths());
    }
}

#[test]
fn a_crash_at_any_step_leaves_the_old_state_or_once_it_is_logged_the_new() {
    let history = history();
    let (mut sender, receiver) = pair(&history);
    let manifest = offer(&mut sender, STREAM).unwrap();
    let install = install_of(&manifest);
    let mut random = fastrand::Rng::with_seed(12);

    for steps in 0.. {
        let mut receiver = Bench::on(receiver.disk.fork(), kv_sim::disk::MemoryStore::default());
        let loaded = receiver.load(history.index(3), None, None);
        receiver.check(&history, loaded);

        receiver.disk.power_off_after(steps);
        let is_logged = matches!(gather(&mut sender, &mut receiver, &manifest, |_, _| {}), GatherOutcome::Verified(_));
        let mut is_whole = false;
        if is_logged {
            is_whole = matches!(receiver.load(manifest.index, Some(install.clone()), None), LoadOutcome::Loaded(..));
        }

        receiver.disk.crash(&mut random);
        let mut receiver = receiver.restart();
        let (at_least, install) =
            if is_logged { (manifest.index, Some(install.clone())) } else { (history.index(3), None) };
        let loaded = receiver.load(at_least, install, None);
        assert_eq!(receiver.check(&history, loaded), at_least, "after {steps} steps");
        let names = receiver.disk.paths();
        assert!(names.iter().all(|path| !path.contains("staging")), "{names:?}");

        if is_whole {
            assert!(steps > 20, "{steps}");
            break;
        }
    }
}

#[test]
pub(crate) fn refetched_unverified_files_are_not_mistaken_for_those_that_the_log_names() {
    let history = history();
    let (mut sender, _) = pair(&history);
    let manifest = offer(&mut sender, STREAM).unwrap();
    let install = install_of(&manifest);
    let mut receiver = Bench::new();
    receiver.take(&mut sender, &manifest);
    let loaded = receiver.load(manifest.index, Some(install.clone()), None);
    assert_eq!(receiver.check(&history, loaded), manifest.index);

    // Corrupt a file, and then fetch the same files again, under the staging name that the WAL's install record still
    // refers to.
    receiver.disk.corrupt_any("files/r7/set-1/delta", &mut fastrand::Rng::with_seed(1)).unwrap();
    let mut receiver = receiver.restart();
    assert_matches!(receiver.load(manifest.index, Some(install.clone()), None), LoadOutcome::Failed(_));
    assert!(send(&mut sender, &mut receiver, &manifest, |_, _| {}).is_ok());

    // Kill the process before the files are synced. They still appear complete in the page cache.
    receiver.disk.kill();
    let mut receiver = receiver.restart();
    assert_matches!(receiver.load(manifest.index, Some(install.clone()), None), LoadOutcome::Failed(_));

    receiver.take(&mut sender, &manifest);
    receiver.disk.crash_keeping(|| false, |_, _| false);
    let mut receiver = receiver.restart();
    let loaded = receiver.load(manifest.index, Some(install), None);
    assert_eq!(receiver.check(&history, loaded), manifest.index);
}

#[test]
fn a_piece_corrupted_in_transit_is_detected_and_can_be_resent() {
    let history = history();
    let (mut sender, _) = pair(&history);
    let manifest = offer(&mut sender, STREAM).unwrap();
    let mut receiver = Bench::new();
    let mut random = fastrand::Rng::with_seed(13);
    for _ in 0..100 {
        let at = random.u32(0..8);
        let bit = random.usize(..);
        let spoil = |file, bytes: &mut Vec<u8>| {
            if file == at {
                let bit = bit % (bytes.len() * 8);
                bytes[bit / 8] ^= 1 << (bit % 8);
            }
        };
        assert_matches!(gather(&mut sender, &mut receiver, &manifest, spoil), GatherOutcome::Failed(_));
        assert!(receiver.disk.paths().is_empty(), "it was thrown away");
    }
    assert_matches!(gather(&mut sender, &mut receiver, &manifest, |_, _| {}), GatherOutcome::Verified(8));
}

#[test]
fn a_corrupt_local_file_is_not_mistaken_for_the_offered_one() {
    let history = history();
    let (mut sender, mut receiver) = pair(&history);
    let manifest = offer(&mut sender, STREAM).unwrap();
    let base = receiver.disk.paths().into_iter().find(|path| path.ends_with("base-11")).unwrap();
    let last = receiver.disk.content(&base).unwrap().len() as u64 * 8 - 1;
    // Flip a bit in a record, and then a bit in the hash at the end of the file.
    for bit in [200, last] {
        receiver.disk.flip_bit(&base, bit);
        assert_matches!(gather(&mut sender, &mut receiver, &manifest, |_, _| {}), GatherOutcome::Verified(6));
        receiver.worker.submit(CheckpointJob::Discard { replica: REPLICA, staging: manifest.staging() });
        receiver.run();
        receiver.disk.flip_bit(&base, bit);
    }
}

#[test]
fn a_replica_that_lost_its_checkpoint_takes_an_older_one_that_its_log_continues() {
    let history = history();
    let (mut sender, _) = pair(&history);
    let mut receiver = sender.fork();
    let loaded = receiver.load(history.index(8), None, None);
    receiver.check(&history, loaded);
    receiver.pin(history.index(8));
    receiver.write(&history, 9..=10);
    let base = receiver.disk.paths().into_iter().find(|path| path.ends_with("base-11")).unwrap();
    receiver.disk.flip_bit(&base, 200);
    let mut receiver = receiver.restart();
    assert_matches!(receiver.load(history.index(8), None, None), LoadOutcome::Failed(_));
    let manifest = offer(&mut sender, STREAM).unwrap();
    assert_matches!(gather(&mut sender, &mut receiver, &manifest, |_, _| {}), GatherOutcome::Verified(8));
    let loaded = receiver.load(history.index(8), Some(install_of(&manifest)), None);
    assert_eq!(receiver.check(&history, loaded), history.index(8));
    receiver.write(&history, 9..=10);
    let mut receiver = receiver.restart();
    let loaded = receiver.load(history.index(8), None, None);
    assert_eq!(receiver.check(&history, loaded), history.index(10));
}

#[test]
fn an_install_whose_files_are_nowhere_fails_and_leaves_all_as_it_is() {
    let history = history();
    let (mut sender, mut receiver) = pair(&history);
    let manifest = offer(&mut sender, STREAM).unwrap();
    let paths = receiver.disk.paths();
    let failed = receiver.load(manifest.index, Some(install_of(&manifest)), Some(history.initial()));
    assert_matches!(failed, LoadOutcome::Failed(_));
    assert_eq!(receiver.disk.paths(), paths);
}

#[test]
fn lists_that_can_not_be_a_checkpoint_are_refused() {
    let history = history();
    let (mut sender, mut receiver) = pair(&history);
    let good = offer(&mut sender, STREAM).unwrap();
    let bad = |change: &dyn Fn(&mut Manifest)| {
        let mut manifest = good.clone();
        change(&mut manifest);
        manifest
    };

    let lists = [
        bad(&|manifest| manifest.files.clear()),
        bad(&|manifest| drop(manifest.files.remove(0))),
        bad(&|manifest| manifest.files.swap(2, 3)),
        bad(&|manifest| manifest.files[1].name = "../delta-21".to_owned()),
        bad(&|manifest| manifest.files[1].bytes = 3),
        bad(&|manifest| manifest.index = LogIndex(80)),
        bad(&|manifest| manifest.files = vec![manifest.files[0].clone(); 65]),
    ];

    let paths = receiver.disk.paths();
    for manifest in lists {
        assert_matches!(
            gather(&mut sender, &mut receiver, &manifest, |_, _| {}),
            GatherOutcome::Failed(_),
            "{manifest:?}"
        );
        assert_eq!(receiver.disk.paths(), paths);
    }

    let other_digest = bad(&|manifest| manifest.digest.0 ^= 1);
    assert_matches!(gather(&mut sender, &mut receiver, &other_digest, |_, _| {}), GatherOutcome::Failed(_));
}

#[test]
fn running_out_of_space_for_a_peers_files_loses_only_those_files() {
    let history = history();
    let (mut sender, mut receiver) = pair(&history);
    let manifest = offer(&mut sender, STREAM).unwrap();
    let used = receiver.disk.bytes_used();
    receiver.disk.set_bytes_max(Some(used + used / 2));
    let gathered = gather(&mut sender, &mut receiver, &manifest, |_, _| {});
    assert_matches!(gathered, GatherOutcome::Failed(reason) if reason.contains("no space left"));
    let loaded = receiver.load(history.index(3), None, None);
    assert_eq!(receiver.check(&history, loaded), history.index(3));
}

#[test]
fn an_interrupted_stream_resumes_and_a_discarded_one_leaves_nothing() {
    let history = history();
    let (mut sender, _) = pair(&history);
    let manifest = offer(&mut sender, STREAM).unwrap();
    let staging = manifest.staging();
    let mut receiver = Bench::new();
    receiver.worker.submit(CheckpointJob::Stage { replica: REPLICA, manifest: manifest.clone() });
    receiver.run();

    let write = |receiver: &mut Bench, file, offset, bytes: bytes::Bytes| {
        receiver.worker.submit(CheckpointJob::WritePiece { replica: REPLICA, staging, file, offset, bytes });
        match receiver.run().pop() {
            Some(CheckpointEvent::PieceWritten { next_offset, .. }) => next_offset,
            other => panic!("{other:?}"),
        }
    };

    let first = piece(&mut sender, STREAM, 0, 0);
    let _before = points::take();
    assert_eq!(write(&mut receiver, 0, 0, first.clone()), first.len() as u64);
    assert_eq!(write(&mut receiver, 0, 0, first.clone()), first.len() as u64, "a piece that came twice is not written");
    let second = piece(&mut sender, STREAM, 1, 0);
    assert_eq!(write(&mut receiver, 1, 7, second.slice(7..)), 0, "nor one that leaves a gap");
    assert_eq!(write(&mut receiver, 1, 0, second.slice(..9)), 9);
    assert_eq!(points::take().of(Point::PieceElsewhere), 2);

    assert_matches!(
        gather(&mut sender, &mut receiver, &manifest, |file, _| assert_ne!(file, 0)),
        GatherOutcome::Verified(7)
    );

    receiver.worker.submit(CheckpointJob::Discard { replica: REPLICA, staging });
    assert!(receiver.run().is_empty());
    assert!(receiver.disk.paths().is_empty());
}

/// Simulates an interrupted transfer of the checkpoint in `manifest`. Sends `whole` of the files that the receiver is
/// missing, and then all but the last byte of the next one. Returns the files that were missing beforehand, or `None`
/// if the disk failed.
fn gather_some(sender: &mut Bench, receiver: &mut Bench, manifest: &Manifest, whole: usize) -> Option<Vec<(u32, u64)>> {
    let replica = REPLICA;
    let staging = manifest.staging();
    receiver.worker.submit(CheckpointJob::Stage { replica, manifest: manifest.clone() });
    let Some(CheckpointEvent::Staged { missing, .. }) = receiver.run().pop() else { return None };
    for (number, (file, offset)) in missing.iter().copied().take(whole + 1).enumerate() {
        let bytes = piece(sender, STREAM, file, offset);
        let bytes = if number < whole { bytes } else { bytes.slice(..bytes.len() - 1) };
        receiver.worker.submit(CheckpointJob::WritePiece { replica, staging, file, offset, bytes });
        let Some(CheckpointEvent::PieceWritten { .. }) = receiver.run().pop() else { return None };
    }
    Some(missing)
}

fn stagings(bench: &Bench) -> usize {
    let of = |path: &String| path.split('/').find(|part| part.starts_with("staging-")).map(str::to_owned);
    bench.disk.paths().iter().filter_map(of).collect::<std::collections::BTreeSet<_>>().len()
}

#[test]
fn a_later_stream_sends_only_missing_data_and_reuses_shared_files() {
    let history = history();
    let (mut sender, _) = pair(&history);
    let first = offer(&mut sender, STREAM).unwrap();
    let mut receiver = Bench::new();

    assert_eq!(gather_some(&mut sender, &mut receiver, &first, 3).unwrap().len(), 8);
    let left = first.files[3].bytes - 1;
    let missing = gather_some(&mut sender, &mut receiver, &first, 0).unwrap();
    assert_eq!((missing.len(), missing[0]), (5, (3, left)), "it goes on in the middle of a file");

    sender.pin(first.index);
    sender.worker.submit(CheckpointJob::Release { stream: STREAM });
    sender.run();
    sender.write(&history, 9..=10);
    let second = offer(&mut sender, STREAM).unwrap();
    let missing = gather_some(&mut sender, &mut receiver, &second, 2).unwrap();
    assert_eq!((missing.len(), missing[0]), (7, (3, left)), "two files more, and what they share is here");
    assert_eq!(stagings(&receiver), 1, "what the first stream left alone is gone");
    receiver.take(&mut sender, &second);

    for keeps in [false, true] {
        let disk = receiver.disk.fork();
        disk.crash_keeping(|| keeps, |_, _| keeps);
        let mut crashed = Bench::on(disk, kv_sim::disk::MemoryStore::default());
        let loaded = crashed.load(second.index, Some(install_of(&second)), None);
        assert_eq!(crashed.check(&history, loaded), history.index(10), "what was moved is there after a loss of power");
    }

    let loaded = receiver.load(second.index, Some(install_of(&second)), None);
    assert_eq!(receiver.check(&history, loaded), history.index(10));
    assert_eq!(stagings(&receiver), 0);
}

#[test]
fn leftover_files_survive_a_load_and_are_verified_before_use() {
    let history = history();
    let (mut sender, mut receiver) = pair(&history);
    let manifest = offer(&mut sender, STREAM).unwrap();
    assert_eq!(gather_some(&mut sender, &mut receiver, &manifest, 2).unwrap().len(), 5);
    let loaded = receiver.load(history.index(3), None, None);
    assert_eq!((receiver.check(&history, loaded), stagings(&receiver)), (history.index(3), 1));
    let path = receiver.disk.paths().into_iter().find(|path| path.contains("staging-") && path.ends_with("delta-51"));
    receiver.disk.flip_bit(&path.expect("it was sent whole"), 300);
    assert_matches!(gather(&mut sender, &mut receiver, &manifest, |_, _| {}), GatherOutcome::Failed(_));
    assert_eq!(stagings(&receiver), 0, "it can't be told which file it was");
    assert_matches!(gather(&mut sender, &mut receiver, &manifest, |_, _| {}), GatherOutcome::Verified(5));
}

#[test]
fn a_crash_at_any_step_of_a_resumed_stream_leaves_the_old_state() {
    let history = history();
    let (mut sender, receiver) = pair(&history);
    let first = offer(&mut sender, STREAM).unwrap();

    let mut later = sender.fork();
    let loaded = later.load(history.index(8), None, None);
    later.check(&history, loaded);
    later.pin(first.index);
    later.write(&history, 9..=10);
    let second = offer(&mut later, STREAM).unwrap();

    let mut random = fastrand::Rng::with_seed(14);
    for steps in 0.. {
        let mut receiver = Bench::on(receiver.disk.fork(), kv_sim::disk::MemoryStore::default());
        let loaded = receiver.load(history.index(3), None, None);
        receiver.check(&history, loaded);

        receiver.disk.power_off_after(steps);
        let is_over = gather_some(&mut sender, &mut receiver, &first, 2).is_some()
            && gather_some(&mut sender, &mut receiver, &first, 1).is_some()
            && gather_some(&mut later, &mut receiver, &second, 1).is_some();

        receiver.disk.crash(&mut random);
        let mut receiver = receiver.restart();
        let loaded = receiver.load(history.index(3), None, None);
        assert_eq!(receiver.check(&history, loaded), history.index(3), "after {steps} steps");
        assert_eq!(stagings(&receiver), 0, "{:?}", receiver.disk.paths());
        receiver.take(&mut later, &second);

        if is_over {
            assert!(steps > 10, "{steps}");
            break;
        }
    }
}
