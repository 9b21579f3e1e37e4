//! Why and how a node stops, including the exit code and the message for the operator.
//!
//! Invariant: a panic never leaves a node partially running. If a replica's work panics, the core takes that replica
//! out of service. Any other panic, in the event loop or in a thread or task that the node depends on, stops the node
//! with a message and an exit code.

use std::{
    any::Any,
    fmt,
    sync::atomic::{AtomicBool, Ordering},
};

use kv_core::{
    bootstrap::replacement_advice,
    disk::{DiskError, DiskErrorKind},
    error::{Error, ErrorKind},
    log::LogError,
    node::OpenLogError,
};
use tokio::sync::watch;

use crate::support::caught_panic;

/// The category of a node failure. Each category has its own process exit code.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Trouble {
    /// A bug, or an error that has no dedicated exit code.
    Internal,
    /// The configuration is invalid.
    Configuration,
    /// The data directory can't be used: it belongs to another node or cluster, is in use, was wiped, is a stale copy,
    /// or has an unknown format.
    DataDirectory,
    /// The data on disk is corrupt.
    Damaged,
    /// The node can't listen on a configured address.
    Address,
    /// The disk failed while the node was running.
    Disk,
}

impl Trouble {
    /// Returns the process exit code for this category of failure.
    #[must_use]
    pub fn exit_code(self) -> u8 {
        match self {
            Self::Internal => 1,
            Self::Configuration => 2,
            Self::DataDirectory => 3,
            Self::Damaged => 4,
            Self::Address => 5,
            Self::Disk => 6,
        }
    }
}

/// An error that prevented a node from starting or forced it to stop, with advice for the operator.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct Failure {
    /// The category of the failure, which determines the exit code.
    pub trouble: Trouble,
    /// A message for the operator that explains the failure and what to do about it.
    pub message: String,
}

impl Failure {
    /// Creates a failure with the given category and message.
    pub fn new(trouble: Trouble, message: impl Into<String>) -> Self {
        Self { trouble, message: message.into() }
    }

    /// Creates a failure for corrupt data on disk. Its message tells the operator how to recover.
    ///
    /// The message never recommends restoring an older copy of the data directory. Such a copy is missing Raft votes
    /// and acknowledgements that the node already gave, so starting from it could lose acknowledged writes.
    pub(crate) fn damaged(what: impl fmt::Display) -> Self {
        Self::new(Trouble::Damaged, format!("{what}. {CORRUPTION_ADVICE}. {}", replacement_advice(&"ID")))
    }
}

/// Creates a failure for an invalid configuration. The message should say what to change.
pub(crate) fn config_error(message: impl fmt::Display) -> Failure {
    Failure::new(Trouble::Configuration, message.to_string())
}

/// Advice for the operator of a node whose data is corrupt.
const CORRUPTION_ADVICE: &str = "Keep the directory as it is, and check the disk. The node can't rejoin, and an \
     older copy of the directory must never be started, since it is missing writes that the node acknowledged. If \
     most nodes are damaged, don't wipe any directory, and run `kv-server recover`. If not, replace this node";

impl From<LogError> for Failure {
    fn from(error: LogError) -> Self {
        match error {
            LogError::Corrupt { .. } | LogError::Exists => Self::damaged(error),
            LogError::Format { .. } => Self::new(Trouble::DataDirectory, error.to_string()),
            LogError::TooLarge { .. } => Self::new(Trouble::Configuration, error.to_string()),
            LogError::Refused(_) => Self::new(Trouble::Internal, error.to_string()),
            LogError::Disk(error) => error.into(),
        }
    }
}

impl From<OpenLogError> for Failure {
    fn from(error: OpenLogError) -> Self {
        match error {
            OpenLogError::Log(error) => error.into(),
            OpenLogError::WithoutIdentity { .. } => Self::damaged(error),
        }
    }
}

impl From<DiskError> for Failure {
    fn from(error: DiskError) -> Self {
        let hint = match error.kind {
            DiskErrorKind::Full => "; free some space and start again",
            DiskErrorKind::NotFound | DiskErrorKind::Io => "",
        };
        Self::new(Trouble::Disk, format!("{error}{hint}"))
    }
}

/// Returns the "node is shutting down" error. A stopping node terminates scans and watches with this error, and also
/// returns it for requests that it would otherwise reject as overloaded.
pub(crate) fn stopping() -> Error {
    Error::not_applied(ErrorKind::NoQuorum, "the node is shutting down; continue on another node")
}

/// The way in which a node stops or has stopped.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Ending {
    /// A graceful shutdown: the node first transfers its leaderships and completes the requests it accepted.
    Shutdown,
    /// The node stops immediately, without flushing.
    Kill,
    /// The node can't continue because of a failure, and acknowledges no further requests.
    Failed(Failure),
}

/// Signals that a node must stop, and records why. A graceful shutdown can later be escalated to a kill or a failure.
/// After the first kill or failure, the recorded reason no longer changes.
#[derive(Debug, Default)]
pub(crate) struct StopSignal {
    is_retired: AtomicBool,
    ending: watch::Sender<Option<Ending>>,
}

impl StopSignal {
    /// Requests that the node stop. A graceful shutdown can later be escalated to a kill or a failure, both of which
    /// are final.
    pub(crate) fn request(&self, ending: Ending) {
        self.ending.send_if_modified(|current| match current {
            None | Some(Ending::Shutdown) if current.as_ref() != Some(&ending) => {
                *current = Some(ending);
                true
            }
            _ => false,
        });
    }

    /// Stops the node with a failure of the given category and message.
    pub(crate) fn fail(&self, trouble: Trouble, message: impl Into<String>) {
        self.fail_with(Failure::new(trouble, message));
    }

    /// Logs the given [`Failure`] and stops the node with it.
    pub(crate) fn fail_with(&self, failure: Failure) {
        if !self.is_abrupt() {
            tracing::error!(error = %failure, "the node is shutting down");
        }
        self.request(Ending::Failed(failure));
    }

    /// Stops a node that was removed from its cluster. An operator requested the removal, so it isn't logged as an
    /// error.
    pub(crate) fn retire(&self, failure: Failure) {
        if !self.is_abrupt() {
            tracing::info!("this node was removed from the cluster, and is shutting down");
        }
        self.is_retired.store(true, Ordering::Release);
        self.request(Ending::Failed(failure));
    }

    /// Returns whether the node is stopping because it was removed from its cluster.
    pub(crate) fn is_retired(&self) -> bool {
        self.is_retired.load(Ordering::Acquire)
    }

    /// Stops the node because the component `what` panicked, which leaves the node's state unknown.
    pub(crate) fn panicked(&self, what: &str, panic: &(dyn Any + Send)) {
        self.fail(Trouble::Internal, format!("{what} panicked, which is a bug: {}", caught_panic::message(panic)));
    }

    /// Returns how the node is stopping, or `None` if no stop was requested.
    pub(crate) fn ending(&self) -> Option<Ending> {
        self.ending.borrow().clone()
    }

    /// Returns whether the node is stopping immediately because of a kill or a failure, as opposed to a graceful
    /// shutdown.
    pub(crate) fn is_abrupt(&self) -> bool {
        matches!(&*self.ending.borrow(), Some(Ending::Kill | Ending::Failed(_)))
    }

    /// Waits until any kind of stop is requested.
    pub(crate) async fn requested(&self) {
        self.wait(|ending| ending.is_some()).await;
    }

    /// Waits until the node must stop immediately because of a kill or a failure.
    pub(crate) async fn until_abrupt(&self) {
        self.wait(|ending| matches!(ending, Some(Ending::Kill | Ending::Failed(_)))).await;
    }

    async fn wait(&self, condition: impl FnMut(&Option<Ending>) -> bool) {
        // The sender lives as long as `self`, so this only returns once the condition holds.
        let mut ending = self.ending.subscribe();
        let _closed = ending.wait_for(condition).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kv_core::disk::SegmentNumber;

    #[test]
    fn a_full_disk_and_corruption_are_always_reported_with_advice() {
        let full = || DiskError::new(DiskErrorKind::Full, "could not write log/3");
        let ways: [Failure; 3] =
            [full().into(), LogError::Disk(full()).into(), OpenLogError::Log(LogError::Disk(full())).into()];
        for failure in ways {
            assert_eq!(failure.trouble, Trouble::Disk);
            assert!(failure.message.contains("free some space and start again"), "{failure}");
        }
        let ways: [Failure; 2] = [
            LogError::Corrupt { segment: SegmentNumber(3), offset: 0, what: "it is gone".to_owned() }.into(),
            OpenLogError::WithoutIdentity { what: "checkpoints" }.into(),
        ];
        for failure in ways {
            assert_eq!(failure.trouble, Trouble::Damaged);
            assert!(failure.message.contains("The node can't rejoin"), "{failure}");
        }
    }

    #[test]
    fn a_shutdown_can_escalate_to_a_kill_and_a_kill_is_final() {
        let stop = StopSignal::default();
        stop.request(Ending::Shutdown);
        assert!(!stop.is_abrupt());
        stop.request(Ending::Kill);
        stop.fail(Trouble::Disk, "late");
        assert_eq!(stop.ending(), Some(Ending::Kill));
        assert!(stop.is_abrupt());
    }
}
