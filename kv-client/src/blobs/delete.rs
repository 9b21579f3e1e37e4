//! The delete of a blob.

use super::{Bucket, layout::UploadId};
use crate::{
    api::operations::{Call, transaction::Transaction},
    model::{
        error::{Error, ErrorKind, Outcome, Result},
        types::Revision,
    },
};

impl Bucket {
    /// Deletes a blob, and returns whether it existed. Its pieces become garbage.
    ///
    /// # Errors
    /// As [`Client::delete`](crate::Client::delete). A full disk can't record a [grace](Bucket::grace) time, so it gives
    /// `DiskFull` unless the grace is zero. In that case the call itself deletes the pieces.
    pub fn delete(&self, name: impl AsRef<str>) -> DeleteBlob {
        DeleteBlob { bucket: self.clone(), name: name.as_ref().to_owned(), condition: None }
    }
}

/// The delete of a blob; made by [`Bucket::delete`].
#[derive(Debug)]
#[must_use = "nothing is deleted until it is awaited"]
pub struct DeleteBlob {
    bucket: Bucket,
    name: String,
    condition: Option<Revision>,
}

impl DeleteBlob {
    /// Deletes only if the blob is at this revision. Otherwise the call fails with `Conflict`.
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

    /// Deletes the manifest and then the pieces. No registration leads a collector to pieces that this leaves.
    async fn run_without_puts(&self) -> Result<bool> {
        let bucket = &self.bucket;

        // The timer gives the transaction the second hash tag that backups rely on.
        let give_up = |change: Transaction, old: UploadId| change.delete(bucket.timer_key(old));
        let (_, old) = bucket.replace_with(&self.name, self.condition, self.change(), give_up).await?;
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
