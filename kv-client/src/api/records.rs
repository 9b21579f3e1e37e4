//! Keeps plain writes from changing the records of a topic or blob, which would damage it without an error.
//!
//! The library writes those records with ordinary puts and transactions, so a node can't tell which writes of a batch
//! stream are legitimate. The backend therefore checks each write of an application, and a node's gateway runs the same
//! check for unary gRPC and HTTP.
//!
//! An application's own keys under `topics/` and `blobs/` can still be changed, and so can a blob manifest that can't be
//! decoded. A whole topic or bucket can be deleted by its prefix.

use bytes::Bytes;
use kv_core::{range::BLOBS, topic::TOPICS, users::Need};
use tokio::time::Instant;

use super::{client::Client, topics::record_key::TopicKey};
use crate::model::{
    blob::BlobKey,
    error::{Error, ErrorKind, Result, shown},
    keys::Keys,
    types::Consistency,
};

/// Returns whether an entry belongs to a topic or a blob bucket.
pub fn is_part(key: &[u8], value: &Bytes) -> bool {
    TopicKey::of(key, value).is_some() || BlobKey::of(key, value).is_some()
}

/// Returns whether any key with this prefix could belong to a topic or a blob bucket.
pub fn may_have_parts(prefix: &[u8]) -> bool {
    [TOPICS, BLOBS].map(str::as_bytes).iter().any(|parts| parts.starts_with(prefix) || prefix.starts_with(parts))
}

/// Returns whether `key` continues after `topics/NAME/` or `blobs/BUCKET/`.
fn is_inside(key: &[u8]) -> bool {
    may_have_parts(key) && key.splitn(3, |byte| *byte == b'/').nth(2).is_some_and(|rest| !rest.is_empty())
}

/// Returns the keys that an operation with this `need` writes, and that [`check_writes`] has to check.
pub fn keys_to_check(need: Need<'_>) -> Vec<Bytes> {
    match need {
        Need::Write(key) if is_inside(key) => vec![Bytes::copy_from_slice(key)],
        Need::Transact(transaction) => {
            // The first written key of a transaction with a topic command is the head that the command changes.
            let keys = transaction.written_keys().skip(transaction.topic.is_some().into());
            keys.map(|key| key.as_bytes()).filter(|key| is_inside(key)).cloned().collect()
        }
        _ => Vec::new(),
    }
}

/// Fails if any of `keys` holds a record of a topic or blob, or has a name that only such records have.
pub async fn check_writes(client: &Client, keys: &[Bytes], deadline: Instant) -> Result<()> {
    for key in keys {
        check_entry(key, &Bytes::new())?;

        // Only its value distinguishes a topic's settings or a blob's manifest from an application's key.
        if key.ends_with(b"/settings") || key.windows(3).any(|part| part == b"/o/") {
            let get = client.get(key).consistency(Consistency::Linearizable);
            if let Some(entry) = get.deadline(deadline.saturating_duration_since(Instant::now())).await? {
                check_entry(key, &entry.value)?;
            }
        }
    }
    Ok(())
}

/// Fails if `prefix` selects some records of a topic or bucket, rather than the whole topic or bucket.
pub(super) async fn check_prefix(client: &Client, prefix: &[u8]) -> Result<()> {
    if !client.backend.has_record_access && is_inside(prefix) {
        let mut entries = client.scan(Keys::prefix(prefix)).consistency(Consistency::Linearizable).stream();
        while let Some(entry) = entries.next().await.transpose()? {
            check_entry(&entry.key, &entry.value)?;
        }
    }
    Ok(())
}

fn check_entry(key: &[u8], value: &Bytes) -> Result<()> {
    if is_part(key, value) {
        let advice = "to delete one, use `kv topic delete` or `kv blob rm`, or the calls for topics and blobs";
        let message = format!("nothing was changed: {} is part of a topic or blob; {advice}", shown(key));
        return Err(Error::not_applied(ErrorKind::Invalid, message).with_key(key));
    }
    Ok(())
}
