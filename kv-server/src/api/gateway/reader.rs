//! Enforces permissions and rate limits on open scans and watches.
//!
//! Invariant: the permission to read the range is checked again for each item, because authentication may have been
//! enabled since the scan or watch started.

use std::sync::Arc;

use futures_util::{
    FutureExt, StreamExt,
    future::BoxFuture,
    stream::{self, BoxStream},
};
use kv_core::{
    error::{Error, Outcome},
    range::KeyRange,
    types::UserId,
};
use tokio::time::sleep;

use crate::{
    access::{Admission, Caller},
    shared::{Shared, security::Security},
    support::stop::stopping,
    telemetry::audit::PendingLine,
};

/// An open scan or watch, which produces items for a client.
pub(super) trait Source: Send + 'static {
    type Item: Send;

    /// Returns the authorized client that reads this scan or watch.
    fn reader(&self) -> &RangeReader;

    /// Returns the next item, or `None` if there are no more.
    fn next(&mut self) -> impl Future<Output = Result<Option<Self::Item>, Error>> + Send;

    /// Called once when the stream finishes or fails, just before the source is dropped.
    fn end(&mut self, error: Option<&Error>);
}

/// A client that was authorized to scan or watch a key range.
pub(super) struct RangeReader {
    shared: Arc<Shared>,
    pub(super) caller: Caller,
    what: &'static str,
    range: KeyRange,
    /// The client's user id as of the last authorization check.
    pub(super) user: UserId,
}

/// A future that resolves to an error when a client loses any of its permissions.
pub(super) struct RevocationSignal(BoxFuture<'static, Error>);

impl RangeReader {
    /// Authorizes a client to scan or watch `range`, and charges one operation to its rate limit. If reads are audited,
    /// also returns a pending audit log line, which the caller must complete with the outcome.
    pub(super) fn admit(
        shared: &Arc<Shared>,
        caller: Caller,
        what: &'static str,
        range: KeyRange,
    ) -> Result<(Self, RevocationSignal, Option<PendingLine>), Error> {
        let revoked = RevocationSignal(wait_for_revocation(shared, &caller));
        let admission = Admission::new(&shared.security, &caller);
        let line = admission.admit_range(what, &range)?;
        let user = admission.user();
        Ok((Self { shared: Arc::clone(shared), caller, what, range, user }, revoked, line))
    }

    /// Checks the client's permission again, and charges the `bytes` that it is about to receive to its quota.
    pub(super) fn authorize_and_charge(&mut self, bytes: usize) -> Result<(), Error> {
        let admission = Admission::new(&self.shared.security, &self.caller);
        self.user = admission.user();
        admission.admit_more_bytes(self.what, &self.range, bytes)
    }

    /// Waits until the client's byte rate limit allows it to continue reading.
    pub(super) async fn wait_for_byte_quota(&self) {
        wait_for_byte_quota(&self.shared.security, self.user).await;
    }

    /// Returns the error with which to end a scan or watch after the client lost a permission. If the client may no
    /// longer read this range, the error is a permission denial. If it still may, the error is `other`, which tells the
    /// client to start over.
    fn revocation_error(&self, other: Error) -> Error {
        Admission::new(&self.shared.security, &self.caller)
            .admit_more_bytes(self.what, &self.range, 0)
            .err()
            .unwrap_or(other)
    }
}

async fn wait_for_byte_quota(security: &Security, user: UserId) {
    while let Some(wait) = security.users.rate_limiter(user).and_then(|limiter| limiter.byte_debt()) {
        Box::pin(sleep(wait)).await;
    }
}

/// Charges `bytes` to a client's byte quota, for data that is sent outside the regular items of a scan or watch. First
/// waits until the client is within its rate limit again, or the node shuts down.
pub(crate) async fn charge(shared: &Shared, caller: &Caller, bytes: usize) {
    let user = Admission::new(&shared.security, caller).user();
    shared.lifecycle.closing.run_until_cancelled(wait_for_byte_quota(&shared.security, user)).await;
    shared.security.users.rate_limiter(user).iter().for_each(|meter| meter.charge_bytes(bytes));
}

/// Turns a scan or watch into a stream of its items. The stream fails if the node shuts down or the client loses a
/// permission.
pub(super) fn items<S: Source>(source: S, revoked: RevocationSignal) -> BoxStream<'static, Result<S::Item, Error>> {
    let step = |open: Option<Box<(S, RevocationSignal)>>| async move {
        let mut open = open?;
        let (source, RevocationSignal(revoked)) = &mut *open;
        let shared = Arc::clone(&source.reader().shared);
        let next = tokio::select! {
            biased;
            () = shared.lifecycle.closing.cancelled() => Err(stopping()),
            error = revoked => Err(source.reader().revocation_error(error)),
            next = source.next() => next,
        };
        match next {
            Ok(Some(item)) => Some((Ok(item), Some(open))),
            Ok(None) => {
                source.end(None);
                None
            }
            Err(error) => {
                source.end(Some(&error));
                Some((Err(error), None))
            }
        }
    };
    stream::unfold(Some(Box::new((source, revoked))), step).fuse().boxed()
}

/// Returns a future that resolves when the client of a read-only request loses any of its current permissions. The
/// resulting error has the outcome `NotApplied`.
pub(crate) fn wait_for_revocation(shared: &Arc<Shared>, caller: &Caller) -> BoxFuture<'static, Error> {
    wait_for_revocation_with(Outcome::NotApplied, shared, caller)
}

/// Returns a future that resolves when a client loses any of its current permissions. The resulting error has the given
/// `outcome`.
pub(super) fn wait_for_revocation_with(
    outcome: Outcome,
    shared: &Arc<Shared>,
    caller: &Caller,
) -> BoxFuture<'static, Error> {
    if shared.security.tls.is_none() {
        return std::future::pending().boxed();
    }
    let shared = Arc::clone(shared);
    let caller = caller.clone();
    let mut waits =
        async move { caller.until_revoked(&shared.security, &shared.view).await.with_outcome(outcome) }.boxed();
    // Poll once now to capture the current permissions. The stream may first be polled long after it was opened.
    match (&mut waits).now_or_never() {
        Some(error) => std::future::ready(error).boxed(),
        None => waits,
    }
}
