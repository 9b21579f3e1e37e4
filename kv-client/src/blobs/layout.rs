//! The key layout and storage format of a blob bucket, and helpers that read and write those keys.
//!
//! | key, after `blobs/BUCKET/` | value |
//! |---|---|
//! | `o/NAME`, a manifest | version, upload id, size, Unix time in milliseconds, SHA-256 |
//! | `c/UPLOAD/N`, a piece | the piece's bytes |
//! | `u/UPLOAD`, a registration | version, [`Stage`], the blob's name |
//! | `t/UPLOAD`, the registration's timer | empty |
//!
//! A timer is a key with a time to live, and collectors don't touch an upload while its timer exists. The timer serves
//! first as the writer's lease, and later as the grace period for garbage. So deletion never depends on a client's
//! clock.

use std::{fmt, time::Duration};

use bytes::Bytes;
use kv_core::range::BLOBS;

use super::Bucket;
use crate::{
    api::operations::{get::Get, scan::Scan, transaction::Transaction},
    model::{
        blob::{Blob, UploadId, VERSION, decode_manifest, is_blob_name},
        error::{Error, Result},
        keys::Keys,
        types::{Consistency, KeyEntry, Revision},
        value::invalid_value,
    },
};

/// Duration of an upload's lease. The upload is considered abandoned if its writer does not renew the lease within this
/// time.
pub(super) const LEASE: Duration = Duration::from_mins(1);
/// The state of a blob upload that is either still being written or awaiting garbage collection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stage {
    /// The upload is in progress, and its writer may still commit it.
    Writing = 0,
    /// The upload was replaced, deleted or abandoned, and can no longer be committed.
    Garbage = 1,
    /// The upload's data is stored, but no blob or earlier tracking record referenced it when a deep garbage collection
    /// found it. The name of its blob is therefore unknown.
    Orphan = 2,
}

/// The record that tracks a blob upload while it is being written or awaiting garbage collection. Committing the upload
/// removes the record.
pub(super) struct Registration {
    pub(super) upload: UploadId,
    pub(super) stage: Stage,
    pub(super) name: String,
    pub(super) revision: Revision,
}

impl Bucket {
    pub(super) fn manifest_key(&self, name: &str) -> String {
        format!("{BLOBS}{}/o/{name}", self.name)
    }

    pub(super) fn pieces_prefix(&self) -> String {
        format!("{BLOBS}{}/c/", self.name)
    }

    pub(super) fn piece_key(&self, upload: UploadId, number: impl fmt::Display) -> String {
        format!("{}{upload}/{number}", self.pieces_prefix())
    }

    pub(super) fn registration_key(&self, upload: impl fmt::Display) -> String {
        format!("{BLOBS}{}/u/{upload}", self.name)
    }

    pub(super) fn timer_key(&self, upload: UploadId) -> String {
        format!("{BLOBS}{}/t/{upload}", self.name)
    }

    pub(super) fn blob_of(&self, key: &[u8], manifest: Bytes, revision: Revision) -> Result<Blob> {
        let name = str::from_utf8(key).ok().and_then(|key| key.strip_prefix(&self.manifest_key("")));
        name.and_then(|name| decode_manifest(name, manifest, revision)).ok_or_else(|| unrecognized_record_error(key))
    }

    pub(super) fn registration_of(&self, entry: &KeyEntry) -> Result<Registration> {
        let upload = self.upload_of(&entry.key)?;
        let decode = || {
            let [VERSION, stage, name @ ..] = &entry.value[..] else { return None };
            let stage =
                [Stage::Writing, Stage::Garbage, Stage::Orphan].into_iter().find(|known| *known as u8 == *stage)?;
            let name = str::from_utf8(name).ok().filter(|name| stage == Stage::Orphan || is_blob_name(name))?;
            Some(Registration { upload, stage, name: name.to_owned(), revision: entry.revision })
        };
        decode()
            .filter(|_| entry.key == self.registration_key(upload))
            .ok_or_else(|| unrecognized_record_error(&entry.key))
    }

    /// Extracts the upload id from the key of a piece or a registration.
    pub(super) fn upload_of(&self, key: &[u8]) -> Result<UploadId> {
        let decode = || UploadId::parse(str::from_utf8(key).ok()?.split('/').nth(3)?);
        decode().ok_or_else(|| unrecognized_record_error(key))
    }

    /// Adds two writes to the transaction `to`. The first records that a blob upload is in `stage`. The second sets a
    /// timer, a key with a TTL that protects the upload from garbage collection. The TTL is the writer's lease for an
    /// upload in progress, and the grace period otherwise. A grace period of zero deletes the timer instead.
    pub(super) fn register(&self, to: Transaction, upload: UploadId, stage: Stage, name: &str) -> Transaction {
        let registered = to.put(self.registration_key(upload), [&[VERSION, stage as u8], name.as_bytes()].concat());
        match if stage == Stage::Writing { LEASE } else { self.grace } {
            Duration::ZERO => registered.delete(self.timer_key(upload)),
            ttl => registered.put_with_ttl(self.timer_key(upload), "", ttl),
        }
    }

    /// Extends the transaction `to` so that it deletes a blob upload's registration and timer keys. The transaction
    /// then requires the registration to still be at `revision`.
    pub(super) fn unregister(&self, to: Transaction, upload: UploadId, revision: Revision) -> Transaction {
        let key = self.registration_key(upload);
        to.require(&key, revision).delete(&key).delete(self.timer_key(upload))
    }

    pub(super) fn read(&self, key: &str) -> Get {
        self.client.get(key).consistency(Consistency::Linearizable).deadline(self.deadline())
    }

    pub(super) fn scan(&self, keys: Keys) -> Scan {
        self.client.scan(keys).consistency(Consistency::Linearizable).deadline(self.deadline())
    }

    /// Commits a transaction, and returns the revision of its first write.
    pub(super) async fn commit(&self, transaction: Transaction) -> Result<Revision> {
        let committed = self.client.transact(transaction).deadline(self.deadline()).await?;
        Ok(committed.revisions.first().copied().unwrap_or_default())
    }
}

fn unrecognized_record_error(key: &[u8]) -> Error {
    invalid_value(Some(key), "is not a blob record that this version knows; upgrade the client, or delete the key")
}
