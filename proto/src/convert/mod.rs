//! Conversions between protobuf messages and kv-core types that the client and server share, either because both need
//! the same conversion or because one encodes what the other decodes.
//!
//! Received data is validated here: a decoder returns either a value or a descriptive error, and never panics. Encoding
//! is infallible. Operations and peer messages use types that only nodes have, so the server converts those itself.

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
