//! Commands that inspect and administer a cluster's nodes, shards, users and tickets.

pub(crate) mod config;
pub(crate) mod doctor;
pub(crate) mod init;
pub(crate) mod maintenance;
pub(crate) mod nodes;
mod notes;
pub(crate) mod shards;
pub(crate) mod status;
pub(crate) mod tickets;
pub(crate) mod users;
