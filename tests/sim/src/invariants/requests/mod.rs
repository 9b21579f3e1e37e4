//! Judges that compare the answers to reads and writes with the actions of the nodes.

pub mod acknowledged_present;
pub mod async_suffix;
pub mod bounded_age;
pub mod durable_truth;
pub mod exactly_once;
pub mod nothing_read_vanishes;
pub mod permissions;
