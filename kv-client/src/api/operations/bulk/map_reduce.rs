//! Map and reduce: a task for each partition folds its entries, and the caller's task folds the results.
//!
//! Invariant: `map` sees no key twice. A partition that fails keeps its result, and goes on behind its last key.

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

/// Partitions that run at once by default. The next one begins when one has ended.
const PARALLELISM_DEFAULT: usize = 8;
/// The call fails when a partition has failed so often without an entry in between.
const ATTEMPTS_MAX: u32 = 3;
/// The pause before another attempt. The failed one has retried until its deadline already.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// A parallel fold of a range; made by [`Client::map_reduce`](crate::Client::map_reduce).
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

    /// Sets how many partitions run at once: 8 by default, and at least 1. Each takes the memory of a scan.
    pub fn parallelism(mut self, partitions: usize) -> Self {
        self.parallelism = partitions.max(1);
        self
    }

    /// Sets how fresh the entries must be.
    pub fn consistency(mut self, consistency: Consistency) -> Self {
        self.consistency = consistency;
        self
    }

    /// Sets the deadline of each attempt at a page. The call as a whole has none.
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
                Err(_) => Error::not_applied(ErrorKind::Unavailable, "the runtime shuts down"),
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
                    // A page is in memory. Without this, a slow `map` would keep the client's connections from running.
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
