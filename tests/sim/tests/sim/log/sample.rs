//! Helpers that build small WAL batches and logs, and a simple model of what recovery should return for them.

use std::collections::BTreeMap;

use kv_core::{
    configuration::Configuration,
    log::{
        Log, LogError, LogSettings,
        record::{Boundary, EntryKind, HardState, LogBatch, LogEntry, Record, Recovered},
    },
    types::{BatchNumber, LogIndex, NodeId, ReplicaId, ShardId, Term},
};
use kv_sim::disk::{SimDisk, SimLogDisk, expected_log};

pub(crate) type SimLog = Log<SimLogDisk>;

pub(crate) fn settings(segment_bytes: usize) -> LogSettings {
    LogSettings { segment_bytes, log_bytes_max: 64 * 1024, spares_max: 2, ..LogSettings::default() }
}

pub(crate) fn batch(records: Vec<Record>) -> LogBatch {
    LogBatch { number: BatchNumber(1), records, ..LogBatch::default() }
}

pub(crate) fn create(shard: u64) -> Record {
    let configuration = Configuration {
        voters: vec![ReplicaId(shard + 10)],
        nodes: BTreeMap::from([(ReplicaId(shard + 10), NodeId(1))]),
        ..Configuration::default()
    };
    Record::Create {
        shard: ShardId(shard),
        replica: ReplicaId(shard + 10),
        hard_state: HardState { term: Term(1), vote: ReplicaId(0), commit: LogIndex(1) },
        boundary: Boundary { index: LogIndex(1), term: Term(1), configuration },
    }
}

/// Returns a WAL record for a Raft entry with `bytes` bytes of data. The data is derived from the shard, index and
/// term, so that it identifies the entry.
pub(crate) fn entry(shard: u64, index: u64, term: u64, bytes: usize) -> Record {
    let data: Vec<u8> = (0..bytes).map(|byte| (byte as u64 * 7 + index * 31 + term * 101 + shard) as u8).collect();
    let entry = LogEntry {
        index: LogIndex(index),
        term: Term(term),
        kind: EntryKind::Commands,
        context: bytes::Bytes::new(),
        data: data.into(),
    };
    Record::Entry { shard: ShardId(shard), entry }
}

pub(crate) fn vote(shard: u64, term: u64, vote: u64, commit: u64) -> Record {
    let hard_state = HardState { term: Term(term), vote: ReplicaId(vote), commit: LogIndex(commit) };
    Record::HardState { shard: ShardId(shard), hard_state }
}

pub(crate) fn boundary(shard: u64, index: u64, term: u64) -> Record {
    let boundary = Boundary { index: LogIndex(index), term: Term(term), configuration: Configuration::default() };
    Record::Boundary { shard: ShardId(shard), boundary }
}

/// A model of the contents that WAL recovery should return.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Model {
    pub(crate) expected: Recovered,
}

impl Model {
    pub(crate) fn apply(&mut self, batch: &LogBatch) {
        expected_log::add(&mut self.expected, batch);
    }

    pub(crate) fn recovered(&self) -> Recovered {
        self.expected.clone()
    }
}

/// A small sample WAL, with three segments in use, one recycled spare segment, and a last block that spans several
/// sectors.
pub(crate) struct Sample {
    pub(crate) disk: SimDisk,
    /// One element for each block in the last WAL segment: the sector at which the block ends, and what recovery should
    /// return if the WAL ends there.
    pub(crate) ends: Vec<(u64, Recovered)>,
    pub(crate) settings: LogSettings,
}

pub(crate) const SAMPLE_SEGMENT_BYTES: usize = 4096;

impl Sample {
    pub(crate) fn new() -> Self {
        let disk = SimDisk::new();
        let settings = settings(SAMPLE_SEGMENT_BYTES);
        let mut log = Log::create(disk.log(), settings.clone()).unwrap();
        let mut model = Model::default();
        let mut ends = Vec::new();
        let mut segment = String::new();

        for records in sample_batches() {
            let before = model.clone();
            let batch = batch(records);
            log.append(&batch).unwrap();
            model.apply(&batch);
            let now = used_segments(&disk).pop().unwrap();
            if now != segment {
                segment = now;
                ends = vec![(1, before.recovered())];
            }
            ends.push((stamped_sectors(&disk, &segment), model.recovered()));
        }

        let sample = Self { disk, ends, settings };
        assert_eq!(sample.segments().len(), 3, "used segments");
        let paths = sample.disk.paths();
        assert_eq!(paths.len(), 4, "one segment waits: {:?} of {paths:?}", sample.segments());
        let [_, _, .., before, last] = &sample.ends[..] else { panic!("too few blocks in the last segment") };
        assert!(last.0 - before.0 >= 3, "{:?}", sample.ends.iter().map(|end| end.0).collect::<Vec<_>>());
        assert!(last.0 < 8, "{:?}", sample.ends.iter().map(|end| end.0).collect::<Vec<_>>());
        sample
    }

    /// Returns the expected contents of the entire sample WAL.
    pub(crate) fn recovered(&self) -> &Recovered {
        &self.ends.last().unwrap().1
    }

    /// Returns the paths of the WAL segments that are in use.
    pub(crate) fn segments(&self) -> Vec<String> {
        used_segments(&self.disk)
    }

    /// Opens the WAL on `disk`, a corrupted copy of the sample. If recovery fails, asserts that it didn't modify the
    /// disk.
    pub(crate) fn open(&self, disk: &SimDisk) -> Result<Recovered, LogError> {
        let content =
            |disk: &SimDisk| -> Vec<_> { disk.paths().into_iter().map(|path| (disk.content(&path), path)).collect() };
        let before = content(disk);
        let opened = Log::open(disk.log(), self.settings.clone());
        if opened.is_err() {
            assert!(content(disk) == before, "a refused log was changed");
            assert!(disk.unsynced().is_empty(), "a refused log was changed");
        }
        opened.map(|(_, recovered)| recovered)
    }
}

fn sample_batches() -> Vec<Vec<Record>> {
    vec![
        vec![create(1), create(2)],
        vec![vote(2, 5, 12, 1)],
        vec![entry(1, 2, 2, 900), entry(1, 3, 2, 900), vote(1, 2, 11, 1)],
        vec![entry(1, 4, 2, 700), entry(2, 2, 5, 100)],
        // These truncation points are above all entries in the first segment, so that segment is recycled.
        vec![boundary(1, 4, 2), boundary(2, 2, 5)],
        vec![entry(1, 5, 2, 900), entry(1, 6, 2, 400)],
        vec![entry(1, 7, 2, 800)],
        vec![entry(1, 6, 3, 900), vote(1, 3, 0, 5)],
        vec![entry(1, 7, 3, 600), entry(2, 3, 5, 100)],
        vec![entry(2, 4, 5, 1_100)],
        vec![entry(1, 8, 3, 1_000), entry(1, 9, 3, 200)],
        // These truncations free the second segment, which stays a spare with its old contents until the end.
        vec![vote(2, 6, 13, 4), boundary(1, 6, 3), boundary(2, 3, 5)],
        vec![entry(1, 10, 3, 300)],
        vec![entry(2, 5, 6, 350)],
        vec![entry(1, 11, 3, 900), vote(1, 3, 0, 9), entry(2, 6, 6, 250)],
    ]
}

/// Returns the paths of the WAL segments that are in use, that is, those whose first sector is stamped with the
/// segment's own number.
fn used_segments(disk: &SimDisk) -> Vec<String> {
    let used = |path: &String| {
        let number = u64::from_str_radix(path.trim_start_matches("log/"), 16).unwrap();
        disk.content(path).unwrap()[..8] == number.to_le_bytes()
    };
    disk.paths().into_iter().filter(used).collect()
}

/// Returns the number of leading sectors in a WAL segment that are stamped with the segment's number.
fn stamped_sectors(disk: &SimDisk, path: &str) -> u64 {
    let content = disk.content(path).unwrap();
    content.chunks(512).take_while(|sector| sector[..8] == content[..8]).count() as u64
}
