//! Blobs: values of any size, which the client stores as pieces in ordinary keys.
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
//! A writer registers an *upload*, stores its pieces, and commits the blob's *manifest*. That commit registers the upload that it
//! replaces as garbage, which a collector deletes after a *grace time*. [`layout`] has the keys.
//!
//! Invariants:
//! * A piece never changes, and no two uploads share an id. So a reader gets the bytes of one blob, or an error.
//! * A commit requires its registration unchanged, and a collector changes or deletes it before it deletes a piece. So only one
//!   of them wins.
//! * Pieces are written and deleted sync. Manifests and registrations change only in transactions with several hash tags, whose
//!   decisions a backup holds back. So a backup has all pieces of each manifest, even below level 5, where it is not of one moment.

mod collector;
mod delete;
mod download;
#[cfg(any(feature = "backup", feature = "cli"))]
pub(crate) mod import;
mod layout;
#[cfg(feature = "object-store")]
mod object_store;
mod put;
mod upload;

use std::{
    sync::Arc,
    time::{Duration, SystemTime},
};

use futures_util::{StreamExt, TryFutureExt, future::ready, stream::BoxStream};
use tokio::time::sleep;

use self::layout::Stage;
pub(crate) use self::layout::UploadId;
pub use self::{
    collector::{Collect, Collected},
    delete::DeleteBlob,
    download::Download,
    put::PutBlob,
};
use crate::{
    api::{
        client::Client,
        operations::{
            retry_budget::{RetryBudget, conflict_backoff},
            transaction::Transaction,
        },
    },
    model::{
        error::{Error, ErrorKind, Outcome, Result, shown},
        keys::Keys,
        operation::ttl_of,
        types::Revision,
    },
};

/// The size of every piece but a blob's last. It is part of the stored format.
pub const PIECE_BYTES: usize = 512 * 1024;
/// The longest name of a blob. A longer one is refused as `Invalid`.
pub const NAME_BYTES_MAX: usize = 1_024;
/// The default of [`Bucket::grace`].
pub const GRACE_DEFAULT: Duration = Duration::from_secs(15 * 60);
/// The beginning of the keys of all buckets.
pub(crate) const BLOBS: &str = "blobs/";
/// The longest name of a bucket. A longer one is refused as `Invalid`.
const BUCKET_BYTES_MAX: usize = 128;
/// A transfer has so many pieces under way. The next one begins when one is done.
const CONCURRENT_PIECES_MAX: usize = 16;
/// Each step has so many times the client's deadline: it queues behind 8 MiB of pieces, and its failure wastes a whole transfer.
const DEADLINES_PER_STEP: u32 = 6;

impl Client {
    /// The bucket of [blobs](self) with this name: 1 to 128 letters, digits, `.`, `_` and `-`. A bucket needs no creation.
    pub fn blobs(&self, bucket: impl AsRef<str>) -> Bucket {
        Bucket { client: self.clone(), name: bucket.as_ref().into(), grace: GRACE_DEFAULT }
    }
}

/// A bucket of blobs; made by [`Client::blobs`]. Its keys begin with `blobs/BUCKET/`.
///
/// Reads are linearizable and writes sync, whatever the client's defaults are. A transfer has no deadline as a whole; each of its
/// steps has six times the client's. A call fails as `Invalid` for a wrong name, or a foreign value in one of the bucket's keys.
#[derive(Clone, Debug)]
#[must_use]
pub struct Bucket {
    client: Client,
    name: Arc<str>,
    grace: Duration,
}

/// The description of a blob.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Blob {
    /// Its name within the bucket.
    pub name: String,
    /// Its size in bytes.
    pub size: u64,
    /// The SHA-256 of its bytes.
    pub sha256: [u8; 32],
    /// The time of its commit, by the writer's clock.
    pub modified: SystemTime,
    /// The revision of its commit, for conditions.
    pub revision: Revision,
    upload: UploadId,
}

impl Bucket {
    /// Sets how long the pieces stay of a blob that this handle replaces or deletes, so that readers can finish. An abandoned
    /// upload that it finds stays as long, so that its last pieces can arrive.
    pub fn grace(mut self, grace: Duration) -> Self {
        self.grace = grace;
        self
    }

    /// Describes a blob. Returns `None` if it is absent.
    ///
    /// # Errors
    /// As [`Client::get`].
    pub async fn head(&self, name: impl AsRef<str>) -> Result<Option<Blob>> {
        let name = name.as_ref();
        self.check()?;
        if !is_blob_name(name) {
            return Err(invalid(format!("the blob's name has {} bytes; give it 1 to {NAME_BYTES_MAX}", name.len())));
        }
        let key = self.manifest_key(name);
        self.read(&key).await?.map(|entry| self.blob_of(key.as_bytes(), entry.value, entry.revision)).transpose()
    }

    /// Opens a blob for reading. Returns `None` if it is absent.
    ///
    /// # Errors
    /// As [`Client::get`]. [`Download`] describes the later ones.
    pub async fn get(&self, name: impl AsRef<str>) -> Result<Option<Download>> {
        Ok(self.head(name).await?.map(|blob| Download::new(self.clone(), blob)))
    }

    /// The blobs whose names begin with a prefix, in byte order, with the promises of [`Client::scan`].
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

    /// The present blob, if it has the revision that the caller requires.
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

    /// Commits `change`, whose first write is that of the manifest, and registers the blob that it replaces as garbage.
    async fn replace(&self, name: &str, condition: Option<Revision>, change: Transaction) -> Result<Revision> {
        let register = |change, old| self.register(change, old, Stage::Garbage, name);
        self.replace_with(name, condition, change, register).await.map(|(revision, _)| revision)
    }

    /// Commits `change` with the writes that `give_up` adds for the upload of the old blob. Also returns that upload.
    async fn replace_with(
        &self,
        name: &str,
        condition: Option<Revision>,
        change: Transaction,
        give_up: impl Fn(Transaction, UploadId) -> Transaction,
    ) -> Result<(Revision, Option<UploadId>)> {
        let key = self.manifest_key(name);
        let rounds = RetryBudget::within(self.deadline());
        let mut conflicts = 0;
        loop {
            let old = self.head_if(name, condition).await?;
            let commit = match &old {
                Some(old) => give_up(change.clone().require(&key, old.revision), old.upload),
                None => change.clone().require_absent(&key),
            };
            match self.commit(commit).await {
                Err(error) if is_conflict(&error) && error.key() == Some(key.as_bytes()) => conflicts += 1,
                ended => return Ok((ended?, old.map(|old| old.upload))),
            }

            let pause = conflict_backoff(conflicts);
            if !rounds.has_time_after(pause) {
                let message = format!("other writers changed the blob {conflicts} times before the deadline");
                return Err(Error::not_applied(ErrorKind::Timeout, message));
            }
            sleep(pause).await;
        }
    }
}

/// A callback that gets the amount done so far.
type OnProgress<'a> = Box<dyn FnMut(u64) + Send + 'a>;

fn is_blob_name(name: &str) -> bool {
    (1..=NAME_BYTES_MAX).contains(&name.len())
}

fn is_bucket_name(name: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
    (1..=BUCKET_BYTES_MAX).contains(&name.len()) && name.bytes().all(is_allowed)
}

fn invalid(message: String) -> Error {
    Error::not_applied(ErrorKind::Invalid, message)
}

fn is_conflict(error: &Error) -> bool {
    (error.kind(), error.outcome()) == (ErrorKind::Conflict, Outcome::NotApplied)
}
