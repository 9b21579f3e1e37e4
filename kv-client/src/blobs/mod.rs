//! Blobs: values of any size, which the client splits into pieces and stores under ordinary keys.
//!
//! ```
//! # #[tokio::main(flavor = "current_thread")] async fn main() -> kv_client::Result<()> {
//! # let client = kv_client::testing::MemoryKv::new().client();
//! let films = client.blobs("films");
//! films.put("2027/trailer", vec![7; 3_000_000]).await?;
//! let part = films.get("2027/trailer").await?.expect("it is there").range(1_000..1_004);
//! assert_eq!(part.bytes().await?, [7; 4][..]);
//! # Ok(()) }
//! ```
//!
//! A writer registers an *upload*, stores its pieces, and commits the blob's *manifest*. The same commit registers the
//! replaced blob's upload as garbage, which a collector deletes after a *grace period*. See [`layout`] for the keys.
//!
//! Invariants:
//! * Pieces are immutable, and upload ids are unique. So a reader gets either the bytes of a single version of a blob,
//!   or an error.
//! * A commit requires the upload's registration to be unchanged, and a collector changes or deletes the registration
//!   before deleting any piece. So only one of the two can succeed.
//! * Pieces are written and deleted synchronously. Manifests and registrations change only in transactions with several
//!   hash tags, whose commit decisions a backup delays. So a backup contains all pieces of every manifest.

mod collector;
mod delete;
mod download;
#[cfg(feature = "backup")]
pub(crate) mod import;
mod layout;
#[cfg(feature = "object-store")]
mod object_store;
mod put;
mod upload;

use std::{sync::Arc, time::Duration};

use futures_util::{StreamExt, TryFutureExt, future::ready, stream::BoxStream};
use tokio::time::{Instant, sleep};

use self::layout::Stage;
pub use self::{
    collector::{Collect, Collected},
    delete::DeleteBlob,
    download::Download,
    put::PutBlob,
};
pub use crate::model::blob::{Blob, NAME_BYTES_MAX};
use crate::{
    api::{
        client::Client,
        operations::{
            retry_budget::{CONFLICT_BACKOFF_MAX, RetryBudget},
            transaction::Transaction,
        },
    },
    model::{
        blob::{BUCKET_BYTES_MAX, UploadId, is_blob_name, is_bucket_name},
        error::{Error, ErrorKind, Outcome, Result, shown},
        keys::Keys,
        operation::ttl_of,
        types::Revision,
    },
};

/// Size in bytes of the pieces into which a blob is split for storage. The last piece may be smaller. This value is
/// part of the storage format.
pub const PIECE_BYTES: usize = 512 * 1024;
/// The default grace period before obsolete blob pieces are deleted. See [`Bucket::grace`].
pub const GRACE_DEFAULT: Duration = Duration::from_mins(15);
/// Maximum number of blob pieces that one upload or download transfers concurrently.
const CONCURRENT_PIECES_MAX: usize = 16;
/// Timeout for each request of a blob upload or download, as a multiple of the client's usual timeout. It is generous
/// because a request can queue behind 8 MiB of blob data, and one failed request wastes the whole transfer.
const DEADLINES_PER_STEP: u32 = 6;

impl Client {
    /// Returns a handle to the [blob](self) bucket with this name, which must consist of 1 to 128 letters, digits, `.`,
    /// `_` and `-`. Buckets don't need to be created before use.
    pub fn blobs(&self, bucket: impl AsRef<str>) -> Bucket {
        Bucket { client: self.with_record_access(), name: bucket.as_ref().into(), grace: GRACE_DEFAULT }
    }
}

/// A handle to a bucket of blobs, created by [`Client::blobs`]. The bucket's keys start with `blobs/BUCKET/`.
///
/// Reads are linearizable and writes are synchronous, regardless of the client's defaults. An upload or download has no
/// overall deadline; instead, each of its requests gets six times the client's deadline. Calls fail with `Invalid` if a
/// name is invalid, or if one of the bucket's keys has an unrecognized value.
#[derive(Clone, Debug)]
#[must_use]
pub struct Bucket {
    client: Client,
    name: Arc<str>,
    grace: Duration,
}

impl Bucket {
    /// Sets how long obsolete blob data is kept before it is garbage-collected. This grace period lets readers finish
    /// after a blob is replaced or deleted through this handle. It also applies to the abandoned uploads that this
    /// handle finds, so that their in-flight writes can land first.
    pub fn grace(mut self, grace: Duration) -> Self {
        self.grace = grace;
        self
    }

    /// Returns a blob's metadata, or `None` if the blob does not exist.
    ///
    /// # Errors
    /// Fails for the same reasons as [`Client::get`].
    pub async fn head(&self, name: impl AsRef<str>) -> Result<Option<Blob>> {
        let name = name.as_ref();
        self.check()?;
        if !is_blob_name(name) {
            return Err(invalid(format!("the blob's name has {} bytes; give it 1 to {NAME_BYTES_MAX}", name.len())));
        }
        let key = self.manifest_key(name);
        self.read(&key).await?.map(|entry| self.blob_of(key.as_bytes(), entry.value, entry.revision)).transpose()
    }

    /// Opens a blob for reading. Returns `None` if the blob does not exist.
    ///
    /// # Errors
    /// Fails for the same reasons as [`Client::get`]. See [`Download`] for the errors that can occur while reading.
    pub async fn get(&self, name: impl AsRef<str>) -> Result<Option<Download>> {
        Ok(self.head(name).await?.map(|blob| Download::new(self.clone(), blob)))
    }

    /// Lists the blobs whose names start with `prefix`, in byte order, with the same guarantees as [`Client::scan`].
    pub fn list(&self, prefix: impl AsRef<str>) -> BoxStream<'static, Result<Blob>> {
        self.list_from(prefix.as_ref(), "")
    }

    fn list_from(&self, prefix: &str, first: &str) -> BoxStream<'static, Result<Blob>> {
        let keys = Keys::prefix(self.manifest_key(prefix)).from(self.manifest_key(first));
        let bucket = self.clone();
        let entries = ready(self.check().map(|()| self.scan(keys).stream())).try_flatten_stream();
        entries
            .map(move |entry| entry.and_then(|entry| bucket.blob_of(&entry.key, entry.value, entry.revision)))
            .boxed()
    }

    fn check(&self) -> Result<()> {
        if !is_bucket_name(&self.name) {
            let name = shown(self.name.as_bytes());
            return Err(invalid(format!(
                "{name} is no name of a bucket; use 1 to {BUCKET_BYTES_MAX} letters, digits, `.`, `_` and `-`"
            )));
        }
        if !self.grace.is_zero() && ttl_of(self.grace).is_err() {
            return Err(invalid("the grace time is too long; give at most 100 years".to_owned()));
        }
        Ok(())
    }

    fn deadline(&self) -> Duration {
        self.client.backend.deadline().saturating_mul(DEADLINES_PER_STEP)
    }

    /// Returns a blob's current metadata. Fails with `Conflict` if `condition` is set and does not match the blob's
    /// revision.
    async fn head_if(&self, name: &str, condition: Option<Revision>) -> Result<Option<Blob>> {
        let blob = self.head(name).await?;
        let current = blob.as_ref().map(|blob| blob.revision);
        if condition.is_none_or(|wanted| wanted == current.unwrap_or_default()) {
            return Ok(blob);
        }
        let state = current.map_or_else(|| "absent".to_owned(), |revision| format!("at revision {revision}"));
        let message = format!("the condition did not hold: the blob {} is {state}", shown(name.as_bytes()));
        Err(Error::not_applied(ErrorKind::Conflict, message)
            .with_current(current)
            .with_key(self.manifest_key(name).as_bytes()))
    }

    /// Commits the transaction `change`, which replaces or deletes a blob. The same transaction marks the old blob's
    /// data as garbage. The first write in `change` must be to the blob's manifest.
    async fn replace(&self, name: &str, condition: Option<Revision>, change: Transaction) -> Result<Revision> {
        let register = |change, old| self.register(change, old, Stage::Garbage, name);
        self.replace_with(name, condition, change, register).await.map(|(revision, _)| revision)
    }

    /// Commits the transaction `change`, which replaces or deletes a blob's manifest. If the blob already exists,
    /// `dispose_old` is called to add the writes that dispose of its old upload. Retries if another writer changes the
    /// blob concurrently.
    ///
    /// Returns the new revision and the old upload's id, if any.
    async fn replace_with(
        &self,
        name: &str,
        condition: Option<Revision>,
        change: Transaction,
        dispose_old: impl Fn(Transaction, UploadId) -> Transaction,
    ) -> Result<(Revision, Option<UploadId>)> {
        let key = self.manifest_key(name);
        let mut budget = RetryBudget::within(self.deadline());
        let mut conflicts = 0;
        loop {
            let old = self.head_if(name, condition).await?;
            let commit = match &old {
                Some(old) => dispose_old(change.clone().require(&key, old.revision), old.upload),
                None => change.clone().require_absent(&key),
            };
            let began = Instant::now();
            match self.commit(commit).await {
                Err(error) if is_conflict(&error) && error.key() == Some(key.as_bytes()) => conflicts += 1,
                ended => return Ok((ended?, old.map(|old| old.upload))),
            }

            budget.record_write(began);
            let backoff = budget.backoff(conflicts, CONFLICT_BACKOFF_MAX);
            if !budget.has_time_after(backoff) {
                let message = format!("other writers changed the blob {conflicts} times before the deadline");
                return Err(Error::not_applied(ErrorKind::Timeout, message));
            }
            sleep(backoff).await;
        }
    }
}

/// A progress callback, which receives the amount of work completed so far.
type OnProgress<'a> = Box<dyn FnMut(u64) + Send + 'a>;

fn invalid(message: String) -> Error {
    Error::not_applied(ErrorKind::Invalid, message)
}

fn is_conflict(error: &Error) -> bool {
    (error.kind(), error.outcome()) == (ErrorKind::Conflict, Outcome::NotApplied)
}
