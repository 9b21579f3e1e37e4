//! Transactions in one shard beside plain puts of the same keys: the servers' CPU for each key that is written.
//!
//! All keys have one hash tag. Each caller has keys of its own, so every transaction must commit. A transaction requires
//! the revision of each of its keys, and writes each.
//!
//! Afterwards one caller times puts, and transactions of two keys in different shards.

use std::time::{Duration, Instant};

use kv_core::ring;
use tokio::task::JoinSet;

use super::{
    Run, joined,
    store::Store,
    table::{Bound, Table},
    value,
};
use crate::measure::Usage;

/// Operations that are outstanding.
const CALLERS: usize = 64;
/// Keys of each caller. The size of each transaction divides it.
const KEYS: usize = 32;

/// The operation of a load.
#[derive(Clone, Copy)]
enum Write {
    Put,
    /// A transaction of so many keys.
    Transaction(usize),
}

/// One run.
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

/// The medians of the latencies of puts, and of transactions over two shards, in milliseconds. Each follows the one before
/// at once. The keys of a transaction lie in different halves of the ring, which no shard spans.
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

/// Lets all callers write for this long. Returns the number of keys that they have written.
async fn load(callers: &mut Vec<Caller>, write: Write, time: Duration) -> Result<usize, String> {
    let end = Instant::now() + time;
    let mut running = JoinSet::new();
    for mut caller in callers.drain(..) {
        running.spawn(async move {
            let mut written = 0;
            // Each pass writes all keys, so that all have the same value at the end.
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
    /// Its keys, each with the revision of its last write.
    keys: Vec<(String, u64)>,
    /// The number of the value that it wrote last.
    passes: u64,
}

impl Caller {
    fn new((caller, store): (usize, Store)) -> Self {
        Self { store, keys: (0..KEYS).map(|key| (format!("{{txn}}/{caller:04}/{key:05}"), 0)).collect(), passes: 0 }
    }

    /// Gives all its keys the next value, one operation at a time.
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

    /// Checks that a transaction with one old revision does nothing, and that each key holds its last write.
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
