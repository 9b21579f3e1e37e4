//! Lets only so many scans of a node fetch at a time that their pages fit into the memory for unread answers. The others
//! wait, connection by connection, and the limits of calls and connections bound their number.
//!
//! Invariant: a turn ends after [`TURN_MAX`], whether or not its scan is polled. So neither a client that does not read nor
//! a shard that does not answer stops other scans.

use std::{sync::Arc, time::Duration};

use tokio::{
    sync::{Mutex, Semaphore, oneshot},
    time::timeout,
};

/// The memory for each turn: a page, the entries that wait for the next one, and the answer that is made of them.
const TURN_BYTES: usize = 4 * 1024 * 1024;
/// Longest turn. The scan goes on with the pages that it has asked for, and needs a new turn for more.
const TURN_MAX: Duration = Duration::from_secs(1);

/// The turns of a node.
pub(super) struct Turns(Arc<Semaphore>);

/// A turn. It ends when this is dropped, at the latest.
pub(super) struct Turn(oneshot::Sender<()>);

impl Turns {
    /// The turns for this limit of unread answers.
    pub(super) fn new(unread_bytes_max: usize) -> Self {
        Self(Arc::new(Semaphore::new((unread_bytes_max / TURN_BYTES).max(1))))
    }

    /// Waits for a turn. Only one of the scans that share a `place` is in the queue, so many of them delay no others.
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
        // The task is gone only if the node stops.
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
        let kept = turns.next(Arc::default()).await;
        assert!(began.elapsed().is_zero());
        assert!(!kept.is_expired());
        let _next = turns.next(Arc::default()).await;
        assert!(began.elapsed() >= TURN_MAX);
        assert!(kept.is_expired());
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
