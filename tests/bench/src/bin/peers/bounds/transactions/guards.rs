//! The locks that fence the calls of the guarded workloads, and the occasional writer of their shared key.

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use kv_bench::contention::{LONGEST_PUT, LONGEST_TRANSACTION};
use kv_client::LockGuard;
use tokio::time::sleep;

use super::{calls::INITIAL, contention::Figures};
use crate::bounds::{
    millis,
    store::{Store, Write},
    text,
};

/// Time to live of a lock. It is short, so that the lock is renewed several times in each run.
const LOCK_TTL: Duration = Duration::from_secs(3);
/// Delay before each write of the shared key.
const WRITER_PAUSE: Duration = Duration::from_millis(250);

/// The kv locks that fence the calls of one run, by the guard key that each stands for.
#[derive(Default)]
pub(super) struct Locks(BTreeMap<String, Arc<LockGuard>>);

impl Locks {
    /// Returns the lock for the guard key `key`, acquiring it on first use. Returns `None` for etcd, where a fence is a
    /// comparison of the key's revision.
    pub(super) async fn get(&mut self, store: &Store, key: String) -> Result<Option<Arc<LockGuard>>, String> {
        let Store::Kv(client) = store else { return Ok(None) };
        if let Some(lock) = self.0.get(&key) {
            return Ok(Some(Arc::clone(lock)));
        }
        let lock = Arc::new(client.lock(format!("lock/{key}")).ttl(LOCK_TTL).await.map_err(text)?);
        self.0.insert(key, Arc::clone(&lock));
        Ok(Some(lock))
    }

    /// Releases the locks once their callers have finished.
    ///
    /// # Errors
    /// Fails if a lock was lost during the run, for example because the fenced calls starved its renewals.
    pub(super) async fn release(self) -> Result<(), String> {
        for (key, lock) in self.0 {
            let lock = Arc::into_inner(lock).ok_or("a caller is still running")?;
            if lock.is_lost() {
                return Err(format!("the lock for {key} was lost"));
            }
            lock.release().await.map_err(text)?;
        }
        Ok(())
    }
}

/// Overwrites the guard key `key` with its initial value until `end`, and returns the longest time that each kind of
/// write took.
///
/// Puts alternate with transactions that first write another key. On kv, a put waits for the readers in the key's
/// shard. A transaction whose primary shard is elsewhere aborts once, and its retry waits in line.
pub(super) async fn rewrite(store: Store, key: String, end: Instant) -> Result<Figures, String> {
    let value = Bytes::from(INITIAL.to_string());
    let mut longest_put = Duration::ZERO;
    let mut longest_transaction = Duration::ZERO;
    while Instant::now() < end {
        sleep(WRITER_PAUSE).await;
        let began = Instant::now();
        store.put(&key, value.clone()).await?;
        longest_put = longest_put.max(began.elapsed());

        sleep(WRITER_PAUSE).await;
        let other = format!("writer/{}", fastrand::u32(..));
        let writes = [&other, &key].map(|key| Write { key, revision: None, value: value.clone() });
        let began = Instant::now();
        store.commit(writes.into()).await?.ok_or("a transaction without conditions had a conflict")?;
        longest_transaction = longest_transaction.max(began.elapsed());
    }
    Ok(Figures::from([(LONGEST_PUT, millis(longest_put)), (LONGEST_TRANSACTION, millis(longest_transaction))]))
}
