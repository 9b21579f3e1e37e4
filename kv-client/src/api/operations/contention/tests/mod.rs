//! Tests of contended calls. They run on a `MemoryKv` behind a simulated network, and Tokio's clock is paused, so
//! all durations are exact.

mod mixes;
mod scheduling;
mod store;

use std::{
    future::IntoFuture,
    sync::atomic::{AtomicU32, Ordering},
    time::Duration,
};

use futures_util::future::join_all;
use tokio::time::{Instant, sleep};

use self::store::DistantKv;
use crate::{Client, Entry, Result, Txn};

fn millis(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

fn number(entry: Option<&Entry>) -> i64 {
    entry.map_or(0, |entry| entry.number().unwrap())
}

fn queue_count(client: &Client) -> usize {
    client.backend.key_queues().len()
}

/// Counts the runs of closures.
#[derive(Default)]
struct Runs(AtomicU32);

impl Runs {
    /// Counts a run, and returns the number of runs so far.
    fn add(&self) -> u32 {
        self.0.fetch_add(1, Ordering::Relaxed) + 1
    }

    fn count(&self) -> u32 {
        self.0.load(Ordering::Relaxed)
    }
}

/// Reads `key`, works for `work`, and adds one to the key.
async fn add_one(txn: &Txn, key: &str, work: Duration) -> Result<()> {
    let old = number(txn.get(key).await?.as_ref());
    if !work.is_zero() {
        sleep(work).await;
    }
    txn.put(key, (old + 1).to_string());
    Ok(())
}

/// Runs all calls concurrently, each in its own task, and checks that they succeed. Returns the time that they took.
async fn succeed_together<T: Send + 'static>(
    calls: impl Iterator<Item = impl IntoFuture<Output = Result<T>, IntoFuture: Send + 'static>>,
) -> Duration {
    let began = Instant::now();
    for result in join_all(calls.map(|call| tokio::spawn(call.into_future()))).await {
        result.unwrap().unwrap();
    }
    began.elapsed()
}
