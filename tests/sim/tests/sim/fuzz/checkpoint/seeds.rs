//! Seed inputs for fuzzing checkpoint files: files written by a real worker, and forged files with a single compressed
//! block.

use std::assert_matches;
use std::sync::Arc;

use kv_core::{
    checkpoint::job::{CheckpointEvent, CheckpointJob},
    codec::{put_bytes, put_u32, put_u64, put_varint},
    configuration::Configuration,
    level::Level,
    state::{
        memtable::Memtable,
        record::{
            Footer, RecordKey, StateHeader,
            codec::{encode_footer, entry_key, session_key},
        },
    },
    types::{Digest, Epoch, Key, LogIndex, Revision, SessionId, Term},
};

use super::{
    REPLICA, SHARD,
    disk::{Files, run, worker},
    seal::{BLOCK_BYTES_MAX, COMPRESSED_FLAG},
};

/// Compression block size in bytes, small enough that a file with a few records has several blocks.
pub(super) const BLOCK_BYTES: usize = 256;
/// The first byte of a fuzz input whose checkpoint files are loaded as a replica's own, as at startup. The files'
/// checksums and digests are corrected first.
pub(super) const OWN_FILES: u8 = 3;
/// The first byte of a fuzz input whose checkpoint files are treated as received from a peer. The files' checksums and
/// digests are corrected first.
const FILES_OF_A_PEER: u8 = 7;
/// Number of records in the compressed block of a forged base file.
const FORGED_RECORDS: u64 = 4;

pub(super) fn header(index: u64, level: Level) -> StateHeader {
    StateHeader {
        index: LogIndex(index),
        term: Term(2),
        epoch: Epoch(1),
        revision: Revision(7),
        last_session: SessionId(20),
        terms: vec![(Term(1), LogIndex(1)), (Term(2), LogIndex(5))],
        configurations: vec![(LogIndex(1), Configuration::default())],
        level,
        ..StateHeader::default()
    }
}

pub(super) fn record_key(number: u64) -> RecordKey {
    entry_key(&Key::new(format!("key{number}")).unwrap())
}

pub(super) fn all() -> Vec<Vec<u8>> {
    let mut chains = written_chains([Level::FIRST; 3], 5);
    chains.extend(written_chains([Level::THIRD, Level::COMPRESSION, Level::COMPRESSION], 40));
    chains.extend(written_chains([Level::COMPRESSION; 3], 40));
    chains.extend(forged_bases().into_iter().map(|(file, _)| vec![file]));
    chains.iter().flat_map(|files| [input(OWN_FILES, files), input(FILES_OF_A_PEER, files)]).collect()
}

pub(super) fn input(mode: u8, files: &[Vec<u8>]) -> Vec<u8> {
    let mut input = vec![mode];
    for file in files {
        input.extend_from_slice(&(file.len() as u16).to_le_bytes());
        input.extend_from_slice(file);
    }
    input
}

/// Writes three checkpoints at the given feature levels, and returns the contents of the replica's files after each
/// checkpoint. Values grow by `value_bytes` from one checkpoint to the next.
fn written_chains(levels: [Level; 3], value_bytes: usize) -> Vec<Vec<Vec<u8>>> {
    let files = Files::default();
    let mut worker = worker(&files).with_compression(BLOCK_BYTES);
    let shard = SHARD;
    let replica = REPLICA;
    let initial = Some(header(1, Level::FIRST));
    worker.submit(CheckpointJob::Load { shard, replica, at_least: LogIndex(1), install: None, initial });
    assert_matches!(run(&mut worker)[..], [CheckpointEvent::Loaded { .. }]);

    let session = [&9_u64.to_le_bytes()[..], &1_u32.to_le_bytes(), &0_u64.to_le_bytes(), &0_u32.to_le_bytes()].concat();
    let mut chains = Vec::new();
    for (number, level) in (1_u64..).zip(levels) {
        let mut table = Memtable::default();
        let value = vec![1_u8; value_bytes * number as usize];
        for key in 0..4_u64 {
            let is_deleted = (key + number).is_multiple_of(4);
            table.set(&record_key(key), (!is_deleted).then_some(&value[..]));
        }
        table.set(&session_key(SessionId(number)), Some(&session));

        let header = header(10 * number, level);
        worker.submit(CheckpointJob::Write { shard, replica, table: Arc::new(table), header });
        assert_matches!(run(&mut worker)[..], [CheckpointEvent::Durable { .. }, CheckpointEvent::Inserted { .. }]);

        // Sorting by name puts the base before the deltas.
        chains.push(files.0.borrow().values().cloned().collect());
    }
    chains
}

/// Returns hand-crafted base checkpoint files, most of them invalid. Each is paired with a substring that must appear
/// in the outcome of loading it.
///
/// The zstd frames in these files have no content checksum, so mutations of a frame reach the record decoder.
pub(super) fn forged_bases() -> Vec<(Vec<u8>, &'static str)> {
    const IMPOSSIBLE: &str = "a compressed block with a possible length";
    const OTHER_LENGTH: &str = "a frame that decompresses to the length of its block";
    const NOT_ONE_FRAME: &str = "a compressed block of one frame";

    let mut records = Vec::new();
    for number in 0..FORGED_RECORDS {
        put_bytes(&mut records, &record_key(number));
        records.push(1);
        put_bytes(&mut records, &[7; 60]);
    }
    let length = records.len() as u32;
    let frame = zstd::bulk::compress(&records, 1).unwrap();

    let base = |length: u32, frame: &[u8]| forged_base(Level::COMPRESSION, length, frame);
    vec![
        (base(length, &frame), "loaded, Ok"),
        (base(length - 1, &frame), OTHER_LENGTH),
        (base(length + 1, &frame), OTHER_LENGTH),
        (base(BLOCK_BYTES_MAX, &frame), OTHER_LENGTH),
        (base(0, &frame), IMPOSSIBLE),
        (base(BLOCK_BYTES_MAX + 1, &frame), IMPOSSIBLE),
        (base(u32::MAX, &frame), IMPOSSIBLE),
        (base(length, &frame[..frame.len() - 1]), NOT_ONE_FRAME),
        (base(length, &frame[..frame.len() / 2]), NOT_ONE_FRAME),
        (base(2 * length, &frame.repeat(2)), NOT_ONE_FRAME),
        (forged_base(Level::THIRD, length, &frame), IMPOSSIBLE),
    ]
}

/// Builds a base checkpoint file with one compressed block that claims to hold `length` uncompressed bytes. If `level`
/// selects file format 2, the footer is consistent with that length. The checksums and the digest are left blank, to be
/// filled in later.
fn forged_base(level: Level, length: u32, frame: &[u8]) -> Vec<u8> {
    let has_format_2 = level >= Level::COMPRESSION;
    let mut file = if has_format_2 { b"kvckpt\x02b".to_vec() } else { b"kvckpt\x01b".to_vec() };

    let payload_bytes = 4 + frame.len() as u32;
    put_u32(&mut file, payload_bytes | COMPRESSED_FLAG);
    put_u32(&mut file, 0);
    put_u32(&mut file, length);
    file.extend_from_slice(frame);

    let footer_start = file.len();
    encode_footer(&Footer { header: header(10, level), digest: Digest(0) }, &mut file);
    file.push(0);
    put_varint(&mut file, FORGED_RECORDS);
    if has_format_2 {
        put_varint(&mut file, u64::from(length.saturating_sub(8 + payload_bytes)));
    }

    let footer_bytes = (file.len() - footer_start) as u32;
    put_u64(&mut file, 0);
    put_u32(&mut file, footer_bytes);
    file.extend_from_slice(&[0; 20]);
    file
}
