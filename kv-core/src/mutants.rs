//! Planted bugs: the mutant build (`--cfg kv_mutants`) can switch one on, and the simulator must find it.
//!
//! A check that has never failed proves nothing. The bugs whose names begin with B are ones that other stores really
//! had. `mutant!("B12")` marks the spot, and in a normal build is the constant `false`, so that nothing of it is left
//! in what is shipped. Bugs are switched on for the calling thread only: a simulation runs on one thread, and tests
//! beside each other don't disturb each other.
//!
//! Invariant: planted bugs exist only under that cfg. It is no Cargo feature, since a build of the workspace would
//! switch the feature on in the server too. The server does not compile with the cfg.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeSet,
};

use crate::model::types::Revision;

thread_local! {
    static ON: RefCell<BTreeSet<String>> = const { RefCell::new(BTreeSet::new()) };
    static NOW_MICROS: Cell<u64> = const { Cell::new(0) };
    static WATCHED: Cell<Option<Revision>> = const { Cell::new(None) };
    static DRAWN: Cell<u32> = const { Cell::new(0) };
}

/// A turn of a node begins: sets the clock for bugs that look at it.
pub fn set_clock(now_micros: u64) {
    NOW_MICROS.set(now_micros);
}

/// The clock of the node whose turn it is.
#[must_use]
pub fn clock_micros() -> u64 {
    NOW_MICROS.get()
}

/// A number that is another each time, for a bug that draws one where it must not.
#[must_use]
pub fn draw() -> u32 {
    DRAWN.set(DRAWN.get().wrapping_add(1));
    DRAWN.get()
}

/// A watch has asked for the changes behind a revision.
pub fn set_watched(after: Option<Revision>) {
    WATCHED.set(after);
}

/// The revision behind which a watch has asked last.
#[must_use]
pub fn watched() -> Option<Revision> {
    WATCHED.get()
}

/// Whether a bug is switched on in this thread.
#[must_use]
pub fn on(bug: &str) -> bool {
    ON.with_borrow(|on| !on.is_empty() && on.contains(bug))
}

/// Switches a bug on in this thread.
pub fn switch_on(bug: &str) {
    ON.with_borrow_mut(|on| on.insert(bug.to_owned()));
}

/// Switches all bugs of this thread off.
pub fn switch_all_off() {
    ON.with_borrow_mut(BTreeSet::clear);
    DRAWN.set(0);
    WATCHED.set(None);
}
