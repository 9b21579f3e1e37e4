//! Mutex locking that ignores poisoning.
//!
//! Application code never runs while the client holds a lock, so an application panic can't leave the protected state
//! inconsistent. One failed task must not cause every later call to panic too.

use std::sync::{Mutex, MutexGuard, PoisonError};

/// Locks a mutex, even if it is poisoned.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
