//! Checkpoint files on their way between replicas: the sender offers them, the receiver stages and verifies them.

pub(crate) mod offers;
pub(crate) mod staging;
pub(crate) mod verify;
