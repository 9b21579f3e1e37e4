//! Limits how many scans on a node fetch concurrently, so that their pages fit in the memory budget for unread
//! responses. A scan needs a *turn*, a time-limited permit, to fetch. Waiting scans are served fairly across
//! connections, and their number is bounded by the limits on calls and connections.
//!
//! Invariant: a turn expires after [`TURN_MAX`], whether or not its scan is polled. So neither a client that stops
//! reading nor an unresponsive shard can block other scans.

use std::{sync::Arc, time::Duration};

use tokio::{
    sync::{Mutex, Semaphore, oneshot},
    time::timeout,
};

/// Memory reserved for each scan that is fetching pages, in bytes. This covers one page, the entries buffered for the
/// next page, and the encoded response.
const TURN_BYTES: usize = 4 * 1024 * 1024;
/// Maximum time for which a scan holds a permit to fetch pages (a `Turn`). Once the permit expires, the scan still
/// processes the pages that it already requested, but needs a new permit to request more.
const TURN_MAX: Duration = Duration::from_secs(1);

/// Limits the number of scans that fetch pages concurrently on a node.
pub(super) struct Turns(Arc<Semaphore>);

/// A permit for a scan to fetch pages. It is released when it is dropped, or after [`TURN_MAX`].
pub(super) struct Turn(oneshot::Sender<()>);

impl Turns {
    /// Creates a limiter that allows as many concurrent scans as fit in `unread_bytes_max`, but at least one.
    pub(super) fn new(unread_bytes_max: usize) -> Self {
        Self(Arc::new(Semaphore::new((unread_bytes_max / TURN_BYTES).max(1))))
    }

    /// Waits for a permit to fetch scan pages. `place` is a per-connection mutex that lets only one of the connection's
    /// scans queue for a permit at a time, so a connection with many scans can't starve other connections.
    pub(super) async fn next(&self, place: Arc<Mutex<()>>) -> Turn {
        let turns = Arc::clone(&self.0);
        let (turn, mut dropped) = oneshot::channel();
        let (begin, begun) = oneshot::channel();
        tokio::spawn(async move {
            let _permit = tokio::select! {
                permit = async { let _place = place.lock().await; turns.acquire().await } => permit,
                _ = &mut dropped => return,
            };
            if begin.send(()).is_ok() {
                let _either_way = timeout(TURN_MAX, dropped).await;
            }
        });
        // The task disappears only if the node is shutting down.
        let _gone = begun.await;
        Turn(turn)
    }
}

impl Turn {
    pub(super) fn is_expired(&self) -> bool {
        self.0.is_closed()
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_turn_ends_when_it_is_dropped_or_its_time_is_up() {
        let turns = Turns::new(TURN_BYTES);
        let began = Instant::now();
        drop(turns.next(Arc::default()).await);
        let held = turns.next(Arc::default()).await;
        assert!(began.elapsed().is_zero());
        assert!(!held.is_expired());
        let _next = turns.next(Arc::default()).await;
        assert!(began.elapsed() >= TURN_MAX);
        assert!(held.is_expired());
    }

    #[tokio::test(start_paused = true)]
    async fn many_idle_scans_of_one_connection_delay_another_by_two_turns() {
        let turns = Arc::new(Turns::new(TURN_BYTES));
        let place = Arc::<Mutex<()>>::default();
        for _ in 0..50 {
            let turns = Arc::clone(&turns);
            let place = Arc::clone(&place);
            tokio::spawn(async move {
                let _kept = turns.next(place).await;
                std::future::pending::<()>().await;
            });
        }
        tokio::time::sleep(TURN_MAX / 2).await;
        let began = Instant::now();
        turns.next(Arc::default()).await;
        assert!(began.elapsed() <= 2 * TURN_MAX, "{:?}", began.elapsed());
    }
}
