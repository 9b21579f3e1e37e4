//! Failure injection for [`MemoryKv`](super::MemoryKv): selects which operations fail, how they fail, and how many
//! times.

use bytes::Bytes;
use kv_core::{command::Action, range::KeyRange, topic::TopicAction};

use crate::model::{
    error::{Error, ErrorKind, Outcome},
    operation::{Operation, Write},
};

/// A rule that injects failures into the operations of a [`MemoryKv`](super::MemoryKv). By default, only the next
/// operation fails, and it has no effect.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> kv_client::Result<()> {
/// use kv_client::{ErrorKind, Outcome, testing::{Failure, MemoryKv}};
///
/// let kv = MemoryKv::new();
/// let client = kv.client();
/// kv.fail(Failure::new(ErrorKind::Unavailable).puts().key("order/7").times(2));
/// client.put("order/6", "paid").await?;
/// for _ in 0..2 {
///     let error = client.put("order/7", "paid").await.unwrap_err();
///     assert_eq!((error.kind(), error.outcome()), (ErrorKind::Unavailable, Outcome::NotApplied));
/// }
/// client.put("order/7", "paid").await?;
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
#[must_use = "nothing fails until it is given to MemoryKv::fail"]
pub struct Failure {
    kind: ErrorKind,
    outcome: Outcome,
    takes_effect: bool,
    filter: OperationFilter,
    key: Option<Bytes>,
    /// Number of matching operations that are still to fail, or `None` to fail all of them.
    left: Option<u32>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum OperationFilter {
    All,
    Gets,
    Puts,
    Deletes,
    Renewals,
    Increments,
    Transactions,
    Writes,
    StoringWrites,
    Scans,
    Watches,
}

/// A call that is checked against the failure injection rules.
#[derive(Clone, Copy)]
pub(super) enum Target<'a> {
    Operation(&'a Operation),
    /// Starting a watch on this range.
    Watch(&'a KeyRange),
    /// Opening a snapshot of this range.
    Snapshot(&'a KeyRange),
}

impl Target<'_> {
    pub(super) fn is_write(self) -> bool {
        matches!(self, Self::Operation(operation) if operation.session_key().is_some())
    }

    fn stores_a_value(self) -> bool {
        match self {
            Self::Operation(Operation::Transact(transaction)) => {
                transaction.mutations.iter().any(|mutation| mutation.put.is_some())
                    || !transaction.increments.is_empty()
                    || transaction.topic.iter().any(|command| matches!(command.action, TopicAction::Append(_)))
            }
            _ => matches!(self.narrowest_filter(), OperationFilter::Puts | OperationFilter::Increments),
        }
    }

    /// Returns the most specific failure injection filter that matches this call, such as `Puts` rather than `Writes`.
    fn narrowest_filter(self) -> OperationFilter {
        match self {
            Self::Operation(Operation::Get { .. }) => OperationFilter::Gets,
            Self::Operation(Operation::Write(Write { action, .. })) => match action {
                Action::Put(_) | Action::PutWithTtl(..) | Action::PutKeepingTtl(_) => OperationFilter::Puts,
                Action::Delete => OperationFilter::Deletes,
                Action::Renew(_) | Action::Persist => OperationFilter::Renewals,
                Action::Increment(..) => OperationFilter::Increments,
            },
            Self::Operation(Operation::Transact(_)) => OperationFilter::Transactions,
            Self::Operation(Operation::Page { .. }) => OperationFilter::Scans,
            Self::Operation(Operation::WaitDurable(_) | Operation::AwaitMessages(_)) | Self::Snapshot(_) => {
                OperationFilter::All
            }
            Self::Watch(_) => OperationFilter::Watches,
        }
    }

    fn has_key(self, wanted: &Bytes) -> bool {
        match self {
            Self::Operation(Operation::Get { key, .. } | Operation::Write(Write { key, .. })) => {
                key.as_bytes() == wanted
            }
            Self::Operation(Operation::Transact(transaction)) => transaction.keys().any(|key| key.as_bytes() == wanted),
            Self::Operation(Operation::Page { request, .. }) => request.scan.range.contains(wanted),
            Self::Operation(Operation::WaitDurable(_) | Operation::AwaitMessages(_)) => false,
            Self::Watch(range) | Self::Snapshot(range) => range.contains(wanted),
        }
    }
}

impl Failure {
    /// Creates a rule that fails one operation with the given error kind. The operation has no effect, and its outcome
    /// is `NotApplied`.
    pub fn new(kind: ErrorKind) -> Self {
        Self {
            kind,
            outcome: Outcome::NotApplied,
            takes_effect: false,
            filter: OperationFilter::All,
            key: None,
            left: Some(1),
        }
    }

    /// Sets the outcome that is reported for a failed write. The write still has no effect unless
    /// [`Failure::after_the_fact`] is set. A failed read always reports `NotApplied`.
    pub fn outcome(mut self, outcome: Outcome) -> Self {
        self.outcome = outcome;
        self
    }

    /// Makes the operation take effect even though it returns an error. A write reports its outcome as unknown.
    pub fn after_the_fact(mut self) -> Self {
        self.takes_effect = true;
        self.outcome(Outcome::Unknown)
    }

    /// Restricts the failure to single-key reads.
    pub fn gets(self) -> Self {
        self.only(OperationFilter::Gets)
    }

    /// Restricts the failure to puts, including those that acquire a lock.
    pub fn puts(self) -> Self {
        self.only(OperationFilter::Puts)
    }

    /// Restricts the failure to deletes.
    pub fn deletes(self) -> Self {
        self.only(OperationFilter::Deletes)
    }

    /// Restricts the failure to TTL renewals, including those that keep a lock alive.
    pub fn renewals(self) -> Self {
        self.only(OperationFilter::Renewals)
    }

    /// Restricts the failure to increments.
    pub fn increments(self) -> Self {
        self.only(OperationFilter::Increments)
    }

    /// Restricts the failure to transactions. This includes the commit of an interactive transaction, fenced puts
    /// and deletes, and publishing, claiming and acknowledging topic messages.
    pub fn transactions(self) -> Self {
        self.only(OperationFilter::Transactions)
    }

    /// Restricts the failure to scans. Each page counts as one operation.
    pub fn scans(self) -> Self {
        self.only(OperationFilter::Scans)
    }

    /// Restricts the failure to starting a watch.
    pub fn watches(self) -> Self {
        self.only(OperationFilter::Watches)
    }

    /// Restricts the failure to writes: puts, deletes, renewals, increments and transactions.
    pub fn writes(self) -> Self {
        self.only(OperationFilter::Writes)
    }

    /// Restricts the failure to writes that store data, simulating a nearly full disk. These are puts, increments,
    /// publishes, and transactions that contain any of them.
    pub fn storing_writes(self) -> Self {
        self.only(OperationFilter::StoringWrites)
    }

    /// Restricts the failure to operations on `key`. This includes transactions that involve the key, and scans,
    /// snapshots and watches whose range covers it.
    pub fn key(mut self, key: impl AsRef<[u8]>) -> Self {
        self.key = Some(Bytes::copy_from_slice(key.as_ref()));
        self
    }

    /// Sets the number of matching operations that fail.
    pub fn times(mut self, times: u32) -> Self {
        self.left = Some(times);
        self
    }

    /// Makes all matching operations fail until [`MemoryKv::heal`](super::MemoryKv::heal) is called.
    pub fn always(mut self) -> Self {
        self.left = None;
        self
    }

    fn only(mut self, filter: OperationFilter) -> Self {
        self.filter = filter;
        self
    }

    /// Checks whether this failure injection rule applies to the call `target`. If so, decrements the rule's remaining
    /// failure count. Returns the error to inject, and whether the operation should still take effect.
    pub(super) fn trigger(&mut self, target: Target<'_>) -> Option<(Error, bool)> {
        let fits = match self.filter {
            OperationFilter::All => true,
            OperationFilter::Writes => target.is_write(),
            OperationFilter::StoringWrites => target.stores_a_value(),
            which => which == target.narrowest_filter(),
        };
        let is_its_key = self.key.as_ref().is_none_or(|wanted| target.has_key(wanted));
        if !fits || !is_its_key || self.left == Some(0) {
            return None;
        }
        self.left = self.left.map(|left| left - 1);
        let outcome = if target.is_write() { self.outcome } else { Outcome::NotApplied };
        Some((Error::not_applied(self.kind, "a planned failure").with_outcome(outcome), self.takes_effect))
    }

    /// Returns whether the rule is used up and won't fail any more operations.
    pub(super) fn is_exhausted(&self) -> bool {
        self.left == Some(0)
    }
}
