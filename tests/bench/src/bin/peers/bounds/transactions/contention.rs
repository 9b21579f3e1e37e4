//! Measures transactions under contention, on kv and etcd.
//!
//! Each system keeps one cluster for all workloads, and is suspended while another system is measured. The callers run
//! in a closed loop. Throughput, attempts and CPU time cover only the measurement window, in which all callers are
//! active. The failure rate covers every call, and the run waits for the calls that are in flight when the window ends.
//! Those include the starved calls that are about to time out, so ignoring them would hide failures.

use std::{
    collections::BTreeMap,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use kv_bench::{
    contention::{ATTEMPTS, Callers, FAILED_PERCENT, Guard, Load, Operation, Sharing, TIMEOUTS},
    kind::Kind,
    results::{CLIENT_CPU, CPU, PER_SECOND, SECONDS},
};
use kv_tests::harness::until;
use tokio::{task::JoinSet, time::sleep};

use super::{
    calls::{Caller, DEADLINE, Failure},
    guards::{self, Locks},
    ledger::Ledger,
};
use crate::{
    bounds::{cluster::Cluster, joined, store::Store, text},
    measure::Usage,
    options::Args,
};

/// How long the callers run before the measurement window, to open sessions and fill the queues.
const RAMP: Duration = Duration::from_millis(300);
/// Length of the measurement window for up to [`SHORT_WINDOW_CALLERS_MAX`] callers.
const SHORT_WINDOW: Duration = Duration::from_secs(2);
const SHORT_WINDOW_CALLERS_MAX: usize = 16;
/// Length of the measurement window for more callers. It exceeds [`DEADLINE`], so that a starved call faces full
/// contention until it times out.
const LONG_WINDOW: Duration = Duration::from_secs(6);

/// The metrics of one run, keyed by name.
pub(crate) type Figures = BTreeMap<&'static str, f64>;

/// A cluster for the transaction workloads. It is suspended except during [`Contender::take_turn`].
pub(crate) struct Contender {
    cluster: Cluster,
    /// The keys of the previous run, which the next run reuses if possible.
    ledger: Option<Arc<Ledger>>,
    /// Number of ledgers created so far, which makes each ledger's keys unique.
    ledgers: u64,
}

/// The state that all callers of one run share.
#[derive(Default)]
struct Progress {
    is_stopped: AtomicBool,
    attempts: AtomicU64,
    commits: AtomicU64,
}

/// The cumulative counters at one end of the measurement window.
struct Sample {
    time: Instant,
    attempts: u64,
    commits: u64,
    server_cpu: Duration,
    client_cpu: Duration,
}

impl Contender {
    /// Starts a cluster of the system `kind` in a new subdirectory of `data`, and suspends it.
    pub(crate) async fn start(kind: Kind, args: &Args, data: &Path) -> Result<Self, String> {
        let server = if kind == Kind::KvBaseline { &args.baseline } else { &args.server };
        let mut cluster = Cluster::start(kind, server.clone(), &args.steady.server_flags(), data).await?;
        // Starting waits only for a quorum. Resuming probes every node, so that none is suspended during its startup.
        cluster.system.resume().await?;
        cluster.system.suspend();
        Ok(Self { cluster, ledger: None, ledgers: 0 })
    }

    /// Resumes the cluster, runs each workload in `cases` once at its level of concurrency, and suspends the cluster
    /// again. Returns the metrics of each run.
    ///
    /// # Errors
    /// Fails if the cluster does not respond, or if a run violates the workload's invariant. Failed calls are only
    /// counted.
    pub(crate) async fn take_turn(
        &mut self,
        cases: &[(Load, Callers)],
        time_factor: f64,
    ) -> Result<Vec<Figures>, String> {
        self.cluster.system.resume().await?;
        let mut runs = Vec::new();
        for &(load, callers) in cases {
            let window = if callers.count <= SHORT_WINDOW_CALLERS_MAX { SHORT_WINDOW } else { LONG_WINDOW };
            let run = self.run(load, callers, window.mul_f64(time_factor)).await;
            runs.push(run.map_err(|error| format!("{} with {callers} callers: {error}", load.name))?);
        }
        self.cluster.system.suspend();
        Ok(runs)
    }

    async fn run(&mut self, load: Load, callers: Callers, window: Duration) -> Result<Figures, String> {
        let checker = self.cluster.store().await?;
        let ledger = self.prepare_ledger(load, callers, &checker).await?;
        let mut stores = Vec::new();
        for client in 0..callers.clients {
            stores.extend(self.cluster.stores((callers.count + client) / callers.clients).await?);
        }

        let mut locks = Locks::default();
        let has_fences = matches!(load.operation, Operation::Guarded { guard: Guard::Fence, .. });
        let mut ready = Vec::new();
        for (index, store) in stores.into_iter().enumerate() {
            let lock = if has_fences { locks.get(&store, ledger.guard_key(index)).await? } else { None };
            ready.push(Caller::new(store, lock));
        }

        let progress = Arc::new(Progress::default());
        let mut tasks = JoinSet::new();
        for (index, caller) in ready.into_iter().enumerate() {
            tasks.spawn(call_until_stopped(caller, index, Arc::clone(&ledger), Arc::clone(&progress)));
        }
        sleep(RAMP).await;

        let has_writer = matches!(load.operation, Operation::Guarded { sharing: Sharing::Rewritten, .. });
        let writer = has_writer
            .then(|| tokio::spawn(guards::rewrite(checker.clone(), ledger.guard_key(0), Instant::now() + window)));
        let start = self.sample(&progress)?;
        sleep(window).await;
        let end = self.sample(&progress)?;
        progress.is_stopped.store(true, Relaxed);
        let failures: Vec<_> = joined(tasks).await?.into_iter().flatten().collect();
        let mut figures = match writer {
            Some(writer) => writer.await.map_err(text)??,
            None => Figures::new(),
        };
        locks.release().await?;

        // A call with an unknown outcome can still commit during the check, whose scan is not a snapshot. Only then is
        // the check retried.
        let commits = progress.commits.load(Relaxed);
        let unknown = failures.iter().filter(|failure| failure.may_have_committed).count() as u64;
        let check = async || ledger.check(&checker, commits, unknown).await;
        if unknown == 0 {
            check().await?
        } else {
            until(DEADLINE, check).await?
        }

        let unexpected: Vec<_> = failures.iter().filter_map(|failure| failure.error.as_ref()).collect();
        if let Some(first) = unexpected.first() {
            eprintln!("{} calls failed for reasons other than a timeout, for example: {first}", unexpected.len());
        }

        let secs = (end.time - start.time).as_secs_f64();
        let window_commits = (end.commits - start.commits) as f64;
        let per_commit = |total: f64| total / window_commits.max(1.0);
        figures.extend([
            (SECONDS, secs),
            (PER_SECOND, window_commits / secs),
            (FAILED_PERCENT, 100.0 * failures.len() as f64 / (commits as f64 + failures.len() as f64)),
            (TIMEOUTS, (failures.len() - unexpected.len()) as f64),
            (ATTEMPTS, per_commit((end.attempts - start.attempts) as f64)),
            (CPU, per_commit((end.server_cpu - start.server_cpu).as_secs_f64() * 1e6)),
            (CLIENT_CPU, per_commit((end.client_cpu - start.client_cpu).as_secs_f64() * 1e6)),
        ]);
        Ok(figures)
    }

    /// Returns the keys for the next run of `load`, creating them unless the previous run's keys can be reused.
    async fn prepare_ledger(&mut self, load: Load, callers: Callers, store: &Store) -> Result<Arc<Ledger>, String> {
        if let Some(ledger) = self.ledger.as_ref().filter(|ledger| ledger.is_reusable_for(load.operation)) {
            return Ok(Arc::clone(ledger));
        }
        self.ledgers += 1;
        let ledger = Ledger::new(load.operation, callers.count, self.ledgers);
        ledger.fill(store).await?;
        Ok(Arc::clone(self.ledger.insert(Arc::new(ledger))))
    }

    fn sample(&self, progress: &Progress) -> Result<Sample, String> {
        Ok(Sample {
            time: Instant::now(),
            attempts: progress.attempts.load(Relaxed),
            commits: progress.commits.load(Relaxed),
            server_cpu: Usage::of(&self.cluster.system.processes())?.cpu,
            client_cpu: Usage::of(&[std::process::id()])?.cpu,
        })
    }
}

/// Runs one caller's transactions back to back until the run is stopped, and returns the failed calls.
async fn call_until_stopped(
    mut caller: Caller,
    index: usize,
    ledger: Arc<Ledger>,
    progress: Arc<Progress>,
) -> Result<Vec<Failure>, String> {
    let mut failures = Vec::new();
    while !progress.is_stopped.load(Relaxed) {
        match caller.run(&ledger.next_call(index), &progress.attempts).await {
            Ok(()) => _ = progress.commits.fetch_add(1, Relaxed),
            Err(failure) => {
                failures.push(failure);
                // A call can fail without awaiting anything, which would block the single-threaded runtime.
                tokio::task::yield_now().await;
            }
        }
    }
    Ok(failures)
}
