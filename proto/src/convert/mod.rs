//! Converts between messages and the types of kv-core, where client and server need the same conversion or its two
//! directions.
//!
//! Received data is checked here: a decoder gives a value, or an error with a message, and never panics. Encoding can't fail.
//! Operations and messages between nodes have types that only a node has, so the server converts those itself.

mod backup;
mod error;
mod map;
mod scan;
mod snapshot;
mod topic;
mod transaction;
mod values;
mod watch;

pub use self::{backup::*, error::*, map::*, scan::*, snapshot::*, topic::*, transaction::*, values::*, watch::*};
