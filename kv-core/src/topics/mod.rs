//! Topic logic: how commands and expiring keys change a partition.
//!
//! `model/topic` defines a partition's keys and records. The code here reads them through a [`Lookup`] and returns the
//! writes to apply, without modifying anything itself. It computes every key that it touches, and never scans.
//!
//! [`TopicCommand::plan`](crate::model::topic::TopicCommand::plan) is the entry point for commands, and
//! [`after_expiry`] for expired keys.

mod availability;
mod claims;
mod draft;
mod expiry;
mod listing;
mod lookups;
mod parking;
mod publishing;
mod retries;
mod rules;
mod tail;
#[cfg(test)]
mod tests;

pub(crate) use self::tail::Tail;
pub use self::{
    availability::Availability,
    draft::{Lookup, Moment, PENDING_PRUNE_THRESHOLD, PlannedWrite},
    expiry::{ExpiredKey, after_expiry},
    lookups::prefetch_keys,
    retries::RETRIES_PENDING_MAX,
    rules::Plan,
};
