//! Tests when checkpoint files are compressed, and that compressed files hold the same records as uncompressed ones.

use std::ops::Range;

use bytes::Bytes;
use kv_core::{
    checkpoint::{COMPACTION_WIDTH, COMPRESSED_BLOCK_BYTES, STEP_RECORDS_MAX},
    disk::{Span, StateStore},
    file_tree::IndexPlan,
    level::Level,
    points::{self, Point},
};
use kv_sim::disk::AMPLE_PLAN;

use crate::checkpoint::{
    bench::{Bench, REPLICA},
    history::{History, Records},
    install::{STREAM, install_of, offer},
    levels::{COMPRESSED, Changes, RAW, deletes, history, noise, record_bytes, record_key, texts},
};

/// A compression block size, in bytes, that is small enough for a few records to fill a block.
const SMALL_BLOCK_BYTES: usize = 1_024;

/// Writes one base file with the given compression block size. Returns the test harness and the total size of the keys
/// and values.
fn write_base(level: Level, changes: Changes, block_bytes: usize) -> (Bench, u64) {
    let history = history(vec![(level, changes)]);
    let mut bench = Bench::new().start_with(&history, AMPLE_PLAN, |worker| worker.with_compression(block_bytes));
    bench.write(&history, [1]);
    assert_eq!(bench.tree(), history.points[1].records);
    (bench, record_bytes(&history, 1))
}

#[test]
fn a_file_of_level_4_shrinks() {
    let (bench, record_bytes) = write_base(COMPRESSED, texts(0..1_000, 1), COMPRESSED_BLOCK_BYTES);
    assert_eq!(bench.formats(), [2]);
    assert!(bench.stored_bytes() < record_bytes / 3, "{} of {record_bytes}", bench.stored_bytes());
    assert!(points::take().of(Point::BlockCompressed) > 10);
}

#[test]
fn a_large_fresh_delta_stays_raw_until_it_is_compacted() {
    let texts = |keys: Range<usize>| Changes::from_iter(keys.map(|key| (key, Some(b"text ".repeat(2_000)))));
    let history = history([0..200, 200..250, 250..305, 305..650].map(|keys| (COMPRESSED, texts(keys))).into());
    let mut bench = Bench::bootstrap(&history);

    bench.write(&history, [1]);
    assert!(bench.stored_bytes() < 50_000, "all of a base is compressed: {}", bench.stored_bytes());

    bench.write(&history, [2]);
    assert!(bench.stored_bytes() < 60_000, "so is a delta of 500 kB: {}", bench.stored_bytes());

    bench.write(&history, [3]);
    assert!((550_000..610_000).contains(&bench.stored_bytes()), "but none of 550 kB: {}", bench.stored_bytes());
    assert_eq!(bench.tree(), history.points[3].records);
    assert_eq!(bench.checkpoint_files().len(), 3);

    bench.write(&history, [4]);
    assert_eq!(bench.checkpoint_files().len(), 1, "the deltas outweigh the base");
    assert!(bench.stored_bytes() < 160_000, "{}", bench.stored_bytes());
    assert_eq!(bench.tree(), history.points[4].records);
}

#[test]
fn a_file_of_level_3_keeps_format_1_and_its_size() {
    let (bench, record_bytes) = write_base(RAW, texts(0..1_000, 1), COMPRESSED_BLOCK_BYTES);
    assert_eq!(bench.formats(), [1]);
    assert!(bench.stored_bytes() > record_bytes);
}

#[test]
fn without_compression_format_2_only_adds_a_byte_to_the_footer() {
    let (older, _) = write_base(RAW, texts(0..1_000, 1), COMPRESSED_BLOCK_BYTES);
    let (newer, _) = write_base(COMPRESSED, texts(0..1_000, 1), 0);
    assert_eq!(newer.formats(), [2]);
    assert_eq!(newer.stored_bytes(), older.stored_bytes() + 1);
}

#[test]
fn random_values_give_no_compressed_block() {
    let _before = points::take();
    for block_bytes in [SMALL_BLOCK_BYTES, COMPRESSED_BLOCK_BYTES] {
        let (bench, record_bytes) = write_base(COMPRESSED, noise(0..1_000, 200), block_bytes);
        assert!(bench.stored_bytes() > record_bytes);
    }
    assert_eq!(points::take().of(Point::BlockCompressed), 0);
}

/// Returns a checkpoint history with a base of `base_keys` keys and enough deltas to trigger a compaction. At the third
/// delta, the feature level is raised to enable compression.
fn history_across_level_raise(base_keys: usize) -> History {
    let mut checkpoints = vec![(RAW, texts(0..base_keys, 0))];
    for delta in 1..=COMPACTION_WIDTH {
        let level = if delta < 3 { RAW } else { COMPRESSED };
        let changes = [texts(10 * delta..10 * delta + 30, delta), deletes(delta..delta + 2)].concat();
        checkpoints.push((level, changes));
    }
    history(checkpoints)
}

/// Asserts that a replica's files yield checkpoint `number` in the running worker, after a restart, without their
/// stored indexes, and after a transfer to a peer.
fn assert_intact(bench: &Bench, history: &History, number: usize) {
    let index = history.index(number);
    assert_eq!(bench.tree(), history.points[number].records);

    let mut restarted = Bench::on(bench.disk.fork(), bench.store.fork());
    let loaded = restarted.load(index, None, None);
    assert_eq!(restarted.check(history, loaded), index);

    let mut sender = bench.fork();
    let loaded = sender.load(index, None, None);
    assert_eq!(sender.check(history, loaded), index);

    let manifest = offer(&mut sender, STREAM).unwrap();
    let mut receiver = Bench::new();
    receiver.take(&mut sender, &manifest);
    let loaded = receiver.load(index, Some(install_of(&manifest)), None);
    assert_eq!(receiver.check(history, loaded), index);
}

#[test]
fn a_chain_of_two_formats_is_read_loaded_and_moved_whole() {
    let history = history_across_level_raise(1_000);
    let mut bench = Bench::bootstrap(&history);
    let _before = points::take();
    bench.write(&history, 1..=5);

    assert_eq!(bench.formats(), [1, 1, 1, 2, 2]);
    assert_eq!(points::take().of(Point::ChainOfTwoFormats), 1);
    assert_intact(&bench, &history, 5);
}

#[test]
fn a_compaction_of_two_formats_gives_format_2() {
    // The deltas outweigh the small base, so they are compacted into it. The large base is left unchanged.
    for (base_keys, formats) in [(20, &[2_u8][..]), (1_000, &[1, 2][..])] {
        let history = history_across_level_raise(base_keys);
        let mut bench = Bench::bootstrap(&history);
        bench.write(&history, 1..=COMPACTION_WIDTH + 1);

        assert_eq!(bench.formats(), formats);
        assert_intact(&bench, &history, COMPACTION_WIDTH + 1);
    }
}

/// Exclusive upper bound on the key numbers in [`mixed_history`].
const MIXED_KEYS: usize = 600;

/// Returns a history of a base and two deltas, in which runs of compressible text alternate with runs of random values.
fn mixed_history() -> History {
    let base = [texts(0..500, 0), noise(100..130, 100), noise(400..410, 100)].concat();
    let first = [texts(50..250, 1), noise(200..220, 100), deletes((0..500).step_by(7))].concat();
    let second = [texts(450..MIXED_KEYS - 10, 2), deletes(120..180)].concat();
    history(vec![(COMPRESSED, base), (COMPRESSED, first), (COMPRESSED, second)])
}

fn assert_reads_equal(bench: &Bench, records: &Records) {
    let keys: Vec<Bytes> = (0..MIXED_KEYS).map(record_key).collect();
    let names: Vec<&[u8]> = keys.iter().map(|key| &key[..]).collect();
    let together = bench.store.get_many(REPLICA, &names).unwrap();
    for (key, value) in keys.iter().zip(together) {
        assert_eq!(value.as_ref(), records.get(key), "{key:?} among others");
        assert_eq!(bench.store.get(REPLICA, key).unwrap().as_ref(), records.get(key), "{key:?}");
    }

    let mut random = fastrand::Rng::with_seed(1);
    for _ in 0..100 {
        let first = random.usize(..MIXED_KEYS);
        let span = Span {
            from: names[first],
            to: names[random.usize(first..MIXED_KEYS)],
            reverse: random.bool(),
            count_max: [1, 20, usize::MAX][random.usize(..3)],
            bytes_max: usize::MAX,
            shares_buffers: random.bool(),
            changed_after: None,
        };
        assert_eq!(bench.store.scan(REPLICA, &span).unwrap(), span.read(records), "{span:?}");
    }
}

#[test]
fn lookups_and_scans_equal_a_model_however_little_memory_the_indexes_have() {
    let history = mixed_history();
    for bytes_per_mib in [0, 20_000, AMPLE_PLAN.bytes_per_mib] {
        let plan = IndexPlan { bytes_per_mib, ..AMPLE_PLAN };
        let start =
            |bench: Bench| bench.start_with(&history, plan, |worker| worker.with_compression(SMALL_BLOCK_BYTES));
        let _before = points::take();
        let mut bench = start(Bench::new());
        bench.write(&history, 1..=3);

        let has_shared = points::take().of(Point::CompressedBlocksShareASection) > 0;
        assert_eq!(has_shared, plan != AMPLE_PLAN, "{plan:?}");
        assert_reads_equal(&bench, &history.points[3].records);

        // After a restart, the stored indexes are reused if they fit the memory budget.
        assert_reads_equal(&start(bench), &history.points[3].records);
    }
}

#[test]
fn the_same_records_give_the_same_files_in_steps_of_any_size() {
    for (history, last) in [(mixed_history(), 3), (history_across_level_raise(20), COMPACTION_WIDTH + 1)] {
        let contents = |records_max: usize| {
            let mut bench = Bench::new().start_with(&history, AMPLE_PLAN, |worker| {
                worker.with_compression(SMALL_BLOCK_BYTES).with_step_records_max(records_max)
            });
            bench.write(&history, 1..=last);
            Vec::from_iter(bench.checkpoint_files().iter().map(|path| bench.disk.content(path)))
        };

        let usual = contents(STEP_RECORDS_MAX);
        for records_max in [1, 7] {
            assert!(contents(records_max) == usual, "{records_max} records a step, up to checkpoint {last}");
        }
    }
}

#[test]
fn a_corrupt_compressed_section_is_an_error_and_never_a_wrong_value() {
    let history = history(vec![(COMPRESSED, texts(0..50, 1))]);
    for bytes_per_mib in [0, AMPLE_PLAN.bytes_per_mib] {
        let plan = IndexPlan { bytes_per_mib, ..AMPLE_PLAN };
        let mut bench = Bench::new().start_with(&history, plan, |worker| worker.with_compression(SMALL_BLOCK_BYTES));
        bench.write(&history, [1]);
        let path = bench.checkpoint_files().remove(0);

        // Apart from the 8-byte header, the first half of the file consists entirely of blocks.
        let bits = 8 * bench.stored_bytes();
        for bit in (0..bits).step_by(37) {
            bench.disk.flip_bit(&path, bit);
            let mut errors = 0;
            for (key, value) in &history.points[1].records {
                match bench.store.get(REPLICA, key) {
                    Ok(found) => assert_eq!(found.as_ref(), Some(value), "bit {bit}"),
                    Err(_) => errors += 1,
                }
            }
            if (64..bits / 2).contains(&bit) {
                assert!(errors > 0, "no lookup notices bit {bit}");
            }
            bench.disk.flip_bit(&path, bit);
        }
    }
}
