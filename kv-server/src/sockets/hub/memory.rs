//! Keeps the server within its memory budget.
//!
//! * Above a half of the budget, the feeds shrink to a quarter of it.
//! * Above three quarters memory is *tight*: catching up and long messages wait, and blocked sockets are closed.
//! * At the whole budget memory is *full*: new sockets and calls are refused.
//!
//! A socket can also hold memory without being blocked, by a long request or by reading slowly. So if memory stays
//! tight, the sockets that hold most are closed. Their clients resume, and lose nothing.

use std::{cmp::Reverse, time::Duration};

use tokio::time::sleep;
use tokio_websockets::CloseCode;

use super::{Hub, TICK};

/// A socket may be blocked for so long while memory is tight.
const BLOCKED_TIMEOUT_WHEN_TIGHT: Duration = Duration::from_secs(5);
const BLOCKED_TIMEOUT_WHEN_FULL: Duration = Duration::from_secs(1);

impl Hub {
    pub(crate) fn is_memory_tight(&self) -> bool {
        self.memory.used() > self.limits.memory_bytes / 4 * 3
    }

    pub(crate) fn is_memory_full(&self) -> bool {
        self.memory.used() >= self.limits.memory_bytes
    }

    /// Waits while memory is tight. Random pauses keep the waiters from coming back at once.
    pub(crate) async fn wait_for_memory(&self) {
        while self.is_memory_tight() {
            sleep(TICK.mul_f64(0.5 + fastrand::f64())).await;
        }
    }

    /// The bytes to which each feed must shrink, if it must.
    pub(super) fn feed_share(&self) -> Option<usize> {
        let quarter = self.limits.memory_bytes / 4;
        let must_shrink = self.memory.used() > 2 * quarter && self.feed_memory.used() > quarter;
        must_shrink.then(|| quarter / self.feeds.borrow().len().max(1))
    }

    /// Closes sockets until half of the budget will be free, or none deserves it.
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
            socket.close(CloseCode::SERVICE_OVERLOAD, "the server needs the memory of this socket; connect again");
        }
    }
}
