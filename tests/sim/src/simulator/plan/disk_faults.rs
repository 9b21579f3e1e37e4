//! The kinds of fault that [`crate::simulator::world::faults::disks`] draws from streams of its own, and their names in reports.

/// The kinds of fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DiskFault {
    /// No call returns for 10 to 30 seconds.
    Stalled,
    /// The next write fails halfway.
    FailedWrite,
    /// The next read fails: the first one of a start, or one of the checkpoint thread.
    FailedRead,
    /// A running node loses its key index.
    TreeLost,
    /// A running node fails to read its key index.
    TreeFails,
    /// A checkpoint file of a running node is damaged or lost.
    RotRunning,
    /// A log is damaged in many places.
    RotBadly,
    /// Checkpoint files are damaged or lost while their node is down.
    RotDown,
}

/// Each kind with its name and its average number in a simulated minute for the whole cluster, in seeds that have it.
pub(crate) const KINDS: [(DiskFault, &str, f64); 8] = [
    (DiskFault::Stalled, "stalled-disk", 1.5),
    (DiskFault::FailedWrite, "failed-write", 3.0),
    (DiskFault::FailedRead, "failed-read", 4.0),
    (DiskFault::TreeLost, "tree-lost", 3.0),
    (DiskFault::TreeFails, "tree-fails", 4.0),
    (DiskFault::RotRunning, "rot-running", 4.0),
    (DiskFault::RotBadly, "rot-badly", 2.0),
    (DiskFault::RotDown, "rot-down", 4.0),
];

/// The name under which failed changes of names are counted.
pub(crate) const FAILED_NAMES: &str = "failed-names";
/// The name under which key indexes are counted that lost their latest writes.
pub(crate) const TREE_WENT_BACK: &str = "tree-went-back";
/// The name under which key indexes are counted that lost their long values.
pub(crate) const VALUES_WERE_LOST: &str = "values-were-lost";

/// The names of all disk faults that are not in [`crate::simulator::plan::Faults`].
pub fn names() -> impl Iterator<Item = &'static str> {
    KINDS.into_iter().map(|(_, name, _)| name).chain([FAILED_NAMES, TREE_WENT_BACK, VALUES_WERE_LOST])
}
