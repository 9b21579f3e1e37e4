//! Lets only a few watches start at a time. The others wait in order, and ask nothing meanwhile.
//!
//! A start needs the leader of each shard of its range. Thousands of starts at once would delay the heartbeats of those leaders
//! until they are deposed, and the retries of all of them would then keep new leaders from being elected.
//!
//! A watch follows one shard or all. Each shard has a queue, and the watches of all shards have one more. So a watch waits only
//! behind others that need the same shards. The limit of watches bounds the queues.
//!
//! A watch that resumes from a token does not queue. Time in the queue does not count towards the 10 s after which a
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

/// Most watches of one queue that start at a time.
const CONCURRENT_STARTS_MAX: usize = 64;
/// Most shards that they follow, added up. A watch that follows more starts alone.
const SHARDS_MAX: usize = 768;

/// The queue of each shard. `None` is that for all shards.
#[derive(Default)]
pub(super) struct StartLimiter(Mutex<BTreeMap<Option<ShardId>, Arc<Semaphore>>>);

impl StartLimiter {
    /// Runs the start of a watch that follows so many shards, when its turn has come.
    ///
    /// # Errors
    /// That of the start. If a shard does not serve a start, all that wait behind it fail too. Otherwise each would take 10 s more.
    pub(super) async fn run_limited<T>(
        &self,
        only: Option<ShardId>,
        shards: usize,
        start: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Error> {
        let queue = self.queue(only);
        let Ok(_turn) = queue.acquire_many(shards.clamp(SHARDS_MAX / CONCURRENT_STARTS_MAX, SHARDS_MAX) as u32).await
        else {
            let message = "a shard has not served the watches before this one for 10 seconds; watch again";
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
        let open = || Arc::new(Semaphore::new(SHARDS_MAX));
        let queue = queues.entry(only).or_insert_with(open);
        if queue.is_closed() {
            *queue = open();
        }
        Arc::clone(queue)
    }
}

#[cfg(test)]
mod tests {
    use std::future::ready;

    use futures_util::FutureExt;
    use tokio::sync::oneshot;

    use super::*;

    #[test]
    fn a_start_waits_for_a_turn_and_fails_with_a_shard_that_serves_nobody() {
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
