//! A load generator: `kv bench` uses it, and other programs can run the same load on another store.
//!
//! Operations are drawn from a seed. In a **closed loop** a fixed number is outstanding, so a slow store gets fewer
//! operations. In an **open loop** operations are due at an even rate, and each latency counts from the time when the
//! operation was due, so that it includes the time for which the operation had to wait. An operation counts in the
//! window in which it ends. Windows follow one another under the same load.
//!
//! *Not included*: callers on several threads (they are tasks of the runtime in which the load is started), and rates
//! that change over time.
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

/// A store under load.
pub trait Target: Clone + Send + Sync + 'static {
    /// Writes a key.
    ///
    /// # Errors
    /// A name for the kind of failure. Failures are counted by name, so there should be few different ones.
    fn put(&self, key: &str, value: &Bytes) -> impl Future<Output = Result<(), String>> + Send;

    /// Reads a key, and returns whether it exists.
    ///
    /// # Errors
    /// Those of [`Target::put`].
    fn get(&self, key: &str) -> impl Future<Output = Result<bool, String>> + Send;
}

/// The time at which operations begin.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Pace {
    /// Closed loop: an operation begins when an earlier one has been answered.
    Closed,
    /// Open loop: operations are due at this rate. At most [`Plan::out`] are outstanding; the others wait, which counts
    /// as latency.
    Open {
        /// Operations due in a second.
        per_second: f64,
    },
}

/// The description of a load.
#[derive(Clone, Debug, PartialEq)]
pub struct Plan {
    /// Percentage of puts; the other operations are gets.
    pub put_percent: u8,
    /// The time at which operations begin.
    pub pace: Pace,
    /// Most operations that are outstanding at once.
    pub out: u32,
    /// The keys.
    pub keys: Keys,
    /// Size of each value in bytes.
    pub value_bytes: usize,
    /// Number of operations after which the load ends; `None` if it runs until it is stopped.
    pub count: Option<u64>,
    /// The seed of keys and values. With the same seed each caller makes the same choices.
    pub seed: u64,
}

impl Default for Plan {
    /// Half puts, half gets, 64 outstanding, on 10,000 keys of 16 bytes with values of 100 bytes.
    fn default() -> Self {
        let keys = Keys { prefix: "bench/".to_owned(), bytes: 16, count: 10_000, choice: Choice::Uniform };
        Self { put_percent: 50, pace: Pace::Closed, out: 64, keys, value_bytes: 100, count: None, seed: 1 }
    }
}

impl Plan {
    /// Random bytes of the size of a value. A load gives each key other such bytes, so that no layer can compress them.
    #[must_use]
    pub fn value(&self) -> Bytes {
        let mut random = fastrand::Rng::with_seed(self.seed);
        (0..self.value_bytes).map(|_| random.u8(..)).collect()
    }
}

/// The result of a load between two moments.
#[derive(Debug)]
pub struct Window {
    /// The length of the window.
    pub elapsed: Duration,
    /// The operations that ended in it.
    pub record: Record,
    /// Operations of an open loop that were due at the end of the window but had not begun.
    pub waiting: u64,
}

impl Window {
    /// Number of operations that succeeded.
    #[must_use]
    pub fn operations(&self) -> u64 {
        self.record.operations()
    }

    /// Operations that succeeded, per second.
    #[must_use]
    pub fn per_second(&self) -> f64 {
        self.operations() as f64 / self.elapsed.as_secs_f64().max(1e-9)
    }
}

/// A running load. Dropping it ends it at once.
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
    /// Number of operations that callers have asked to begin, if the plan sets a count.
    begun: AtomicU64,
    results: Mutex<LoadResults>,
}

#[derive(Debug)]
struct LoadResults {
    record: Record,
    /// Failures by name. Unlike the record, they are never cleared.
    failures: BTreeMap<String, u64>,
}

impl Load {
    /// Starts the callers, spread evenly over the targets. Must be called within a Tokio runtime.
    ///
    /// # Errors
    /// A description for people, if the plan can't be carried out.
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

    /// Watches the load for this long, and returns the operations that ended in this time.
    pub async fn window(&self, length: Duration) -> Window {
        let began = self.begin();
        tokio::time::sleep(length).await;
        self.end(began)
    }

    /// Begins a window: clears the record, and returns the current time.
    #[must_use]
    pub fn begin(&self) -> Instant {
        self.shared.results().record = Record::default();
        Instant::now()
    }

    /// Ends the window that began at this time.
    #[must_use]
    pub fn end(&self, began: Instant) -> Window {
        let elapsed = began.elapsed();
        let record = std::mem::take(&mut self.shared.results().record);
        Window { elapsed, record, waiting: self.shared.schedule.as_ref().map_or(0, Schedule::waiting) }
    }

    /// Looks at the record since [`Load::begin`].
    pub fn look<R>(&self, at: impl FnOnce(&Record) -> R) -> R {
        at(&self.shared.results().record)
    }

    /// The number of failures by name since the start, including those before, between and after the windows.
    #[must_use]
    pub fn failures(&self) -> BTreeMap<String, u64> {
        self.shared.results().failures.clone()
    }

    /// Waits until the plan's number of operations have ended.
    pub async fn until_counted(&mut self) {
        while self.callers.join_next().await.is_some() {}
    }

    /// Stops the load: begins no more operations, and waits for those outstanding.
    pub async fn stop(mut self) {
        self.until_stopped().await;
    }

    /// Number of keys that may have been written so far. Their numbers start at 0; see [`Keys::key`].
    #[must_use]
    pub fn keys_used(&self) -> u64 {
        self.shared.chooser.used()
    }

    /// The same as [`Load::stop`], but keeps the load, so that its results can still be read.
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
            // A target that answers at once would otherwise never yield the thread.
            tokio::task::coop::consume_budget().await;
        }
    }

    /// Waits until an operation may begin, and returns the time from which its latency counts; `None` if there are no
    /// more operations.
    async fn next(&self) -> Option<Instant> {
        let due = match &self.schedule {
            None => Instant::now(),
            Some(schedule) => schedule.next().await?,
        };
        if self.stopped.load(Ordering::Relaxed) {
            return None;
        }
        if self.plan.count.is_some_and(|count| self.begun.fetch_add(1, Ordering::Relaxed) >= count) {
            // Wakes the other callers, which would wait for an operation that never comes.
            self.schedule.iter().for_each(Schedule::close);
            return None;
        }
        Some(due)
    }
}

/// Writes every key of a plan once, with the plan's number of operations outstanding.
///
/// # Errors
/// The name of the first failure. Later keys may not have been written.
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
    async fn a_count_is_kept_and_the_same_seed_asks_the_same() {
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
        /// Answers each put after 2 ms, and blocks the thread meanwhile.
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
        // One is due every millisecond and one is answered every two: the last of a hundred has waited for at least 100
        // ms.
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
