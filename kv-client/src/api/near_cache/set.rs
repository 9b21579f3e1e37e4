//! The near-caches of a client, one for each prefix.
//!
//! Invariant: a key is only ever in the cache with the longest prefix that it has.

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

/// All near-caches of a client; none for most clients.
#[derive(Debug)]
pub(crate) struct NearCaches {
    /// Longer prefixes come first.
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

    /// The sums over all caches.
    pub(crate) fn statistics(&self) -> NearCacheStatistics {
        self.caches
            .iter()
            .map(|cache| cache.statistics())
            .fold(NearCacheStatistics::default(), NearCacheStatistics::plus)
    }

    /// Stops the tasks.
    pub(crate) fn close(&self) {
        self.caches.iter().for_each(|cache| cache.close());
    }

    /// Whether the operation gets or writes a key under one of the prefixes. Any other may bypass the caches.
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

    /// Runs an operation: from memory if it can, and otherwise at the cluster.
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

        // The call takes the operation, so the keys that it writes are noted first.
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
