//! Writes previously exported or backed-up entries into a live cluster, for `kv import` and for restores.
//!
//! Most keys are independent and are written with a plain put. The keys of a topic or a blob are only meaningful
//! together, so an [`Import`] either makes the topic or blob visible as a whole, or skips it and reports that. A
//! `Catalog` determines in advance which ones would be skipped.

mod catalog;

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use kv_common::text::shown;
use kv_core::topic::Name;

pub(crate) use self::catalog::{Catalog, Chosen};
pub use crate::api::records::{is_part, may_have_parts};
pub(crate) use crate::api::topics::import::with_new_topic_id;
use crate::{
    api::{
        client::Client,
        topics::{
            import::{TopicImport, TopicImportOutcome},
            record_key::TopicKey,
        },
    },
    blobs::import::BucketImport,
    model::{
        blob::BlobKey,
        error::{self, Error, ErrorKind, Result},
        poison::lock,
        types::Durability,
    },
};

/// The key prefix under which WebSocket tickets are stored.
pub(crate) const TICKETS: &[u8] = b"tickets/";

/// Returns whether `key` stores a WebSocket ticket. Tickets are named by a SHA-256 hash, which distinguishes them from
/// an application's own keys under `tickets/`.
pub fn is_ticket(key: &[u8]) -> bool {
    key.strip_prefix(TICKETS).is_some_and(|name| name.len() == 64 && name.iter().all(u8::is_ascii_hexdigit))
}

/// The message for the topics and blobs of an import or restore that adds a prefix.
pub(crate) const PARTS_NOT_PREFIXED: &str = "topics and blobs are left out, since they only work under their own \
    keys; to copy them, select only topics/ or blobs/, and leave out --add-prefix";

/// Validates a prefix to put before every key. It must not change a key's hash tag, or turn a key into a record of a
/// topic, blob or ticket.
pub fn parse_added_prefix(text: &str) -> std::result::Result<String, &'static str> {
    let bytes = text.as_bytes();
    let is_reserved = may_have_parts(bytes) || bytes.starts_with(TICKETS) || TICKETS.starts_with(bytes);
    match text {
        "" => Err("it is empty; to keep the keys' names, leave the option out"),
        _ if text.contains('{') => Err("a { would change the keys' hash tags; choose a prefix without one"),
        _ if is_reserved => Err("it overlaps topics/, blobs/ or tickets/, which kv reserves; choose another prefix"),
        _ => Ok(text.to_owned()),
    }
}

/// Returns `key` with `prefix` before it. Fails with `Invalid` if the result is too long for a key.
pub fn add_prefix(prefix: &str, key: &[u8]) -> Result<Bytes> {
    if prefix.len() + key.len() > kv_core::types::KEY_BYTES_MAX {
        let message = format!("with the prefix, the key {} is too long; choose a shorter prefix", error::shown(key));
        return Err(Error::not_applied(ErrorKind::Invalid, message));
    }
    Ok([prefix.as_bytes(), key].concat().into())
}

/// An import in progress. Until it finishes, it holds a few hundred bytes of memory per blob and per topic partition,
/// and a few dozen bytes per delayed message.
#[derive(Debug)]
pub struct Import {
    client: Client,
    options: ImportOptions,
    topics: Mutex<BTreeMap<Name, Arc<TopicImport>>>,
    buckets: Mutex<BTreeMap<String, Arc<BucketImport>>>,
    written: AtomicU64,
    has_skipped_parts: AtomicBool,
}

/// Options that control how an import writes its entries.
#[derive(Clone, Debug, Default)]
pub struct ImportOptions {
    /// Whether to skip keys and blobs that already exist in the cluster, instead of overwriting them. Existing topics
    /// are never overwritten, regardless of this setting.
    pub only_missing: bool,
    /// Whether the imported data is known to contain only complete topic partitions, never just some of a partition's
    /// keys. This is true of backups.
    pub has_whole_partitions: bool,
    /// Timeout for each put, or `None` to use the client's deadline.
    pub deadline: Option<Duration>,
    /// A [valid prefix](parse_added_prefix) to put before every key. Topics and blobs are then skipped.
    pub added_prefix: Option<String>,
}

/// The result of an import.
#[derive(Clone, Debug, Default)]
pub struct Imported {
    /// The number of keys that were written.
    pub written: u64,
    /// One human-readable explanation for each topic or blob that was skipped.
    pub left_out: Vec<String>,
}

impl Import {
    /// Starts an import that writes through `client`.
    pub fn new(client: &Client, options: ImportOptions) -> Self {
        let (topics, buckets, written, has_skipped_parts) = Default::default();
        Self { client: client.clone(), options, topics, buckets, written, has_skipped_parts }
    }

    /// Imports one entry using a synchronous write. An entry that [belongs to a topic or blob](is_part) only takes
    /// effect after [`Self::finish`]. This method can be called concurrently.
    pub async fn put(&self, key: Bytes, value: Bytes, ttl: Option<Duration>) -> Result<()> {
        // Topic and blob keys are rare and their futures are large, so those futures are boxed.
        let has_written = if let Some(prefix) = &self.options.added_prefix {
            let is_part = is_part(&key, &value);
            self.has_skipped_parts.fetch_or(is_part, Ordering::Relaxed);
            !is_part && self.put_plain(&add_prefix(prefix, &key)?, value, ttl).await?
        } else if let Some((name, role)) = TopicKey::of(&key, &value) {
            let topic = self.topic(name);
            Box::pin(topic.put(role, &key, value, ttl)).await.map(|()| false)?
        } else if let Some((name, role)) = BlobKey::of(&key, &value) {
            let bucket = self.bucket(name);
            Box::pin(bucket.put(role, value, ttl)).await?
        } else {
            self.put_plain(&key, value, ttl).await?
        };
        self.written.fetch_add(has_written.into(), Ordering::Relaxed);
        Ok(())
    }

    async fn put_plain(&self, key: &[u8], value: Bytes, ttl: Option<Duration>) -> Result<bool> {
        let mut put = self.client.put(key, value).durability(Durability::Sync);
        if let Some(ttl) = ttl {
            put = put.ttl(ttl);
        }
        if let Some(deadline) = self.options.deadline {
            put = put.deadline(deadline);
        }
        if self.options.only_missing {
            put = put.if_absent();
        }
        match put.await {
            Err(error) if error.kind() == ErrorKind::Conflict => Ok(false),
            written => written.map(|_| true),
        }
    }

    /// Makes all completely imported topics and blobs visible, and reports those that were skipped. All puts must have
    /// finished first.
    pub async fn finish(&self) -> Result<Imported> {
        let mut imported = Imported { written: self.written.load(Ordering::Relaxed), left_out: Vec::new() };
        imported.left_out.extend(self.has_skipped_parts.load(Ordering::Relaxed).then(|| PARTS_NOT_PREFIXED.to_owned()));

        let topics = std::mem::take(&mut *lock(&self.topics));
        for (name, topic) in topics {
            match topic.finish().await? {
                TopicImportOutcome::Written(keys) => imported.written += keys,
                TopicImportOutcome::Same => {}
                TopicImportOutcome::Exists => imported.left_out.push(topic_exists(&name)),
                TopicImportOutcome::Incomplete(missing) => imported.left_out.push(topic_incomplete(&name, &missing)),
            }
        }

        let buckets = std::mem::take(&mut *lock(&self.buckets));
        for (bucket, blobs) in buckets {
            let (written, left_out) = blobs.finish().await?;
            imported.written += written;
            imported.left_out.extend(left_out.iter().map(|(name, reason)| blob_left_out(&bucket, name, reason)));
        }
        Ok(imported)
    }

    fn topic(&self, name: Name) -> Arc<TopicImport> {
        let begin = |name: &Name| TopicImport::new(&self.client, name.clone(), !self.options.has_whole_partitions);
        Arc::clone(lock(&self.topics).entry(name).or_insert_with_key(|name| Arc::new(begin(name))))
    }

    fn bucket(&self, name: &str) -> Arc<BucketImport> {
        let begin = || Arc::new(BucketImport::new(self.client.blobs(name), !self.options.only_missing));
        Arc::clone(lock(&self.buckets).entry(name.to_owned()).or_insert_with(begin))
    }
}

fn topic_exists(name: &Name) -> String {
    format!("the topic {name} is left out, since the cluster has it; to replace it, run `kv topic delete {name}` first")
}

fn topic_incomplete(name: &Name, missing: &str) -> String {
    format!("the topic {name} is left out, since it comes without {missing}")
}

fn blob_left_out(bucket: &str, name: &str, why: &str) -> String {
    format!("the blob {bucket}/{} is left out, since {why}", shown(name.as_bytes()))
}
