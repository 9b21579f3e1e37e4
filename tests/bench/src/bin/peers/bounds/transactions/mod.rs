//! Compares single-shard transactions with plain puts of the same keys, in server CPU time per written key.
//!
//! All keys share one hash tag. Each client task has its own keys, so every transaction must commit. A transaction
//! checks the revision of each of its keys and overwrites them all.
//!
//! Afterwards, a single client measures the latency of puts and of two-key transactions that span two shards.
//!
//! The [`contention`] module measures transactions whose callers share keys.

mod calls;
pub(super) mod contention;
mod guards;
mod ledger;

use std::time::{Duration, Instant};

use kv_core::ring;
use tokio::task::JoinSet;

pub(super) use self::calls::DEADLINE;
use super::{
    Run, joined,
    store::Store,
    table::{Bound, Table},
    value,
};
use crate::measure::Usage;

/// Number of concurrent client tasks, each with one operation in flight.
const CALLERS: usize = 64;
/// Number of keys that each client task writes. It must be a multiple of every transaction size in the benchmark.
const KEYS: usize = 32;

/// The kind of write that a workload issues.
#[derive(Clone, Copy)]
enum Write {
    Put,
    /// A transaction that writes the given number of keys.
    Transaction(usize),
}

/// Runs the transaction benchmark once on a new cluster, and adds the results to `table`.
pub(super) async fn measure(run: &Run<'_>, table: &mut Table) -> Result<(), String> {
    let cluster = run.cluster(&[]).await?;
    let mut callers: Vec<_> = cluster.stores(CALLERS).await?.into_iter().enumerate().map(Caller::new).collect();
    let processes = cluster.system.processes();
    load(&mut callers, Write::Put, Duration::from_secs(1)).await?;
    let mut cost = async |write| {
        let before = Usage::of(&processes)?;
        let keys = load(&mut callers, write, Duration::from_secs(run.args.secs)).await?;
        Ok::<_, String>(Usage::of(&processes)?.since(&before).cpu.as_secs_f64() * 1e6 / keys as f64)
    };
    let put = cost(Write::Put).await?;
    table.row("put in one shard: CPU us", 1, Bound::None).add(run.kind, put);
    for (name, keys) in [("transaction of 1 key", 1), ("transaction of 4 keys", 4)] {
        let per_key = cost(Write::Transaction(keys)).await?;
        table.row(&format!("{name}: CPU us a key"), 1, Bound::None).add(run.kind, per_key);
        table.row(&format!("{name}: the same in puts"), 2, Bound::AtMost(1.3)).add(run.kind, per_key / put);
    }
    let (put, spread) = latencies(&callers[0].store, Duration::from_secs(run.args.secs)).await?;
    table.row("put, one at a time: p50 ms", 2, Bound::None).add(run.kind, put);
    table.row("transaction over two shards, one at a time: p50 ms", 2, Bound::None).add(run.kind, spread);
    table.row("transaction over two shards: the same in puts", 2, Bound::AtMost(2.5)).add(run.kind, spread / put);
    let mut checks = JoinSet::new();
    for caller in callers {
        checks.spawn(caller.check());
    }
    joined(checks).await.map(drop)
}

/// Returns the median latencies of puts and of two-shard transactions, in milliseconds. Operations run one at a time.
/// Each transaction writes one key in each half of the hash ring, which guarantees that it spans two shards.
async fn latencies(store: &Store, time: Duration) -> Result<(f64, f64), String> {
    let half = |upper: u64| {
        let keys = (0..).map(|key| (format!("spread/{key}"), 0));
        keys.filter(move |(key, _)| ring::position(key.as_bytes()).0 >> 63 == upper).take(KEYS)
    };
    let mut pairs: Vec<_> = half(0).zip(half(1)).map(<[(String, u64); 2]>::from).collect();
    let mut medians = [0.0; 2];
    for (is_spread, median) in [false, true].into_iter().zip(&mut medians) {
        let end = Instant::now() + time;
        let mut millis = Vec::new();
        while Instant::now() < end {
            for pair in &mut pairs {
                let began = Instant::now();
                let revisions = match is_spread {
                    true => store.transact(pair, &value(1)).await?.ok_or("a transaction over shards was refused")?,
                    false => vec![store.put(&pair[0].0, value(1)).await?],
                };
                millis.push(began.elapsed().as_secs_f64() * 1e3);
                pair.iter_mut().zip(revisions).for_each(|(key, revision)| key.1 = revision);
            }
        }
        millis.sort_unstable_by(f64::total_cmp);
        *median = millis[millis.len() / 2];
    }
    Ok(medians.into())
}

/// Runs all `callers` concurrently for the duration `time`, and returns the total number of keys written.
async fn load(callers: &mut Vec<Caller>, write: Write, time: Duration) -> Result<usize, String> {
    let end = Instant::now() + time;
    let mut running = JoinSet::new();
    for mut caller in callers.drain(..) {
        running.spawn(async move {
            let mut written = 0;
            // Always finish a full pass, so that all of the task's keys end up with the same value.
            while Instant::now() < end {
                caller.pass(write).await?;
                written += KEYS;
            }
            Ok((caller, written))
        });
    }
    let (ended, written): (_, Vec<usize>) = joined(running).await?.into_iter().unzip();
    *callers = ended;
    Ok(written.iter().sum())
}

struct Caller {
    store: Store,
    /// The keys that this task owns, each with the revision of its latest write.
    keys: Vec<(String, u64)>,
    /// Number of times this client task has overwritten all of its keys. This number also seeds the random value that
    /// was written last.
    passes: u64,
}

impl Caller {
    fn new((caller, store): (usize, Store)) -> Self {
        Self { store, keys: (0..KEYS).map(|key| (format!("{{txn}}/{caller:04}/{key:05}"), 0)).collect(), passes: 0 }
    }

    /// Overwrites all of this client task's keys with a new value, using sequential puts or transactions as specified
    /// by `write`.
    async fn pass(&mut self, write: Write) -> Result<(), String> {
        self.passes += 1;
        let value = value(self.passes);
        match write {
            Write::Put => {
                for (key, revision) in &mut self.keys {
                    *revision = self.store.put(key, value.clone()).await?;
                }
            }
            Write::Transaction(size) => {
                for keys in self.keys.chunks_mut(size) {
                    let revisions = self.store.transact(keys, &value).await?;
                    let revisions = revisions.ok_or("a transaction with the right revisions was refused")?;
                    keys.iter_mut().zip(revisions).for_each(|(key, revision)| key.1 = revision);
                }
            }
        }
        Ok(())
    }

    /// Verifies that a transaction with an outdated expected revision has no effect. Then verifies that each of this
    /// client task's keys holds the last value written to it.
    async fn check(self) -> Result<(), String> {
        let mut stale = self.keys.clone();
        stale[KEYS - 1].1 -= 1;
        if self.store.transact(&stale, &value(0)).await?.is_some() {
            return Err("a transaction with an old revision has committed".to_owned());
        }
        for (key, revision) in &self.keys {
            if self.store.get(key).await? != Some((*revision, value(self.passes))) {
                return Err(format!("{key} does not hold its last write, of revision {revision}"));
            }
        }
        Ok(())
    }
}
