//! Checkers that compare the responses to reads and writes with what the nodes actually did.

pub mod acknowledged_present;
pub mod async_suffix;
pub mod bounded_age;
pub mod durable_truth;
pub mod exactly_once;
pub mod nothing_read_vanishes;
pub mod permissions;
