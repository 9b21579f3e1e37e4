//! Fuzzes the records in a checkpoint file with valid hashes, as they are read by a node's startup, a restore and an
//! undo.
//!
//! An input is a byte that selects the shard, followed by length-prefixed keys and values.

use std::collections::BTreeMap;

use bytes::Bytes;
use kv_core::{
    backup::{BACKUP_DIRECTORY, BackupDiff, BackupReader, BackupShard},
    codec::{Reader, put_bytes, put_u32, put_u64, put_varint},
    command::Command,
    disk::{FileDisk, StateStore},
    level::Level,
    shard_map::Arc,
    state::{
        ShardState, Tree,
        record::{Footer, StateHeader, codec::encode_footer},
    },
    types::{Digest, LogIndex, LogTime, Position, SessionId, Term},
};
use kv_judge::fuzz::Target;
use kv_sim::disk::MemoryStore;

use super::{
    REPLICA,
    disk::Files,
    load,
    seal::{footer, seal, seal_digests},
    seeds,
};
use crate::fuzz::{cluster::commands::two_phase_commit, mode, samples, sized};

const RING: Arc = Arc { first: Position(0), last: Position(u64::MAX) };
const HALF: Arc = Arc { first: Position(0), last: Position(u64::MAX / 2) };
const ARCS: [Option<Arc>; 3] = [None, Some(RING), Some(HALF)];

type Records = BTreeMap<Bytes, Bytes>;

#[test]
fn the_records_of_a_backup() {
    let steps = two_phase_commit();
    let mut seeds = vec![seed(0, &samples::cluster_commands()), seed(0, &samples::user_commands())];
    seeds.push(seed(1, &samples::commands()));
    seeds.extend((2..steps.len()).map(|count| seed(1, &steps[..count])));

    Target { name: "backup_records", runs: sized(20_000), bytes_max: 4_096, seeds }.run(|input| {
        let (mode, bytes) = mode(input);
        let header = header(mode);
        let mut reader = Reader::new(Bytes::copy_from_slice(bytes));
        let records: Records = std::iter::from_fn(|| Some((reader.bytes().ok()?, reader.bytes().ok()?))).collect();

        let file = base(&header, &records);
        let loaded = load(vec![("base-10".to_owned(), file.clone())]);
        let restored = restore(&file).unwrap_or_else(|damage| damage);
        [loaded, restored].map(|said| said.rsplit(": ").next().unwrap().to_owned()).join("\n")
    });
}

/// Verifies a checkpoint file as if it were one shard of a backup, and reads its entries. Also checks that diffing the
/// backup against itself finds no differences.
fn restore(file: &[u8]) -> Result<String, String> {
    let (_, Footer { header, digest }) = footer(file).unwrap();
    let shard = BackupShard { arc: header.arc, time: LogTime(5), digest, files: vec!["f".to_owned()] };
    let mut files = Files::default();
    files.write(&format!("{BACKUP_DIRECTORY}/f"), 0, file).unwrap();

    let mut reader = BackupReader::default();
    reader.verify_shard(&mut files, &shard)?;
    let mut keys = Vec::new();
    reader.entries(&mut files, &shard, |found| keys.push(found.key))?;
    assert!(keys.is_sorted_by(|one, next| one < next), "a restore would write {keys:?}");

    // The second comparison runs with the transaction locks that the first one found.
    let mut diff = BackupDiff::new(Bytes::new());
    for _ in 0..2 {
        let mut differs = |difference| panic!("a backup differs from itself: {difference:?}");
        let met = diff.compare(&mut files.clone(), &shard, &mut files, &shard, &mut differs)?;
        diff.absorb(met);
    }
    Ok(format!("restored, {}", diff.has_committed_locks(&shard)))
}

fn header(mode: u8) -> StateHeader {
    StateHeader { arc: ARCS[usize::from(mode) % ARCS.len()], ..seeds::header(10, Level::NEWEST) }
}

/// Builds a valid base file that holds the given records in a single block.
fn base(header: &StateHeader, records: &Records) -> Vec<u8> {
    let mut block = Vec::new();
    for (key, value) in records {
        put_bytes(&mut block, key);
        block.push(1);
        put_bytes(&mut block, value);
    }

    let mut file = b"kvckpt\x02b".to_vec();
    if !block.is_empty() {
        put_u32(&mut file, block.len() as u32);
        put_u32(&mut file, 0);
        file.extend(block);
    }

    // The footer is followed by the predecessor (none), the record count, and the bytes saved by compression (zero).
    let footer_start = file.len();
    encode_footer(&Footer { header: header.clone(), digest: Digest(0) }, &mut file);
    file.push(0);
    put_varint(&mut file, records.len() as u64);
    put_varint(&mut file, 0);

    let footer_bytes = (file.len() - footer_start) as u32;
    put_u64(&mut file, 0);
    put_u32(&mut file, footer_bytes);
    file.extend([0; 20]);

    seal_digests(std::slice::from_mut(&mut file)).unwrap();
    seal(&mut file).unwrap();
    file
}

/// Builds a seed input for the fuzzer from the records that applying `commands` writes. `mode` is the input's first
/// byte, which selects the shard.
fn seed(mode: u8, commands: &[Command]) -> Vec<u8> {
    let store = MemoryStore::default();
    store.reset(REPLICA).unwrap();
    let first = StateHeader { last_session: SessionId(0), ..header(mode) };
    let mut state = ShardState::from_header(first, Vec::new(), Vec::new()).unwrap();
    state.apply(&Tree::new(&store, REPLICA), LogIndex(11), Term(2), commands, &mut Vec::new()).unwrap();

    let mut input = vec![mode];
    let (memtable, _) = state.freeze();
    for (key, value) in memtable.sorted().filter_map(|(key, value)| Some((key, value?))) {
        put_bytes(&mut input, key);
        put_bytes(&mut input, value);
    }
    input
}
