//! Runtime switches for mutants (deliberately planted bugs). `sim --mutants` adds this module to its copy of kv-core.
//!
//! The `KV_PLANTED` environment variable names the enabled mutant. The thread-local cells give some mutants things that
//! the core deliberately doesn't have: a global clock, a counter, a way for a shard's change history to inspect its
//! watches, and a way for a compaction to see the live state.

use std::{cell::Cell, env, sync::LazyLock};

use crate::model::types::Revision;

/// Checks whether the mutant (planted bug) with the given name is enabled.
#[macro_export]
macro_rules! planted {
    ($bug:literal) => {
        $crate::planted::is_on($bug)
    };
}

// These shadow the standard macros in the core. Otherwise the core's own assertions would catch many mutants first, and
// we couldn't show that the simulator's checkers find them.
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
    static HORIZON: Cell<Revision> = const { Cell::new(Revision(0)) };
    static DRAWN: Cell<u32> = const { Cell::new(0) };
}

/// Checks whether `KV_PLANTED` enables the mutant (planted bug) with the given name.
pub fn is_on(bug: &str) -> bool {
    static ON: LazyLock<String> = LazyLock::new(|| env::var("KV_PLANTED").unwrap_or_default());
    *ON == bug
}

/// Records the clock of the node that is starting an event loop turn.
pub fn set_clock(now_micros: u64) {
    NOW_MICROS.set(now_micros);
}

/// Returns the clock of the node that is currently running, in microseconds.
pub fn clock_micros() -> u64 {
    NOW_MICROS.get()
}

/// Returns a different number on each call, from a thread-local counter. Mutants (planted bugs) use this to introduce
/// nondeterminism.
pub fn draw() -> u32 {
    DRAWN.set(DRAWN.get().wrapping_add(1));
    DRAWN.get()
}

/// Records the revision after which the most recent watch request starts, so that mutants (planted bugs) can read it
/// with `watched`.
pub fn set_watched(after: Option<Revision>) {
    WATCHED.set(after);
}

/// Returns the start revision of the most recent watch request, as recorded by `set_watched`. Only mutants (planted
/// bugs) use this.
pub fn watched() -> Option<Revision> {
    WATCHED.get()
}

/// Records the deletion horizon of the data shard that is applying a command.
pub fn set_horizon(horizon: Revision) {
    HORIZON.set(horizon);
}

/// Returns the deletion horizon that `set_horizon` recorded last.
pub fn horizon() -> Revision {
    HORIZON.get()
}
