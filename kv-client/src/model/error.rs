//! Errors: what went wrong, and whether the operation took effect.
//!
//! Check [`Error::outcome`] first. After `NotApplied` a write did not happen and never will. After `Unknown` it may
//! have happened, or may still happen. [`Error::kind`] says what to do next.

use std::{borrow::Cow, fmt, time::Duration};

use super::types::{Entry, Revision};

/// The result of a call.
pub type Result<T> = std::result::Result<T, Error>;

/// The kind of an error, which says what to do next. A missing key is not an error: a read returns `None`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum ErrorKind {
    /// Wait and try again. No node that can serve the key could be reached within the deadline, or its shard has no
    /// leader with a majority.
    Unavailable,
    /// Wait for [`Error::retry_after`] and try again. A queue is full, in this client or at the node.
    Overloaded,
    /// Free space on the node. Until then it accepts no puts, and deletes only while half of its reserve is left.
    /// The disk may still have gigabytes free: by default puts leave room for a merge of the node's largest shard.
    DiskFull,
    /// Try again, or set a longer deadline. The deadline passed before the call was complete.
    Timeout,
    /// Read the key and decide. The write's session expired while the write was under way. It happened at most once.
    SessionExpired,
    /// Read the key again and decide. The condition of a write or a requirement of a transaction did not hold, or another
    /// holds the lock. [`Error::current`] has the key's revision.
    /// An [admin operation](crate::admin) fails with this if a later one has replaced it.
    Conflict,
    /// Correct the request. It can never succeed as it is.
    Invalid,
    /// Upgrade the nodes that the message names. They run a version that can't do this.
    Unsupported,
    /// Check the addresses. They belong to another cluster, or to more than one.
    WrongCluster,
    /// Look at `kv status`. No node could serve the request, and at least one of those asked has a replica that is out
    /// of service. The shard serves again when a majority of its replicas does.
    Corrupt,
    /// Report it. This is a bug.
    Internal,
    /// Check the token, the user's rights and the certificates. The nodes don't allow this client the call, or it does not
    /// accept them.
    Denied,
    /// Check the name, or create it. There is no such topic or group.
    NotFound,
    /// Wait for the topic's consumers, or raise its limits. It takes no further message.
    Full,
    /// Subscribe from the start, or from now. The position is from before a deletion or a restore of the topic.
    /// After a read of a [snapshot](crate::Snapshot) that has ended: open a new one, and read from the start.
    HistoryLost,
}

/// Whether the operation took effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Outcome {
    /// It did not take effect, and never will.
    NotApplied,
    /// It may have taken effect, or may still do so. It happens at most once.
    Unknown,
}

impl Outcome {
    /// The end of an error's text.
    fn remark(self) -> &'static str {
        match self {
            Self::NotApplied => "",
            Self::Unknown => " (it is not known whether the operation took effect)",
        }
    }
}

/// A failed call.
#[derive(Clone, thiserror::Error)]
#[error("{message}{}", .outcome.remark())]
pub struct Error {
    kind: ErrorKind,
    outcome: Outcome,
    is_of_snapshot: bool,
    message: Cow<'static, str>,
    retry_after: Option<Duration>,
    current: Option<Revision>,
    current_entry: Option<Box<Entry>>,
    key: Option<Box<[u8]>>,
}

impl fmt::Debug for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Error")
            .field("kind", &self.kind)
            .field("outcome", &self.outcome)
            .field("message", &self.message)
            .field("retry_after", &self.retry_after)
            .field("current", &self.current)
            .field("key", &self.key.as_deref().map(shown))
            .finish_non_exhaustive()
    }
}

impl Error {
    /// The kind of the error, which says what to do next.
    #[must_use]
    pub fn kind(&self) -> ErrorKind {
        self.kind
    }

    /// Whether the operation took effect.
    #[must_use]
    pub fn outcome(&self) -> Outcome {
        self.outcome
    }

    /// Whether the same call can be made again without the risk of doing it twice, and may then succeed. The client
    /// itself has already retried as often as the deadline allowed.
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        self.is_transient() && self.outcome == Outcome::NotApplied
    }

    /// Whether the cause may pass, as an outage does. A consumer or a subscriber can be read on after such an error.
    /// A write that has failed with it may have happened all the same: see [`Self::outcome`].
    #[must_use]
    pub fn may_pass(&self) -> bool {
        self.is_transient() || matches!(self.kind, ErrorKind::SessionExpired | ErrorKind::Corrupt)
    }

    /// Whether the cause may go away with time.
    pub(crate) fn is_transient(&self) -> bool {
        matches!(self.kind, ErrorKind::Unavailable | ErrorKind::Overloaded | ErrorKind::DiskFull | ErrorKind::Timeout)
    }

    /// How long to wait before trying again, if the node said so.
    #[must_use]
    pub fn retry_after(&self) -> Option<Duration> {
        self.retry_after
    }

    /// With [`ErrorKind::Conflict`]: the key's revision. `None` if the key is absent, and with every other kind.
    #[must_use]
    pub fn current(&self) -> Option<Revision> {
        self.current
    }

    /// With [`ErrorKind::Conflict`], if the write asked for the previous entry: the key's current entry. `None` if the
    /// key is absent ([`Error::current`] is `None` too then), if the write was sent again and the shard no longer
    /// remembers the entry, or if the cluster's version does not send it.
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

    /// With [`ErrorKind::Conflict`] of a transaction: the key of the first requirement that did not hold. Of a lock: its
    /// name. With [`ErrorKind::Invalid`] for a value that does not decode: its key, if that is known. Otherwise `None`.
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
            message: message.into(),
            retry_after: None,
            current: None,
            current_entry: None,
            key: None,
        }
    }

    /// The error for a snapshot that has ended, or whose node does not answer.
    pub(crate) fn of_snapshot(kind: ErrorKind, message: String) -> Self {
        Self { is_of_snapshot: true, ..Self::not_applied(kind, message) }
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

    pub(crate) fn with_key(mut self, key: &[u8]) -> Self {
        self.key = Some(key.into());
        self
    }

    /// Whether a snapshot has ended, or its node does not answer. No other node can help then.
    #[doc(hidden)] // For the advice of `kv`.
    #[must_use]
    pub fn is_of_snapshot(&self) -> bool {
        self.is_of_snapshot
    }

    /// Its text, without the remark on the outcome.
    #[doc(hidden)] // For the server.
    pub fn message(&self) -> &str {
        &self.message
    }
}

/// The beginning of a key, as it may stand in a message.
pub(crate) fn shown(key: &[u8]) -> String {
    format!("\"{}\"", key[..key.len().min(64)].escape_ascii())
}

/// The core's errors, with `NotLeader`, `StaleEpoch` and `NoQuorum` as `Unavailable`: the client handles redirects
/// itself.
impl From<kv_core::error::Error> for Error {
    fn from(error: kv_core::error::Error) -> Self {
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

        // Release 0.1.0 has no kind of error for this.
        if kind == ErrorKind::Invalid && error.message().starts_with("an unknown operation") {
            let message = "a node runs an older version, which can't do this; upgrade all nodes first";
            return Self::not_applied(ErrorKind::Unsupported, message).with_outcome(outcome);
        }

        Self::not_applied(kind, error.message().to_owned())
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
    fn a_conflict_says_which_revision_is_there() {
        let absent = Error::from(kv_core::error::Error::conflict(Revision(0)));
        let present = Error::from(kv_core::error::Error::conflict(Revision(7)));
        assert_eq!((absent.kind(), absent.current()), (ErrorKind::Conflict, None));
        assert_eq!((present.kind(), present.current()), (ErrorKind::Conflict, Some(Revision(7))));
    }
}
