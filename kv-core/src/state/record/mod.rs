//! The stored form of a shard's state: its records and header, their encoding, and the state digest.
//!
//! A state consists of a sorted set of *records* and one [`StateHeader`]. Memtables, checkpoint files and the key index
//! all hold the same records, so this module is all that checkpointing needs to know about the state.

pub mod codec;
pub mod deletions;
pub mod digest;
pub mod dropped;
pub mod generations;
mod header;
mod keys;
mod split_child;
pub mod token_state;

#[cfg(feature = "files")]
pub(crate) use self::split_child::position_of;
pub use self::{
    header::{Footer, SESSION_BITS, SplitChild, StateHeader, TERMS_MAX},
    keys::{
        RecordKey, SPACE_ADDITIONAL_LOCKS, SPACE_CHILD_SESSIONS, SPACE_COMMIT_LIST, SPACE_DEADLINES, SPACE_DELETIONS,
        SPACE_ENTRIES, SPACE_LOCKS, SPACE_NODES, SPACE_SESSIONS, data_bytes, is_deletion_row, is_resident,
    },
};
