//! Runs one transaction on kv or etcd, retrying conflicts until the deadline.
//!
//! On kv, the client library retries. On etcd, each kind of call uses the fewest requests that etcd's API allows:
//!
//! - A read-modify-write call reads its keys, commits with a `Txn` that compares their mod revisions, and retries a
//!   conflict immediately, as etcd's STM package does. Both stores read the keys concurrently.
//! - etcd has no increment, but it counts the writes of each key as the key's *version*. A bounded sale therefore
//!   overwrites the stock key if its version is within the initial stock, which never conflicts.
//! - A guarded call compares the revision that the caller saw last, and only reads the key if that comparison fails.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use bytes::Bytes;
use futures_util::future::try_join_all;
use kv_client::{Client, Entry, ErrorKind, LockGuard, Outcome, Transaction};
use tokio::time::timeout;
use tonic::transport::Channel;

use crate::bounds::store::{Store, Write, etcd_txn, has_revision, has_version_below};

/// Deadline for one call, including all of its retries.
pub(crate) const DEADLINE: Duration = Duration::from_secs(5);
/// Initial value of the counter, the stock and each account. It is large enough that no run exhausts it.
pub(super) const INITIAL: i64 = 1_000_000_000;
/// The value of every order key.
const ORDER: Bytes = Bytes::from_static(b"1");

/// One transaction. All values are decimal integers, and each `order` is a new key that is written without a read.
pub(super) enum Call {
    /// Reads each key in `changes`, and adds the given amount to its value.
    Modify { changes: Vec<(String, i64)>, order: Option<String> },
    /// Takes one item from `stock`, unless none is left.
    BoundedSale { stock: String, order: String },
    /// Writes `order` on the condition that the caller still holds its lock, or else that `guard` is unchanged.
    Guarded { guard: String, order: String },
}

/// One task of a workload, with the state that it keeps between calls.
pub(super) struct Caller {
    store: Store,
    /// The kv lock that fences the guarded calls, if the workload has fences.
    lock: Option<Arc<LockGuard>>,
    /// The etcd revision at which this caller last saw its guard key, or 0 before the first read.
    guard_revision: u64,
    /// Whether an etcd commit is in flight, in which case an error or a timeout leaves the outcome unknown.
    is_committing: bool,
}

/// A call that did not report a commit.
pub(super) struct Failure {
    /// Whether the outcome is unknown.
    pub(super) may_have_committed: bool,
    /// The error message, or `None` for a timeout.
    pub(super) error: Option<String>,
}

impl Caller {
    pub(super) fn new(store: Store, lock: Option<Arc<LockGuard>>) -> Self {
        Self { store, lock, guard_revision: 0, is_committing: false }
    }

    /// Runs the transaction `call`, and increments `attempts` at the start of each attempt.
    pub(super) async fn run(&mut self, call: &Call, attempts: &AtomicU64) -> Result<(), Failure> {
        let channel = match &self.store {
            Store::Etcd(channel) => channel.clone(),
            Store::Kv(client) => {
                return self.run_on_kv(client, call, attempts).await.map_err(|error| Failure {
                    may_have_committed: error.outcome() == Outcome::Unknown,
                    error: (error.kind() != ErrorKind::Timeout).then(|| error.to_string()),
                });
            }
        };

        let retried = async {
            loop {
                attempts.fetch_add(1, Relaxed);
                self.is_committing = false;
                if self.attempt_on_etcd(&channel, call).await? {
                    return Ok(());
                }
            }
        };
        let error = match timeout(DEADLINE, retried).await {
            Ok(Ok(())) => return Ok(()),
            Ok(Err(error)) => Some(error),
            Err(_) => None,
        };
        Err(Failure { may_have_committed: self.is_committing, error })
    }

    async fn run_on_kv(&self, client: &Client, call: &Call, attempts: &AtomicU64) -> kv_client::Result<()> {
        let transaction = match (call, &self.lock) {
            (Call::Modify { changes, order }, _) => {
                return modify_on_kv(client, changes, order.as_deref(), attempts).await;
            }
            (Call::Guarded { guard, order }, None) => {
                let transaction = client.transaction(|txn| async move {
                    attempts.fetch_add(1, Relaxed);
                    txn.get(guard).await?;
                    txn.put(order, ORDER);
                    Ok(())
                });
                return transaction.deadline(DEADLINE).await;
            }
            (Call::Guarded { order, .. }, Some(lock)) => Transaction::new().fence(lock).put(order, ORDER),
            (Call::BoundedSale { stock, order }, _) => {
                Transaction::new().increment_within(stock, -1, 0..).put(order, ORDER)
            }
        };
        attempts.fetch_add(1, Relaxed);
        client.transact(transaction).deadline(DEADLINE).await.map(drop)
    }

    /// Makes one attempt to commit `call`. Returns `false` after a conflict.
    async fn attempt_on_etcd(&mut self, channel: &Channel, call: &Call) -> Result<bool, String> {
        match call {
            Call::Modify { changes, order } => {
                let entries = try_join_all(changes.iter().map(|(key, _)| self.store.get(key))).await?;
                let mut writes = Vec::new();
                for ((key, amount), entry) in changes.iter().zip(entries) {
                    let (revision, value) = entry.unzip();
                    let value = add(value.as_ref(), *amount);
                    writes.push(Write { key, revision: Some(revision.unwrap_or(0)), value });
                }
                writes.extend(order.as_deref().map(|key| Write { key, revision: None, value: ORDER }));

                self.is_committing = true;
                Ok(self.store.commit(writes).await?.is_some())
            }
            Call::BoundedSale { stock, order } => {
                // Creating the stock key gave it version 1, and each sale adds 1.
                let is_in_stock = has_version_below(stock, INITIAL + 1);
                let puts = vec![(stock.as_str(), INITIAL.to_string().into()), (order.as_str(), ORDER)];
                self.is_committing = true;
                etcd_txn(channel, vec![is_in_stock], puts).await?.ok_or("the stock is sold out")?;
                Ok(true)
            }
            Call::Guarded { guard, order } => {
                let is_unchanged = has_revision(guard, self.guard_revision);
                self.is_committing = true;
                if etcd_txn(channel, vec![is_unchanged], vec![(order.as_str(), ORDER)]).await?.is_some() {
                    return Ok(true);
                }
                self.is_committing = false;
                self.guard_revision = self.store.get(guard).await?.map_or(0, |(revision, _)| revision);
                Ok(false)
            }
        }
    }
}

/// Runs a [`Call::Modify`] on kv.
async fn modify_on_kv(
    client: &Client,
    changes: &[(String, i64)],
    order: Option<&str>,
    attempts: &AtomicU64,
) -> kv_client::Result<()> {
    let new_value = |entry: Option<&Entry>, amount| add(entry.map(|entry| &entry.value), amount);
    if let ([(key, amount)], None) = (changes, order) {
        let update = client.update(key, |entry| {
            attempts.fetch_add(1, Relaxed);
            new_value(entry, *amount)
        });
        return update.deadline(DEADLINE).await.map(drop);
    }

    let transaction = client.transaction(|txn| async move {
        attempts.fetch_add(1, Relaxed);
        let entries = try_join_all(changes.iter().map(|(key, _)| txn.get(key))).await?;
        for ((key, amount), entry) in changes.iter().zip(entries) {
            txn.put(key, new_value(entry.as_ref(), *amount));
        }
        if let Some(order) = order {
            txn.put(order, ORDER);
        }
        Ok(())
    });
    transaction.deadline(DEADLINE).await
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
