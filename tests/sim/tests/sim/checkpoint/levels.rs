//! Histories whose checkpoints have a level and chosen values, for the tests of compression.

use std::{ops::Range, sync::Arc};

use bytes::Bytes;
use kv_core::{
    checkpoint::Worker,
    file_tree::IndexPlan,
    level::Level,
    state::{
        memtable::Memtable,
        record::{codec::entry_key, digest::RecordSum},
    },
    types::{Key, LogIndex},
};

use crate::checkpoint::{
    bench::Bench,
    history::{History, Records},
};

/// The last level whose files have format 1.
pub(crate) const RAW: Level = Level::THIRD;
/// The first level whose files have format 2.
pub(crate) const COMPRESSED: Level = Level::COMPRESSION;

/// The changes of one checkpoint: keys by their numbers, each with its value or with none for a delete.
pub(crate) type Changes = Vec<(usize, Option<Vec<u8>>)>;

/// The key of a record. Keys sort as their numbers do.
pub(crate) fn record_key(number: usize) -> Bytes {
    Bytes::copy_from_slice(&entry_key(&Key::new(format!("key{number:05}")).unwrap()))
}

/// Puts of about 100 bytes that compress as JSON does.
pub(crate) fn texts(keys: Range<usize>, version: usize) -> Changes {
    let text = |key: usize| {
        format!(
            r#"{{"id":{key},"version":{version},"name":"town {key}","country":"somewhere","timezone":"Europe/Somewhere"}}"#
        )
    };
    keys.map(|key| (key, Some(text(key).into_bytes()))).collect()
}

/// Puts of so many random bytes.
pub(crate) fn noise(keys: Range<usize>, value_bytes: usize) -> Changes {
    let mut random = fastrand::Rng::with_seed(keys.start as u64);
    let put = |key: usize| {
        let mut value = vec![0; value_bytes];
        random.fill(&mut value);
        (key, Some(value))
    };
    keys.map(put).collect()
}

pub(crate) fn deletes(keys: impl Iterator<Item = usize>) -> Changes {
    keys.map(|key| (key, None)).collect()
}

/// One checkpoint for each list of changes, with its level. Of two changes of a key the later one counts.
pub(crate) fn history(checkpoints: Vec<(Level, Changes)>) -> History {
    let mut history = History::of(&vec![Vec::new(); checkpoints.len()]);
    let mut records = Records::new();
    for (point, (level, changes)) in history.points.iter_mut().skip(1).zip(checkpoints) {
        let mut table = Memtable::default();
        for (number, value) in changes {
            let key = record_key(number);
            table.set(&key, value.as_deref());
            match value {
                Some(value) => records.insert(key, value.into()),
                None => records.remove(&key),
            };
        }

        let mut sum = RecordSum::default();
        for (key, value) in &records {
            sum.add(key, value);
        }
        point.footer.header.level = level;
        point.footer.digest = sum.digest(&point.footer.header);
        point.table = Arc::new(table);
        point.records = records.clone();
    }
    history
}

/// The bytes of the keys and values at a checkpoint.
pub(crate) fn record_bytes(history: &History, number: usize) -> u64 {
    history.points[number].records.iter().map(|(key, value)| (key.len() + value.len()) as u64).sum()
}

impl Bench {
    /// Starts anew on the same disks, with this plan for indexes and with a worker that `adjust` sets up. Loads the
    /// newest state, or the initial one if there is no file.
    pub(crate) fn start_with(self, history: &History, plan: IndexPlan, adjust: impl Fn(Worker) -> Worker) -> Self {
        let mut bench = self.restart();
        bench.store.begin(&bench.disk, plan);
        bench.worker = adjust(Worker::new(Box::new(bench.disk.files()), Box::new(bench.store.clone())));

        let loaded = bench.load(LogIndex(1), None, Some(history.initial()));
        bench.check(history, loaded);
        bench
    }

    /// The size of all checkpoint files.
    pub(crate) fn stored_bytes(&self) -> u64 {
        self.disk.checkpoint_files().iter().map(|file| file.bytes).sum()
    }

    /// The formats of the checkpoint files, in the order of their names.
    pub(crate) fn formats(&self) -> Vec<u8> {
        self.disk.checkpoint_files().iter().map(|file| file.format).collect()
    }
}
