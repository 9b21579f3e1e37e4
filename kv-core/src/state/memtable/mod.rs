//! The memtables: the records that changed since the last checkpoint, and the lookup that goes through them to the key
//! index.

mod arena;
mod order;
mod table;
pub mod tables;
pub(crate) mod tree;

pub use self::{
    arena::Place,
    table::{FrozenMemtable, Memtable},
};
