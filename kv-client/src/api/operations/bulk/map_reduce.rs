//! Parallel map-reduce. One task per partition folds that partition's entries, and the caller's task combines the
//! results.
//!
//! Invariant: `map` is never called twice for the same key. If a partition's scan fails, it keeps its partial result
//! and resumes after its last key.

use std::{fmt, sync::Arc, time::Duration};

use bytes::Bytes;
use tokio::task::JoinSet;

use crate::{
    api::{
        backend::Backend,
        operations::{
            Call,
            scan::{Scan, partitions},
        },
    },
    model::{
        error::{Error, ErrorKind, Result},
        keys::Keys,
        partition::Partition,
        types::{Consistency, KeyEntry},
    },
};

/// Default number of partitions processed concurrently. The next partition starts whenever one finishes.
const PARALLELISM_DEFAULT: usize = 8;
/// Maximum number of consecutive attempts at a partition without receiving an entry, after which the call fails.
const ATTEMPTS_MAX: u32 = 3;
/// Delay before restarting the failed scan of a partition. By then, the scan has already retried internally until its
/// deadline.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// A parallel map-reduce over a key range, created by [`Client::map_reduce`](crate::Client::map_reduce).
#[must_use = "nothing is read until it is awaited"]
pub struct MapReduce<T> {
    backend: Backend,
    keys: Keys,
    map: Box<dyn Fn(KeyEntry) -> T + Send + Sync>,
    reduce: Box<dyn Fn(T, T) -> T + Send + Sync>,
    parallelism: usize,
    consistency: Consistency,
    deadline: Duration,
}

impl<T: Send + 'static> MapReduce<T> {
    pub(crate) fn new(
        backend: Backend,
        keys: Keys,
        map: Box<dyn Fn(KeyEntry) -> T + Send + Sync>,
        reduce: Box<dyn Fn(T, T) -> T + Send + Sync>,
    ) -> Self {
        let consistency = backend.consistency();
        let deadline = backend.deadline();
        Self { backend, keys, map, reduce, parallelism: PARALLELISM_DEFAULT, consistency, deadline }
    }

    /// Sets the number of partitions to process concurrently. The default is 8 and the minimum is 1. Each partition
    /// uses as much memory as a scan.
    pub fn parallelism(mut self, partitions: usize) -> Self {
        self.parallelism = partitions.max(1);
        self
    }

    /// Sets the read consistency, which determines how stale the entries may be.
    pub fn consistency(mut self, consistency: Consistency) -> Self {
        self.consistency = consistency;
        self
    }

    /// Sets the deadline for each attempt to read a page. The call as a whole has no deadline.
    pub fn deadline(mut self, deadline: Duration) -> Self {
        self.deadline = deadline;
        self
    }

    async fn run(self: Arc<Self>) -> Result<Option<T>> {
        let mut waiting = partitions(&self.backend, self.keys.clone(), Some(self.deadline)).await?.into_iter();
        let mut tasks = JoinSet::new();
        let mut result = None;
        loop {
            for partition in waiting.by_ref().take(self.parallelism - tasks.len()) {
                tasks.spawn(Arc::clone(&self).fold(partition));
            }
            let Some(ended) = tasks.join_next().await else { return Ok(result) };
            let part = ended.map_err(|error| match error.try_into_panic() {
                Ok(panic) => std::panic::resume_unwind(panic),
                Err(_) => Error::not_applied(ErrorKind::Unavailable, "the runtime is shutting down"),
            })??;
            result = result.into_iter().chain(part).reduce(&self.reduce);
        }
    }

    async fn fold(self: Arc<Self>, partition: Partition) -> Result<Option<T>> {
        let scan = Scan::of_partition(self.backend.clone(), &partition);
        let scan = scan.consistency(self.consistency).deadline(self.deadline);
        let mut entries = scan.clone().stream();
        let mut result = None;
        let mut last = Bytes::new();
        let mut attempt = 1;
        while let Some(entry) = entries.next().await {
            match entry {
                Ok(entry) => {
                    last = entry.key.clone();
                    attempt = 1;
                    result = result.into_iter().chain([(self.map)(entry)]).reduce(&self.reduce);
                    // Entries of a buffered page are always ready. Without yielding, a slow `map` would starve the
                    // client's connection tasks.
                    tokio::task::coop::consume_budget().await;
                }
                Err(error) if error.is_transient() && attempt < ATTEMPTS_MAX => {
                    tokio::time::sleep(RETRY_DELAY).await;
                    entries = scan.clone().after(&last).stream();
                    attempt += 1;
                }
                Err(error) => return Err(error),
            }
        }
        Ok(result)
    }
}

impl<T: Send + 'static> IntoFuture for MapReduce<T> {
    type Output = Result<Option<T>>;
    type IntoFuture = Call<Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(Arc::new(self).run())
    }
}

impl<T> fmt::Debug for MapReduce<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MapReduce").field("keys", &self.keys).finish_non_exhaustive()
    }
}
