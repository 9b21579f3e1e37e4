//! The rules of topics: how commands and expiring keys change a partition.
//!
//! `model/topic` describes a partition's keys and records. The rules read them through a [`Lookup`], and return the writes
//! to be done. They compute all keys that they touch without a scan, and change nothing themselves.
//!
//! [`TopicCommand::plan`](crate::model::topic::TopicCommand::plan) has the rules of commands, and [`after_expiry`] those of
//! keys that expire.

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
