//! Workloads for transactions, counters, watches, scans, locks, expiry, topics and snapshots on a real cluster, each with
//! its own judge.
//!
//! | Workload | Its judge demands |
//! |---|---|
//! | [`transfers`] | all accounts of a bank, in one shard or in many, always have the same sum; counters count each increment once |
//! | [`watches`] | each watcher sees each acknowledged put once and in order, or hears of a loss before; a scan agrees |
//! | [`locks`] | tokens rise, and no fenced write commits once a later holder has the lock |
//! | [`deadlines`] | no key goes early, and all are gone in the end |
//! | [`topics`] | no message is lost or doubled, and each group counts each once |
//! | [`publishes`] | a publish that a plain gRPC client sends once is stored at most once, and its outcome is true |
//! | [`snapshots`] | each snapshot and each backup shows one moment |
//!
//! Each workload keeps a record in memory, and its judge is a function of that record. No call enters the saved history.
//! The keys begin with `kv-check/` and a random name of the run, so they meet neither those of the other workloads nor
//! late writes of an earlier run.
//!
//! *Caveat*: the judges check these invariants only. They do not search for an order of all operations, and the records
//! can't be judged again after the run.

mod deadlines;
mod finding;
mod locks;
mod publishes;
mod snapshots;
mod topics;
mod transfers;
mod watches;

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use kv_client::{Client, Consistency, Error, ErrorKind, KeyEntry};
use tokio::{
    task::JoinHandle,
    time::{Instant, sleep},
};

pub use self::{finding::Finding, publishes::Dialer};

/// Longest pause of a task between two calls, in milliseconds. The mean is half of it.
const PAUSE_MILLIS_MAX: u64 = 100;
/// A call that must succeed is repeated for this long. The cluster is whole at such times.
const RETRY_TIMEOUT: Duration = Duration::from_secs(30);
/// Pause before such a call is repeated.
const RETRY_DELAY: Duration = Duration::from_millis(250);

/// The workloads, while they run.
#[derive(Debug)]
pub struct DataLoad {
    common: Arc<SharedState>,
    workloads: Vec<JoinHandle<Finding>>,
    chosen: WorkloadSelection,
}

/// The workloads to run.
#[derive(Clone, Debug, Default)]
pub struct WorkloadSelection {
    /// All but those of topics, publishes and snapshots.
    pub data: bool,
    /// That of topics, which needs newer nodes, and rights on other keys.
    pub topics: bool,
    /// A dialer for each node, for the workload `publishes`, which runs unless this is empty.
    pub publish_dialers: Vec<Dialer>,
    /// Those of snapshots, which need level 5.
    pub snapshots: bool,
    /// Whether those of snapshots also take backups. That makes any other backup of the cluster fail.
    pub backups: bool,
}

/// The state that all tasks share.
#[derive(Debug)]
struct SharedState {
    clients: Vec<Client>,
    /// The beginning of all keys.
    prefix: String,
    began: Instant,
    is_stopping: AtomicBool,
}

impl DataLoad {
    /// Opens the accounts, and starts the workloads on these clients; `None` if none is chosen.
    ///
    /// # Errors
    /// If the cluster commits no transaction, for example because a node runs release 0.1.0.
    pub async fn start(clients: &[Client], chosen: WorkloadSelection, seed: u64) -> Result<Option<Self>, String> {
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
        });
        let mut random = fastrand::Rng::with_seed(seed);
        let mut task = |name| Task { common: common.clone(), name, random: random.fork(), failures: Arc::default() };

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
            opened.map_err(|error| format!("--data needs transactions, and the cluster commits none: {error}"))?;
            workloads.extend([
                tokio::spawn(transfers::run(task("transfers"))),
                tokio::spawn(watches::run(task("watches"))),
                tokio::spawn(locks::run(task("locks"))),
                tokio::spawn(deadlines::run(task("deadlines"))),
            ]);
        }

        Ok(Some(Self { common, workloads, chosen }))
    }

    /// Stops the workloads, lets them read their final state, and judges them. Wait until the cluster is whole before.
    ///
    /// # Errors
    /// If a task panicked.
    pub async fn finish(&mut self) -> Result<Vec<Finding>, String> {
        self.common.is_stopping.store(true, Ordering::Relaxed);
        let mut findings = Vec::new();
        for workload in self.workloads.drain(..) {
            findings.push(workload.await.map_err(|error| format!("a workload of --data failed: {error}"))?);
        }
        Ok(findings)
    }

    /// Deletes the keys of this run, and no others.
    ///
    /// # Errors
    /// If a call fails. The message names the prefix of the keys that stay.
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

/// The means of one task of a workload.
#[derive(Debug)]
struct Task {
    common: Arc<SharedState>,
    /// The name of the workload.
    name: &'static str,
    random: fastrand::Rng,
    /// The workload's failed calls of each kind: their number, and the last one.
    failures: Arc<Mutex<BTreeMap<String, (u64, Error)>>>,
}

impl Task {
    /// Another task of the same workload.
    fn fork(&mut self) -> Self {
        Self {
            common: self.common.clone(),
            name: self.name,
            random: self.random.fork(),
            failures: self.failures.clone(),
        }
    }

    /// Any of the clients.
    fn client(&mut self) -> Client {
        self.common.clients[self.random.usize(..self.common.clients.len())].clone()
    }

    /// A key of this workload.
    fn key(&self, rest: &str) -> String {
        format!("{}{}/{rest}", self.common.prefix, self.name)
    }

    /// The time since the start.
    fn now(&self) -> Duration {
        self.common.began.elapsed()
    }

    fn is_stopping(&self) -> bool {
        self.common.is_stopping.load(Ordering::Relaxed)
    }

    /// Pauses, and says whether the task should make another call.
    async fn pause_and_continue(&mut self) -> bool {
        sleep(Duration::from_millis(self.random.u64(1..=PAUSE_MILLIS_MAX))).await;
        !self.is_stopping()
    }

    /// The same after so many pauses, for calls that cost more.
    async fn continue_after_pauses(&mut self, pauses: usize) -> bool {
        for _ in 0..pauses {
            if !self.pause_and_continue().await {
                return false;
            }
        }
        true
    }

    /// Counts a failure, and passes the result on. A conflict is a regular answer.
    fn record_failure<T>(&self, result: kv_client::Result<T>) -> kv_client::Result<T> {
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

    /// Repeats a call until it succeeds, for at most [`RETRY_TIMEOUT`].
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

    /// All keys of this workload, by a linearizable scan.
    async fn scan(&mut self) -> Result<Vec<KeyEntry>, String> {
        let prefix = self.key("");
        let scan = |client: Client| client.scan_prefix(&prefix).consistency(Consistency::Linearizable).into_future();
        self.retry(scan).await.map_err(|error| format!("no scan of {prefix} succeeded in the end: {error}"))
    }

    /// Adds the failed calls to the finding of the workload's judge.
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

/// The number in a value.
fn number(value: &[u8]) -> Option<i64> {
    std::str::from_utf8(value).ok()?.parse().ok()
}

/// A key as evidence shows it.
fn text(key: &[u8]) -> String {
    key.escape_ascii().to_string()
}
