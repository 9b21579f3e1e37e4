//! Fuzzes WAL recovery with arbitrary segments.
//!
//! An input is a flags byte, the number of the first segment, and the contents of the segments. Flag 1 fixes up the
//! sector stamps, chaining and checksums of all blocks, so that the input reaches the code behind those checks. The
//! recovered contents are passed to a node, which must either reject them or start.
//!
//! *Why recovery needs more than twice the input size*: the WAL takes more space in memory than on disk. In a block
//! with many records, an entry takes at least 9 bytes and a replica 14. In memory, an entry takes 88 bytes, or three
//! times that while its vector grows. A replica takes about 1,100 bytes, in the WAL's replica table and again in the
//! recovered contents. Records with no lasting effect are streamed and need no memory. An input reaches this code only
//! with a valid checksum, so it must have been written by kv or deliberately forged.

use std::{
    cell::{RefCell, RefMut},
    collections::BTreeMap,
    rc::Rc,
};

use kv_core::{
    bootstrap::configuration,
    disk::{DiskError, DiskErrorKind, LogDisk, SegmentNumber},
    io::{Input, Notice, Output},
    log::{
        Log, LogError, LogSettings,
        record::{Boundary, EntryKind, HardState, Install, LogBatch, LogEntry, Record, Recovered, StagingId},
    },
    node::{Node, OpenParams},
    settings::Settings,
    testing::bootstrap_record,
    types::{BatchNumber, Digest, LogIndex, NodeId, ReplicaId, ShardId, Term, Time},
};
use kv_judge::fuzz::Target;
use kv_sim::disk::MemoryStore;

use crate::fuzz::{bounded, mode, sized};

const SECTOR: usize = 512;
const SEGMENT: usize = 4_096;
const SEGMENTS_MAX: usize = 4;
/// Memory limit for recovering a WAL that contains only Raft entries, as a multiple of the WAL's size.
pub(crate) const LOG_ENTRY_MEMORY_FACTOR: u64 = 32;
/// Memory limit for recovering any WAL, as a multiple of its size. The worst case is a WAL that only creates replicas.
pub(crate) const LOG_MEMORY_FACTOR: u64 = 88;

/// In-memory WAL segments. All clones share the same segments.
#[derive(Clone, Debug, Default)]
pub(crate) struct Segments(Rc<RefCell<BTreeMap<SegmentNumber, Vec<u8>>>>);

impl Segments {
    fn file(&self, segment: SegmentNumber) -> Result<RefMut<'_, Vec<u8>>, DiskError> {
        RefMut::filter_map(self.0.borrow_mut(), |files| files.get_mut(&segment))
            .map_err(|_| DiskError::new(DiskErrorKind::NotFound, "no such segment"))
    }
}

impl LogDisk for Segments {
    fn segments(&mut self) -> Result<Vec<(SegmentNumber, u64)>, DiskError> {
        Ok(self.0.borrow().iter().map(|(number, bytes)| (*number, bytes.len() as u64)).collect())
    }

    fn create(&mut self, segment: SegmentNumber, bytes: u64) -> Result<(), DiskError> {
        self.0.borrow_mut().insert(segment, vec![0; bytes as usize]);
        Ok(())
    }

    fn rename(&mut self, from: SegmentNumber, to: SegmentNumber) -> Result<(), DiskError> {
        let bytes = std::mem::take(&mut *self.file(from)?);
        self.0.borrow_mut().remove(&from);
        self.0.borrow_mut().insert(to, bytes);
        Ok(())
    }

    fn remove(&mut self, segment: SegmentNumber) -> Result<(), DiskError> {
        self.0.borrow_mut().remove(&segment);
        Ok(())
    }

    fn read(&mut self, segment: SegmentNumber, offset: u64, into: &mut [u8]) -> Result<(), DiskError> {
        let file = self.file(segment)?;
        into.copy_from_slice(&file[offset as usize..][..into.len()]);
        Ok(())
    }

    fn write(&mut self, segment: SegmentNumber, offset: u64, bytes: &[u8]) -> Result<(), DiskError> {
        self.file(segment)?[offset as usize..][..bytes.len()].copy_from_slice(bytes);
        Ok(())
    }

    fn sync(&mut self, segment: SegmentNumber) -> Result<(), DiskError> {
        self.file(segment).map(drop)
    }

    fn sync_directory(&mut self) -> Result<(), DiskError> {
        Ok(())
    }
}

fn settings() -> LogSettings {
    LogSettings { segment_bytes: SEGMENT, log_bytes_max: 64 * 1024, spares_max: 2, ..LogSettings::default() }
}

/// Returns sample WAL batches, as node 1 would write them for the two shards of a newly bootstrapped cluster.
fn batches() -> Vec<Vec<Record>> {
    let map = bootstrap_record(3, 1, 3).layout();
    let own: Vec<(ShardId, ReplicaId)> =
        map.shards.iter().map(|row| (row.shard, row.replica_on(NodeId(1)).unwrap())).collect();

    let boundary = |shard: usize, index, term| Boundary {
        index: LogIndex(index),
        term: Term(term),
        configuration: configuration(&map.shards[shard]),
    };
    let hard_state = |term, commit| HardState { term: Term(term), vote: ReplicaId(0), commit: LogIndex(commit) };
    let entry = |index, term, bytes: usize| {
        let index = LogIndex(index);
        let term = Term(term);
        let data = vec![7; bytes].into();
        Record::Entry {
            shard: own[1].0,
            entry: LogEntry { index, term, kind: EntryKind::Commands, context: bytes::Bytes::new(), data },
        }
    };
    let install = Install {
        index: LogIndex(20),
        term: Term(3),
        configuration: configuration(&map.shards[1]),
        staging: StagingId(5),
        digest: Digest(6),
    };
    let create = |shard: usize| Record::Create {
        shard: own[shard].0,
        replica: own[shard].1,
        hard_state: hard_state(1, 1),
        boundary: boundary(shard, 1, 1),
    };

    vec![
        vec![create(0), create(1)],
        vec![entry(2, 2, 100), entry(3, 2, 700), Record::HardState { shard: own[1].0, hard_state: hard_state(2, 1) }],
        vec![entry(3, 3, 20), entry(4, 3, 900)],
        vec![Record::Boundary { shard: own[1].0, boundary: boundary(1, 4, 3) }],
        (5..20).map(|index| entry(index, 3, 0)).collect(),
        vec![Record::Install { shard: own[1].0, install }],
        vec![entry(21, 3, 1_500)],
        vec![entry(22, 4, 1_500), Record::HardState { shard: own[1].0, hard_state: hard_state(4, 21) }],
        vec![entry(23, 4, 300)],
    ]
}

/// Returns the seed inputs, which are the WAL's contents after each of the sample batches.
fn seeds() -> Vec<Vec<u8>> {
    let disk = Segments::default();
    let mut log = Log::create(disk.clone(), settings()).unwrap();
    let mut seeds = Vec::new();
    for (number, records) in (1..).zip(batches()) {
        log.append(&LogBatch { number: BatchNumber(number), records, ..LogBatch::default() }).unwrap();
        let segments = disk.0.borrow();
        let first = segments.keys().next().unwrap().0;
        let mut seed = vec![1, first as u8];
        segments.values().for_each(|bytes| seed.extend_from_slice(bytes));
        // Drop the trailing zeros. Parsing an input pads its last segment with zeros again.
        let used = seed.len() - seed.iter().rev().take_while(|byte| **byte == 0).count();
        seed.truncate(used + 1);
        seeds.push(seed);
    }
    seeds
}

/// Builds WAL segments from a fuzz input, fixing up their checksums if the input's flags request it.
fn segments(input: &[u8]) -> Segments {
    let (what, rest) = mode(input);
    let (first, rest) = mode(rest);
    let mut segments = BTreeMap::new();
    let count = rest.len().div_ceil(SEGMENT).clamp(1, SEGMENTS_MAX);
    for position in 0..count {
        let mut bytes = vec![0; SEGMENT];
        let part = &rest[(position * SEGMENT).min(rest.len())..((position + 1) * SEGMENT).min(rest.len())];
        bytes[..part.len()].copy_from_slice(part);
        segments.insert(SegmentNumber(u64::from(first) + position as u64), bytes);
    }
    if what & 1 != 0 {
        let mut previous = None;
        for (number, bytes) in &mut segments {
            seal(*number, bytes, &mut previous);
        }
    }
    Segments(Rc::new(RefCell::new(segments)))
}

/// Fixes up the sector stamps and checksums of a segment's blocks, stopping at the first block that doesn't start with
/// the magic number.
fn seal(segment: SegmentNumber, bytes: &mut [u8], previous: &mut Option<u32>) {
    let mut offset = 0;
    let mut number = 1_u32;
    while bytes.get(offset + 16..offset + 20) == Some(b"kvlg") {
        let length = u32::from_le_bytes(bytes[offset + 24..offset + 28].try_into().unwrap()) as usize;
        let sectors = (32 + length).div_ceil(SECTOR - 16);
        let end = (offset + sectors * SECTOR).min(bytes.len());

        let stamp = [&segment.0.to_le_bytes()[..], &number.to_le_bytes()].concat();
        let check = crc32fast::hash(&stamp).to_le_bytes();
        for sector in bytes[offset..end].as_chunks_mut::<SECTOR>().0 {
            sector[..12].copy_from_slice(&stamp);
            sector[12..16].copy_from_slice(&check);
        }

        let crc = |bytes: &mut dyn Iterator<Item = &[u8]>| {
            let mut hasher = crc32fast::Hasher::new();
            hasher.update(&stamp);
            bytes.for_each(|bytes| hasher.update(bytes));
            hasher.finalize()
        };
        let parts = bytes[offset..end].as_chunks::<SECTOR>().0.iter().enumerate();
        let payload = crc(&mut parts.map(|(position, sector)| &sector[if position == 0 { 48 } else { 16 }..]));

        let header = &mut bytes[offset + 16..offset + 48];
        if let Some(previous) = *previous {
            header[20..24].copy_from_slice(&u32::to_le_bytes(previous));
        }
        header[24..28].copy_from_slice(&payload.to_le_bytes());
        let whole = crc(&mut [&header[..28]].into_iter());
        header[28..].copy_from_slice(&whole.to_le_bytes());

        *previous = Some(whole);
        offset = end;
        number += 1;
    }
}

/// Flips one bit in the WAL's first block, provided that another block follows it, and asserts that recovery then
/// fails.
fn check_corruption_detected(disk: &Segments) {
    // Use the first segment, which is the oldest. Others may be spares, whose contents are ignored.
    let damaged = disk.0.borrow_mut().values_mut().next().and_then(|segment| {
        let length = u32::from_le_bytes(*segment.get(24..28)?.first_chunk()?) as usize;
        let end = (32 + length).div_ceil(SECTOR - 16) * SECTOR;
        let is_followed = segment.get(end + 16..end + 20)? == b"kvlg";
        // Avoid the sector stamps, because a block remains valid if only a stamp is corrupt.
        let at =
            (0..end).filter(|at| at % SECTOR >= 16).nth(crc32fast::hash(segment) as usize % (end / SECTOR * 496))?;
        is_followed.then(|| segment[at] ^= 1 << (at % 8))
    });
    if damaged.is_some() {
        assert!(Log::open(disk.clone(), settings()).is_err(), "a block is taken for whole that is not");
    }
}

/// Opens a node with the recovered WAL contents and describes the outcome. The node must either reject them or complete
/// a turn without panicking.
fn start_node(recovered: Recovered) -> String {
    let opening = OpenParams {
        users: None,
        node: NodeId(1),
        record: bootstrap_record(3, 1, 3),
        recovered,
        map: None,
        footers: BTreeMap::new(),
        settings: Settings::default(),
        seed: 1,
        run: 1,
        now: Time(1),
    };

    let mut outputs = Vec::new();
    match Node::open(opening, Box::new(MemoryStore::default()), &mut outputs) {
        Ok(mut node) => {
            node.turn(Time(2), &mut vec![Input::Tick], &mut outputs);
            for output in &outputs {
                if let Output::Notice(Notice::Quarantined { reason, .. }) = output {
                    assert!(!super::is_caught_panic(reason), "{reason}");
                }
            }
            format!("a node begins, {}", node.status().shards.iter().any(|shard| shard.quarantined))
        }
        Err(error) => error.to_string(),
    }
}

#[test]
fn log_recovery() {
    let seeds = seeds();
    assert!(seeds.len() > 5);
    let target = Target { name: "log", runs: sized(50_000), bytes_max: 2 + SEGMENTS_MAX * SEGMENT, seeds };
    target.run(|input| {
        let disk = segments(input);
        let bytes = disk.0.borrow().len() * SEGMENT;
        match bounded(LOG_MEMORY_FACTOR, bytes, || Log::open(disk.clone(), settings())) {
            Ok((mut log, recovered)) => {
                let appended =
                    log.append(&LogBatch { number: BatchNumber(1), records: Vec::new(), ..LogBatch::default() });
                let again = appended.is_ok().then(|| Log::open(disk.clone(), settings()).unwrap().1);
                assert!(
                    again.is_none_or(|again| again == recovered),
                    "a log says something else when it is read again"
                );
                if appended.is_ok() {
                    check_corruption_detected(&disk);
                }
                start_node(recovered)
            }
            Err(LogError::Corrupt { what, .. }) => what,
            Err(error) => error.to_string(),
        }
    });
}
