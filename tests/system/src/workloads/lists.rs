//! The `transactions` workload, which appends to lists in several shards and reads them with every method that returns
//! a consistent view.
//!
//! A list is stored as its comma-separated elements. kv has no append operation, so an interactive transaction reads
//! the list and writes it back. [`kv_judge::checkers::appends`] checks the history.

use std::sync::atomic::Ordering;

use kv_client::{Entry, Keys, Outcome, Result, Transaction, Txn};
use kv_judge::history::{
    Name, OperationOutcome,
    transactions::{Element, Step},
};

use super::{Caller, SharedState};

/// The prefix of all keys in the `transactions` workload.
pub(super) const PREFIX: &str = "transactions/";
/// The workload switches to a fresh set of keys once it has made this many appends per key, on average. This keeps the
/// lists short.
const APPENDS_PER_KEY: u64 = 32;
/// Maximum number of reads and appends in one transaction.
const STEPS_MAX: usize = 4;

/// The client API used to execute a transaction. Only `Interactive` can write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Method {
    Interactive,
    OneRequest,
    Snapshot,
    /// A plain get, for a transaction that consists of a single read.
    Get,
}

/// Generates a random transaction, executes it, and records it in the history.
pub(super) async fn transact(common: &SharedState, caller: &Caller, random: &mut fastrand::Rng) {
    // Take snapshots rarely, because each one pauses writes on all shards.
    let method = match random.u8(..20) {
        0 => Method::Snapshot,
        1..4 => Method::OneRequest,
        4..8 => Method::Get,
        _ => Method::Interactive,
    };
    let count = if method == Method::Get { 1 } else { random.usize(2..=STEPS_MAX) };
    let keys = common.config.keys.max(1);
    let age = common.elements.load(Ordering::Relaxed).unsigned_abs() / keys / APPENDS_PER_KEY;

    let mut steps = Vec::new();
    for _ in 0..count {
        let key = Name::untruncated(&common.avoid_idle_shards(format!("{PREFIX}{age}/{}", random.u64(..keys))));
        if method == Method::Interactive && random.u8(..3) > 0 {
            common.written(key.as_str());
            steps.push(Step::Append(key, Element::Number(common.elements.fetch_add(1, Ordering::Relaxed))));
        } else {
            steps.push(Step::Read(key, Vec::new()));
        }
    }

    if caller.transact(method, &steps).await && method == Method::Snapshot {
        common.snapshots.fetch_add(1, Ordering::Relaxed);
    }
}

impl Caller {
    /// Executes `steps` as one transaction using `method`, and records it in the history. Returns whether it is known
    /// to have committed.
    pub(super) async fn transact(&self, method: Method, steps: &[Step]) -> bool {
        let recorded = self.recorder.invoke_transaction(self.number(), steps);
        let result = self.send_steps(method, steps).await;
        let end = match &result {
            Ok(_) => OperationOutcome::Ok,
            Err(error) if error.outcome() == Outcome::NotApplied => OperationOutcome::Fail,
            Err(_) => OperationOutcome::Info,
        };
        self.recorder.complete_transaction(recorded, end, &result.unwrap_or_default());
        end == OperationOutcome::Ok
    }

    async fn send_steps(&self, method: Method, steps: &[Step]) -> Result<Vec<Step>> {
        let keys: Vec<_> = steps.iter().map(|step| self.stored(step.key().as_str())).collect();
        let entries = match method {
            Method::Interactive => {
                self.client.transaction(|txn| interact(txn, &keys, steps)).deadline(self.deadline).await?
            }
            Method::OneRequest => {
                let gets = keys.iter().fold(Transaction::new(), Transaction::get);
                self.client.transact(gets).deadline(self.deadline).await?.reads.unwrap_or_default()
            }
            Method::Snapshot => {
                let snapshot = self.client.snapshot(Keys::prefix(PREFIX)).deadline(self.deadline).await?;
                let mut entries = Vec::new();
                for key in &keys {
                    entries.push(snapshot.get(key).deadline(self.deadline).await?);
                }
                entries
            }
            Method::Get => vec![self.client.get(&keys[0]).deadline(self.deadline).await?],
        };

        let answered = steps.iter().zip(entries).map(|step| match step {
            (Step::Read(key, _), Some(entry)) => {
                Step::Read(key.clone(), String::from_utf8_lossy(&entry.value).split(',').map(Element::from).collect())
            }
            (step, _) => step.clone(),
        });
        Ok(answered.collect())
    }
}

/// Runs one attempt of an interactive transaction that performs the reads and appends in `steps`. Returns the entry
/// that was read for each of them.
async fn interact(txn: Txn, keys: &[String], steps: &[Step]) -> Result<Vec<Option<Entry>>> {
    let mut entries = Vec::new();
    for (key, step) in keys.iter().zip(steps) {
        let entry = txn.get(key).await?;
        if let Step::Append(_, element) = step {
            let before = entry.as_ref().map(|entry| format!("{},", String::from_utf8_lossy(&entry.value)));
            txn.put(key, format!("{}{element}", before.unwrap_or_default()));
        }
        entries.push(entry);
    }
    Ok(entries)
}
