//! Fuzzes checkpoint files, both as a replica's own files that are loaded at startup, and as files that are fetched
//! from a peer and verified.
//!
//! An input is a flags byte followed by files, each prefixed with a two-byte length. Flag 1 fixes up the checksums and
//! hashes, and flag 2 fixes up the digests, so that the input reaches the code behind those checks. With flag 4 the
//! files come from a peer, and without it they are the replica's own.
//!
//! [`stored_index`] fuzzes the files' stored indexes, and [`backup`] fuzzes the records in them.

mod backup;
pub(super) mod disk;
mod seal;
mod seeds;
mod stored_index;

use kv_core::{
    checkpoint::{
        job::{CheckpointEvent, CheckpointJob, FileDescription, Manifest},
        newest_footers,
    },
    log::record::StagingId,
    state::{ShardState, record::Footer},
    types::{LogIndex, ReplicaId, ShardId},
};
use kv_judge::fuzz::Target;
use xxhash_rust::xxh3::xxh3_128;

use self::{
    disk::{Files, run, worker},
    seal::{footer, logical_bytes, seal, seal_digests},
};
use crate::fuzz::{bounded, mode, sized};

const SHARD: ShardId = ShardId(1);
const REPLICA: ReplicaId = ReplicaId(7);
const SET: &str = "r7/set-1";
/// Memory limit for loading fuzzed checkpoint files, as a multiple of the input size. For compressed blocks, the input
/// size includes the uncompressed size, as computed by [`logical_bytes`].
///
/// A factor of 2 would be too low, for three reasons:
///
/// - Blocks are read ahead into a buffer.
/// - A block that crosses the end of that buffer is copied while its parts are still in memory.
/// - A batch of records is held while it is inserted into the key index.
///
/// For files of many MiB, the worker never holds more than one block (at most 8 MiB), one batch of 256 records, and the
/// footer.
const MEMORY_FACTOR: u64 = 4;

/// Splits a fuzz input into checkpoint files, and names each file to match its contents. If the input's flags request
/// it, also corrects the files' checksums and digests.
fn files(input: &[u8]) -> Vec<(String, Vec<u8>)> {
    let (what, mut rest) = mode(input);
    let mut files = Vec::new();
    while let [low, high, bytes @ ..] = rest {
        let length = usize::from(u16::from_le_bytes([*low, *high])).min(bytes.len());
        files.push(bytes[..length].to_vec());
        rest = &bytes[length..];
    }

    if what & 2 != 0 {
        let _ = seal_digests(&mut files);
    }
    if what & 1 != 0 {
        for file in &mut files {
            let _ = seal(file);
        }
    }

    let name = |file: &Vec<u8>| {
        let kind = if file.get(7) == Some(&b'b') { "base" } else { "delta" };
        format!("{kind}-{}", footer(file).map_or(3, |(_, footer)| footer.header.index.0))
    };
    files.into_iter().map(|file| (name(&file), file)).collect()
}

fn load_from(disk: &Files) -> Vec<CheckpointEvent> {
    let mut worker = worker(disk);
    let shard = SHARD;
    let replica = REPLICA;
    let at_least = LogIndex(1);
    worker.submit(CheckpointJob::Load { shard, replica, at_least, install: None, initial: None });
    run(&mut worker)
}

/// Flips one bit in the newest file, and asserts that loading no longer returns the same checkpoint.
fn check_corruption_detected(disk: &Files, loaded: &Footer) {
    let newest = format!("-{}", loaded.header.index.0);
    let damaged = disk.0.borrow_mut().iter_mut().find(|(name, _)| name.ends_with(&newest)).map(|(_, file)| {
        let at = xxh3_128(file) as usize % file.len();
        file[at] ^= 1 << (at % 8);
        at
    });
    let Some(at) = damaged else { return };
    let again = load_from(disk);
    let same = matches!(&again[..], [CheckpointEvent::Loaded { footer, .. }] if footer == loaded);
    assert!(!same, "a file is taken for whole whose byte {at} was changed");
}

/// Loads the files as a replica's own checkpoint, as at startup, and describes the outcome.
fn load(files: Vec<(String, Vec<u8>)>) -> String {
    let bytes: usize = files.iter().map(|(_, file)| logical_bytes(file)).sum();
    let disk = Files::default();
    for (name, file) in files {
        disk.0.borrow_mut().insert(format!("{SET}/{name}"), file);
    }
    let footers = bounded(MEMORY_FACTOR, bytes, || newest_footers(&mut disk.clone())).unwrap();
    let found = footers.len();
    let loaded = bounded(MEMORY_FACTOR, bytes, || load_from(&disk));
    match &loaded[..] {
        [CheckpointEvent::Loaded { footer, sessions, resident, .. }] => {
            check_corruption_detected(&disk, footer);
            let state = ShardState::from_header(footer.header.clone(), sessions.clone(), resident.clone());
            format!("loaded, {:?}", state.map(drop))
        }
        [CheckpointEvent::LoadFailed { reason, .. }] => format!("{found} {reason}"),
        other => panic!("{other:?}"),
    }
}

/// Receives and verifies the files as a checkpoint from a peer, and describes the outcome.
fn gather(files: Vec<(String, Vec<u8>)>) -> String {
    let bytes: usize = files.iter().map(|(_, file)| logical_bytes(file)).sum();
    let described = |(name, file): &(String, Vec<u8>)| FileDescription {
        name: name.clone(),
        bytes: file.len() as u64,
        hash: file.last_chunk().map_or(0, |hash| u128::from_le_bytes(*hash)),
    };
    let newest = files.last().and_then(|(_, file)| footer(file)).map_or_default(|(_, footer)| footer);
    let manifest = Manifest {
        files: files.iter().map(described).collect(),
        index: newest.header.index,
        term: newest.header.term,
        digest: newest.digest,
    };

    let replica = REPLICA;
    let staging: StagingId = manifest.staging();
    let disk = Files::default();
    let mut worker = worker(&disk);
    let mut events = bounded(MEMORY_FACTOR, bytes, || {
        worker.submit(CheckpointJob::Stage { replica, manifest });
        run(&mut worker)
    });

    let mut is_corrupt = false;
    for (file, (_, bytes)) in (0..).zip(files) {
        // Flip one bit in transit in about one of every four files.
        let bytes = match xxh3_128(&bytes) as usize {
            hash if hash % 4 == 0 && !bytes.is_empty() => {
                let mut bytes = bytes;
                let at = (hash / 4) % bytes.len();
                bytes[at] ^= 1 << (at % 8);
                is_corrupt = true;
                bytes
            }
            _ => bytes,
        };
        worker.submit(CheckpointJob::WritePiece { replica, staging, file, offset: 0, bytes: bytes.into() });
        events.append(&mut run(&mut worker));
    }

    events.append(&mut bounded(MEMORY_FACTOR, bytes, || {
        worker.submit(CheckpointJob::Verify { replica, staging, bytes_max: u64::MAX });
        run(&mut worker)
    }));
    match events.pop() {
        Some(CheckpointEvent::Verified { .. }) if is_corrupt => panic!("a file is taken for whole that is not"),
        Some(CheckpointEvent::Verified { header, .. }) => format!("verified, {}", header.configurations.len().min(2)),
        Some(CheckpointEvent::StageFailed { reason, .. }) => reason,
        other => panic!("{other:?}"),
    }
}

#[test]
fn checkpoint_files() {
    let target = Target { name: "checkpoint", runs: sized(50_000), bytes_max: 4_096, seeds: seeds::all() };
    target.run(|input| {
        let files = files(input);
        let summary = if mode(input).0 & 4 == 0 { load(files) } else { gather(files) };
        // The message contains a reason for every file and every candidate checkpoint. Use the last one as the result.
        let last = summary.rsplit("; ").nth(usize::from(summary.contains("can be read"))).unwrap_or_default();
        last.rsplit(": ").next().unwrap_or_default().to_owned()
    });
}

#[test]
fn each_forged_seed_reaches_the_check_that_it_is_made_for() {
    for (number, (file, words)) in seeds::forged_bases().into_iter().enumerate() {
        let summary = load(files(&seeds::input(seeds::OWN_FILES, &[file])));
        assert!(summary.contains(words), "seed {number}: {summary}");
    }
}
