//! One upload: its registration, its lease, its pieces and its commit.
//!
//! Invariant: only the commit changes the blob. So every earlier failure is `NotApplied`, even if a piece may have been written.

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
    layout::{LEASE, Stage, UploadId},
};
use crate::{
    api::operations::{Call, transaction::Transaction},
    model::{
        error::{Error, ErrorKind, Outcome, Result},
        types::{Durability, Revision},
    },
};

/// The write of a piece, which returns its size.
pub(super) type PieceWrite = Call<Result<u64>>;

/// A registered upload. Dropping it ends the renewals, which leaves it to a collector.
pub(super) struct Upload {
    bucket: Bucket,
    name: String,
    id: UploadId,
    registered: Revision,
    /// The task ends when a collector has taken the upload.
    renewals: JoinHandle<()>,
    /// The beginning of the next piece.
    rest: Vec<u8>,
    digest: digest::Context,
    cut_bytes: u64,
    stored_bytes: Arc<AtomicU64>,
}

impl Upload {
    /// Registers an upload, unless its name or its condition already rules the commit out.
    pub(super) async fn begin(bucket: &Bucket, name: &str, condition: Option<Revision>) -> Result<Self> {
        bucket.head_if(name, condition).await?;
        let random = rand::generate(&rand::SystemRandom::new())
            .map_err(|_| Error::not_applied(ErrorKind::Internal, "the system gives no random numbers"))?;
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

    /// Takes bytes from `chunk` until a piece is full. Returns `None` if the chunk is used up before that.
    pub(super) fn cut(&mut self, chunk: &mut Bytes) -> Option<PieceWrite> {
        let taken = chunk.split_to(chunk.len().min(PIECE_BYTES - self.rest.len()));
        if taken.len() == PIECE_BYTES {
            return Some(self.write(taken));
        }
        self.rest.extend_from_slice(&taken);
        if self.rest.len() == PIECE_BYTES { self.cut_rest() } else { None }
    }

    /// Makes a piece of the bytes that are left, if any are.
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

    /// Makes the upload the blob, and then collects some garbage.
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
            return Err(invalid(
                "a part of the upload has failed or was not awaited; upload the blob again".to_owned(),
            ));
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

    /// Ends the upload after an error. After a commit of unknown outcome it may be the blob, so only the lease ends.
    pub(super) async fn fail(self, error: &Error) {
        if error.outcome() != Outcome::NotApplied {
            return;
        }

        let ended = if error.kind() == ErrorKind::DiskFull { self.free_space().await } else { self.abort().await };
        if let Err(error) = ended {
            tracing::debug!(%error, "a failed upload stays registered until its lease ends");
        }
    }

    /// Registers the upload as garbage. The write has no condition: a writer that was paused for long may have stored
    /// pieces after a collector removed the registration.
    pub(super) async fn abort(self) -> Result<()> {
        self.renewals.abort();
        let garbage = self.bucket.register(Transaction::new(), self.id, Stage::Garbage, &self.name);
        match self.bucket.client.transact(garbage).await {
            Err(error) if error.kind() == ErrorKind::DiskFull => self.free_space().await,
            registered => registered.map(drop),
        }
    }

    /// Deletes the pieces at once, which a full disk allows. The registration stays, so that a collector finds any piece that
    /// was still under way.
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

/// Writes the timer anew while the registration is unchanged. So an upload survives any outage during which no collector comes.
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
        "the upload's lease has ended, and its pieces are garbage; upload the blob again",
    )
}

fn not_applied(error: Error) -> Error {
    error.with_outcome(Outcome::NotApplied)
}
