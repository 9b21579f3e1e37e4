//! Limits the memory used by in-flight reads from the cluster.
//!
//! The size of a response is unknown until it arrives, so each read first reserves its maximum response size from a
//! pool that is a quarter of the memory budget.

use std::{pin::pin, time::Duration};

use tokio::{
    sync::{Semaphore, SemaphorePermit},
    time::{sleep, timeout},
};

use super::Hub;

/// Maximum time for which a read from the cluster keeps memory reserved for its response. A slower read releases the
/// reservation and keeps running, so that reads from an unavailable shard don't block all other reads.
const RESERVATION_MAX: Duration = Duration::from_secs(1);
const MEMORY_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The kind of a read from the cluster. Each variant's discriminant is the memory to reserve for the response, in MiB.
#[derive(Clone, Copy)]
pub(crate) enum ReadKind {
    Value = 1,
    /// A read of one page of key-value entries or topic messages. It reserves 4 MiB of memory, which covers the
    /// response and any prefetched data.
    Page = 4,
}

/// Creates the semaphore from which reads reserve memory for their responses, with one permit per MiB. Its capacity is
/// a quarter of `memory_bytes`, or the size of the largest single reservation if that is more.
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

    /// Reserves memory for a read's response. Waits behind earlier reads, and then waits until the server's memory
    /// usage is below its budget.
    pub(crate) async fn reserve(&self, read: ReadKind) -> Reservation<'_> {
        let permit = self.read_permits.acquire_many(read as u32).await.expect("nothing closes the semaphore");
        while self.is_memory_full() {
            sleep(MEMORY_POLL_INTERVAL).await;
        }
        Reservation(permit)
    }
}
