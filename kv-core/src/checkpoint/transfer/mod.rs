//! Transfers checkpoint files between replicas. The sender offers the files, and the receiver stages and verifies them.

pub(crate) mod offers;
pub(crate) mod staging;
pub(crate) mod verify;
