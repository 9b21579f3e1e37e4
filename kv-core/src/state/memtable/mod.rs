//! The memtables: the records that changed since the last checkpoint, and the lookup that goes through them to the key index.

pub(crate) mod arena;
pub(crate) mod order;
pub(crate) mod table;
pub mod tables;
