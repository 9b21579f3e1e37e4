//! Bounds the reads that are in flight from the nodes.
//!
//! The size of an answer is unknown until it has arrived. So a read first reserves the most that it can bring, out of a
//! quarter of the memory budget.

use std::{pin::pin, time::Duration};

use tokio::{
    sync::{Semaphore, SemaphorePermit},
    time::{sleep, timeout},
};

use super::Hub;

/// A slower read gives its reservation up. Otherwise the reads of a dead shard would keep all others waiting.
const RESERVATION_MAX: Duration = Duration::from_secs(1);
const MEMORY_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The kinds of reads, each with the MiB that it reserves.
#[derive(Clone, Copy)]
pub(crate) enum ReadKind {
    Value = 1,
    /// A page of entries or messages, and what is fetched ahead of it.
    Page = 4,
}

/// A permit for each MiB that reads may reserve. Even the smallest budget allows one read.
pub(super) fn permits(memory_bytes: usize) -> Semaphore {
    Semaphore::new(((memory_bytes / 4) >> 20).max(ReadKind::Page as usize))
}

pub(crate) struct Reservation<'a>(SemaphorePermit<'a>);

impl Reservation<'_> {
    pub(crate) async fn hold_during<T>(self, read: impl Future<Output = T>) -> T {
        let mut read = pin!(read);
        if let Ok(answer) = timeout(RESERVATION_MAX, &mut read).await {
            return answer;
        }
        drop(self.0);
        read.await
    }
}

impl Hub {
    pub(crate) fn try_reserve(&self, read: ReadKind) -> Option<Reservation<'_>> {
        self.read_permits.try_acquire_many(read as u32).ok().filter(|_| !self.is_memory_full()).map(Reservation)
    }

    /// Waits behind the earlier reads, and while their answers fill the memory.
    pub(crate) async fn reserve(&self, read: ReadKind) -> Reservation<'_> {
        let permit = self.read_permits.acquire_many(read as u32).await.expect("nothing closes the semaphore");
        while self.is_memory_full() {
            sleep(MEMORY_POLL_INTERVAL).await;
        }
        Reservation(permit)
    }
}
