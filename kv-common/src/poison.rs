//! Mutex locking that ignores poisoning.
//!
//! In the client, application code never runs under a lock, so its panic can't leave the protected state inconsistent,
//! and must not make every later call panic too. In a node, a panic that leaves the state unknown stops the node anyway,
//! and the other threads still need the lock until they exit.

use std::sync::{Mutex, MutexGuard, PoisonError};

/// Locks a mutex, even if it is poisoned.
pub fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
