//! Workloads that test transactions, counters, watches, scans, locks, expiry, topics and snapshots on a real cluster.
//! Each has its own checker.
//!
//! | Workload | What its checker requires |
//! |---|---|
//! | [`transfers`] | a bank's accounts always have the same sum, whether in one shard or many; counters count each increment once |
//! | [`sales`] | a stock with a lower bound is never oversold, and stock plus orders is constant |
//! | [`seats`] | transactions that scan a range and add to it never exceed its capacity, and never see the same contents |
//! | [`readers`] | transactions that read one key never commit on a stale value, and its writer gets through |
//! | [`watches`] | each watcher receives each acknowledged put once and in order, unless it is first notified of lost history; a final scan agrees |
//! | [`watches::offline`] | a consumer that goes offline only skips changes during a catch-up, never goes backwards, and ends with an exact copy |
//! | [`locks`] | fencing tokens increase, and no fenced write commits after a later holder acquired the lock |
//! | [`deadlines`] | no key expires early, and all keys expire eventually |
//! | [`topics`] | no message is lost or duplicated, and each consumer group counts each message once |
//! | [`publishes`] | a message that a plain gRPC client publishes once is stored at most once, and the reported outcome is correct |
//! | [`snapshots`] | each snapshot and each backup reflects a single point in time |
//!
//! Each workload keeps a record in memory, and its checker is a function of that record. None of the calls go into the
//! saved history. All keys start with `kv-check/` and a random run id, so they can't collide with the other workloads'
//! keys or with late writes from an earlier run.
//!
//! *Caveat*: the checkers only verify these invariants. They don't search for a total order of all operations, and the
//! records can't be checked again after the run.

mod deadlines;
mod finding;
mod locks;
mod publishes;
mod readers;
mod sales;
mod seats;
mod snapshots;
mod topics;
mod transfers;
mod tuning;
mod watches;

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    time::Duration,
};

use kv_client::{Client, Consistency, Error, ErrorKind, KeyEntry};
use tokio::{
    task::JoinHandle,
    time::{Instant, sleep},
};

pub use self::{
    finding::Finding,
    publishes::Dialer,
    tuning::{IdleArcs, Observer, TaskId, Tuning},
};

/// Maximum delay between a task's calls, in milliseconds. The average is half of this.
const PAUSE_MILLIS_MAX: u64 = 100;
/// How long to keep retrying a call that a workload needs in order to continue, such as its setup or its final scan.
/// These calls are only made while the cluster is healthy.
const RETRY_TIMEOUT: Duration = Duration::from_secs(30);
/// Delay between retries of a call that a workload needs in order to continue, such as its setup or its final scan.
const RETRY_DELAY: Duration = Duration::from_millis(250);

/// A handle to the running workloads that check invariants, such as transfers, watches and locks.
#[derive(Debug)]
pub struct DataLoad {
    common: Arc<SharedState>,
    workloads: Vec<JoinHandle<Finding>>,
    chosen: WorkloadSelection,
}

/// Selects which of the invariant-checking workloads to run.
#[derive(Clone, Debug, Default)]
pub struct WorkloadSelection {
    /// Whether to run the `transfers`, `sales`, `seats`, `readers`, `watches`, `catch-ups`, `locks` and `deadlines`
    /// workloads.
    pub data: bool,
    /// Whether the run started the cluster, so that nobody recovers it or shortens its retention of deletes. A watch
    /// that allows catch-ups must then never lose its history, unless the cluster has yet to be upgraded.
    pub owns_cluster: bool,
    /// Whether to run the `topics` workload. It requires nodes that support topics, and permissions on more keys than
    /// the other workloads need.
    pub topics: bool,
    /// One function per node that opens a gRPC channel to that node. The `publishes` workload uses these, and doesn't
    /// run if the list is empty.
    pub publish_dialers: Vec<Dialer>,
    /// Whether to run the snapshot workloads.
    pub snapshots: bool,
    /// Whether the snapshot workloads also take backups. If they do, any other backup of the cluster that runs at the
    /// same time fails.
    pub backups: bool,
}

/// State shared by the tasks of all invariant-checking workloads.
#[derive(Debug)]
struct SharedState {
    clients: Vec<Client>,
    /// The prefix of all keys in this run, which includes a random id.
    prefix: String,
    began: Instant,
    is_stopping: AtomicBool,
    tuning: Tuning,
    /// Number of tasks created so far, from which each task gets its id.
    tasks: AtomicUsize,
}

impl SharedState {
    fn next_task_id(&self, workload: &'static str) -> TaskId {
        TaskId { workload, number: self.tasks.fetch_add(1, Ordering::Relaxed) }
    }
}

impl DataLoad {
    /// Creates the initial accounts and topics, and starts the `chosen` workloads on `clients`. Returns `None` if no
    /// workload is selected.
    ///
    /// # Errors
    /// Fails if the initial accounts or topics can't be created.
    pub async fn start(clients: &[Client], chosen: WorkloadSelection, seed: u64) -> Result<Option<Self>, String> {
        Self::start_tuned(clients, chosen, Tuning::default(), seed).await
    }

    /// Starts the `chosen` workloads like [`Self::start`], and adapts them to a long run with `tuning`.
    ///
    /// # Errors
    /// Fails if the initial accounts or topics can't be created.
    pub async fn start_tuned(
        clients: &[Client],
        chosen: WorkloadSelection,
        tuning: Tuning,
        seed: u64,
    ) -> Result<Option<Self>, String> {
        let has_publishes = !chosen.publish_dialers.is_empty();
        if !(chosen.data || chosen.topics || has_publishes || chosen.snapshots) {
            return Ok(None);
        }
        if clients.is_empty() {
            return Err("the workloads of --data need a client".to_owned());
        }

        let common = Arc::new(SharedState {
            clients: clients.to_vec(),
            prefix: format!("kv-check/{:016x}/", fastrand::u64(..)),
            began: Instant::now(),
            is_stopping: AtomicBool::new(false),
            tuning,
            tasks: AtomicUsize::new(0),
        });
        let mut random = fastrand::Rng::with_seed(seed);
        let mut task = |name| Task {
            common: common.clone(),
            id: common.next_task_id(name),
            random: random.fork(),
            failures: Arc::default(),
        };

        let mut workloads = Vec::new();
        if chosen.topics {
            topics::create(&mut task("topics"))
                .await
                .map_err(|error| format!("--topics can't create its topics: {error}"))?;
            workloads.push(tokio::spawn(topics::run(task("topics"))));
        }
        if has_publishes {
            let created = publishes::create(&mut task("publishes")).await;
            created.map_err(|error| format!("--publishes can't create its topic: {error}"))?;
            workloads.push(tokio::spawn(publishes::run(task("publishes"), chosen.publish_dialers.clone())));
        }
        if chosen.snapshots {
            let opened = snapshots::sums::open(&mut task("sums")).await;
            opened.map_err(|error| format!("--snapshots can't open its accounts: {error}"))?;
            workloads.extend([
                tokio::spawn(snapshots::sums::run(task("sums"))),
                tokio::spawn(snapshots::forks::run(task("forks"))),
                tokio::spawn(snapshots::prefixes::run(task("prefixes"), chosen.backups)),
            ]);
        }
        if chosen.data {
            let opened = transfers::open(&mut task("transfers")).await;
            opened
                .map_err(|error| format!("--data needs transactions, but the cluster could not commit one: {error}"))?;
            workloads.extend([
                tokio::spawn(transfers::run(task("transfers"))),
                tokio::spawn(sales::run(task("sales"))),
                tokio::spawn(seats::run(task("seats"))),
                tokio::spawn(readers::run(task("readers"))),
                tokio::spawn(watches::run(task("watches"))),
                tokio::spawn(watches::offline::run(task("catch-ups"), chosen.owns_cluster)),
                tokio::spawn(locks::run(task("locks"))),
                tokio::spawn(deadlines::run(task("deadlines"))),
            ]);
        }

        Ok(Some(Self { common, workloads, chosen }))
    }

    /// Stops the workloads, waits for their final reads, and returns the result of checking each one. Only call this
    /// once the cluster is healthy.
    ///
    /// # Errors
    /// Fails if a task panicked.
    pub async fn finish(&mut self) -> Result<Vec<Finding>, String> {
        self.common.is_stopping.store(true, Ordering::Relaxed);
        let mut findings = Vec::new();
        for workload in self.workloads.drain(..) {
            findings.push(workload.await.map_err(|error| format!("a workload of --data failed: {error}"))?);
        }
        Ok(findings)
    }

    /// Deletes the keys and topics that this run created, and nothing else.
    ///
    /// # Errors
    /// Fails if a call fails. The message names the remaining topic, or the prefix of the remaining keys.
    pub async fn clear(&self, client: &Client) -> Result<(), String> {
        let prefix = &self.common.prefix;
        let failed = |error: Error| format!("the keys under {prefix} can't be deleted: {error}");
        let topics = topics::topics(&self.common, client).into_iter().filter(|_| self.chosen.topics);
        let published = (!self.chosen.publish_dialers.is_empty()).then(|| publishes::topic(&self.common, client));
        for topic in topics.chain(published) {
            topic.delete().await.map_err(|error| format!("the topic {} can't be deleted: {error}", topic.name()))?;
        }
        for entry in client.scan_prefix(prefix).keys_only().await.map_err(failed)? {
            client.delete(entry.key).await.map_err(failed)?;
        }
        Ok(())
    }
}

/// The context of one workload task: its clients, key prefix, random number generator and error counts.
#[derive(Debug)]
struct Task {
    common: Arc<SharedState>,
    id: TaskId,
    random: fastrand::Rng,
    /// The count and the most recent error for each kind of failed call. This is shared by all tasks of the workload.
    failures: Arc<Mutex<BTreeMap<String, (u64, Error)>>>,
}

impl Task {
    /// Creates the context for another task of the same workload, with its own random number generator.
    fn fork(&mut self) -> Self {
        Self {
            common: self.common.clone(),
            id: self.common.next_task_id(self.id.workload),
            random: self.random.fork(),
            failures: self.failures.clone(),
        }
    }

    /// Returns one of the run's clients, chosen at random.
    fn client(&mut self) -> Client {
        self.common.clients[self.random.usize(..self.common.clients.len())].clone()
    }

    /// Returns the prefix of all keys of this workload in this run.
    fn prefix(&self) -> String {
        format!("{}{}/", self.common.prefix, self.id.workload)
    }

    /// Returns the full key for `rest`, under this run's and this workload's prefix. The key is padded if it would
    /// otherwise belong to an idle shard.
    fn key(&self, rest: &str) -> String {
        self.common.tuning.idle.place_key(self.prefix() + rest)
    }

    /// Returns the time elapsed since the workloads started.
    fn now(&self) -> Duration {
        self.common.began.elapsed()
    }

    fn is_stopping(&self) -> bool {
        self.common.is_stopping.load(Ordering::Relaxed)
    }

    /// Lengthens `pause` by the run's slowdown factor, unless the workload is stopping.
    fn slowed(&self, pause: Duration) -> Duration {
        if self.is_stopping() { pause } else { pause * self.common.tuning.slowdown }
    }

    /// Sleeps for a random delay, then returns whether the task should keep running.
    async fn pause_and_continue(&mut self) -> bool {
        let pause = Duration::from_millis(self.random.u64(1..=PAUSE_MILLIS_MAX));
        sleep(self.slowed(pause)).await;
        !self.is_stopping()
    }

    /// Sleeps `pauses` times, each for a random time of up to `PAUSE_MILLIS_MAX` ms, and returns whether the task
    /// should keep running. Returns early if the workload is stopping. Used to space out expensive calls.
    async fn continue_after_pauses(&mut self, pauses: usize) -> bool {
        for _ in 0..pauses {
            if !self.pause_and_continue().await {
                return false;
            }
        }
        true
    }

    /// Counts `result` in the workload's failure statistics if it is an error, and returns it unchanged. Conflicts are
    /// expected, and are not counted.
    fn record_failure<T>(&self, result: kv_client::Result<T>) -> kv_client::Result<T> {
        if let Some(observer) = &self.common.tuning.observer {
            observer.call_returned(self.id, result.as_ref().err());
        }
        if let Err(error) = &result
            && error.kind() != ErrorKind::Conflict
        {
            let mut failures = self.failures.lock().unwrap_or_else(PoisonError::into_inner);
            let kind = format!("{:?}", error.kind());
            let count = failures.get(&kind).map_or(0, |(count, _)| *count);
            failures.insert(kind, (count + 1, error.clone()));
        }
        result
    }

    /// Retries `call` with randomly chosen clients until it succeeds, for up to [`RETRY_TIMEOUT`].
    async fn retry<T>(&mut self, call: impl Fn(Client) -> kv_client::Call<kv_client::Result<T>>) -> Result<T, String> {
        let began = Instant::now();
        loop {
            let result = call(self.client()).await;
            match self.record_failure(result) {
                Ok(answer) => return Ok(answer),
                Err(error) if began.elapsed() > RETRY_TIMEOUT => return Err(error.to_string()),
                Err(_) => {}
            }
            sleep(RETRY_DELAY).await;
        }
    }

    /// Reads all of this workload's keys with a linearizable scan, retrying on errors.
    async fn scan(&mut self) -> Result<Vec<KeyEntry>, String> {
        let prefix = self.prefix();
        let scan = |client: Client| client.scan_prefix(&prefix).consistency(Consistency::Linearizable).into_future();
        self.retry(scan).await.map_err(|error| format!("no scan of {prefix} succeeded in the end: {error}"))
    }

    /// Adds the workload's failure statistics to `finding`. Calls that were rejected as invalid count as a violation.
    fn complete(&self, mut finding: Finding) -> Finding {
        for (kind, (count, last)) in self.failures.lock().unwrap_or_else(PoisonError::into_inner).iter() {
            finding.summary.push_str(&format!("; {count} calls failed as {kind}"));
            if last.kind() == ErrorKind::Invalid {
                finding.record_violation(format!(
                    "{count} valid calls were refused as invalid, the last one with: {last}"
                ));
            }
            if let Some(idle) = &mut finding.idle {
                idle.push_str(&format!("; the last call that failed as {kind}: {last}"));
            }
        }
        finding
    }
}

impl Drop for Task {
    fn drop(&mut self) {
        if let Some(observer) = &self.common.tuning.observer {
            observer.task_finished(self.id);
        }
    }
}

/// Parses a stored value as a decimal integer.
fn number(value: &[u8]) -> Option<i64> {
    std::str::from_utf8(value).ok()?.parse().ok()
}

/// Converts a key or value to printable text for messages, escaping non-ASCII bytes.
fn text(key: &[u8]) -> String {
    key.escape_ascii().to_string()
}
