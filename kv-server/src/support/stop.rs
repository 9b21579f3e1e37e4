//! Why and how a node ends, with the exit code and a message for the operator.
//!
//! Invariant: a panic never leaves a node running in part. The core takes a replica out of service if its work panics.
//! Any other panic, in a turn, a thread or a task that the node needs, stops the node with a message and an exit code.

use std::{
    any::Any,
    fmt,
    sync::{
        Mutex,
        atomic::{AtomicBool, Ordering},
    },
};

use kv_core::{
    bootstrap::replacement_advice,
    disk::{DiskError, DiskErrorKind},
    error::{Error, ErrorKind},
    log::LogError,
    node::OpenLogError,
};
use tokio::sync::watch;

use crate::support::{caught_panic, locks::lock};

/// The kind of failure. Each has its own exit code.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Trouble {
    /// A bug, or an error without a code of its own.
    Internal,
    /// The configuration is invalid.
    Configuration,
    /// The data directory belongs to another node or cluster, is in use, was wiped, is an older copy, or has an unknown
    /// format.
    DataDirectory,
    /// The data on disk is damaged.
    Damaged,
    /// An address can't be listened on.
    Address,
    /// The disk failed while the node was running.
    Disk,
}

impl Trouble {
    /// The exit code of the process.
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

/// Why a node did not start or stopped by itself, and what to do about it.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct Failure {
    /// The kind.
    pub trouble: Trouble,
    /// The message for the operator.
    pub message: String,
}

impl Failure {
    /// A failure with its message.
    pub fn new(trouble: Trouble, message: impl Into<String>) -> Self {
        Self { trouble, message: message.into() }
    }

    /// Damage on disk, with everything that can be done about it today.
    ///
    /// The message never recommends an older copy of the directory. A node that starts from one has forgotten votes and
    /// acknowledgements, and could help to lose acknowledged writes.
    pub(crate) fn damaged(what: impl fmt::Display) -> Self {
        Self::new(Trouble::Damaged, format!("{what}. {CORRUPTION_ADVICE}. {}", replacement_advice(&"ID")))
    }
}

/// Advice for a node whose data is damaged.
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

/// The error with which a node that stops ends scans and watches, and refuses requests for which it has no room.
pub(crate) fn stopping() -> Error {
    Error::not_applied(ErrorKind::NoQuorum, "the node is shutting down; continue on another node")
}

/// How a node is to end, or has ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Ending {
    /// Transfer leaderships and complete accepted requests first.
    Shutdown,
    /// End immediately, without a flush.
    Kill,
    /// The node can't continue. It acknowledges nothing more.
    Failed(Failure),
}

/// Decides how a node ends. The first final decision stays.
#[derive(Debug)]
pub(crate) struct StopSignal {
    deciding: Mutex<()>,
    is_retired: AtomicBool,
    ending: watch::Sender<Option<Ending>>,
}

impl Default for StopSignal {
    fn default() -> Self {
        Self { deciding: Mutex::default(), is_retired: AtomicBool::new(false), ending: watch::Sender::new(None) }
    }
}

impl StopSignal {
    /// Requests an end. A shutdown may still become a kill or a failure, which are final.
    pub(crate) fn request(&self, ending: Ending) {
        let _deciding = lock(&self.deciding);
        self.ending.send_if_modified(|current| match current {
            None | Some(Ending::Shutdown) if current.as_ref() != Some(&ending) => {
                *current = Some(ending);
                true
            }
            _ => false,
        });
    }

    /// Ends the node with a failure.
    pub(crate) fn fail(&self, trouble: Trouble, message: impl Into<String>) {
        self.fail_with(Failure::new(trouble, message));
    }

    /// The same, with an existing [`Failure`].
    pub(crate) fn fail_with(&self, failure: Failure) {
        if !self.is_abrupt() {
            tracing::error!(error = %failure, "the node is shutting down");
        }
        self.request(Ending::Failed(failure));
    }

    /// Ends a node that was removed from its cluster. An operator has asked for that, so the log has no error.
    pub(crate) fn retire(&self, failure: Failure) {
        if !self.is_abrupt() {
            tracing::info!("this node was removed from the cluster, and is shutting down");
        }
        self.is_retired.store(true, Ordering::Release);
        self.request(Ending::Failed(failure));
    }

    /// Whether it ends for that reason.
    pub(crate) fn is_retired(&self) -> bool {
        self.is_retired.load(Ordering::Acquire)
    }

    /// Ends the node because a part of it panicked, which leaves its state unknown.
    pub(crate) fn panicked(&self, what: &str, panic: &(dyn Any + Send)) {
        self.fail(Trouble::Internal, format!("{what} panicked, which is a bug: {}", caught_panic::message(panic)));
    }

    /// The current decision.
    pub(crate) fn ending(&self) -> Option<Ending> {
        self.ending.borrow().clone()
    }

    /// Whether the node ends immediately, without a shutdown.
    pub(crate) fn is_abrupt(&self) -> bool {
        matches!(&*self.ending.borrow(), Some(Ending::Kill | Ending::Failed(_)))
    }

    /// Waits until an end is requested.
    pub(crate) async fn requested(&self) {
        self.wait(|ending| ending.is_some()).await;
    }

    /// Waits until the node is to end immediately.
    pub(crate) async fn until_abrupt(&self) {
        self.wait(|ending| matches!(ending, Some(Ending::Kill | Ending::Failed(_)))).await;
    }

    async fn wait(&self, condition: impl FnMut(&Option<Ending>) -> bool) {
        // The sender lives as long as `self`, so the wait ends only when the condition holds.
        let mut ending = self.ending.subscribe();
        let _closed = ending.wait_for(condition).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kv_core::disk::SegmentNumber;

    #[test]
    fn a_full_disk_and_damage_are_always_reported_with_advice() {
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
    fn a_shutdown_may_become_a_kill_and_a_kill_stays() {
        let stop = StopSignal::default();
        stop.request(Ending::Shutdown);
        assert!(!stop.is_abrupt());
        stop.request(Ending::Kill);
        stop.fail(Trouble::Disk, "late");
        assert_eq!(stop.ending(), Some(Ending::Kill));
        assert!(stop.is_abrupt());
    }
}
