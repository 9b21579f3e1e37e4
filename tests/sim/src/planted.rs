//! Bugs that are planted in the simulator's own callers and judges. See `kv_core::mutants`.

/// Whether a bug is switched on in this thread.
#[cfg(kv_mutants)]
pub(crate) fn is_planted(bug: &str) -> bool {
    kv_core::mutants::on(bug)
}

/// This build has no planted bugs.
#[cfg(not(kv_mutants))]
pub(crate) fn is_planted(_bug: &str) -> bool {
    false
}
