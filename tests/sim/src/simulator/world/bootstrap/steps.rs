//! Types with which a scenario injects a fault at an exact step of cluster bootstrap.

use crate::simulator::world::cluster::member::Interruption;

/// A fault to inject into a given node at a given step of cluster bootstrap.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FaultPlacement {
    /// Index of the node that the fault hits.
    pub node: usize,
    /// The bootstrap step at which the fault is injected.
    pub step: Step,
    /// The kind of fault to inject.
    pub what: BootstrapFault,
}

/// A point during cluster bootstrap at which a fault can be injected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// The fault is injected just before the bootstrap message with this sequence number is handled. Messages are
    /// numbered across all nodes.
    Message(u64),
    /// The fault is injected just after this many operations have modified the target node's disk.
    Disk(u64),
}

/// A kind of fault that can be injected during cluster bootstrap.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BootstrapFault {
    /// The node's process is killed, its machine loses power, or its disk is lost.
    Cut(Interruption),
    /// The node is restarted with wrong bootstrap settings, which are corrected later.
    WrongSettings,
}
