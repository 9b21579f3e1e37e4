//! Writes a bucket's keys from an export or a backup, so that each blob appears either completely or not at all.
//!
//! Pieces are written as they arrive. Manifests are deferred until the end, and each is committed only if all of its
//! pieces exist.
//!
//! The cluster may have registered an upload as garbage since the export, and a collector may be deleting its pieces
//! right now. Such an upload is imported under a different id.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Mutex,
    time::Duration,
};

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, future::ready, stream};
use ring::digest::{SHA256, digest};
use tokio::sync::OnceCell;

use super::{Bucket, CONCURRENT_PIECES_MAX, PIECE_BYTES, is_conflict};
use crate::{
    api::operations::transaction::Transaction,
    model::{
        blob::{Blob, BlobKey, UploadId},
        error::Result,
        keys::Keys,
        poison::lock,
        types::{Consistency, Durability, Revision},
    },
};

/// Maximum number of blob manifests that an import commits concurrently.
const CONCURRENT_COMMITS_MAX: usize = 16;
/// The reason that is reported for skipping an incomplete blob.
pub(crate) const MISSING_PIECES: &str = "pieces of it are missing";
/// The reason that is reported for skipping a blob that another client wrote or deleted during the import.
const CHANGED: &str = "a client changed it in the meantime";

impl Blob {
    pub(crate) fn pieces(&self) -> u64 {
        self.size.div_ceil(PIECE_BYTES as u64)
    }
}

/// The result of committing one imported blob.
enum CommitOutcome {
    /// The blob's manifest counts as a written key.
    Written,
    /// The cluster already has a blob with this name, and the import is not allowed to overwrite it.
    KeptExisting,
    /// The blob with this name was skipped, for a reason that the user must be told.
    LeftOut(String, &'static str),
}

/// Imports the blobs of one bucket.
#[derive(Debug)]
pub(crate) struct BucketImport {
    bucket: Bucket,
    overwrites: bool,
    /// The ids of the blob uploads that were unfinished or awaiting garbage collection in the target cluster when the
    /// import started. Loaded on first use.
    registered: OnceCell<BTreeSet<UploadId>>,
    deferred: Mutex<DeferredKeys>,
}

#[derive(Debug, Default)]
struct DeferredKeys {
    manifests: BTreeMap<String, Blob>,
    /// The imported keys that track unfinished or obsolete blob uploads. Each such upload has a registration key, and
    /// may have a timer key with a TTL. Maps each key to its upload id, value and time to live.
    registrations_and_timers: BTreeMap<String, (UploadId, Bytes, Option<Duration>)>,
}

impl BucketImport {
    pub(crate) fn new(bucket: Bucket, overwrites: bool) -> Self {
        Self { bucket, overwrites, registered: OnceCell::new(), deferred: Mutex::default() }
    }

    /// Imports one key of a blob bucket. Blob data pieces are written immediately, while manifests and other metadata
    /// keys are deferred until [`Self::finish`]. Returns whether this call wrote the key.
    pub(crate) async fn put(&self, role: BlobKey, value: Bytes, ttl: Option<Duration>) -> Result<bool> {
        let (key, upload) = match role {
            BlobKey::Piece(upload, number) => {
                let key = self.bucket.piece_key(self.free_id(upload).await?, number);
                return self.write(key, value, ttl, self.overwrites).await;
            }
            BlobKey::Manifest(blob) => {
                let upload = self.free_id(blob.upload).await?;
                lock(&self.deferred).manifests.insert(blob.name.clone(), Blob { upload, ..blob });
                return Ok(false);
            }
            BlobKey::Registration(upload) => {
                let upload = self.free_id(upload).await?;
                (self.bucket.registration_key(upload), upload)
            }
            BlobKey::Timer(upload) => {
                let upload = self.free_id(upload).await?;
                (self.bucket.timer_key(upload), upload)
            }
        };
        lock(&self.deferred).registrations_and_timers.insert(key, (upload, value, ttl));
        Ok(false)
    }

    /// Finishes the bucket's import by writing the deferred metadata: first the blob manifests, then the records that
    /// track unfinished or garbage uploads. Returns the number of keys written, and the name of each skipped blob
    /// with the reason.
    pub(crate) async fn finish(&self) -> Result<(u64, Vec<(String, &'static str)>)> {
        let DeferredKeys { manifests, registrations_and_timers } = std::mem::take(&mut *lock(&self.deferred));
        let uploads: BTreeSet<_> = manifests.values().map(|blob| blob.upload).collect();
        let mut written = 0;
        let mut left_out = Vec::new();

        let commits = stream::iter(manifests.into_values()).map(|blob| self.commit(blob));
        let mut commits = commits.buffered(CONCURRENT_COMMITS_MAX);
        while let Some(outcome) = commits.try_next().await? {
            match outcome {
                CommitOutcome::Written => written += 1,
                CommitOutcome::KeptExisting => {}
                CommitOutcome::LeftOut(name, reason) => left_out.push((name, reason)),
            }
        }

        // Garbage in the source remains garbage. Key order ensures that timers are written before their registrations.
        for (key, (upload, value, ttl)) in registrations_and_timers {
            if !uploads.contains(&upload) {
                written += u64::from(self.write(key, value, ttl, false).await?);
            }
        }
        Ok((written, left_out))
    }

    /// Makes an imported blob visible by committing its manifest, provided that all of its data is present.
    async fn commit(&self, blob: Blob) -> Result<CommitOutcome> {
        let present = self.bucket.head(&blob.name).await?;
        let is_same = present.as_ref().is_some_and(|present| present.upload == blob.upload);
        if present.is_some() && !is_same && !self.overwrites {
            return Ok(CommitOutcome::KeptExisting);
        }
        if !self.has_all_pieces(&blob).await? {
            return Ok(CommitOutcome::LeftOut(blob.name, MISSING_PIECES));
        }
        // Replacing a blob with itself would register its pieces as garbage.
        if is_same {
            return Ok(if self.overwrites { CommitOutcome::Written } else { CommitOutcome::KeptExisting });
        }

        // A collector registers an upload before deleting any piece, so require that there is no registration.
        let change = Transaction::new()
            .put(self.bucket.manifest_key(&blob.name), blob.manifest())
            .require_absent(self.bucket.registration_key(blob.upload));
        let unchanged = present.map_or(Revision(0), |present| present.revision);
        match self.bucket.replace(&blob.name, Some(unchanged), change).await {
            Err(error) if is_conflict(&error) => Ok(CommitOutcome::LeftOut(blob.name, CHANGED)),
            replaced => replaced.map(|_| CommitOutcome::Written),
        }
    }

    async fn has_all_pieces(&self, blob: &Blob) -> Result<bool> {
        // Query the time to live, which shows whether the key exists without fetching its value.
        let check_piece = |number| {
            let piece = self.bucket.client.ttl(self.bucket.piece_key(blob.upload, number));
            piece.consistency(Consistency::Linearizable).deadline(self.bucket.deadline()).into_future()
        };
        let checks = stream::iter(0..blob.pieces()).map(check_piece).buffer_unordered(CONCURRENT_PIECES_MAX);
        checks.try_all(|piece| ready(piece.is_some())).await
    }

    /// Returns the id under which to import a blob upload, which is normally its original id. If the cluster already
    /// tracks an unfinished or obsolete upload with that id, a new id is derived by hashing it. A repeated import
    /// therefore picks the same id.
    async fn free_id(&self, mut upload: UploadId) -> Result<UploadId> {
        let registered = self.registered.get_or_try_init(|| self.registered_uploads()).await?;
        while registered.contains(&upload) {
            let hash = digest(&SHA256, &upload.0.to_le_bytes());
            upload = UploadId(u128::from_le_bytes(*hash.as_ref().first_chunk().expect("a SHA-256 has 32 bytes")));
        }
        Ok(upload)
    }

    async fn registered_uploads(&self) -> Result<BTreeSet<UploadId>> {
        let registrations = self.bucket.scan(Keys::prefix(self.bucket.registration_key(""))).keys_only().await?;
        Ok(registrations.iter().filter_map(|entry| self.bucket.upload_of(&entry.key).ok()).collect())
    }

    async fn write(&self, key: String, value: Bytes, ttl: Option<Duration>, overwrites: bool) -> Result<bool> {
        let put = self.bucket.client.put(key, value).durability(Durability::Sync).deadline(self.bucket.deadline());
        let put = if let Some(ttl) = ttl { put.ttl(ttl) } else { put };
        match if overwrites { put.await } else { put.if_absent().await } {
            Err(error) if is_conflict(&error) => Ok(false),
            written => written.map(|_| true),
        }
    }
}
