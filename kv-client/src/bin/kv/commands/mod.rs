//! The subcommands. Each has its options, calls the client, and writes its result.

pub(crate) mod backup;
pub(crate) mod bench;
pub(crate) mod cluster;
pub(crate) mod context;
pub(crate) mod data;
pub(crate) mod topics;
