//! Deletes all keys with a given prefix, by scanning for them and sending a separate sync delete for each.

use bytes::Bytes;
use futures_util::{StreamExt, future::BoxFuture, stream::FuturesUnordered};

use super::OnProgress;
use crate::{
    api::{
        backend::Backend,
        operations::{scan::Scan, write::Delete},
    },
    model::{
        error::{Error, ErrorKind, Outcome, Result},
        keys::Keys,
        types::{Consistency, Durability, Revision},
    },
};

/// Maximum number of in-flight deletes. A new delete is sent whenever one completes.
const CONCURRENT_DELETES_MAX: usize = 256;

/// An operation that deletes all keys with a given prefix, created by
/// [`Client::delete_prefix`](crate::Client::delete_prefix).
///
/// It runs up to 256 deletes concurrently.
#[derive(Debug)]
#[must_use = "nothing is deleted until it is awaited"]
pub struct DeletePrefix<'a> {
    backend: Backend,
    prefix: Bytes,
    allows_all_keys: bool,
    on_progress: OnProgress<'a>,
}

impl<'a> DeletePrefix<'a> {
    pub(crate) fn new(backend: Backend, prefix: &[u8]) -> Self {
        let prefix = Bytes::copy_from_slice(prefix);
        Self { backend, prefix, allows_all_keys: false, on_progress: OnProgress::default() }
    }

    /// Allows an empty prefix, which deletes every key in the cluster.
    pub fn allow_all_keys(mut self) -> Self {
        self.allows_all_keys = true;
        self
    }

    /// Sets a callback that is called after each deleted key with the number of keys deleted so far.
    pub fn on_progress(mut self, report: impl FnMut(u64) + Send + 'a) -> Self {
        self.on_progress = OnProgress(Box::new(report));
        self
    }

    async fn run(mut self) -> Result<u64> {
        if self.prefix.is_empty() && !self.allows_all_keys {
            let refusal = "the prefix is empty; to delete every key, add .allow_all_keys()";
            return Err(Error::not_applied(ErrorKind::Invalid, refusal));
        }

        // Override the client's default consistency, because a stale scan could miss keys written before this call.
        let scan = Scan::new(self.backend.clone(), Keys::prefix(&self.prefix)).consistency(Consistency::Linearizable);
        let mut keys = scan.keys_only().stream();
        let mut deletes = FuturesUnordered::new();
        let mut deleted = 0;
        let mut failure = None;
        let mut is_unknown = false;

        // After a failure, still wait for the in-flight deletes, because they determine the outcome.
        loop {
            let step = tokio::select! {
                Some(entry) = keys.next(), if failure.is_none() && deletes.len() < CONCURRENT_DELETES_MAX => entry.map(|entry| {
                    deletes.push(Delete::new(self.backend.clone(), &entry.key).durability(Durability::Sync).into_future());
                }),
                Some(receipt) = deletes.next() => receipt.map(|receipt| {
                    // Revision 0 means that the key was already removed after the scan listed it.
                    if receipt.revision != Some(Revision(0)) {
                        deleted += 1;
                        (self.on_progress.0)(deleted);
                    }
                }),
                else => break,
            };
            if let Err(error) = step {
                is_unknown |= error.outcome() == Outcome::Unknown;
                failure.get_or_insert(error);
            }
        }

        // The call may only report `NotApplied` if it is certain that no key was deleted.
        match failure {
            None => Ok(deleted),
            Some(error) if is_unknown || deleted > 0 => Err(error.with_outcome(Outcome::Unknown)),
            Some(error) => Err(error),
        }
    }
}

impl<'a> IntoFuture for DeletePrefix<'a> {
    type Output = Result<u64>;
    type IntoFuture = BoxFuture<'a, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.run())
    }
}
