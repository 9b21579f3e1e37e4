//! Tests reading a checkpoint's files for a peer while the replica keeps writing new checkpoints.

use std::assert_matches;

use kv_core::checkpoint::{
    COMPACTION_WIDTH, OFFERS_MAX,
    job::{CheckpointEvent, CheckpointJob, Manifest},
};

use crate::checkpoint::{
    bench::Bench,
    history::History,
    install::{offer, piece},
};

/// Reads and returns the contents of all files in an offered checkpoint.
pub(crate) fn read_all(bench: &mut Bench, stream: u64, manifest: &Manifest) -> Vec<Vec<u8>> {
    let mut files = Vec::new();
    for (number, file) in (0..).zip(&manifest.files) {
        let mut bytes = Vec::new();
        while (bytes.len() as u64) < file.bytes {
            let next = piece(bench, stream, number, bytes.len() as u64);
            assert!(!next.is_empty());
            bytes.extend_from_slice(&next);
        }
        files.push(bytes);
    }
    files
}

#[test]
fn offered_files_are_compacted_only_after_they_are_released() {
    let history = History::new(14, COMPACTION_WIDTH + 1, 5, 40);
    let mut bench = Bench::bootstrap(&history);
    assert!(offer(&mut bench, 1).is_none(), "the initial state has no files");
    bench.write(&history, 1..=COMPACTION_WIDTH);
    let manifest = offer(&mut bench, 1).unwrap();
    let same = offer(&mut bench, 2).unwrap();
    assert_eq!(manifest, same);
    let before = read_all(&mut bench, 1, &manifest);
    bench.write(&history, [COMPACTION_WIDTH + 1]);
    assert_eq!(read_all(&mut bench, 1, &manifest), before);
    bench.worker.submit(CheckpointJob::Release { stream: 1 });
    assert!(bench.run().is_empty());
    assert_eq!(read_all(&mut bench, 2, &manifest), before, "another stream still needs them");
    assert!(piece(&mut bench, 1, 0, 0).is_empty(), "a stream that has ended reads nothing");
    assert!(piece(&mut bench, 2, 99, 0).is_empty());
    assert!(piece(&mut bench, 2, 0, 1 << 40).is_empty());
    bench.worker.submit(CheckpointJob::Release { stream: 2 });
    assert!(bench.scrub(2).is_empty());
    assert_eq!(bench.checkpoint_files().len(), 1, "{:?}", bench.disk.paths());
}

#[test]
fn a_release_spares_offered_files_to_which_a_load_has_fallen_back() {
    let values = Vec::from_iter((0..100).map(|key| (key, Some(64 * 1024))));
    let deletes = Vec::from_iter((0..90).map(|key| (key, None)));
    let history = History::of(&[values, deletes]);
    let mut bench = Bench::bootstrap(&history);
    bench.write(&history, [1]);
    offer(&mut bench, 1).unwrap();
    let offered = bench.checkpoint_files();

    // Enough data is obsolete to trigger a major compaction despite the offer. The new base is then lost.
    bench.write(&history, [2]);
    let compacted = Vec::from_iter(bench.checkpoint_files().into_iter().filter(|path| !offered.contains(path)));
    assert_eq!(compacted.len(), 1, "{compacted:?}");
    bench.disk.replace(&compacted[0], Vec::new());
    let loaded = bench.load(history.index(1), None, None);
    assert_eq!(bench.check(&history, loaded), history.index(1));

    bench.worker.submit(CheckpointJob::Release { stream: 1 });
    bench.run();
    assert_eq!(bench.checkpoint_files(), offered);
}

#[test]
fn a_corrupt_offered_file_is_detected_by_its_sender() {
    let history = History::new(14, 4, 5, 40);
    for way in ["a bit", "its end", "all of it"] {
        let mut bench = Bench::bootstrap(&history);
        bench.write(&history, 1..=3);
        let manifest = offer(&mut bench, 1).unwrap();
        let path = bench.disk.paths().into_iter().find(|path| path.ends_with(&manifest.files[1].name)).unwrap();
        match way {
            "a bit" => bench.disk.flip_bit(&path, 500),
            "its end" => bench.disk.replace(&path, bench.disk.content(&path).unwrap()[..100].to_vec()),
            _ => bench.disk.lose_file(&path),
        }

        let mut read = |file| {
            bench.worker.submit(CheckpointJob::ReadPiece { stream: 1, file, offset: 0 });
            bench.run()
        };
        assert_matches!(read(0)[..], [CheckpointEvent::PieceRead { .. }], "another file is whole");
        let found = read(1);
        let [CheckpointEvent::PieceRead { .. }, CheckpointEvent::TreeFailed { reason, .. }] = &found[..] else {
            panic!("{way}: {found:?}");
        };
        assert!(reason.contains(&manifest.files[1].name), "{reason}");
        assert_matches!(read(1)[..], [CheckpointEvent::PieceRead { .. }], "it is told once");

        bench.submit_write(&history, 4);
        assert_matches!(bench.run()[..], [CheckpointEvent::TreeFailed { .. }], "nothing more is built on it");
    }
}

#[test]
fn there_is_a_bound_on_offers() {
    let history = History::new(14, 1, 5, 40);
    let mut bench = Bench::bootstrap(&history);
    bench.write(&history, [1]);
    for stream in 0..OFFERS_MAX as u64 {
        assert!(offer(&mut bench, stream).is_some());
    }
    assert!(offer(&mut bench, 99).is_none());
    bench.worker.submit(CheckpointJob::Release { stream: 3 });
    bench.run();
    assert!(offer(&mut bench, 99).is_some());
}

#[test]
fn pieces_are_read_between_the_steps_of_a_long_job() {
    let history = History::new(15, 2, 3_000, 20);
    let mut bench = Bench::bootstrap(&history);
    bench.write(&history, [1]);
    offer(&mut bench, 1).unwrap();
    bench.submit_write(&history, 2);
    let mut steps_between = Vec::new();
    while !bench.worker.is_idle() {
        bench.worker.submit(CheckpointJob::ReadPiece { stream: 1, file: 0, offset: 0 });
        let mut steps = 1;
        while !bench.step().events.iter().any(|event| matches!(event, CheckpointEvent::PieceRead { .. })) {
            steps += 1;
        }
        steps_between.push(steps);
    }
    assert!(steps_between.len() > 10, "{steps_between:?}");
    assert!(steps_between.iter().all(|steps| *steps <= 3), "{steps_between:?}");
}
