//! The main loop of a workload task, and the operations of each single-key workload.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use kv_client::{Entry, Token};
use kv_core::{command::Condition, types::Revision};
use kv_judge::history::{Consistency, Mode};
use tokio::time::sleep;

use super::{Caller, Change, SharedState, Workload, WriteResult, lists};

/// Maximum number of elements in a list. It is limited because each append rewrites the whole list.
const LIST_ELEMENTS_MAX: usize = 60;
/// Range from which the maximum staleness of a bounded read is chosen, in milliseconds.
const BOUNDED_MS: std::ops::Range<u64> = 20..2_000;
/// Range of write deadlines in the `sessions` workload, in milliseconds. They are close to the typical write latency,
/// so that only some writes complete in time.
const SHORT_DEADLINE_MS: std::ops::Range<u64> = 1..40;
/// Maximum number of async write tokens that a task keeps in order to check their durability later. Beyond that, each
/// new token evicts an earlier one.
const TOKENS_KEPT: usize = 16;

/// Runs one task of `workload` in a loop, until the load is stopped.
pub(super) async fn run(common: Arc<SharedState>, workload: Workload, caller: Caller) {
    let number = caller.number();
    let random = fastrand::Rng::with_seed(common.config.seed ^ (number + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15));
    let mut task = Task { common, workload, caller, random, tokens: Vec::new() };
    while !task.common.is_stopping.load(Ordering::Relaxed) {
        match workload {
            Workload::Register => task.register().await,
            Workload::Append => task.append().await,
            Workload::Counter => task.count().await,
            Workload::Mix => task.mix().await,
            Workload::Sessions => task.write_with_short_deadline().await,
            Workload::Async => task.write_async().await,
            Workload::Transactions => lists::transact(&task.common, &task.caller, &mut task.random).await,
        }
        task.pause().await;
    }
}

struct Task {
    common: Arc<SharedState>,
    workload: Workload,
    caller: Caller,
    random: fastrand::Rng,
    tokens: Vec<Token>,
}

impl Task {
    /// Returns a random key from the workload's current set of keys.
    fn key(&mut self) -> String {
        let age = self.common.recorder.micros() / 1_000_000 / self.common.config.key_secs.max(1);
        let number = self.random.u64(0..self.common.config.keys.max(1));
        self.common.avoid_idle_shards(format!("{}/{age}/{number}", self.workload))
    }

    async fn pause(&mut self) {
        let micros = u64::try_from(self.common.config.pause.as_micros()).unwrap_or(u64::MAX);
        match self.random.u64(0..=micros.saturating_mul(2)) {
            0 => tokio::task::yield_now().await,
            micros => sleep(Duration::from_micros(micros)).await,
        }
    }

    /// Reads `key` with a random consistency level, which is linearizable seven times out of ten.
    async fn read(&mut self, key: &str) -> Option<Option<Entry>> {
        let consistency = match self.random.u8(0..20) {
            0..14 => Consistency::Linearizable,
            14..17 => Consistency::Bounded(self.random.u64(BOUNDED_MS) * 1_000),
            _ => Consistency::Stale,
        };
        self.caller.get(key, consistency).await
    }

    async fn write(&mut self, change: Change) -> WriteResult {
        self.common.written(&change.key);
        self.caller.write(&change).await
    }

    fn put(&mut self, key: &str) -> Change {
        Change {
            key: key.to_owned(),
            value: Some(self.caller.unique_value()),
            condition: Condition::Always,
            return_previous: false,
            mode: Mode::Sync,
        }
    }

    /// Puts `value` with a compare-and-set on the revision of `read`, or on the key being absent if `read` is `None`.
    async fn replace(&mut self, key: &str, read: Option<&Entry>, value: String) -> WriteResult {
        let condition = Condition::RevisionIs(read.map_or(Revision(0), |entry| entry.revision));
        self.write(Change { value: Some(value), condition, ..self.plain(key) }).await
    }

    fn plain(&self, key: &str) -> Change {
        let condition = Condition::Always;
        let mode = Mode::Sync;
        Change { key: key.to_owned(), value: None, condition, return_previous: false, mode }
    }

    async fn register(&mut self) {
        let key = self.key();
        match self.random.u8(0..10) {
            0 => {
                let change = self.put(&key);
                let return_previous = self.random.bool();
                self.write(Change { return_previous, ..change }).await;
            }
            1..6 => {
                self.read(&key).await;
            }
            _ => {
                // The read may be stale, in which case the write must fail with a conflict.
                if let Some(read) = self.read(&key).await {
                    let value = self.caller.unique_value();
                    self.replace(&key, read.as_ref(), value).await;
                }
            }
        }
    }

    async fn append(&mut self) {
        let key = self.key();
        let Some(read) = self.read(&key).await else { return };
        if self.random.u8(0..4) == 0 {
            return;
        }
        let list = read.as_ref().map(|entry| String::from_utf8_lossy(&entry.value).into_owned());
        let element = self.caller.unique();
        let value = match list {
            Some(list) if list.split(',').count() >= LIST_ELEMENTS_MAX => return,
            Some(list) => format!("{list},{element}"),
            None => element,
        };
        self.replace(&key, read.as_ref(), value).await;
    }

    async fn count(&mut self) {
        let key = self.key();
        let Some(read) = self.read(&key).await else { return };
        if self.random.u8(0..4) == 0 {
            return;
        }
        let text = read.as_ref().map(|entry| String::from_utf8_lossy(&entry.value).into_owned());
        let count = text.as_deref().and_then(|text| text.split('/').next()).and_then(|count| count.parse().ok());
        let next = count.unwrap_or(0_u64) + 1;
        let value = format!("{next}/{}", self.caller.unique());
        self.replace(&key, read.as_ref(), value).await;
    }

    async fn mix(&mut self) {
        let key = self.key();
        let return_previous = self.random.bool();
        match self.random.u8(0..10) {
            0..3 => {
                self.read(&key).await;
            }
            3..6 => {
                let change = self.put(&key);
                self.write(Change { return_previous, ..change }).await;
            }
            6 => {
                let change = self.put(&key);
                self.write(Change { condition: Condition::Absent, ..change }).await;
            }
            7 => {
                if let Some(Some(entry)) = self.read(&key).await {
                    let condition = Condition::RevisionIs(entry.revision);
                    self.write(Change { condition, ..self.plain(&key) }).await;
                }
            }
            _ => {
                self.write(Change { return_previous, ..self.plain(&key) }).await;
            }
        }
    }

    async fn write_with_short_deadline(&mut self) {
        let key = self.key();
        let default_deadline = self.caller.deadline;
        self.caller.deadline = Duration::from_millis(self.random.u64(SHORT_DEADLINE_MS));
        for _ in 0..self.random.u8(1..4) {
            let change = self.put(&key);
            let return_previous = self.random.bool();
            self.write(Change { return_previous, ..change }).await;
        }
        self.caller.deadline = default_deadline;
        self.read(&key).await;
        if self.random.bool() {
            let change = self.put(&key);
            self.write(Change { return_previous: true, ..change }).await;
        }
    }

    async fn write_async(&mut self) {
        let key = self.key();
        match self.random.u8(0..10) {
            0..2 => {
                self.read(&key).await;
            }
            2 if !self.tokens.is_empty() => {
                let token = self.tokens.swap_remove(self.random.usize(0..self.tokens.len()));
                self.caller.wait_durable(token).await;
            }
            choice => {
                let change = if choice == 3 { self.plain(&key) } else { self.put(&key) };
                let result = self.write(Change { mode: Mode::Async, ..change }).await;
                let WriteResult::Accepted(token) = result else { return };
                if self.random.u8(0..3) == 0 {
                    self.caller.wait_durable(token).await;
                } else {
                    if self.tokens.len() == TOKENS_KEPT {
                        self.tokens.remove(0);
                    }
                    self.tokens.push(token);
                }
            }
        }
    }
}
