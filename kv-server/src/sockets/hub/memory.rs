//! Keeps the socket server within its memory budget.
//!
//! * Above half of the budget, the feeds shrink to a quarter of the budget.
//! * Above three quarters, memory is *tight*: catch-up reads and large messages wait, and blocked sockets are closed.
//! * At the full budget, memory is *full*: new sockets and calls are rejected.
//!
//! A socket can also hold memory without being blocked, by sending a large request or by reading slowly. So if memory
//! stays tight, the sockets that hold the most are closed. Their clients reconnect and resume without losing anything.

use std::{cmp::Reverse, time::Duration};

use tokio::time::sleep;
use tokio_websockets::CloseCode;

use super::{Hub, TICK};

/// How long a socket may stay blocked by a client that isn't reading before the server may close it. Applies while more
/// than three quarters of the memory budget is in use.
const BLOCKED_TIMEOUT_WHEN_TIGHT: Duration = Duration::from_secs(5);
const BLOCKED_TIMEOUT_WHEN_FULL: Duration = Duration::from_secs(1);

impl Hub {
    pub(crate) fn is_memory_tight(&self) -> bool {
        self.memory.used() > self.limits.memory_bytes / 4 * 3
    }

    pub(crate) fn is_memory_full(&self) -> bool {
        self.memory.used() >= self.limits.memory_bytes
    }

    /// Waits until at most three quarters of the memory budget is in use. The polling interval is jittered, so that
    /// waiters don't all resume at the same time.
    pub(crate) async fn wait_for_memory(&self) {
        while self.is_memory_tight() {
            sleep(TICK.mul_f64(0.5 + fastrand::f64())).await;
        }
    }

    /// Returns the size in bytes to which each topic's shared event buffer must shrink to relieve memory pressure, or
    /// `None` if the buffers don't need to shrink.
    pub(super) fn feed_share(&self) -> Option<usize> {
        let quarter = self.limits.memory_bytes / 4;
        let must_shrink = self.memory.used() > 2 * quarter && self.feed_memory.used() > quarter;
        must_shrink.then(|| quarter / self.feeds.borrow().len().max(1))
    }

    /// Closes WebSockets until at most half of the memory budget is in use, or there are no more candidates.
    ///
    /// Sockets whose clients have stopped reading for too long are closed first. If memory has been scarce for long
    /// enough, the sockets that use the most memory are closed next. `tight_for` is how long it has been scarce.
    pub(super) fn free_memory(&self, tight_for: Duration) {
        let blocked_timeout =
            if self.is_memory_full() { BLOCKED_TIMEOUT_WHEN_FULL } else { BLOCKED_TIMEOUT_WHEN_TIGHT };
        let sockets = self.sockets.borrow();
        let mut candidates = Vec::new();
        for socket in sockets.values().filter(|socket| socket.memory.used() > 0) {
            let blocked_for =
                socket.blocked_since.get().map(|since| since.elapsed()).filter(|time| *time >= blocked_timeout);
            if blocked_for.is_some() || tight_for >= 2 * blocked_timeout {
                candidates.push((blocked_for, socket));
            }
        }
        candidates.sort_unstable_by_key(|(blocked_for, socket)| Reverse((*blocked_for, socket.memory.used())));

        let mut used = self.memory.used();
        for (_, socket) in candidates {
            if used <= self.limits.memory_bytes / 2 {
                break;
            }
            used -= socket.memory.used();
            socket.close(CloseCode::SERVICE_OVERLOAD, "the server closed this socket to free memory; reconnect");
        }
    }
}
