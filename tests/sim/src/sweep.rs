//! The two sizes of a *sweep*, which is a test that repeats one check over many seeds, inputs or steps.
//!
//! `cargo test` runs the small size, since its build is not optimized. `KV_SWEEP=full` selects the full size, which
//! `.ci/run` runs in the profile `sim`.

use std::env;

/// Chooses between the small and the full size.
///
/// # Panics
/// If `KV_SWEEP` has an unknown value, so that a typing error can't shrink a sweep.
pub fn size<T>(small: T, full: T) -> T {
    match env::var_os("KV_SWEEP") {
        None => small,
        Some(size) if size == "full" => full,
        Some(size) => panic!("KV_SWEEP is {}: set it to `full`, or unset it", size.display()),
    }
}
