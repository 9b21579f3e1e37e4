//! Carries out a run: starts the cluster and the clients, follows the schedule, and makes the final checks.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    env,
    fs::{self, File},
    path::Path,
    sync::Arc,
    time::Duration,
};

use fastrand::Rng;
use futures_util::future::{join_all, try_join_all};
use kv_client::ClusterStatus;
use kv_core::ring;
use kv_tests::{
    harness::{LocalCluster, find_server},
    workloads::data::{DataLoad, IdleArcs, Tuning, WorkloadSelection},
};
use tokio::{
    signal::unix::{SignalKind, signal},
    time::{Instant, sleep, sleep_until, timeout},
};

use crate::{
    Options,
    clients::{self, Context},
    cluster::{Cluster, SHARDS},
    growth::STRETCH_MIN,
    keys::{WRITERS, Writer},
    monitor::Monitor,
    resources::{STORE, Samples},
    schedule::{Event, Schedule, Step},
};

/// Number of clients that the tasks share. Each has its own connections and sessions.
const CLIENTS: usize = 3;
/// Number of shards that receive no writes after the initial fill.
const IDLE_SHARDS: usize = 4;
/// Maximum number of entries that a shard may commit during a lead time, and still count as idle. Even without writes,
/// it commits checkpoint marks and the first entry of each leader.
const IDLE_ENTRIES_MAX: u64 = 6;
/// Interval between samples of the resource usage, and between checks of the processes and the tasks' progress.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(2);
/// Interval between progress lines.
const REPORT_INTERVAL: Duration = Duration::from_secs(30);
/// Delay between backups under load.
const BACKUP_INTERVAL: Duration = Duration::from_secs(45);
/// Maximum time for the workloads of a step to make their final reads, and again to delete their keys.
const FINISH_TIMEOUT: Duration = Duration::from_mins(3);
/// Planned volume of writes, in KiB, from which a run must release WAL segments. A WAL may keep its first 512 MiB.
const RELEASING_KIB_MIN: u64 = 1 << 20;
/// Minimum number of WAL segments that a node must release in a run that writes [`RELEASING_KIB_MIN`].
const RELEASED_SEGMENTS_MIN: u64 = 10;

/// Runs the soak test, and returns whether all requirements were met.
pub(crate) async fn run(options: &Options) -> Result<bool, String> {
    let server = fs::canonicalize(find_server(options.server.clone())?).map_err(|error| error.to_string())?;
    let parent = options.directory.clone().unwrap_or_else(env::temp_dir);
    let directory = fs::canonicalize(&parent)
        .and_then(|parent| tempfile::Builder::new().prefix("kv-soak-").tempdir_in(parent))
        .map_err(|error| format!("a directory can't be created in {}: {error}", parent.display()))?
        .keep();
    let log = File::create(directory.join("soak.log")).map_err(|error| error.to_string())?;
    let monitor = Arc::new(Monitor::new(log, Duration::from_secs(options.deadline_secs)));
    monitor.print(&format!("directory {}", directory.display()));
    monitor.log(format_args!("seed {}, {} s, {}", options.seed, options.secs, server.display()));

    // Catch the signals, so that the nodes are killed when their handles are dropped.
    let mut interrupt = signal(SignalKind::interrupt()).map_err(|error| error.to_string())?;
    let mut terminate = signal(SignalKind::terminate()).map_err(|error| error.to_string())?;
    let summary = tokio::select! {
        summary = soak(options, &server, &directory, &monitor) => summary?,
        _ = interrupt.recv() => return Err("interrupted".to_owned()),
        _ = terminate.recv() => return Err("terminated".to_owned()),
    };

    let totals = monitor.totals();
    let Some(first) = totals.first_failure else {
        for name in ["data", "restored/data", STORE] {
            fs::remove_dir_all(directory.join(name)).map_err(|error| format!("{name} can't be deleted: {error}"))?;
        }
        monitor.print(&format!("passed: {summary}"));
        return Ok(true);
    };
    let first = first.lines().next().unwrap_or_default();
    monitor.print(&format!("FAILED: {summary}; {} failures, the first {first}", totals.failures));
    Ok(false)
}

/// Runs the cluster and its clients from start to finish, and returns a summary of what ran.
async fn soak(options: &Options, server: &Path, directory: &Path, monitor: &Arc<Monitor>) -> Result<String, String> {
    let mut random = Rng::with_seed(options.seed);
    let schedule = Schedule::new(Duration::from_secs(options.secs), &mut random);
    let mut arcs = ring::arcs(SHARDS);
    random.shuffle(&mut arcs);
    arcs.truncate(IDLE_SHARDS);

    let cluster = Cluster::start(server.to_owned(), directory, monitor.clone()).await?;
    let clients = try_join_all((0..CLIENTS).map(|_| cluster.builder().connect())).await;
    let context = Context {
        monitor: monitor.clone(),
        builder: cluster.builder(),
        clients: clients.map_err(|error| format!("a client can't connect: {error}"))?,
        idle: IdleArcs(arcs),
        is_stopping: Cell::new(false),
    };
    let mut writers: Vec<_> =
        (0..WRITERS).map(|number| Writer::new(&context, number, options.kib_per_second, random.fork())).collect();
    let run = Run {
        options,
        cluster: &cluster,
        context: &context,
        monitor,
        samples: RefCell::new(Samples::new(directory)?),
        is_steady: Cell::new(false),
        coverage: RefCell::default(),
    };
    let is_growth_checked =
        schedule.steady.iter().map(|step| step.length).sum::<Duration>() + SAMPLE_INTERVAL > STRETCH_MIN;

    let work = async {
        monitor.log("filling all shards");
        join_all(writers.iter_mut().map(Writer::fill)).await;
        tokio::join!(
            run.follow(&schedule, is_growth_checked, &mut random),
            clients::run(&context),
            join_all(writers.iter_mut().map(Writer::run)),
        );

        join_all(writers.iter().map(|writer| writer.check_all(&context.clients[0], "the cluster"))).await;
        run.back_up().await;
        run.consult_doctor().await;
        if let Err(error) = run.check_restore(server, directory, &writers).await {
            monitor.fail(error);
        }
    };
    tokio::select! {
        () = work => {}
        () = run.observe() => {}
    }
    cluster.supervise();
    run.check_coverage();
    Ok(run.summary(is_growth_checked))
}

/// What a run has exercised so far.
#[derive(Debug, Default)]
struct Coverage {
    rolling_restarts: usize,
    replacements: usize,
    backups: usize,
    /// The highest number of shards that were idle during the lead time of an event under load.
    idle_shards: usize,
    /// For each workload that was inconclusive in some step, the number of such steps and the last reason.
    inconclusive: BTreeMap<&'static str, (usize, String)>,
    /// Number of steps whose workloads were checked.
    checked_steps: usize,
}

/// The state of a run in progress.
struct Run<'a> {
    options: &'a Options,
    cluster: &'a Cluster,
    context: &'a Context,
    monitor: &'a Arc<Monitor>,
    samples: RefCell<Samples>,
    /// Whether the run is in its steady stretch.
    is_steady: Cell<bool>,
    coverage: RefCell<Coverage>,
}

impl Run<'_> {
    /// Supervises the nodes and the tasks, samples resource usage, and prints progress. Never returns.
    async fn observe(&self) {
        let mut reported_at = Instant::now();
        let mut reported_cpu = Duration::ZERO;
        loop {
            let due = Instant::now() + SAMPLE_INTERVAL;
            sleep_until(due).await;
            // A stall of the machine can explain the failures around it.
            if due.elapsed() > SAMPLE_INTERVAL / 2 {
                self.monitor.log(format_args!("this process was stalled for {:.1?}", due.elapsed()));
            }
            self.cluster.supervise();
            self.monitor.check_progress();
            let mut samples = self.samples.borrow_mut();
            samples.take(self.cluster, self.monitor, self.is_steady.get() && !self.monitor.is_quiet());

            if reported_at.elapsed() >= REPORT_INTERVAL {
                let totals = self.monitor.totals();
                self.monitor.log(format_args!(
                    "{} calls, {} failures, {:.2} cores; per node up to: {}",
                    totals.calls,
                    totals.failures,
                    samples.cpu().saturating_sub(reported_cpu).div_duration_f64(reported_at.elapsed()),
                    samples.describe_latest()
                ));
                reported_at = Instant::now();
                reported_cpu = samples.cpu();
            }
        }
    }

    /// Runs all steps of the schedule, and then stops the long-lived clients.
    async fn follow(&self, schedule: &Schedule, is_growth_checked: bool, random: &mut Rng) {
        for step in &schedule.opening {
            self.run_step(step, random.u64(..)).await;
        }

        self.monitor.log("the steady stretch begins");
        self.is_steady.set(true);
        for step in &schedule.steady {
            self.run_step(step, random.u64(..)).await;
        }
        self.is_steady.set(false);
        self.samples.borrow().check_growth(self.monitor, is_growth_checked);
        // A restart resets some of the doctor's evidence, so the final check alone could miss a finding.
        self.consult_doctor().await;

        self.run_step(&schedule.closing, random.u64(..)).await;
        self.context.is_stopping.set(true);
    }

    async fn run_step(&self, step: &Step, seed: u64) {
        self.monitor.log(step);
        self.monitor.set_quiet(step.is_quiet);
        let load = if step.is_quiet { None } else { self.start_load(seed).await };
        let end = Instant::now() + step.length;

        // A backup writes to every shard's Raft log, so none is taken while idle shards should empty their logs.
        if step.event.is_some() {
            self.await_event(step).await;
        }
        let is_over = Cell::new(false);
        let event = async {
            if let Some(event) = step.event {
                self.perform(event).await;
            }
            sleep_until(end).await;
            is_over.set(true);
        };
        let backups = async {
            let mut due = Instant::now() + Duration::from_millis(seed % 10_000);
            while !step.is_quiet && !is_over.get() {
                if Instant::now() >= due {
                    self.back_up().await;
                    due = Instant::now() + BACKUP_INTERVAL;
                }
                sleep(Duration::from_millis(250)).await;
            }
        };
        tokio::join!(event, backups);

        if let Some(load) = load
            && let Err(error) = self.finish_load(load).await
        {
            self.monitor.fail(error);
        }
    }

    /// Waits for a step's lead time, and counts the shards that stay idle meanwhile.
    async fn await_event(&self, step: &Step) {
        let before = self.cluster.status().await;
        sleep(step.lead_time()).await;
        match (before, self.cluster.status().await) {
            (Ok(before), Ok(after)) if !step.is_quiet => {
                let idle = count_idle_shards(&before, &after);
                self.monitor.log(format_args!("{idle} shards were idle for {} s", step.lead_time().as_secs()));
                let mut coverage = self.coverage.borrow_mut();
                coverage.idle_shards = coverage.idle_shards.max(idle);
            }
            (Err(error), _) | (_, Err(error)) => self.monitor.fail(error),
            _ => {}
        }
    }

    async fn perform(&self, event: Event) {
        match (self.cluster.perform(event).await, event) {
            (Ok(()), Event::RollingRestart(_)) => self.coverage.borrow_mut().rolling_restarts += 1,
            (Ok(()), Event::Replacement { .. }) => self.coverage.borrow_mut().replacements += 1,
            (Err(error), _) => self.monitor.fail(error),
        }
    }

    /// Starts the workloads of one step. Returns `None` if that fails.
    async fn start_load(&self, seed: u64) -> Option<DataLoad> {
        let chosen = WorkloadSelection { data: true, topics: true, owns_cluster: true, ..WorkloadSelection::default() };
        let tuning = Tuning {
            slowdown: self.options.slowdown,
            idle: self.context.idle.clone(),
            observer: Some(self.monitor.clone()),
        };
        let started = DataLoad::start_tuned(&self.context.clients, chosen, tuning, seed).await;
        started.inspect_err(|error| self.monitor.fail(error)).ok().flatten()
    }

    /// Stops the workloads of one step, checks their results, and deletes their keys.
    async fn finish_load(&self, mut load: DataLoad) -> Result<(), String> {
        let overdue = |_| format!("the workloads did not finish within {FINISH_TIMEOUT:?}");
        for finding in timeout(FINISH_TIMEOUT, load.finish()).await.map_err(overdue)?? {
            self.monitor.log(&finding);
            finding.violations().into_iter().chain(finding.unread()).for_each(|problem| self.monitor.fail(problem));
            if let Some(reason) = finding.idle() {
                let mut coverage = self.coverage.borrow_mut();
                let (steps, last) = coverage.inconclusive.entry(finding.workload()).or_default();
                *steps += 1;
                *last = reason;
            }
        }
        self.coverage.borrow_mut().checked_steps += 1;
        timeout(FINISH_TIMEOUT, load.clear(&self.context.clients[0])).await.map_err(overdue)?
    }

    /// Takes a backup, and prunes the store.
    async fn back_up(&self) {
        let began = Instant::now();
        match self.cluster.kv(&["backup", STORE, "--keep", "2"]).await {
            Ok(_) => self.coverage.borrow_mut().backups += 1,
            Err(error) => self.monitor.fail_unless_killed(began.elapsed(), error),
        }
    }

    /// Fails the run if `kv doctor` has a finding.
    async fn consult_doctor(&self) {
        let mut arguments = vec!["doctor"];
        arguments.extend(self.options.ignore.iter().flat_map(|ignored| ["--ignore", ignored]));
        match self.cluster.kv(&arguments).await {
            Ok(_) => self.monitor.log("kv doctor has no findings"),
            Err(error) => self.monitor.fail(error),
        }
    }

    /// Verifies the backup store, restores its last backup to a new node, and checks the large values there.
    async fn check_restore(&self, server: &Path, directory: &Path, writers: &[Writer<'_>]) -> Result<(), String> {
        self.cluster.kv(&["backup", "verify", STORE]).await?;
        let restored = LocalCluster::start(server, &directory.join("restored"), 1, &[]).await?;
        self.cluster.kv_at(&restored.endpoints().join(","), &["restore", STORE]).await?;
        let client = restored.client(Duration::from_secs(30)).await?;
        join_all(writers.iter().map(|writer| writer.check_all(&client, "the restored backup"))).await;
        self.monitor.log("the last backup is restored and compared");
        Ok(())
    }

    /// Fails a run that did not exercise what it is meant to.
    fn check_coverage(&self) {
        let coverage = self.coverage.borrow();
        // A single step can be too short for a workload's rarer operations.
        for (_, reason) in coverage.inconclusive.values().filter(|(steps, _)| *steps >= coverage.checked_steps) {
            self.monitor.fail(format_args!("in every step, {reason}"));
        }
        if coverage.idle_shards == 0 {
            self.monitor.fail("no shard was idle under load");
        }
        let released = self.samples.borrow().released_segments;
        let planned_kib = self.options.secs * u64::from(self.options.kib_per_second);
        if planned_kib >= RELEASING_KIB_MIN && released < RELEASED_SEGMENTS_MIN {
            self.monitor.fail(format_args!("no node released more than {released} WAL segments"));
        }
    }

    fn summary(&self, is_growth_checked: bool) -> String {
        let Coverage { rolling_restarts, replacements, backups, idle_shards, .. } = *self.coverage.borrow();
        let totals = self.monitor.totals();
        let samples = self.samples.borrow();
        let elapsed = self.monitor.elapsed();
        format!(
            "seed {}, {} s, {} calls ({} failed during the kill), {rolling_restarts} rolling restarts, {replacements} \
             replaced node, {backups} backups, {} WAL segments released, {idle_shards} idle shards, {:.2} cores, {}",
            self.options.seed,
            elapsed.as_secs(),
            totals.calls,
            totals.excused,
            samples.released_segments,
            samples.cpu().div_duration_f64(elapsed),
            if is_growth_checked { "growth checked" } else { "too short to check growth" },
        )
    }
}

/// Returns the number of shards, other than the meta shard, that were idle between two status reports.
fn count_idle_shards(before: &ClusterStatus, after: &ClusterStatus) -> usize {
    let pairs = before.shards.iter().zip(&after.shards).skip(1);
    pairs
        .filter(|(before, after)| before.shard == after.shard && after.commit <= before.commit + IDLE_ENTRIES_MAX)
        .count()
}
