//! The caller of an open scan or watch.
//!
//! Invariant: the right to the range is decided again for each item. Authentication may have been switched on since the start.

use std::{sync::Arc, time::Duration};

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

/// A scan or a watch.
pub(super) trait Source: Send + 'static {
    type Item: Send;

    /// Its caller.
    fn reader(&self) -> &RangeReader;

    /// The next item; `None` at the end.
    fn next(&mut self) -> impl Future<Output = Result<Option<Self::Item>, Error>> + Send;

    /// It has ended, and is dropped next.
    fn end(&mut self, error: Option<&Error>);
}

/// A caller that may read a range.
pub(super) struct RangeReader {
    shared: Arc<Shared>,
    pub(super) caller: Caller,
    what: &'static str,
    range: KeyRange,
    /// The caller at the last decision.
    pub(super) user: UserId,
}

/// Ends when a caller has lost any right.
pub(super) struct RevocationSignal(BoxFuture<'static, Error>);

impl RangeReader {
    /// Admits a caller as for one operation. The line of the audit log waits for an outcome.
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

    /// Decides again, and counts so many bytes that the caller is about to get.
    pub(super) fn authorize_and_charge(&mut self, bytes: usize) -> Result<(), Error> {
        let admission = Admission::new(&self.shared.security, &self.caller);
        self.user = admission.user();
        admission.admit_more_bytes(self.what, &self.range, bytes)
    }

    /// Waits until the caller's limit of bytes allows it to read on.
    pub(super) async fn wait_for_byte_quota(&self) {
        wait_for_byte_quota(&self.shared.security, self.user).await;
    }

    /// The denial if the right that the caller has lost is the one to this range. With `other` the caller begins again.
    fn revocation_error(&self, other: Error) -> Error {
        Admission::new(&self.shared.security, &self.caller)
            .admit_more_bytes(self.what, &self.range, 0)
            .err()
            .unwrap_or(other)
    }
}

async fn wait_for_byte_quota(security: &Security, user: UserId) {
    while let Some(Err(millis)) = security.users.meter(user).map(|meter| meter.check_byte_debt()) {
        Box::pin(sleep(Duration::from_millis(millis))).await;
    }
}

/// Counts bytes that a caller gets beside the items of its scan or watch. Waits first until its limit allows it to read on,
/// or the node closes.
pub(crate) async fn charge(shared: &Shared, caller: &Caller, bytes: usize) {
    let user = Admission::new(&shared.security, caller).user();
    shared.lifecycle.closing.run_until_cancelled(wait_for_byte_quota(&shared.security, user)).await;
    shared.security.users.meter(user).iter().for_each(|meter| meter.charge_bytes(bytes));
}

/// The items of a source, until the node closes or the caller loses a right.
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

/// Waits until a caller that only reads has lost any of the rights that it has now.
pub(crate) fn wait_for_revocation(shared: &Arc<Shared>, caller: &Caller) -> BoxFuture<'static, Error> {
    wait_for_revocation_with(Outcome::NotApplied, shared, caller)
}

/// The same for any caller. The error has this outcome.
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
    // The first poll notes the rights. A stream may be polled much later than it was opened.
    match (&mut waits).now_or_never() {
        Some(error) => std::future::ready(error).boxed(),
        None => waits,
    }
}
