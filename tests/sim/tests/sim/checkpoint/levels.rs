//! Builds checkpoint histories with specific levels and values, for the compression tests.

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

/// The highest cluster feature level at which checkpoint files are written in format 1, without compression.
pub(crate) const RAW: Level = Level::THIRD;
/// The lowest cluster feature level at which checkpoint files are written in format 2, which supports compression.
pub(crate) const COMPRESSED: Level = Level::COMPRESSION;

/// The changes in one checkpoint. Each is a key number with the new value, or with `None` for a delete.
pub(crate) type Changes = Vec<(usize, Option<Vec<u8>>)>;

/// Returns the record key for a key number. The keys sort in the same order as their numbers.
pub(crate) fn record_key(number: usize) -> Bytes {
    Bytes::copy_from_slice(&entry_key(&Key::new(format!("key{number:05}")).unwrap()))
}

/// Returns puts of JSON values of about 100 bytes, which compress well.
pub(crate) fn texts(keys: Range<usize>, version: usize) -> Changes {
    let text = |key: usize| {
        format!(
            r#"{{"id":{key},"version":{version},"name":"town {key}","country":"somewhere","timezone":"Europe/Somewhere"}}"#
        )
    };
    keys.map(|key| (key, Some(text(key).into_bytes()))).collect()
}

/// Returns puts of incompressible random values of `value_bytes` bytes each.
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

/// Builds a history with one checkpoint for each pair of level and changes. If a checkpoint changes a key twice, the
/// later change wins.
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

/// Returns the total size in bytes of the keys and values at checkpoint `number`.
pub(crate) fn record_bytes(history: &History, number: usize) -> u64 {
    history.points[number].records.iter().map(|(key, value)| (key.len() + value.len()) as u64).sum()
}

impl Bench {
    /// Restarts the checkpoint worker on the same disks, and loads the newest checkpoint, or the initial state if there
    /// are no files. `plan` configures the key index, and `adjust` can change the worker's other settings.
    pub(crate) fn start_with(self, history: &History, plan: IndexPlan, adjust: impl Fn(Worker) -> Worker) -> Self {
        let mut bench = self.restart();
        bench.store.begin(&bench.disk, plan);
        bench.worker = adjust(Worker::new(Box::new(bench.disk.files()), Box::new(bench.store.clone())));

        let loaded = bench.load(LogIndex(1), None, Some(history.initial()));
        bench.check(history, loaded);
        bench
    }

    /// Returns the total size of all checkpoint files, in bytes.
    pub(crate) fn stored_bytes(&self) -> u64 {
        self.disk.checkpoint_files().iter().map(|file| file.bytes).sum()
    }

    /// Returns the format version of each checkpoint file, in file name order.
    pub(crate) fn formats(&self) -> Vec<u8> {
        self.disk.checkpoint_files().iter().map(|file| file.format).collect()
    }
}
