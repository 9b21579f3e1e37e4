//! The switches of the planted bugs. `sim --mutants` adds this module to its copy of kv-core.
//!
//! The environment variable `KV_PLANTED` names the bug that is on. The cells give some bugs what the core rightly lacks:
//! a global clock, a counter, and a view from the history of a shard to its watches.

use std::{cell::Cell, env, sync::LazyLock};

use crate::model::types::Revision;

/// Whether the named bug is switched on.
#[macro_export]
macro_rules! planted {
    ($bug:literal) => {
        $crate::planted::is_on($bug)
    };
}

// These hide the standard macros from the core. Its own assertions would stop many a bug before the simulator's checks
// could show that they find it.
macro_rules! assert {
    ($($arguments:tt)*) => {
        debug_assert!($($arguments)*)
    };
}
macro_rules! assert_eq {
    ($($arguments:tt)*) => {
        debug_assert_eq!($($arguments)*)
    };
}

thread_local! {
    static NOW_MICROS: Cell<u64> = const { Cell::new(0) };
    static WATCHED: Cell<Option<Revision>> = const { Cell::new(None) };
    static DRAWN: Cell<u32> = const { Cell::new(0) };
}

/// Whether a bug is switched on.
pub fn is_on(bug: &str) -> bool {
    static ON: LazyLock<String> = LazyLock::new(|| env::var("KV_PLANTED").unwrap_or_default());
    *ON == bug
}

/// Notes the clock of the node whose turn begins.
pub fn set_clock(now_micros: u64) {
    NOW_MICROS.set(now_micros);
}

/// The clock of the node whose turn it is.
pub fn clock_micros() -> u64 {
    NOW_MICROS.get()
}

/// A different number at each call.
pub fn draw() -> u32 {
    DRAWN.set(DRAWN.get().wrapping_add(1));
    DRAWN.get()
}

/// Notes that a watch has asked for the changes after a revision.
pub fn set_watched(after: Option<Revision>) {
    WATCHED.set(after);
}

/// The revision after which a watch has last asked for changes.
pub fn watched() -> Option<Revision> {
    WATCHED.get()
}
