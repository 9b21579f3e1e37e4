//! The data model shared by all other layers: ids, errors, the hash ring, the shard map, commands and users.
//!
//! These types handle their own encoding and validation, and don't depend on disks, peers or clocks.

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
