//! User keys: how writes change them, when they expire, and how they are scanned in order.
//!
//! This module doesn't check sessions or locks. `state/apply.rs` decides whether a command may run.

pub(super) mod changed;
pub(super) mod computed;
pub(super) mod deadlines;
pub(super) mod due;
pub(super) mod pages;
pub(super) mod writer;
