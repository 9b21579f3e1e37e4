//! Selects the size of a *sweep*, a test that repeats one check over many seeds, inputs or steps.
//!
//! `cargo test` runs the small size, because its build is not optimized. `KV_SWEEP=full` selects the full size, which
//! `.ci/run` runs with the `sim` profile.

use std::env;

/// Returns `full` if the environment variable `KV_SWEEP` is set to `full`, or `small` if it is unset.
///
/// # Panics
/// Panics if `KV_SWEEP` has any other value, so that a typo can't silently shrink a sweep.
pub fn size<T>(small: T, full: T) -> T {
    match env::var_os("KV_SWEEP") {
        None => small,
        Some(size) if size == "full" => full,
        Some(size) => panic!("KV_SWEEP is {}: set it to `full`, or unset it", size.display()),
    }
}
