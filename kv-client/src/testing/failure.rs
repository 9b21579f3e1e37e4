//! Selects which operations of a [`MemoryKv`](super::MemoryKv) fail, how, and how often.

use bytes::Bytes;
use kv_core::{command::Action, range::KeyRange, topic::TopicAction};

use crate::model::{
    error::{Error, ErrorKind, Outcome},
    operation::{Operation, Write},
};

/// Makes operations of a [`MemoryKv`](super::MemoryKv) fail. By default this is the next operation, which then has no
/// effect.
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
    /// Number of operations that still have to fail; `None` for all.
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

/// A call that may have to fail.
#[derive(Clone, Copy)]
pub(super) enum Target<'a> {
    Operation(&'a Operation),
    /// The start of a watch.
    Watch(&'a KeyRange),
    /// The opening of a snapshot.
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

    /// The narrowest choice that includes it.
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
    /// Makes one operation fail with this kind of error, without effect and with the outcome `NotApplied`.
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

    /// Sets the outcome that the caller of a write is told. The write still has no effect, unless
    /// [`Failure::after_the_fact`] is set. The outcome of a failed read is always `NotApplied`.
    pub fn outcome(mut self, outcome: Outcome) -> Self {
        self.outcome = outcome;
        self
    }

    /// The operation takes effect although it fails. The caller of a write is told that its outcome is unknown.
    pub fn after_the_fact(mut self) -> Self {
        self.takes_effect = true;
        self.outcome(Outcome::Unknown)
    }

    /// Only reads of single keys fail.
    pub fn gets(self) -> Self {
        self.only(OperationFilter::Gets)
    }

    /// Only puts fail, also those that take a lock.
    pub fn puts(self) -> Self {
        self.only(OperationFilter::Puts)
    }

    /// Only deletes fail.
    pub fn deletes(self) -> Self {
        self.only(OperationFilter::Deletes)
    }

    /// Only renewals fail, also those that keep a lock.
    pub fn renewals(self) -> Self {
        self.only(OperationFilter::Renewals)
    }

    /// Only increments fail.
    pub fn increments(self) -> Self {
        self.only(OperationFilter::Increments)
    }

    /// Only transactions fail, also the commits of interactive ones, and the publishes, claims and acknowledgements of topics.
    pub fn transactions(self) -> Self {
        self.only(OperationFilter::Transactions)
    }

    /// Only scans fail. Each page counts as one operation.
    pub fn scans(self) -> Self {
        self.only(OperationFilter::Scans)
    }

    /// Only the starts of watches fail.
    pub fn watches(self) -> Self {
        self.only(OperationFilter::Watches)
    }

    /// Only puts, deletes, renewals, increments and transactions fail.
    pub fn writes(self) -> Self {
        self.only(OperationFilter::Writes)
    }

    /// Only puts, increments, publishes and the transactions that have one fail, as on a disk that is nearly full.
    pub fn storing_writes(self) -> Self {
        self.only(OperationFilter::StoringWrites)
    }

    /// Only operations on this key fail: also transactions that name it, and scans, snapshots and watches that cover it.
    pub fn key(mut self, key: impl AsRef<[u8]>) -> Self {
        self.key = Some(Bytes::copy_from_slice(key.as_ref()));
        self
    }

    /// This number of matching operations fail.
    pub fn times(mut self, times: u32) -> Self {
        self.left = Some(times);
        self
    }

    /// All matching operations fail, until [`MemoryKv::heal`](super::MemoryKv::heal).
    pub fn always(mut self) -> Self {
        self.left = None;
        self
    }

    fn only(mut self, filter: OperationFilter) -> Self {
        self.filter = filter;
        self
    }

    /// If this operation has to fail, counts it, and returns the error and whether the operation takes effect.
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

    /// Whether no further operation will fail.
    pub(super) fn is_exhausted(&self) -> bool {
        self.left == Some(0)
    }
}
