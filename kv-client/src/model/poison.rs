//! Locks a mutex even if a thread has panicked while it held it.
//!
//! No code of the application runs under a lock of the client, so its panics leave nothing half done. One failed task must
//! not make every later call panic too.

use std::sync::{Mutex, MutexGuard, PoisonError};

/// Locks a mutex, poisoned or not.
#[cfg_attr(not(any(feature = "backup", feature = "cli")), expect(unreachable_pub))]
pub fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
