//! Deletes all keys with a given prefix, by scanning each shard for them and deleting them in batches.

use std::time::Duration;

use bytes::Bytes;
use futures_util::{
    FutureExt, StreamExt, TryFutureExt, TryStreamExt,
    future::{BoxFuture, join_all},
    stream::{self, FuturesUnordered},
};
use kv_core::command::transaction::TRANSACTION_KEYS_MAX;
use tokio::time::Instant;

use super::OnProgress;
use crate::{
    api::{
        backend::Backend,
        client::Client,
        operations::{scan, transaction::Transaction, write::Delete},
        records,
    },
    model::{
        error::{Error, ErrorKind, Outcome, Result},
        keys::Keys,
        types::{Consistency, Durability, KeyEntry, Revision},
    },
};

/// Maximum number of shards that are scanned concurrently. Their pages count against a user's rate limit, and so delay
/// the deletes.
const CONCURRENT_SCANS_MAX: usize = 4;
/// Number of in-flight batches of deletes at the start, and after a slow batch.
const CONCURRENT_BATCHES_MIN: usize = 2;
/// Maximum number of in-flight batches of deletes.
const CONCURRENT_BATCHES_MAX: usize = 16;
/// Each batch that takes less than this time allows one more in flight. Batches of large values are slower, because a
/// delete reads the old value, and too many of them would miss their deadline.
const FAST_BATCH: Duration = Duration::from_millis(100);

/// An operation that deletes all keys with a given prefix, created by
/// [`Client::delete_prefix`](crate::Client::delete_prefix).
///
/// It deletes the keys in batches of up to 128, and runs up to 16 batches concurrently.
#[derive(Debug)]
#[must_use = "nothing is deleted until it is awaited"]
pub struct DeletePrefix<'a> {
    backend: Backend,
    prefix: Bytes,
    allows_all_keys: bool,
    on_progress: OnProgress<'a>,
}

impl<'a> DeletePrefix<'a> {
    pub(crate) fn new(backend: Backend, prefix: &[u8]) -> Self {
        let prefix = Bytes::copy_from_slice(prefix);
        Self { backend, prefix, allows_all_keys: false, on_progress: OnProgress::default() }
    }

    /// Allows an empty prefix, which deletes every key in the cluster, or all keys of a
    /// [prefixed](crate::Client::prefixed) client.
    pub fn allow_all_keys(mut self) -> Self {
        self.allows_all_keys = true;
        self
    }

    /// Sets a callback that is called after each deleted key with the number of keys deleted so far.
    pub fn on_progress(mut self, report: impl FnMut(u64) + Send + 'a) -> Self {
        self.on_progress = OnProgress(Box::new(report));
        self
    }

    async fn run(mut self) -> Result<u64> {
        if self.prefix.is_empty() && !self.allows_all_keys {
            let refusal = "the prefix is empty; to delete every key, add .allow_all_keys()";
            return Err(Error::not_applied(ErrorKind::Invalid, refusal));
        }

        let (backend, client_prefix) = self.backend.unprefixed()?;
        let prefix = client_prefix.add(&self.prefix);
        let keys = Keys::prefix(&prefix).from(client_prefix.first_key());

        let client = Client { backend };
        records::check_prefix(&client, &prefix).await.map_err(|error| client_prefix.strip_error(error))?;
        let backend = &client.with_record_access().backend;

        // An in-memory store gets single deletes, so that an injected failure of deletes also applies to this call.
        let uses_transactions = backend.found().is_some();

        // Scanning by partition puts the keys of a batch in one shard, so its transaction needs no locks. Override the
        // client's default consistency, because a stale scan could miss keys written before this call.
        let scans = scan::partitions(backend, keys, None).await?.into_iter().map(|partition| {
            let scan = scan::Scan::of_partition(backend.clone(), &partition).consistency(Consistency::Linearizable);
            scan.keys_only().stream().try_chunks(TRANSACTION_KEYS_MAX).map_err(|failed| failed.1)
        });
        let mut batches = stream::iter(scans).flatten_unordered(CONCURRENT_SCANS_MAX);
        let mut deletes = FuturesUnordered::new();
        let mut batches_max = CONCURRENT_BATCHES_MIN;
        let mut deleted = 0;
        let mut failure = None;
        let mut is_unknown = false;

        // After a failure, still wait for the in-flight deletes, because they determine the outcome.
        loop {
            let results = tokio::select! {
                Some(batch) = batches.next(), if failure.is_none() && deletes.len() < batches_max => {
                    match batch {
                        Ok(entries) => {
                            let began = Instant::now();
                            let batch = delete_batch(backend, entries, uses_transactions);
                            deletes.push(batch.map(move |results| (began, results)));
                            continue;
                        }
                        Err(error) => vec![Err(error)],
                    }
                }
                Some((began, results)) = deletes.next() => {
                    let wanted = if began.elapsed() < FAST_BATCH { batches_max + 1 } else { CONCURRENT_BATCHES_MIN };
                    batches_max = wanted.min(CONCURRENT_BATCHES_MAX);
                    results
                }
                else => break,
            };
            for result in results {
                match result {
                    // The key was already removed after the scan listed it.
                    Ok(false) => {}
                    Ok(true) => {
                        deleted += 1;
                        (self.on_progress.0)(deleted);
                    }
                    Err(error) => {
                        is_unknown |= error.outcome() == Outcome::Unknown;
                        failure.get_or_insert(error);
                    }
                }
            }
        }

        // The call may only report `NotApplied` if it is certain that no key was deleted.
        match failure {
            None => Ok(deleted),
            Some(error) if is_unknown || deleted > 0 => Err(error.with_outcome(Outcome::Unknown)),
            Some(error) => Err(error),
        }
    }
}

/// Deletes the keys of `entries`, and returns whether each key still existed. A transaction that fails yields one error for
/// all of its keys.
async fn delete_batch(backend: &Backend, entries: Vec<KeyEntry>, uses_transaction: bool) -> Vec<Result<bool>> {
    if uses_transaction && entries.len() > 1 {
        let transaction = entries.iter().fold(Transaction::new(), |transaction, entry| transaction.delete(&entry.key));
        match transaction.send(backend, backend.call_deadline(None)).await {
            Ok(Some(done)) => return done.revisions.iter().map(|revision| Ok(*revision != Revision(0))).collect(),
            Err(error) => return vec![Err(error)],
            // A locked key aborted the transaction. A retry could meet other locks, whereas single deletes wait for them.
            Ok(None) => {}
        }
    }

    let deletes = entries.iter().map(|entry| Delete::new(backend.clone(), &entry.key).durability(Durability::Sync));
    join_all(deletes.map(|delete| delete.into_future().map_ok(|receipt| receipt.revision != Some(Revision(0))))).await
}

impl<'a> IntoFuture for DeletePrefix<'a> {
    type Output = Result<u64>;
    type IntoFuture = BoxFuture<'a, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.run())
    }
}
