//! The workload of large values, which rolls the WAL over and keeps compactions running, without adding data.
//!
//! Each task owns its keys, so it knows what every get must return. The keys in idle shards are written once, and then
//! only read.

use std::time::Duration;

use fastrand::Rng;
use kv_client::Client;
use kv_tests::workloads::data::{Observer, TaskId};

use crate::clients::Context;

/// Number of tasks that write large values.
pub(crate) const WRITERS: usize = 4;
/// Time in which the tasks write as many values as there are keys. The data must turn over well within the first window
/// of the [`growth`](crate::growth) rule.
const TURNOVER: Duration = Duration::from_secs(96);
/// Minimum number of keys that each task owns, so that some are outside the idle shards.
const KEYS_MIN: usize = 32;
/// Average size of a value. The sizes are spread evenly up to twice this size.
const VALUE_BYTES: usize = 32 * 1024;
/// On average, one in this many writes is a delete.
const DELETES_ONE_IN: u32 = 16;

/// Identifies a value, and is the seed from which its bytes are generated. `None` stands for an absent key.
type Version = Option<u64>;

/// Generates the incompressible value of a version.
fn value(version: u64) -> Vec<u8> {
    let mut random = Rng::with_seed(version);
    let mut value = vec![0; random.usize(8..2 * VALUE_BYTES)];
    random.fill(&mut value);
    value
}

/// A key, and the values that it may have.
#[derive(Debug, Default)]
struct Slot {
    key: String,
    acknowledged: Version,
    /// The versions of failed writes, which may still be applied after later ones.
    doubtful: Vec<Version>,
}

impl Slot {
    fn accepts(&self, found: Option<&[u8]>) -> bool {
        self.doubtful.iter().chain([&self.acknowledged]).any(|version| version.map(value).as_deref() == found)
    }
}

/// One task of the workload, with the expected state of its keys.
pub(crate) struct Writer<'a> {
    context: &'a Context,
    task: TaskId,
    /// Average delay between two writes.
    interval: Duration,
    random: Rng,
    slots: Vec<Slot>,
}

impl<'a> Writer<'a> {
    /// Creates one of the writers, which together put about `kib_per_second`.
    pub(crate) fn new(context: &'a Context, number: usize, kib_per_second: u32, random: Rng) -> Self {
        let interval = Duration::from_secs((WRITERS * VALUE_BYTES / 1024) as u64) / kib_per_second;
        let keys = KEYS_MIN.max(TURNOVER.div_duration_f64(interval) as usize);
        let slots = (0..keys).map(|key| Slot { key: format!("soak/keys/{number}/{key}"), ..Slot::default() }).collect();
        Self { context, task: TaskId { workload: "keys", number }, interval, random, slots }
    }

    /// Writes each key once, without pauses.
    pub(crate) async fn fill(&mut self) {
        for index in 0..self.slots.len() {
            let version = self.random.u64(..);
            self.write(index, Some(version)).await;
        }
    }

    /// Alternates between writes and gets until the run stops.
    pub(crate) async fn run(&mut self) {
        let busy: Vec<_> =
            (0..self.slots.len()).filter(|index| !self.context.idle.contains(&self.slots[*index].key)).collect();
        while self.context.pause(self.interval.mul_f64(2.0 * self.random.f64())).await {
            let index = busy[self.random.usize(..busy.len())];
            let version = (self.random.u32(..DELETES_ONE_IN) != 0).then(|| self.random.u64(..));
            self.write(index, version).await;

            let index = self.random.usize(..self.slots.len());
            self.check(self.context.client(self.task), index, "the cluster").await;
        }
        self.context.monitor.task_finished(self.task);
    }

    /// Reads all keys through `client`, and reports wrong values as coming from `source`. Stops at the first failed
    /// call.
    pub(crate) async fn check_all(&self, client: &Client, source: &str) {
        for index in 0..self.slots.len() {
            if !self.check(client, index, source).await {
                break;
            }
        }
        self.context.monitor.task_finished(self.task);
    }

    async fn write(&mut self, index: usize, version: Version) {
        let client = self.context.client(self.task);
        let slot = &mut self.slots[index];
        let result = match version {
            Some(version) => client.put(&slot.key, value(version)).await.map(drop),
            None => client.delete(&slot.key).await.map(drop),
        };
        match self.context.monitor.require(self.task, result) {
            Some(()) => slot.acknowledged = version,
            None => slot.doubtful.push(version),
        }
    }

    /// Reads a key, and fails the run if its value is wrong. Returns whether the get succeeded.
    async fn check(&self, client: &Client, index: usize, source: &str) -> bool {
        let slot = &self.slots[index];
        let Some(entry) = self.context.monitor.require(self.task, client.get(&slot.key).await) else { return false };
        if !slot.accepts(entry.as_ref().map(|entry| &entry.value[..])) {
            let found = entry.map_or("no value".to_owned(), |entry| format!("revision {}", entry.revision));
            self.context.monitor.fail(format_args!("{source} has {found} for {}, not its last write", slot.key));
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_last_write_and_failed_writes_are_accepted() {
        let slot = Slot { acknowledged: Some(3), doubtful: vec![Some(2)], ..Slot::default() };
        assert!(slot.accepts(Some(&value(3))));
        assert!(slot.accepts(Some(&value(2))));
        assert!(!slot.accepts(Some(&value(1))));
        assert!(!slot.accepts(Some(&value(3)[1..])));
        assert!(!slot.accepts(None));
        assert!(!Slot::default().accepts(Some(&value(3))));
    }
}
