//! The keys of users: what a write does to one, when it expires, and pages of them in order.
//!
//! Nothing here looks at sessions or locks: `state/apply.rs` decides whether a command may run.

pub(super) mod computed;
pub(super) mod deadlines;
pub(super) mod due;
pub(super) mod pages;
pub(super) mod writer;
