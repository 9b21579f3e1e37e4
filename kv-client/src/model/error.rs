//! Error types, which describe what went wrong and whether the operation took effect.
//!
//! Check [`Error::outcome`] first. `NotApplied` means that a write was not applied and never will be. `Unknown` means
//! that it may have been applied, or may still be applied later. [`Error::kind`] indicates how to react.

use std::{borrow::Cow, fmt, panic::AssertUnwindSafe, sync::Arc, time::Duration};

use bytes::Bytes;
use kv_core::{command::RejectedWrite, counter::IncrementError, error::Error as CoreError};

use super::types::{Entry, Revision};

/// The start of the message with which a node rejects an operation that its version doesn't have.
pub(crate) const UNKNOWN_OPERATION: &str = "an unknown operation";

/// The result of a client call.
pub type Result<T> = std::result::Result<T, Error>;

/// The category of an error, which indicates how to react to it. A missing key is not an error: the read returns
/// `None`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum ErrorKind {
    /// No node that can serve the key was reachable before the deadline, or the key's shard has no leader with a
    /// quorum. Wait and retry.
    Unavailable,
    /// A queue is full, either in this client or on the node. Wait for [`Error::retry_after`] and retry.
    Overloaded,
    /// The node is low on disk space, and rejects puts until space is freed. It still accepts deletes, as long as at
    /// least half of its disk reserve (`--disk-reserve-bytes`) remains.
    ///
    /// This error can occur while the disk still has gigabytes free. In addition to the reserve, puts by default leave
    /// enough free space to compact (merge) the node's largest shard.
    DiskFull,
    /// The deadline expired before the call completed. Retry, or set a longer deadline.
    Timeout,
    /// The session expired while the write was in flight. The write was applied at most once. Read the key to decide
    /// whether to retry.
    SessionExpired,
    /// A write's condition or a transaction's requirement was not met, or the lock is held by someone else. Read the
    /// key again before deciding whether to retry. [`Error::current`] returns the key's current revision.
    ///
    /// A write also fails with this kind if it would violate a counter's bound (see [`Error::counter`]), or would keep
    /// the time to live of a key that is absent.
    ///
    /// An [admin operation](crate::admin) fails with this kind if a later operation superseded it.
    Conflict,
    /// The request is invalid, and can never succeed unless it is corrected.
    Invalid,
    /// Some nodes run a version that doesn't support this operation. Upgrade the nodes named in the error message.
    Unsupported,
    /// The addresses belong to a different cluster, or to more than one cluster. Check the addresses.
    WrongCluster,
    /// No node could serve the request, and at least one of the nodes tried has taken its replica of the shard out of
    /// service. The shard recovers once a quorum of its replicas is back in service. Check `kv status`.
    Corrupt,
    /// An internal error. This is a bug, so please report it.
    Internal,
    /// The nodes don't authorize this client to make the call, or the client doesn't trust the nodes. Check the token,
    /// the user's permissions and the certificates.
    Denied,
    /// The topic or consumer group does not exist. Check the name, or create it.
    NotFound,
    /// The topic is full and accepts no more messages. Wait for its consumers to catch up, or raise its limits.
    Full,
    /// The requested topic position or snapshot is no longer available.
    ///
    /// A topic position is lost when the topic is deleted or restored. Subscribe again, either from the start or from
    /// now. If a [snapshot](crate::Snapshot) is no longer open, open a new one and restart the read from the beginning.
    HistoryLost,
}

/// Whether a failed operation took effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Outcome {
    /// The operation did not take effect, and never will.
    NotApplied,
    /// The operation may have taken effect, or may still take effect later. It is applied at most once.
    Unknown,
}

/// The error returned by a failed client call.
///
/// If the call failed because of another error, such as an I/O error while reading a blob or a `serde_json` error while
/// decoding a value, [`source`](std::error::Error::source) returns that error.
#[derive(Clone)]
pub struct Error {
    kind: ErrorKind,
    outcome: Outcome,
    is_of_snapshot: bool,
    is_rejected_write: bool,
    message: Cow<'static, str>,
    retry_after: Option<Duration>,
    current: Option<Revision>,
    current_entry: Option<Box<Entry>>,
    key: Option<Box<[u8]>>,
    /// Behind a pointer to keep the error small, since every call returns one by value.
    origin: Option<Arc<Origin>>,
}

/// What an error came from, in the rare cases in which that matters.
enum Origin {
    /// The value of a counter that is at its bound.
    Counter(i64),
    /// A range requirement that didn't hold.
    Range,
    /// Another error. The wrapper keeps [`Error`] unwind safe, which is sound because the source is never modified.
    Source(AssertUnwindSafe<Box<dyn std::error::Error + Send + Sync>>),
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.outcome {
            Outcome::NotApplied => f.write_str(&self.message),
            Outcome::Unknown => write!(f, "{} (it is not known whether the operation took effect)", self.message),
        }
    }
}

impl std::error::Error for Error {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        let Origin::Source(source) = self.origin.as_deref()? else { return None };
        Some(&*source.0)
    }
}

impl fmt::Debug for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Error")
            .field("kind", &self.kind)
            .field("outcome", &self.outcome)
            .field("message", &self.message)
            .field("retry_after", &self.retry_after)
            .field("current", &self.current)
            .field("counter", &self.counter())
            .field("key", &self.key.as_deref().map(shown))
            .finish_non_exhaustive()
    }
}

impl Error {
    /// Returns the error's category, which indicates how to react to it.
    #[must_use]
    pub fn kind(&self) -> ErrorKind {
        self.kind
    }

    /// Returns whether the operation may have taken effect despite the error.
    #[must_use]
    pub fn outcome(&self) -> Outcome {
        self.outcome
    }

    /// Returns whether a retry could succeed and is safe, with no risk of applying the operation twice. The client has
    /// already retried as often as the deadline allowed.
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        self.is_transient() && self.outcome == Outcome::NotApplied
    }

    /// Returns whether the cause of the error may be temporary, such as an outage. A consumer or subscriber can keep
    /// reading after such an error. A write that failed with it may still have been applied: see [`Self::outcome`].
    #[must_use]
    pub fn may_pass(&self) -> bool {
        self.is_transient() || matches!(self.kind, ErrorKind::SessionExpired | ErrorKind::Corrupt)
    }

    /// Returns whether the error's cause is temporary, such as a timeout or an overload, regardless of the outcome.
    pub(crate) fn is_transient(&self) -> bool {
        matches!(self.kind, ErrorKind::Unavailable | ErrorKind::Overloaded | ErrorKind::DiskFull | ErrorKind::Timeout)
    }

    /// Returns how long to wait before retrying, if the node or the client's own backpressure suggested a delay.
    #[must_use]
    pub fn retry_after(&self) -> Option<Duration> {
        self.retry_after
    }

    /// Returns the key's current revision after an [`ErrorKind::Conflict`]. Returns `None` if the key is absent, if
    /// the cause was a [counter's bound](Self::counter), and for all other error kinds.
    #[must_use]
    pub fn current(&self) -> Option<Revision> {
        self.current
    }

    /// Returns the key's current entry after an [`ErrorKind::Conflict`], if the write requested the previous entry.
    ///
    /// Returns `None` in these cases:
    ///
    /// * The key is absent. [`Error::current`] is then `None` too.
    /// * The write was retried, and the shard no longer has the entry cached.
    /// * The write was [fenced](crate::Change::fence).
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> kv_client::Result<()> {
    /// # let client = kv_client::testing::MemoryKv::new().client();
    /// client.put("lock", "me").await?;
    /// let error = client.put("lock", "you").if_absent().return_previous().await.unwrap_err();
    /// assert_eq!(error.current_entry().expect("the lock is taken").value, "me");
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn current_entry(&self) -> Option<&Entry> {
        self.current_entry.as_deref()
    }

    /// Returns the counter's unchanged value if an increment failed because of its
    /// [lower](crate::Increment::at_least) or [upper](crate::Increment::at_most) bound. The error's kind is then
    /// [`ErrorKind::Conflict`], and [`Error::key`] returns the counter's key. Returns `None` for all other errors.
    #[must_use]
    pub fn counter(&self) -> Option<i64> {
        let Origin::Counter(value) = self.origin.as_deref()? else { return None };
        Some(*value)
    }

    /// Returns the key that caused the error, if any:
    ///
    /// * For a transaction's [`ErrorKind::Conflict`], the key of the first requirement that was not met.
    /// * For an increment that violates a bound, overflows or finds no number, the counter's key.
    /// * For a put that would [keep the time to live](crate::Put::keep_ttl) of an absent key, that key.
    /// * For a lock conflict, the lock's name.
    /// * For an [`ErrorKind::Invalid`] caused by a value that can't be decoded, the value's key if it is known.
    #[must_use]
    pub fn key(&self) -> Option<&[u8]> {
        self.key.as_deref()
    }

    pub(crate) fn into_current_entry(self) -> Option<Entry> {
        self.current_entry.map(|entry| *entry)
    }

    pub(crate) fn not_applied(kind: ErrorKind, message: impl Into<Cow<'static, str>>) -> Self {
        Self {
            kind,
            outcome: Outcome::NotApplied,
            is_of_snapshot: false,
            is_rejected_write: false,
            message: message.into(),
            retry_after: None,
            current: None,
            current_entry: None,
            key: None,
            origin: None,
        }
    }

    /// Creates the error for a snapshot that is no longer open, or whose node is unresponsive.
    pub(crate) fn of_snapshot(kind: ErrorKind, message: String) -> Self {
        Self { is_of_snapshot: true, ..Self::not_applied(kind, message) }
    }

    /// Creates the error for an increment of `key` that failed for `reason`.
    pub(crate) fn of_increment(key: &[u8], reason: IncrementError) -> Self {
        Self::from(CoreError::from(reason)).for_rejected_write(key)
    }

    /// Creates the error for a put that would keep the time to live of `key`, which is absent.
    pub(crate) fn of_absent_key(key: &[u8]) -> Self {
        Self::from(CoreError::from(RejectedWrite::AbsentKey(0))).for_rejected_write(key)
    }

    /// Marks this error as the rejection of a write to `key`, and names the key in the message.
    pub(crate) fn for_rejected_write(self, key: &[u8]) -> Self {
        let message = format!("can't write {}: {}", shown(key), self.message).into();
        Self { is_rejected_write: true, message, ..self.with_key(key) }
    }

    /// Returns whether a write was rejected because of its key's state, such as a counter that is at its bound. Unlike
    /// an unmet requirement, this doesn't imply a concurrent writer, so a retry would fail in the same way.
    pub(crate) fn is_rejected_write(&self) -> bool {
        self.is_rejected_write
    }

    /// Marks this error as a conflict on the range that starts at `from`.
    pub(crate) fn for_range(self, from: &[u8]) -> Self {
        Self { origin: Some(Arc::new(Origin::Range)), ..self.with_key(from) }
    }

    /// Returns whether the error's key stands for a range that starts there.
    pub(crate) fn is_of_range(&self) -> bool {
        matches!(self.origin.as_deref(), Some(Origin::Range))
    }

    pub(crate) fn with_outcome(mut self, outcome: Outcome) -> Self {
        self.outcome = outcome;
        self
    }

    pub(crate) fn with_retry_after(mut self, retry_after: Option<Duration>) -> Self {
        self.retry_after = retry_after;
        self
    }

    pub(crate) fn with_current(mut self, current: Option<Revision>) -> Self {
        self.current = current.filter(|revision| *revision != Revision(0));
        self
    }

    pub(crate) fn with_current_entry(mut self, entry: Option<Entry>) -> Self {
        self.current_entry = entry.map(Box::new);
        self
    }

    pub(crate) fn with_source(self, source: impl std::error::Error + Send + Sync + 'static) -> Self {
        Self { origin: Some(Arc::new(Origin::Source(AssertUnwindSafe(Box::new(source))))), ..self }
    }

    pub(crate) fn with_key(mut self, key: &[u8]) -> Self {
        self.key = Some(key.into());
        self
    }

    /// Replaces the error's key, if it has one.
    pub(crate) fn map_key(mut self, map: impl FnOnce(&[u8]) -> Bytes) -> Self {
        self.key = self.key.map(|key| map(&key)[..].into());
        self
    }

    /// Returns whether a snapshot read failed because the snapshot is no longer open, or because a node that holds it
    /// is unresponsive. In either case, no other node can serve the read.
    #[doc(hidden)] // Used by `kv` to choose the hint that it prints.
    #[must_use]
    pub fn is_of_snapshot(&self) -> bool {
        self.is_of_snapshot
    }

    /// Returns the error message, without the suffix that describes the outcome.
    #[doc(hidden)] // Only for kv-server.
    pub fn message(&self) -> &str {
        &self.message
    }
}

/// Formats a key for an error message: quoted, escaped and truncated to 64 bytes.
pub(crate) fn shown(key: &[u8]) -> String {
    format!("\"{}\"", key[..key.len().min(64)].escape_ascii())
}

/// Converts a kv-core error. `NotLeader`, `StaleEpoch` and `NoQuorum` all become `Unavailable`, because the client
/// handles redirects internally.
impl From<CoreError> for Error {
    fn from(error: CoreError) -> Self {
        use kv_core::error::ErrorKind as Core;
        let kind = match error.kind() {
            Core::NotLeader | Core::StaleEpoch | Core::NoQuorum => ErrorKind::Unavailable,
            Core::Overloaded => ErrorKind::Overloaded,
            Core::DiskFull => ErrorKind::DiskFull,
            Core::Timeout => ErrorKind::Timeout,
            Core::SessionExpired => ErrorKind::SessionExpired,
            Core::Conflict => ErrorKind::Conflict,
            _ if error.is_denial() => ErrorKind::Denied,
            Core::Invalid => ErrorKind::Invalid,
            Core::WrongCluster => ErrorKind::WrongCluster,
            Core::Corrupt => ErrorKind::Corrupt,
            Core::HistoryLost => ErrorKind::HistoryLost,
            _ => ErrorKind::Internal,
        };
        let outcome = match error.outcome() {
            kv_core::error::Outcome::NotApplied => Outcome::NotApplied,
            kv_core::error::Outcome::Unknown => Outcome::Unknown,
        };

        // The protocol has no error kind for an unknown operation, and fixes the start of its message instead.
        if kind == ErrorKind::Invalid && error.message().starts_with(UNKNOWN_OPERATION) {
            let message = "a node runs an older version, which can't do this; upgrade all nodes first";
            return Self::not_applied(ErrorKind::Unsupported, message).with_outcome(outcome);
        }

        let origin = error.counter().map(Origin::Counter).map(Arc::new);
        Self { origin, ..Self::not_applied(kind, error.message().to_owned()) }
            .with_outcome(outcome)
            .with_retry_after(error.retry_after_ms().map(Duration::from_millis))
            .with_current(error.current())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_calls_that_certainly_had_no_effect_are_retryable() {
        let error = Error::not_applied(ErrorKind::Timeout, "too late");
        assert!(error.is_retryable());
        let error = error.with_outcome(Outcome::Unknown);
        assert!(!error.is_retryable());
        assert_eq!(error.to_string(), "too late (it is not known whether the operation took effect)");
        assert!(!Error::not_applied(ErrorKind::Conflict, "no").is_retryable());
    }

    #[test]
    fn an_error_keeps_its_source_when_it_is_cloned_and_stays_unwind_safe() {
        let error = Error::not_applied(ErrorKind::Invalid, "no").with_source(fmt::Error);
        let copy = std::panic::catch_unwind(|| error.clone()).unwrap();
        assert!(std::error::Error::source(&copy).unwrap().is::<fmt::Error>());
        assert!(std::error::Error::source(&Error::not_applied(ErrorKind::Invalid, "no")).is_none());
    }

    #[test]
    fn a_conflict_reports_the_current_revision() {
        let absent = Error::from(CoreError::conflict(Revision(0)));
        let present = Error::from(CoreError::conflict(Revision(7)));
        assert_eq!((absent.kind(), absent.current()), (ErrorKind::Conflict, None));
        assert_eq!((present.kind(), present.current()), (ErrorKind::Conflict, Some(Revision(7))));
    }
}
