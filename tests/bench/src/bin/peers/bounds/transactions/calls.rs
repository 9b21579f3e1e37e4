//! Runs one read-modify-write transaction on kv or etcd, retrying conflicts until the deadline.
//!
//! On kv, the client library retries. On etcd, a call reads its keys, commits with a `Txn` that compares their mod
//! revisions, and retries a conflict immediately, as etcd's STM package does. Both read their keys concurrently.

use std::{
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    time::Duration,
};

use bytes::Bytes;
use futures_util::future::try_join_all;
use kv_client::{Client, Entry, ErrorKind, Outcome};
use tokio::time::timeout;

use crate::bounds::store::{Store, Write};

/// Deadline for one call, including all of its retries.
pub(super) const DEADLINE: Duration = Duration::from_secs(5);
/// The value of every order key.
const ORDER: Bytes = Bytes::from_static(b"1");

/// One transaction. All values are decimal integers.
pub(super) struct Call {
    /// The keys to read, each with the amount to add to its value.
    pub(super) changes: Vec<(String, i64)>,
    /// A new key to write without reading it.
    pub(super) order: Option<String>,
}

/// A call that did not report a commit.
pub(super) struct Failure {
    /// Whether the outcome is unknown.
    pub(super) may_have_committed: bool,
    /// The error message, or `None` for a timeout.
    pub(super) error: Option<String>,
}

impl Call {
    /// Runs the transaction, and increments `attempts` at the start of each attempt.
    pub(super) async fn run(&self, store: &Store, attempts: &AtomicU64) -> Result<(), Failure> {
        if let Store::Kv(client) = store {
            return self.run_on_kv(client, attempts).await.map_err(|error| Failure {
                may_have_committed: error.outcome() == Outcome::Unknown,
                error: (error.kind() != ErrorKind::Timeout).then(|| error.to_string()),
            });
        }

        let mut is_committing = false;
        let error = match timeout(DEADLINE, self.run_on_etcd(store, attempts, &mut is_committing)).await {
            Ok(Ok(())) => return Ok(()),
            Ok(Err(error)) => Some(error),
            Err(_) => None,
        };
        Err(Failure { may_have_committed: is_committing, error })
    }

    async fn run_on_kv(&self, client: &Client, attempts: &AtomicU64) -> kv_client::Result<()> {
        let new_value = |entry: Option<&Entry>, amount| add(entry.map(|entry| &entry.value), amount);
        if let ([(key, amount)], None) = (self.changes.as_slice(), &self.order) {
            let update = client.update(key, |entry| {
                attempts.fetch_add(1, Relaxed);
                new_value(entry, *amount)
            });
            return update.deadline(DEADLINE).await.map(drop);
        }

        let transaction = client.transaction(|txn| async move {
            attempts.fetch_add(1, Relaxed);
            let entries = try_join_all(self.changes.iter().map(|(key, _)| txn.get(key))).await?;
            for ((key, amount), entry) in self.changes.iter().zip(entries) {
                txn.put(key, new_value(entry.as_ref(), *amount));
            }
            if let Some(order) = &self.order {
                txn.put(order, ORDER);
            }
            Ok(())
        });
        transaction.deadline(DEADLINE).await
    }

    /// Retries until the transaction commits. `is_committing` is set while a commit is in flight, so that the caller
    /// can tell whether the outcome is unknown after an error or a timeout.
    async fn run_on_etcd(&self, store: &Store, attempts: &AtomicU64, is_committing: &mut bool) -> Result<(), String> {
        loop {
            attempts.fetch_add(1, Relaxed);
            let entries = try_join_all(self.changes.iter().map(|(key, _)| store.get(key))).await?;
            let mut writes = Vec::new();
            for ((key, amount), entry) in self.changes.iter().zip(entries) {
                let (revision, value) = entry.unzip();
                writes.push(Write { key, revision: Some(revision.unwrap_or(0)), value: add(value.as_ref(), *amount) });
            }
            writes.extend(self.order.as_deref().map(|key| Write { key, revision: None, value: ORDER }));

            *is_committing = true;
            if store.commit(writes).await?.is_some() {
                return Ok(());
            }
            *is_committing = false;
        }
    }
}

/// Adds `amount` to a stored integer. A missing or malformed value counts as zero, which the check of the workload's
/// invariant then detects.
fn add(value: Option<&Bytes>, amount: i64) -> Bytes {
    (value.and_then(|value| parse(value)).unwrap_or(0) + amount).to_string().into()
}

/// Parses a stored value as a decimal integer.
pub(super) fn parse(value: &[u8]) -> Option<i64> {
    std::str::from_utf8(value).ok()?.parse().ok()
}
