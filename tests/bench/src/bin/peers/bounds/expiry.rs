//! Benchmarks the expiry of many keys with a TTL: how long it stalls other requests, and how late the keys expire.
//!
//! The keys are written at a constant rate for one minute, each with a TTL of one minute. All of them therefore exist
//! when the writes finish, and their deadlines are spread evenly over the following minute. The duration is
//! configurable on the command line.
//!
//! A watch observes the expiry of a tenth of the keys. A key is timed from the call that wrote it until its expiry
//! event arrives, so the reported lateness includes the write's trip to the leader and the event's trip back. A final
//! scan verifies that no keys remain.
//!
//! Throughout the run, a latency probe with its own connections repeatedly writes a key, reads it back, and sleeps for
//! a millisecond.

use std::{
    cell::Cell,
    collections::HashMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

use bytes::Bytes;
use kv_bench::{kind::Kind, results::quantile};
use tokio::{
    task::JoinSet,
    time::{sleep, sleep_until, timeout_at},
};

use super::{
    PATIENCE, Run, joined, millis,
    store::{Store, Visit, bytes},
    table::{Bound, Table},
    value,
    watches::{Watched, Watches},
    with_timeout,
};

const PREFIX: &str = "ttl/";
/// Prefix of the keys whose expiry is observed through a watch. It covers a tenth of the keys: those whose number ends
/// in 0.
const WATCHED: &str = "ttl/0/";
/// Maximum number of concurrent writes.
const WRITERS: usize = 256;
/// Number of keys that the latency probe writes and reads in rotation. There are enough of them to reach every shard.
const PROBED_KEYS: u64 = 64;
const PROBE_PAUSE: Duration = Duration::from_millis(1);

/// Determines when each key of the expiry benchmark is written, and its TTL.
#[derive(Clone, Copy)]
struct Schedule {
    began: Instant,
    keys: u64,
    /// Duration of the write phase in seconds, which is also each key's TTL.
    secs: u64,
}

impl Schedule {
    /// Returns the key with the given number, and the time at which it should be written.
    fn key(&self, number: u64) -> (String, Instant) {
        let at = self.began + Duration::from_secs(self.secs).mul_f64(number as f64 / self.keys as f64);
        (format!("{PREFIX}{}/{number:010}", number % 10), at)
    }
}

/// The earliest time at which each key may expire. Contains the watched keys that were written and have not expired
/// yet.
#[derive(Clone, Default)]
struct Deadlines(Arc<Mutex<HashMap<Bytes, Instant>>>);

impl Deadlines {
    fn lock(&self) -> MutexGuard<'_, HashMap<Bytes, Instant>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records that `key` expired at `now`, and returns how long after its deadline that was. Fails if the key expired
    /// early or twice.
    fn gone(&self, key: &[u8], now: Instant) -> Result<Duration, String> {
        let name = key.escape_ascii();
        let due = self.lock().remove(key).ok_or_else(|| format!("{name} went twice, or was never written"))?;
        now.checked_duration_since(due).ok_or_else(|| format!("{name} went {:?} early", due - now))
    }
}

/// Runs the expiry benchmark once on a new cluster, and adds the results to `table`.
pub(super) async fn measure(run: &Run<'_>, table: &mut Table) -> Result<(), String> {
    let cluster = run.cluster(&[]).await?;
    let options = &run.args.bounds;
    let stores = cluster.stores(WRITERS).await?;
    let prober = cluster.store().await?;
    let channel = cluster.channel(cluster.leader(WATCHED).await?).await?;
    let watches = Watches::open(run.kind, channel, &[(1, Watched::Prefix(WATCHED.to_owned()))]).await?;

    let (keys, secs) = match run.kind {
        Kind::Etcd => (options.leases, options.lease_secs),
        _ => (options.deadlines, options.deadline_secs),
    };
    let schedule = Schedule { began: Instant::now(), keys, secs };
    let deadlines = Deadlines::default();
    let is_written = Cell::new(false);
    let is_over = Cell::new(false);

    let (writing, late, [writes, expiry]) = tokio::try_join!(
        async {
            write(stores, schedule, &deadlines).await?;
            is_written.set(true);
            Ok(schedule.began.elapsed())
        },
        async {
            let late = lateness(watches, schedule, &deadlines).await;
            is_over.set(true);
            late
        },
        async { Ok([probe(&prober, &is_written).await?, probe(&prober, &is_over).await?]) },
    )?;

    // Unwatched keys may expire slightly after the last watched key.
    sleep(Duration::from_secs(2)).await;
    with_timeout("end of the scan", prober.scan(PREFIX, &mut NoKey)).await?;

    let mut add = |name: &str, digits, bound, value| table.row(name, digits, bound).add(run.kind, value);
    add("keys with deadlines", 0, Bound::None, keys as f64);
    add("seconds in which they were written", 1, Bound::None, writing.as_secs_f64());
    for (phase, calls) in [("while they are written", writes), ("while they expire", expiry)] {
        let at = |share| quantile(&calls, share).unwrap_or(0.0);
        add(&format!("{phase}: p99 of the probe, ms"), 1, Bound::None, at(0.99));
        add(&format!("{phase}: longest call of the probe, ms"), 1, Bound::AtMost(50.0), at(1.0));
    }
    add("lateness of a key: p50, ms", 0, Bound::None, quantile(&late, 0.5).ok_or("no key went")?);
    add("lateness of a key: most, ms", 0, Bound::AtMost(2_000.0), quantile(&late, 1.0).ok_or("no key went")?);
    Ok(())
}

/// Writes each key at its scheduled time, or as soon afterwards as the cluster accepts it.
async fn write(stores: Vec<Store>, schedule: Schedule, deadlines: &Deadlines) -> Result<(), String> {
    let mut writers = JoinSet::new();
    for (writer, store) in (0..).zip(stores) {
        let deadlines = deadlines.clone();
        writers.spawn(async move {
            for number in (writer..schedule.keys).step_by(WRITERS) {
                let (key, at) = schedule.key(number);
                if at > Instant::now() {
                    sleep_until(at.into()).await;
                }
                if key.starts_with(WATCHED) {
                    deadlines.lock().insert(bytes(&key), Instant::now() + Duration::from_secs(schedule.secs));
                }
                store.put_with_ttl(&key, value(number), schedule.secs).await?;
            }
            Ok(())
        });
    }
    joined(writers).await.map(drop)
}

/// Waits until all watched keys have expired, and returns how late each one expired, in milliseconds.
async fn lateness(mut watches: Watches, schedule: Schedule, deadlines: &Deadlines) -> Result<Vec<f64>, String> {
    let watched = schedule.keys.div_ceil(10) as usize;
    let mut late = Vec::new();
    while late.len() < watched {
        let limit = Instant::now() + Duration::from_secs(schedule.secs) + PATIENCE;
        let change = timeout_at(limit.into(), watches.next()).await;
        let change = change.map_err(|_| format!("{} watched keys do not go", watched - late.len()))??;
        if change.value.is_none() {
            late.push(millis(deadlines.gone(&change.key, Instant::now())?));
        }
    }
    Ok(late)
}

/// Writes and reads back keys until `is_done` is set. Returns the latency of each request, in milliseconds.
async fn probe(store: &Store, is_done: &Cell<bool>) -> Result<Vec<f64>, String> {
    let mut calls = Vec::new();
    for number in (0..).take_while(|_| !is_done.get()) {
        let key = format!("probe/{:010}", number % PROBED_KEYS);
        let began = Instant::now();
        let revision = store.put(&key, value(number)).await?;
        let written = Instant::now();
        if store.get(&key).await? != Some((revision, value(number))) {
            return Err(format!("{key} does not hold its last write, of revision {revision}"));
        }
        calls.extend([millis(written - began), millis(written.elapsed())]);
        sleep(PROBE_PAUSE).await;
    }
    Ok(calls)
}

/// A scan visitor that fails on any entry, to verify that all keys have expired.
struct NoKey;

impl Visit for NoKey {
    fn visit(&mut self, key: &[u8], _: &[u8]) -> Result<(), String> {
        Err(format!("{} is still there, 2 s after the last watched key went", key.escape_ascii()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn writes_are_spread_evenly_and_a_tenth_is_watched() {
        let schedule = Schedule { began: Instant::now(), keys: 6_000, secs: 60 };
        let mut all = [0; 6];
        let mut watched = [0; 6];
        for (key, at) in (0..schedule.keys).map(|number| schedule.key(number)) {
            let part = (at - schedule.began + Duration::from_micros(1)).as_secs() as usize / 10;
            all[part] += 1;
            watched[part] += usize::from(key.starts_with(WATCHED));
            assert_eq!(key.len(), 16);
        }
        assert_eq!((all, watched), ([1_000; 6], [100; 6]));
    }

    #[test]
    fn a_key_goes_once_and_never_early() {
        let deadlines = Deadlines::default();
        let now = Instant::now();
        let second = Duration::from_secs(1);
        deadlines.lock().extend([(bytes("a"), now), (bytes("b"), now + 2 * second)]);
        assert_eq!(deadlines.gone(b"a", now + second), Ok(second));
        assert!(deadlines.gone(b"a", now + second).unwrap_err().contains("twice"));
        assert!(deadlines.gone(b"b", now + second).unwrap_err().contains("early"));
    }
}
