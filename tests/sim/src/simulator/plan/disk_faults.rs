//! The kinds of disk faults that [`crate::simulator::world::faults::disks`] generates from its own random streams, and
//! their names in reports.

/// A kind of fault that the simulator injects into a node's storage.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DiskFault {
    /// The disk stalls, and no call returns for 10 to 30 seconds.
    Stalled,
    /// The next disk write fails partway through.
    FailedWrite,
    /// The next disk read fails: either the first read at startup, or a read by the checkpoint thread.
    FailedRead,
    /// A running node loses its key index, which locates keys in its checkpoint files.
    TreeLost,
    /// A running node gets an error when it reads its key index.
    TreeFails,
    /// A checkpoint file of a running node is corrupted or lost.
    RotRunning,
    /// A node's WAL is corrupted in many places.
    RotBadly,
    /// Checkpoint files are corrupted or lost while their node is down.
    RotDown,
}

/// Every kind of disk fault, with its name and its average number of occurrences per simulated minute across the
/// cluster, in seeds that enable it.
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

/// Name of the fault counter for failed directory operations, such as renames.
pub(crate) const FAILED_NAMES: &str = "failed-names";
/// Name of the fault counter for key indexes that lost their most recent writes.
pub(crate) const TREE_WENT_BACK: &str = "tree-went-back";
/// Name of the fault counter for power losses that truncate the on-disk indexes of a node's checkpoint files.
pub(crate) const VALUES_WERE_LOST: &str = "values-were-lost";

/// Returns the names of all disk faults that are not part of [`crate::simulator::plan::Faults`].
pub fn names() -> impl Iterator<Item = &'static str> {
    KINDS.into_iter().map(|(_, name, _)| name).chain([FAILED_NAMES, TREE_WENT_BACK, VALUES_WERE_LOST])
}
