//! Memtables, which hold the records changed since the last checkpoint, and the lookup path through them to the key
//! index.

mod arena;
pub(crate) mod extract;
pub(crate) mod gaps;
mod order;
mod table;
pub mod tables;
pub(crate) mod tree;

pub use self::{
    arena::RecordOffset,
    table::{FrozenMemtable, Memtable},
};
