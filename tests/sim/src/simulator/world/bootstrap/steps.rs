//! A fault at an exact step of the founding, as a scenario places it.

use crate::simulator::world::cluster::member::Interruption;

/// A fault at a certain step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FaultPlacement {
    /// The node that the fault hits.
    pub node: usize,
    /// The step.
    pub step: Step,
    /// The kind of fault.
    pub what: BootstrapFault,
}

/// A step of a founding.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// Before the founding message with this number is handled, on any node.
    Message(u64),
    /// After this number of changes of the node's disk.
    Disk(u64),
}

/// A kind of fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BootstrapFault {
    /// The process is killed, its power is lost, or its disk is lost.
    Cut(Interruption),
    /// The process is restarted with wrong settings, which are corrected later.
    WrongSettings,
}
