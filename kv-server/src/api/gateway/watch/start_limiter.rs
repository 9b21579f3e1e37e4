//! Limits how many watches start concurrently. The others wait in FIFO order, and send no requests meanwhile.
//!
//! Starting a watch involves the leader of every shard in its range. Thousands of concurrent starts would delay those
//! leaders' heartbeats until they lose leadership, and the resulting retries would then prevent new leaders from being
//! elected.
//!
//! A watch follows either one shard or all of them. There is one queue per shard, plus one for watches of all shards,
//! so a watch waits only behind others that need the same shards. The limit on watches bounds the queues.
//!
//! A watch that resumes from a token doesn't queue. Time in the queue doesn't count towards the 10 s after which a
//! watch fails with `NoQuorum`. But if a start fails that way, the watches queued behind it fail too.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
};

use kv_core::{
    error::{Error, ErrorKind},
    types::ShardId,
};
use tokio::sync::Semaphore;

use crate::support::locks::lock;

/// Maximum number of watches that may be starting concurrently. The limit applies separately to the watches of each
/// single shard, and to the watches that span all shards.
const CONCURRENT_STARTS_MAX: usize = 64;
/// Maximum total number of shards covered by watches that are starting concurrently. The limit applies separately to
/// each queue of waiting watches. A watch that exceeds the limit alone starts when no other watch in its queue is
/// starting.
const SHARDS_MAX: usize = 768;

/// Limits how many watches start concurrently. Watches on a single shard queue under that shard's id, and watches that
/// span all shards queue under `None`.
#[derive(Default)]
pub(super) struct StartLimiter(Mutex<BTreeMap<Option<ShardId>, Arc<Semaphore>>>);

impl StartLimiter {
    /// Waits until a watch that covers `shards` shards is allowed to start, then runs `start`. If the watch covers a
    /// single shard, `only` is that shard's id.
    ///
    /// # Errors
    /// Returns the error from `start`. If a watch fails to start because a shard is unavailable, all watches queued
    /// behind it fail immediately, rather than each taking another 10 s to time out.
    pub(super) async fn run_limited<T>(
        &self,
        only: Option<ShardId>,
        shards: usize,
        start: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Error> {
        let queue = self.queue(only);
        let Ok(_turn) = queue.acquire_many(shards.clamp(SHARDS_MAX / CONCURRENT_STARTS_MAX, SHARDS_MAX) as u32).await
        else {
            let message = "earlier watches have been waiting 10 seconds for a shard; watch again";
            return Err(Error::not_applied(ErrorKind::NoQuorum, message));
        };
        start.await.inspect_err(|error| {
            if error.kind() == ErrorKind::NoQuorum && !error.is_denial() {
                queue.close();
            }
        })
    }

    fn queue(&self, only: Option<ShardId>) -> Arc<Semaphore> {
        let mut queues = lock(&self.0);
        if queues.get(&only).is_none_or(|queue| queue.is_closed()) {
            queues.insert(only, Arc::new(Semaphore::new(SHARDS_MAX)));
        }
        Arc::clone(&queues[&only])
    }
}

#[cfg(test)]
mod tests {
    use std::future::ready;

    use futures_util::FutureExt;
    use tokio::sync::oneshot;

    use super::*;

    #[test]
    fn a_start_waits_for_a_permit_and_fails_if_its_shard_is_unavailable() {
        let starts = StartLimiter::default();
        let quick = |only| starts.run_limited(only, 12, ready(Ok(()))).boxed();
        let slow = || {
            let (end, ended) = oneshot::channel::<Result<(), Error>>();
            let mut start = starts.run_limited(None, 12, ended.map(Result::unwrap)).boxed();
            assert!((&mut start).now_or_never().is_none());
            move |result| end.send(result).map(|()| start.now_or_never().unwrap()).unwrap()
        };
        let mut running: Vec<_> = (0..CONCURRENT_STARTS_MAX).map(|_| slow()).collect();
        let mut next = quick(None);
        assert!((&mut next).now_or_never().is_none());
        assert!(quick(Some(ShardId(1))).now_or_never().unwrap().is_ok(), "another queue");
        running.remove(0)(Err(Error::denied("no right"))).expect_err("it is denied");
        assert!(next.now_or_never().unwrap().is_ok());

        running.push(slow());
        let mut next = quick(None);
        assert!((&mut next).now_or_never().is_none());
        running.remove(0)(Err(Error::not_applied(ErrorKind::NoQuorum, "no leader"))).expect_err("it has failed");
        assert_eq!(next.now_or_never().unwrap().unwrap_err().kind(), ErrorKind::NoQuorum);
        assert!(quick(None).now_or_never().unwrap().is_ok(), "later watches try for themselves");
    }
}
