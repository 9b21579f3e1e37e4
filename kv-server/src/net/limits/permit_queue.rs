//! Concurrency limits for calls that usually finish quickly but may stay open indefinitely, such as scans.
//!
//! A burst of such calls should wait for permits. But a waiting call occupies an HTTP/2 stream, so calls that queue up
//! behind paused scans or watches would leave no streams for writes. Calls therefore only wait while the queue makes
//! progress. The length of a queue is bounded by the port's limits on connections, streams and waiting calls.

use std::{
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    time::{Instant, timeout_at},
};

use crate::support::locks::lock;

/// Calls stop waiting for a concurrency permit once the permit queue has made no progress for this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(2);

/// A semaphore whose waiters give up when its permits are not being released.
pub(crate) struct PermitQueue {
    permits: Arc<Semaphore>,
    /// The last time that the permit queue made progress. Progress means that a call got a permit without waiting, or
    /// that a permit was released by a call that was brief or marked with `set_finite`.
    last_progress: Mutex<Instant>,
}

/// A permit acquired from a [`PermitQueue`]. It is released on drop.
pub(crate) struct QueuePermit {
    queue: Arc<PermitQueue>,
    acquired: Instant,
    is_finite: AtomicBool,
    _permit: OwnedSemaphorePermit,
}

impl PermitQueue {
    pub(crate) fn new(permits: usize) -> Arc<Self> {
        Arc::new(Self { permits: Arc::new(Semaphore::new(permits)), last_progress: Mutex::new(Instant::now()) })
    }

    pub(crate) fn available_permits(&self) -> usize {
        self.permits.available_permits()
    }

    /// Returns a permit if one is available immediately.
    pub(crate) fn try_acquire(self: &Arc<Self>) -> Option<QueuePermit> {
        let permit = Arc::clone(&self.permits).try_acquire_owned().ok()?;
        *lock(&self.last_progress) = Instant::now();
        Some(self.wrap(permit))
    }

    /// Waits for a permit in FIFO order. Returns `None` once the queue has stalled, which may be immediately.
    pub(crate) async fn acquire(self: &Arc<Self>) -> Option<QueuePermit> {
        if let Some(permit) = self.try_acquire() {
            return Some(permit);
        }

        let mut acquired = Box::pin(Arc::clone(&self.permits).acquire_owned());
        loop {
            let stalls_at = *lock(&self.last_progress) + STALL_TIMEOUT;
            if stalls_at <= Instant::now() {
                return None;
            }
            if let Ok(permit) = timeout_at(stalls_at, &mut acquired).await {
                return permit.ok().map(|permit| self.wrap(permit));
            }
        }
    }

    fn wrap(self: &Arc<Self>, permit: OwnedSemaphorePermit) -> QueuePermit {
        QueuePermit { queue: Arc::clone(self), acquired: Instant::now(), is_finite: false.into(), _permit: permit }
    }
}

impl QueuePermit {
    /// Marks the call that holds this permit as finite: it is certain to finish without waiting for an external event.
    ///
    /// Calls only keep waiting for a permit while the queue makes progress. When a finite call releases its permit,
    /// that counts as progress however long the call took. Watches and long polls are not finite, since they finish too
    /// rarely to be worth waiting for.
    pub(crate) fn set_finite(&self) {
        self.is_finite.store(true, Ordering::Relaxed);
    }
}

impl Drop for QueuePermit {
    fn drop(&mut self) {
        if *self.is_finite.get_mut() || self.acquired.elapsed() < STALL_TIMEOUT {
            *lock(&self.queue.last_progress) = Instant::now();
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::future::join_all;
    use tokio::time::sleep;

    use super::*;

    /// Starts 20 calls on a queue with 4 permits, and returns how many of them got a permit. The first four calls
    /// finish one after another. Every call except the first runs for longer than `STALL_TIMEOUT`.
    async fn served_calls(are_finite: bool) -> usize {
        let queue = PermitQueue::new(4);
        let call = async |number: u32| {
            let permit = queue.acquire().await?;
            if are_finite {
                permit.set_finite();
            }
            sleep(STALL_TIMEOUT * 3 / 4 * (number + 1).min(4)).await;
            Some(())
        };
        join_all((0..20).map(call)).await.into_iter().flatten().count()
    }

    #[tokio::test(start_paused = true)]
    async fn calls_wait_behind_finite_calls_but_not_behind_long_polls() {
        assert_eq!(served_calls(true).await, 20);
        assert_eq!(served_calls(false).await, 6);
    }

    #[tokio::test(start_paused = true)]
    async fn a_stalled_queue_rejects_immediately_until_a_permit_is_released() {
        let queue = PermitQueue::new(1);
        let paused = queue.acquire().await;
        let began = Instant::now();
        assert!(queue.acquire().await.is_none());
        assert!(queue.acquire().await.is_none());
        assert_eq!(began.elapsed(), STALL_TIMEOUT);

        drop(paused);
        assert!(queue.acquire().await.is_some());
    }
}
