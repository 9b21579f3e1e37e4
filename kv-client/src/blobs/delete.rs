//! Deletes blobs.

use super::{Bucket, UploadId};
use crate::{
    api::operations::{Call, transaction::Transaction},
    model::{
        error::{Error, ErrorKind, Outcome, Result},
        types::Revision,
    },
};

impl Bucket {
    /// Deletes a blob, and returns whether it existed. The blob's data is garbage-collected later, after the [grace
    /// period](Bucket::grace).
    ///
    /// # Errors
    /// Fails for the same reasons as [`Client::delete`](crate::Client::delete). Starting the grace period requires a
    /// write, so the call returns `DiskFull` if a disk is full. To delete a blob from a full disk, use a grace period
    /// of zero, with which the call deletes the data itself.
    pub fn delete(&self, name: impl AsRef<str>) -> DeleteBlob {
        DeleteBlob { bucket: self.clone(), name: name.as_ref().to_owned(), condition: None }
    }
}

/// A request to delete a blob, created by [`Bucket::delete`].
#[derive(Debug)]
#[must_use = "nothing is deleted until it is awaited"]
pub struct DeleteBlob {
    bucket: Bucket,
    name: String,
    condition: Option<Revision>,
}

impl DeleteBlob {
    /// Deletes the blob only if it is at this revision. Otherwise the call fails with `Conflict`.
    pub fn if_revision(mut self, revision: Revision) -> Self {
        self.condition = Some(revision);
        self
    }

    async fn run(self) -> Result<bool> {
        let refusal = match self.bucket.replace(&self.name, self.condition, self.change()).await {
            Err(error) if error.kind() == ErrorKind::DiskFull && error.outcome() == Outcome::NotApplied => error,
            ended => return Ok(ended? != Revision(0)),
        };
        if self.bucket.grace.is_zero() {
            return self.run_without_puts().await;
        }

        let advice = "the blob's grace time can't be recorded, so delete it with a grace of 0";
        let message = format!("{}; {advice}", refusal.message());
        Err(Error::not_applied(ErrorKind::DiskFull, message).with_retry_after(refusal.retry_after()))
    }

    /// Deletes the blob using only deletes, because a full disk rejects puts. Deletes the manifest first, and then the
    /// blob's data. The data is never marked as garbage, so only a deep garbage collection (`Collect::deep`) can find
    /// any that is left behind.
    async fn run_without_puts(&self) -> Result<bool> {
        let bucket = &self.bucket;

        // Deleting the timer gives the transaction a second hash tag, which backups rely on.
        let dispose_old = |change: Transaction, old: UploadId| change.delete(bucket.timer_key(old));
        let (_, old) = bucket.replace_with(&self.name, self.condition, self.change(), dispose_old).await?;
        let Some(old) = old else { return Ok(false) };

        if let Err(error) = bucket.delete_pieces(old).await {
            tracing::warn!(%error, "the blob is deleted, but some of its pieces stay until a deep collection");
        }
        Ok(true)
    }

    fn change(&self) -> Transaction {
        Transaction::new().delete(self.bucket.manifest_key(&self.name))
    }
}

impl IntoFuture for DeleteBlob {
    type Output = Result<bool>;
    type IntoFuture = Call<Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.run())
    }
}
