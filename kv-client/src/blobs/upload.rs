//! The lifecycle of a single blob upload: registration, lease renewal, piece writes and commit.
//!
//! Invariant: only the commit changes the blob. So every earlier failure is `NotApplied`, even if a piece may have been
//! written.

use std::{
    fmt,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::SystemTime,
};

use bytes::Bytes;
use ring::{digest, rand};
use tokio::{task::JoinHandle, time::sleep};

use super::{
    Blob, Bucket, PIECE_BYTES, invalid, is_conflict,
    layout::{LEASE, Stage},
};
use crate::{
    api::operations::{Call, transaction::Transaction},
    model::{
        blob::UploadId,
        error::{Error, ErrorKind, Outcome, Result},
        types::{Durability, Revision},
    },
};

/// A future that writes one piece (stored chunk) of a blob, and resolves to the number of bytes written.
pub(super) type PieceWrite = Call<Result<u64>>;

/// A registered blob upload in progress. Dropping it stops the lease renewals, which leaves the upload to be
/// garbage-collected.
pub(super) struct Upload {
    bucket: Bucket,
    name: String,
    id: UploadId,
    registered: Revision,
    /// The task that renews the upload's lease. It exits if a garbage collector has claimed the upload.
    renewals: JoinHandle<()>,
    /// Buffered bytes that don't fill a whole piece yet.
    rest: Vec<u8>,
    digest: digest::Context,
    cut_bytes: u64,
    stored_bytes: Arc<AtomicU64>,
}

impl Upload {
    /// Starts a blob upload: records it in the cluster, and starts renewing the lease that protects it from garbage
    /// collection. Fails early if the name is invalid, or if the blob is not at the revision that `condition` requires.
    pub(super) async fn begin(bucket: &Bucket, name: &str, condition: Option<Revision>) -> Result<Self> {
        bucket.head_if(name, condition).await?;
        let random = rand::generate(&rand::SystemRandom::new())
            .map_err(|_| Error::not_applied(ErrorKind::Internal, "can't get random numbers from the system"))?;
        let id = UploadId(u128::from_le_bytes(random.expose()));
        let registration = bucket.register(Transaction::new(), id, Stage::Writing, name);
        let registered = bucket.commit(registration).await.map_err(not_applied)?;
        Ok(Self {
            bucket: bucket.clone(),
            name: name.to_owned(),
            id,
            registered,
            renewals: tokio::spawn(renew(bucket.clone(), id, registered)),
            rest: Vec::new(),
            digest: digest::Context::new(&digest::SHA256),
            cut_bytes: 0,
            stored_bytes: Arc::default(),
        })
    }

    /// Takes bytes from `chunk` until a piece is full, and returns the future that writes the piece. Returns `None` if
    /// `chunk` runs out first, and buffers its bytes for the next call.
    pub(super) fn cut(&mut self, chunk: &mut Bytes) -> Option<PieceWrite> {
        let taken = chunk.split_to(chunk.len().min(PIECE_BYTES - self.rest.len()));
        if taken.len() == PIECE_BYTES {
            return Some(self.write(taken));
        }
        self.rest.extend_from_slice(&taken);
        if self.rest.len() == PIECE_BYTES { self.cut_rest() } else { None }
    }

    /// Flushes the buffered bytes as one piece of the blob, and returns the future that writes the piece. Returns
    /// `None` if the buffer is empty.
    pub(super) fn cut_rest(&mut self) -> Option<PieceWrite> {
        let rest = std::mem::take(&mut self.rest);
        (!rest.is_empty()).then(|| self.write(rest.into()))
    }

    fn write(&mut self, piece: Bytes) -> PieceWrite {
        let key = self.bucket.piece_key(self.id, self.cut_bytes / PIECE_BYTES as u64);
        let size = piece.len() as u64;
        self.digest.update(&piece);
        self.cut_bytes += size;
        let put = self.bucket.client.put(key, piece).durability(Durability::Sync).deadline(self.bucket.deadline());
        let renewals = self.renewals.abort_handle();
        let stored_bytes = self.stored_bytes.clone();
        Box::pin(async move {
            if renewals.is_finished() {
                return Err(collected_error());
            }
            put.await.map_err(not_applied)?;
            stored_bytes.fetch_add(size, Ordering::Relaxed);
            Ok(size)
        })
    }

    /// Commits the upload as the blob's new contents, and then runs a small, bounded garbage collection on the bucket.
    pub(super) async fn commit(mut self, condition: Option<Revision>) -> Result<Blob> {
        let committed = self.write_manifest(condition).await;
        self.renewals.abort();
        match &committed {
            Ok(blob) => self.bucket.collect_some(blob).await,
            Err(error) => self.fail(error).await,
        }
        committed
    }

    async fn write_manifest(&mut self, condition: Option<Revision>) -> Result<Blob> {
        if let Some(last) = self.cut_rest() {
            last.await?;
        }
        if self.stored_bytes.load(Ordering::Relaxed) != self.cut_bytes {
            return Err(invalid("a part of the upload failed or was not awaited; upload the blob again".to_owned()));
        }

        let blob = Blob {
            name: self.name.clone(),
            size: self.cut_bytes,
            sha256: self.digest.clone().finish().as_ref().try_into().expect("a SHA-256 has 32 bytes"),
            modified: SystemTime::now(),
            revision: Revision(0),
            upload: self.id,
        };

        // One transaction writes the manifest and removes the registration, so a collector always finds one of them.
        let bucket = &self.bucket;
        let key = self.bucket.manifest_key(&self.name);
        let manifest = Bytes::from(blob.manifest());
        let change = bucket.unregister(Transaction::new().put(&key, manifest.clone()), self.id, self.registered);
        match bucket.replace(&self.name, condition, change).await {
            Ok(revision) => bucket.blob_of(key.as_bytes(), manifest, revision),
            Err(error) if error.key() == Some(bucket.registration_key(self.id).as_bytes()) => Err(collected_error()),
            Err(error) => Err(error),
        }
    }

    /// Cleans up a blob upload that failed with `error`. If the commit's outcome is unknown, the upload may have become
    /// the live blob, so this only stops renewing the lease and leaves the data in place.
    pub(super) async fn fail(self, error: &Error) {
        if error.outcome() != Outcome::NotApplied {
            return;
        }

        let ended = if error.kind() == ErrorKind::DiskFull { self.free_space().await } else { self.abort().await };
        if let Err(error) = ended {
            tracing::debug!(%error, "a failed upload stays registered until its lease expires");
        }
    }

    /// Aborts the blob upload by marking it as garbage. This recreates the upload's tracking record even if a garbage
    /// collector already removed it, because a writer that was suspended for a long time may have stored more data
    /// since then.
    pub(super) async fn abort(self) -> Result<()> {
        self.renewals.abort();
        let garbage = self.bucket.register(Transaction::new(), self.id, Stage::Garbage, &self.name);
        match self.bucket.client.transact(garbage).await {
            Err(error) if error.kind() == ErrorKind::DiskFull => self.free_space().await,
            registered => registered.map(drop),
        }
    }

    /// Deletes the data of this blob upload immediately, which works even if a disk is full. The record that tracks the
    /// upload is kept, so that a later garbage collection finds any data whose write was still in flight.
    async fn free_space(self) -> Result<()> {
        self.renewals.abort();
        self.bucket.delete_pieces(self.id).await
    }
}

impl Drop for Upload {
    fn drop(&mut self) {
        self.renewals.abort();
    }
}

impl fmt::Debug for Upload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Upload").field("name", &self.name).field("id", &self.id).finish_non_exhaustive()
    }
}

/// Periodically renews the lease that protects a blob upload from garbage collection. Stops when the record that tracks
/// the upload changes. A renewal also recreates an expired lease, so the upload survives an outage of any length,
/// unless a garbage collector gets to it first.
async fn renew(bucket: Bucket, id: UploadId, registered: Revision) {
    let renewal = Transaction::new()
        .put_with_ttl(bucket.timer_key(id), "", LEASE)
        .require(bucket.registration_key(id), registered);
    loop {
        sleep(LEASE / 4).await;
        match bucket.commit(renewal.clone()).await {
            Ok(_) => {}
            Err(error) if is_conflict(&error) => return,
            Err(error) => tracing::warn!(%error, "the lease of an upload could not be renewed"),
        }
    }
}

fn collected_error() -> Error {
    Error::not_applied(
        ErrorKind::Timeout,
        "the upload's lease expired, and its pieces are garbage; upload the blob again",
    )
}

fn not_applied(error: Error) -> Error {
    error.with_outcome(Outcome::NotApplied)
}
