//! Generates the expected state of a shard at each of a series of checkpoints.

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;
use kv_core::{
    configuration::Configuration,
    state::{
        memtable::{FrozenMemtable, Memtable},
        record::{
            Footer, StateHeader,
            codec::{entry_key, session_key},
            digest::RecordSum,
        },
    },
    types::{Epoch, Key, LogIndex, Revision, SessionId, Term},
};

/// All records of a shard's state, by key.
pub(crate) type Records = BTreeMap<Bytes, Bytes>;

/// One checkpoint of a test history: the memtable with its changes, and the expected state after them.
#[derive(Clone)]
pub(crate) struct CheckpointState {
    pub(crate) table: FrozenMemtable,
    pub(crate) footer: Footer,
    pub(crate) records: Records,
}

/// A series of checkpoints of one shard. The first element is the initial state, whose memtable is empty.
#[derive(Clone)]
pub(crate) struct History {
    pub(crate) points: Vec<CheckpointState>,
}

impl History {
    /// Generates a history with `checkpoints` checkpoints after the initial state. Each makes `changes` random changes
    /// to a small set of keys.
    pub(crate) fn new(seed: u64, checkpoints: usize, changes: usize, value_bytes_max: usize) -> Self {
        let mut random = fastrand::Rng::with_seed(seed);
        let mut points = vec![point(Memtable::default(), Records::new(), &header(0))];
        for number in 1..=checkpoints {
            let mut records = points[number - 1].records.clone();
            let mut table = Memtable::default();
            for change in 0..changes {
                let key = match random.u8(0..8) {
                    0 => session_key(SessionId(random.u64(1..20))),
                    _ => entry_key(&Key::new(format!("key{}", random.usize(0..2 * changes))).expect("it is short")),
                };
                // The first change is always a put, so that no two states are equal.
                let value = (change == 0 || random.u8(0..4) > 0).then(|| {
                    let length = random.usize(0..=value_bytes_max);
                    std::iter::repeat_with(|| random.u8(..)).take(length).collect::<Vec<u8>>()
                });
                table.set(&key, value.as_deref());
            }

            for (key, value) in table.sorted() {
                match value {
                    Some(value) => records.insert(Bytes::copy_from_slice(key), Bytes::copy_from_slice(value)),
                    None => records.remove(key),
                };
            }
            points.push(point(table, records, &header(number)));
        }
        Self { points }
    }

    /// Builds a history with one checkpoint per list of changes. A change is a key number with either the size of the
    /// key's new value in bytes, or `None` to delete the key.
    pub(crate) fn of(changes: &[Vec<(usize, Option<usize>)>]) -> Self {
        let mut points = vec![point(Memtable::default(), Records::new(), &header(0))];
        for (changes, number) in changes.iter().zip(1..) {
            let mut records = points[number - 1].records.clone();
            let mut table = Memtable::default();
            for (key, bytes) in changes {
                let key = entry_key(&Key::new(format!("key{key}")).expect("it is short"));
                let value = bytes.map(|bytes| vec![7; bytes]);
                table.set(&key, value.as_deref());
                match value {
                    Some(value) => records.insert(Bytes::copy_from_slice(&key), value.into()),
                    None => records.remove(&key[..]),
                };
            }
            points.push(point(table, records, &header(number)));
        }
        Self { points }
    }

    /// Returns the checkpoint at the given log index. Panics if there is none.
    pub(crate) fn at(&self, index: LogIndex) -> &CheckpointState {
        self.points.iter().find(|point| point.footer.header.index == index).expect("an index of no checkpoint")
    }

    /// Returns the log index of checkpoint `number`, where 0 is the initial state.
    pub(crate) fn index(&self, number: usize) -> LogIndex {
        self.points[number].footer.header.index
    }

    pub(crate) fn initial(&self) -> StateHeader {
        self.points[0].footer.header.clone()
    }
}

fn point(table: Memtable, records: Records, header: &StateHeader) -> CheckpointState {
    let mut sum = RecordSum::default();
    for (key, value) in &records {
        sum.add(key, value);
    }
    CheckpointState {
        table: Arc::new(table),
        footer: Footer { digest: sum.digest(header), header: header.clone() },
        records,
    }
}

fn header(number: usize) -> StateHeader {
    let number = number as u64;
    StateHeader {
        index: LogIndex(1 + 10 * number),
        term: Term(1 + number / 5),
        epoch: Epoch(1),
        revision: Revision(7 * number),
        last_session: SessionId(20),
        terms: (0..=number / 5).map(|row| (Term(1 + row), LogIndex(1 + 50 * row))).collect(),
        configurations: vec![(LogIndex(1), Configuration::default())],
        ..StateHeader::default()
    }
}
