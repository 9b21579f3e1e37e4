//! The subcommands of `kv`. Each one defines its options, calls the client library and prints its result.

pub(crate) mod backup;
pub(crate) mod bench;
pub(crate) mod cluster;
pub(crate) mod context;
pub(crate) mod data;
pub(crate) mod topics;
