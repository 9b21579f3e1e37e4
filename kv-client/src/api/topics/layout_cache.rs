//! A cache of topic layouts, for a node that creates a client per request and would otherwise read the layout on every
//! publish.
//!
//! The cache is not invalidated when a topic is deleted. Each publish carries the topic's id, so the partition rejects
//! a publish with a stale layout, and the publish then reads the current layout.

use std::{
    num::NonZeroUsize,
    sync::{Arc, Mutex},
};

use lru::LruCache;
use tokio::time::Instant;

use super::{
    Publish, Published,
    lifecycle::{Layout, SETTINGS, partitions_of},
    name_of,
};
use crate::model::{
    error::{Error, ErrorKind, Outcome, Result},
    poison::lock,
    types::Revision,
};

/// Maximum number of topics in the layout cache, which then uses about 1 MiB. A cache miss costs a publish one extra
/// read.
const TOPICS_MAX: NonZeroUsize = NonZeroUsize::new(4_096).expect("it is not zero");

/// An LRU cache of the layouts (id and partition count) of recently published topics.
#[derive(Debug)]
pub struct LayoutCache(Mutex<LruCache<String, CachedLayout>>);

/// A compact form of a topic's layout. It omits the partition keys, which can take up 20 KiB.
#[derive(Clone, Copy, Debug)]
struct CachedLayout {
    id: u64,
    partitions: u32,
    revision: Revision,
}

impl Default for LayoutCache {
    fn default() -> Self {
        Self(Mutex::new(LruCache::new(TOPICS_MAX)))
    }
}

impl LayoutCache {
    /// Executes a publish, using the cached id and partition count of its topic. The cache is only used if `may_read`
    /// confirms that the caller is allowed to read the topic's settings key.
    ///
    /// # Errors
    /// Returns the error of the publish.
    pub async fn publish(&self, publish: Publish, may_read: impl FnOnce(&[u8]) -> bool) -> Result<Published> {
        let topic = publish.topic.clone();
        if !may_read((topic.prefix() + SETTINGS).as_bytes()) {
            return publish.await;
        }

        let cached = lock(&self.0).get(topic.name()).copied();
        if let Some(CachedLayout { id, partitions, revision }) = cached {
            let partitions = partitions_of(&name_of(topic.name())?, partitions)?;
            *lock(&topic.0.layout) = Some(Arc::new(Layout { id, partitions, revision }));
        }

        let end = Instant::now() + topic.client().backend.deadline();
        let mut published = publish.clone().await;

        // A node only waits out an overload for operations after the first one of a request. So retry without the
        // cached layout, which makes the layout read the first operation.
        let is_overloaded =
            |error: &Error| (error.kind(), error.outcome()) == (ErrorKind::Overloaded, Outcome::NotApplied);
        if cached.is_some() && published.as_ref().is_err_and(is_overloaded) && Instant::now() < end {
            *lock(&topic.0.layout) = None;
            published = publish.deadline(end.saturating_duration_since(Instant::now())).await;
        }

        // Evict the layout after a failure, so that the next publish starts with the read. During an outage, that read
        // fails with a known outcome.
        let layout = lock(&topic.0.layout).clone().filter(|_| published.is_ok());
        if let Some(layout) = layout {
            let cached =
                CachedLayout { id: layout.id, partitions: layout.partitions.len() as u32, revision: layout.revision };
            lock(&self.0).put(topic.name().to_owned(), cached);
        } else {
            lock(&self.0).pop(topic.name());
        }
        published
    }
}
