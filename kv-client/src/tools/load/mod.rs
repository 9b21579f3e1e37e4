//! A load generator. `kv bench` uses it, and other programs can use it to run the same workload against a different
//! store.
//!
//! Operations are generated from a seed. In a **closed loop**, a fixed number of operations is in flight, so a slow
//! store receives fewer operations. In an **open loop**, operations are scheduled at a constant rate, and latency is
//! measured from the scheduled time, so it includes any time that an operation spent waiting to start. Each operation
//! is counted in the measurement window in which it finishes. Consecutive windows can be measured while the load keeps
//! running.
//!
//! *Not supported*: dedicated worker threads (workers are tasks on the runtime that starts the load), and rates that
//! change over time.
//!
//! ```
//! # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), String> {
//! use std::time::Duration;
//! use kv_client::{load::{Kv, Load, Plan}, testing::MemoryKv};
//!
//! let plan = Plan { put_percent: 20, out: 8, ..Plan::default() };
//! let load = Load::start(vec![Kv::from(MemoryKv::new().client())], plan)?;
//! let window = load.window(Duration::from_millis(20)).await;
//! load.stop().await;
//! assert!(window.operations() > 0);
//! assert!(window.record.errors.is_empty());
//! # Ok(()) }
//! ```

mod client;
mod keys;
mod record;
mod schedule;
mod values;

use std::{
    collections::BTreeMap,
    fmt,
    sync::{
        Arc, Mutex, MutexGuard,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use bytes::Bytes;
use tokio::task::JoinSet;

pub use client::Kv;
pub use keys::{Choice, Keys};
pub use record::{Kind, LATENCY_MICROS_MAX, Record, Side};

use keys::Chooser;
use schedule::Schedule;
use values::Values;

use crate::model::poison::lock;

/// A key-value store that the load generator can run against.
pub trait Target: Clone + Send + Sync + 'static {
    /// Writes a key.
    ///
    /// # Errors
    /// Returns a name for the kind of failure. Failures are counted by name, so the number of distinct names should be
    /// small.
    fn put(&self, key: &str, value: &Bytes) -> impl Future<Output = Result<(), String>> + Send;

    /// Reads a key, and returns whether it exists.
    ///
    /// # Errors
    /// Returns a name for the kind of failure, like [`Target::put`].
    fn get(&self, key: &str) -> impl Future<Output = Result<bool, String>> + Send;
}

/// Determines when the load generator starts each operation.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Pace {
    /// Closed loop: a new operation starts when an earlier one completes.
    Closed,
    /// Open loop: operations are scheduled at a fixed rate. Once the in-flight limit ([`Plan::out`]) is reached,
    /// further operations wait, and their waiting time counts as latency.
    Open {
        /// Number of operations scheduled per second.
        per_second: f64,
    },
}

/// The configuration of a workload.
#[derive(Clone, Debug, PartialEq)]
pub struct Plan {
    /// Percentage of operations that are puts. The rest are gets.
    pub put_percent: u8,
    /// Whether operations run in a closed loop or at a fixed rate.
    pub pace: Pace,
    /// Maximum number of operations in flight.
    pub out: u32,
    /// The key space and the key distribution.
    pub keys: Keys,
    /// Size of each value in bytes.
    pub value_bytes: usize,
    /// Total number of operations to run, or `None` to run until stopped.
    pub count: Option<u64>,
    /// The random seed for keys and values. Given the same seed, each worker makes the same choices.
    pub seed: u64,
}

impl Default for Plan {
    /// Returns a plan with 50% puts and 50% gets, 64 operations in flight, 10,000 keys of 16 bytes, and 100-byte
    /// values.
    fn default() -> Self {
        let keys = Keys { prefix: "bench/".to_owned(), bytes: 16, count: 10_000, choice: Choice::Uniform };
        Self { put_percent: 50, pace: Pace::Closed, out: 64, keys, value_bytes: 100, count: None, seed: 1 }
    }
}

impl Plan {
    /// Returns a sample value of `value_bytes` random bytes. The load generator itself uses a different random value
    /// for each key, so that the store can't compress the values.
    #[must_use]
    pub fn value(&self) -> Bytes {
        let mut random = fastrand::Rng::with_seed(self.seed);
        (0..self.value_bytes).map(|_| random.u8(..)).collect()
    }
}

/// The results of a load during one measurement window.
#[derive(Debug)]
pub struct Window {
    /// The duration of the measurement window.
    pub elapsed: Duration,
    /// The results of the operations that finished during the window.
    pub record: Record,
    /// In an open loop, the number of operations that were due but had not started by the end of the window.
    pub waiting: u64,
}

impl Window {
    /// Returns the number of successful operations in the window.
    #[must_use]
    pub fn operations(&self) -> u64 {
        self.record.operations()
    }

    /// Returns the throughput in successful operations per second.
    #[must_use]
    pub fn per_second(&self) -> f64 {
        self.operations() as f64 / self.elapsed.as_secs_f64().max(1e-9)
    }
}

/// A running workload. Dropping it aborts the workload immediately.
pub struct Load {
    shared: Arc<Shared>,
    callers: JoinSet<()>,
}

impl fmt::Debug for Load {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Load").field("plan", &self.shared.plan).finish_non_exhaustive()
    }
}

#[derive(Debug)]
struct Shared {
    plan: Plan,
    values: Values,
    chooser: Chooser,
    schedule: Option<Schedule>,
    stopped: AtomicBool,
    /// Number of operations that workers have tried to start. Only maintained if the plan has a `count`.
    begun: AtomicU64,
    results: Mutex<LoadResults>,
}

#[derive(Debug)]
struct LoadResults {
    record: Record,
    /// Cumulative failure counts by name. Unlike `record`, they are never reset.
    failures: BTreeMap<String, u64>,
}

impl Load {
    /// Starts the load's worker tasks, distributed evenly over `targets`. Must be called within a Tokio runtime.
    ///
    /// # Errors
    /// Returns a human-readable message if the plan is invalid or can't be started.
    pub fn start<T: Target>(targets: Vec<T>, plan: Plan) -> Result<Self, String> {
        plan.keys.check()?;
        if targets.is_empty() || plan.out == 0 {
            return Err("there is no target, or no operation may be outstanding".to_owned());
        }

        let schedule = match plan.pace {
            Pace::Closed => None,
            Pace::Open { per_second } if per_second > 0.0 && per_second.is_finite() => Some(
                Schedule::start(per_second)
                    .map_err(|error| format!("the thread that paces the load could not be started: {error}"))?,
            ),
            Pace::Open { per_second } => return Err(format!("{per_second} operations a second is not a valid rate")),
        };

        let shared = Arc::new(Shared {
            values: Values::new(plan.seed, plan.value_bytes),
            chooser: Chooser::new(&plan.keys),
            schedule,
            stopped: AtomicBool::new(false),
            begun: AtomicU64::new(0),
            results: Mutex::new(LoadResults { record: Record::default(), failures: BTreeMap::new() }),
            plan,
        });

        let mut callers = JoinSet::new();
        for (caller, target) in (0..shared.plan.out).zip(targets.iter().cycle()) {
            callers.spawn(shared.clone().call(target.clone(), u64::from(caller)));
        }
        Ok(Self { shared, callers })
    }

    /// Measures the load for the given duration, and returns the results of the operations that finished in that time.
    pub async fn window(&self, length: Duration) -> Window {
        let began = self.begin();
        tokio::time::sleep(length).await;
        self.end(began)
    }

    /// Starts a measurement window by resetting the recorded results. Returns the start time.
    #[must_use]
    pub fn begin(&self) -> Instant {
        self.shared.results().record = Record::default();
        Instant::now()
    }

    /// Finishes the measurement window that started at `began`, and returns its results.
    #[must_use]
    pub fn end(&self, began: Instant) -> Window {
        let elapsed = began.elapsed();
        let record = std::mem::take(&mut self.shared.results().record);
        Window { elapsed, record, waiting: self.shared.schedule.as_ref().map_or(0, Schedule::waiting) }
    }

    /// Calls `at` with the results recorded since [`Load::begin`], without resetting them.
    pub fn look<R>(&self, at: impl FnOnce(&Record) -> R) -> R {
        at(&self.shared.results().record)
    }

    /// Returns the failure counts by name since the load started, including failures outside any measurement window.
    #[must_use]
    pub fn failures(&self) -> BTreeMap<String, u64> {
        self.shared.results().failures.clone()
    }

    /// Waits until the load has completed the plan's `count` operations.
    pub async fn until_counted(&mut self) {
        while self.callers.join_next().await.is_some() {}
    }

    /// Stops the load gracefully: starts no new operations, and waits for those in flight.
    pub async fn stop(mut self) {
        self.until_stopped().await;
    }

    /// Returns the number of keys that may have been written so far. Keys are numbered from 0: see [`Keys::key`].
    #[must_use]
    pub fn keys_used(&self) -> u64 {
        self.shared.chooser.used()
    }

    /// Stops the load like [`Load::stop`], but without consuming it, so that its results can still be read.
    pub async fn until_stopped(&mut self) {
        self.shared.stopped.store(true, Ordering::Relaxed);
        if let Some(schedule) = &self.shared.schedule {
            schedule.close();
        }
        self.until_counted().await;
    }
}

impl Shared {
    fn results(&self) -> MutexGuard<'_, LoadResults> {
        lock(&self.results)
    }

    async fn call<T: Target>(self: Arc<Self>, target: T, caller: u64) {
        let mut random = fastrand::Rng::with_seed(self.plan.seed ^ caller.wrapping_mul(0x9e37_79b9_7f4a_7c15));
        let mut key = String::new();
        while let Some(began) = self.next().await {
            let kind = if random.u8(..100) < self.plan.put_percent { Kind::Put } else { Kind::Get };
            let number = self.chooser.choose(&mut random, kind == Kind::Put);
            self.plan.keys.write_key(number, &mut key);

            let result = match kind {
                Kind::Put => target.put(&key, &self.values.of_key(number)).await.map(|()| true),
                Kind::Get => target.get(&key).await,
            };
            if let Err(name) = &result {
                *self.results().failures.entry(name.clone()).or_default() += 1;
            }
            self.results().record.add(kind, began.elapsed(), result);
            // Without this, a worker whose target responds immediately would never yield to other tasks.
            tokio::task::coop::consume_budget().await;
        }
    }

    /// Waits until the next operation may start, and returns the time from which its latency is measured. Returns
    /// `None` if there are no more operations.
    async fn next(&self) -> Option<Instant> {
        let due = match &self.schedule {
            None => Instant::now(),
            Some(schedule) => schedule.next().await?,
        };
        if self.stopped.load(Ordering::Relaxed) {
            return None;
        }
        if self.plan.count.is_some_and(|count| self.begun.fetch_add(1, Ordering::Relaxed) >= count) {
            // Wake the other workers, which would otherwise wait for an operation that is never scheduled.
            self.schedule.iter().for_each(Schedule::close);
            return None;
        }
        Some(due)
    }
}

/// Writes every key in the plan once, with up to `plan.out` puts in flight.
///
/// # Errors
/// Fails if the plan's keys are invalid, or returns the name of the first failure. In that case, later keys may not
/// have been written.
pub async fn fill<T: Target>(targets: &[T], plan: &Plan) -> Result<(), String> {
    plan.keys.check()?;
    let next = Arc::new(AtomicU64::new(0));
    let values = Values::new(plan.seed, plan.value_bytes);

    let mut callers: JoinSet<Result<(), String>> = JoinSet::new();
    for target in targets.iter().cycle().take(plan.out as usize) {
        let target = target.clone();
        let keys = plan.keys.clone();
        let next = next.clone();
        let values = values.clone();
        callers.spawn(async move {
            loop {
                let number = next.fetch_add(1, Ordering::Relaxed);
                if number >= keys.count {
                    return Ok(());
                }
                target.put(&keys.key(number), &values.of_key(number)).await?;
            }
        });
    }

    while let Some(ended) = callers.join_next().await {
        ended.map_err(|error| error.to_string())??;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{Fault, MemoryKv};

    fn plan() -> Plan {
        Plan { count: Some(500), out: 7, put_percent: 40, ..Plan::default() }
    }

    #[tokio::test]
    async fn the_count_is_honoured_and_the_same_seed_gives_the_same_operations() {
        let run = async || {
            let kv = Kv::from(MemoryKv::new().client());
            let mut load = Load::start(vec![kv.clone(), kv], plan()).unwrap();
            let began = load.begin();
            load.until_counted().await;
            let window = load.end(began);
            (window.record.puts.latency.len(), window.record.gets.latency.len(), window.record.gets.found)
        };
        let (puts, gets, found) = run().await;
        assert_eq!(puts + gets, 500);
        assert!((150..250).contains(&puts), "{puts}");
        assert_eq!(run().await, (puts, gets, found));
    }

    #[tokio::test]
    async fn a_full_store_has_every_key_and_failures_have_names() {
        let memory = MemoryKv::new();
        let kv = Kv::from(memory.client());
        let plan = Plan { keys: Keys { count: 100, ..Plan::default().keys }, put_percent: 0, ..plan() };
        fill(std::slice::from_ref(&kv), &plan).await.unwrap();
        memory.fail_next(Fault::LoseRequest);
        let mut load = Load::start(vec![kv.clone()], plan.clone()).unwrap();
        load.until_counted().await;
        assert_eq!(load.look(|record| (record.gets.found, record.errors.values().sum::<u64>())), (499, 1));
        memory.fail_next(Fault::LoseRequest);
        assert!(fill(&[kv], &plan).await.is_err());
    }

    #[tokio::test]
    async fn the_time_before_an_operation_begins_counts_as_latency() {
        /// A target that blocks the thread for 2 ms on each put.
        #[derive(Clone)]
        struct Slow;
        impl Target for Slow {
            async fn put(&self, _: &str, _: &Bytes) -> Result<(), String> {
                std::thread::sleep(Duration::from_millis(2));
                Ok(())
            }
            async fn get(&self, _: &str) -> Result<bool, String> {
                Ok(true)
            }
        }
        // An operation is due every 1 ms but takes 2 ms, so the last of 100 operations waits for at least 100 ms.
        let plan =
            Plan { pace: Pace::Open { per_second: 1_000.0 }, out: 1, put_percent: 100, count: Some(100), ..plan() };
        let mut load = Load::start(vec![Slow], plan.clone()).unwrap();
        load.until_counted().await;
        assert!(load.look(|record| record.puts.latency.max()) >= 99_000);
        for per_second in [0.0, -1.0, f64::NAN, f64::INFINITY] {
            assert!(Load::start(vec![Slow], Plan { pace: Pace::Open { per_second }, ..plan.clone() }).is_err());
        }
    }

    #[tokio::test]
    async fn a_load_that_is_stopped_ends() {
        let kv = Kv::from(MemoryKv::new().client());
        for pace in [Pace::Closed, Pace::Open { per_second: 50_000.0 }] {
            let load = Load::start(vec![kv.clone()], Plan { pace, count: None, ..plan() }).unwrap();
            let window = load.window(Duration::from_millis(5)).await;
            load.stop().await;
            assert!(window.elapsed >= Duration::from_millis(5));
        }
    }
}
