//! The values that all other layers speak in: ids, errors, the ring, the shard map, commands and users.
//!
//! They know how to encode and check themselves, and nothing of disks, peers or time.

pub(crate) mod backup;
mod bounds;
pub mod cluster_settings;
pub mod codec;
pub mod command;
pub mod configuration;
pub mod counter;
pub mod error;
pub mod leap;
pub mod level;
pub mod policy;
pub mod range;
pub mod refusal;
pub mod ring;
pub mod shard_map;
pub mod snapshot;
pub(crate) mod topic;
pub mod transaction;
pub mod types;
pub(crate) mod users;
