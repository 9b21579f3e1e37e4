//! The layouts of topics, for a node that makes a client for each request and would read the layout each time.
//!
//! Nothing tells the cache of a deletion. A publish names the topic's id, so the partition refuses one with an old layout,
//! and the publish then reads the new one.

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

/// Most topics of a cache, which then takes about 1 MiB. A publish to another topic costs one more read.
const TOPICS_MAX: NonZeroUsize = NonZeroUsize::new(4_096).expect("it is not zero");

/// The layouts of the topics that were published to last.
#[derive(Debug)]
pub struct LayoutCache(Mutex<LruCache<String, CachedLayout>>);

/// A layout without the keys of its partitions, which can take 20 KiB.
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
    /// Runs a publish. It uses the cache only if its caller `may_read` the key that has the layout.
    ///
    /// # Errors
    /// Those of the publish.
    pub async fn publish(&self, publish: Publish, may_read: impl FnOnce(&[u8]) -> bool) -> Result<Published> {
        let topic = publish.topic.clone();
        if !may_read((topic.prefix() + SETTINGS).as_bytes()) {
            return publish.await;
        }

        let kept = lock(&self.0).get(topic.name()).copied();
        if let Some(CachedLayout { id, partitions, revision }) = kept {
            let partitions = partitions_of(&name_of(topic.name())?, partitions)?;
            *lock(&topic.0.layout) = Some(Arc::new(Layout { id, partitions, revision }));
        }

        let end = Instant::now() + topic.client().backend.deadline();
        let mut published = publish.clone().await;

        // A node waits out an overload only after a request's first operation, so this attempt begins with the read.
        let is_put_off =
            |error: &Error| (error.kind(), error.outcome()) == (ErrorKind::Overloaded, Outcome::NotApplied);
        if kept.is_some() && published.as_ref().is_err_and(is_put_off) && Instant::now() < end {
            *lock(&topic.0.layout) = None;
            published = publish.deadline(end.saturating_duration_since(Instant::now())).await;
        }

        // After a failure the next publish begins with the read. In an outage, that fails with a known outcome.
        let layout = lock(&topic.0.layout).clone().filter(|_| published.is_ok());
        if let Some(layout) = layout {
            let kept =
                CachedLayout { id: layout.id, partitions: layout.partitions.len() as u32, revision: layout.revision };
            lock(&self.0).put(topic.name().to_owned(), kept);
        } else {
            lock(&self.0).pop(topic.name());
        }
        published
    }
}
