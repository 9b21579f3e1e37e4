//! The set of a client's near-caches, one per prefix.
//!
//! Invariant: a key is only ever stored in the cache with the longest matching prefix.

use std::{cmp::Reverse, sync::Arc};

use kv_core::types::Key;
use tokio::time::Instant;

use super::{NearCache, NearCacheStatistics, Settings};
use crate::{
    model::{
        error::Result,
        operation::{Answer, Operation},
    },
    net::{claim::Claim, cluster::Cluster},
};

/// All of a client's near-caches. Most clients have none.
#[derive(Debug)]
pub(crate) struct NearCaches {
    /// The caches, sorted by prefix length with the longest first.
    caches: Vec<Arc<NearCache>>,
}

impl NearCaches {
    pub(crate) fn new(settings: &[Settings], cluster: &Arc<Cluster>) -> Self {
        let mut settings: Vec<_> = settings.iter().collect();
        settings.sort_by_key(|settings| Reverse(settings.prefix.len()));
        Self {
            caches: settings.into_iter().map(|settings| Arc::new(NearCache::new(settings, cluster.clone()))).collect(),
        }
    }

    /// Returns the statistics summed over all caches.
    pub(crate) fn statistics(&self) -> NearCacheStatistics {
        self.caches
            .iter()
            .map(|cache| cache.statistics())
            .fold(NearCacheStatistics::default(), NearCacheStatistics::plus)
    }

    /// Stops the polling tasks of all caches.
    pub(crate) fn close(&self) {
        self.caches.iter().for_each(|cache| cache.close());
    }

    /// Returns whether the operation gets or writes a key under a cached prefix. All other operations can bypass the
    /// caches.
    pub(crate) fn applies_to(&self, operation: &Operation) -> bool {
        match operation {
            Operation::Get { key, .. } => self.covers(key),
            Operation::Write(write) => self.covers(&write.key),
            Operation::Transact(transaction) => transaction.written_keys().any(|key| self.covers(key)),
            Operation::Page { .. } | Operation::WaitDurable(_) | Operation::AwaitMessages(_) => false,
        }
    }

    fn covers(&self, key: &Key) -> bool {
        self.caches.iter().any(|cache| cache.range.contains(key.as_bytes()))
    }

    /// Executes an operation, serving it from a cache if possible and otherwise sending it to the cluster. Writes
    /// invalidate the cached entries of their keys.
    pub(crate) async fn run(
        &self,
        cluster: &Arc<Cluster>,
        operation: Operation,
        claims: &[Arc<Claim>],
        deadline: Instant,
    ) -> Result<Answer> {
        if let Operation::Get { key, .. } = &operation
            && let Some(cache) = self.caches.iter().find(|cache| cache.range.contains(key.as_bytes()))
        {
            return cache.get(operation, claims, deadline).await;
        }

        // Running the operation consumes it, so collect the keys that it writes first.
        let is_cached = |key: &&Key| self.covers(key);
        let (one, several) = match &operation {
            Operation::Write(write) => (Some(&write.key).filter(is_cached).cloned(), Vec::new()),
            Operation::Transact(transaction) => (None, transaction.written_keys().filter(is_cached).cloned().collect()),
            _ => (None, Vec::new()),
        };

        let answer = cluster.run(operation, claims, deadline).await;
        for key in one.iter().chain(&several) {
            self.caches.iter().for_each(|cache| cache.invalidate_after_write(key));
        }
        answer
    }
}
