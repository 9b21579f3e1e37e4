//! A preloaded cluster that is suspended except during its own turns in the benchmark.
//!
//! A turn lasts until the servers are idle again. A compaction that continues after the workload stops is therefore
//! charged to this store, and does not run while another store is being measured. Background work that is not due yet
//! falls into the store's later turns.

use std::{
    fs::File,
    path::Path,
    time::{Duration, Instant},
};

use kv_bench::kind::Kind;
use kv_client::load::{Keys, Load, Plan};
use tempfile::TempDir;
use tokio::time::{sleep, sleep_until, timeout};

use super::{caller::Caller, counters::Counters, figures::Turn, files::Listing, fill};
use crate::{
    measure::{Usage, cpu_of_threads, has_child},
    options::Args,
    systems::System,
};

/// How long a workload runs before its measurement window, to open sessions and fill the queues.
const RAMP: Duration = Duration::from_millis(300);
/// Length of the unmeasured run that precedes each turn of NATS, in seconds. NATS evicts its cached message blocks on a
/// timer, which expires while it is suspended. Reloading them is a cost of this method, and not of the workload.
const NATS_WARM_UP_SECS: u32 = 3;
/// Sampling period for idle detection. A cluster is idle if its servers use less than [`IDLE_CPU`] during one period.
const IDLE_SPAN: Duration = Duration::from_millis(200);
const IDLE_CPU: Duration = Duration::from_millis(40);
/// How long to wait, after a workload stops, for its last responses and for the servers' background work to finish. If
/// this timeout expires, the cluster is considered failed.
const PATIENCE: Duration = Duration::from_secs(90);

/// A preloaded cluster whose processes are suspended between measurements.
pub(super) struct Store {
    /// The server processes. Declared before `directory`, so that they are killed before it is removed.
    system: System,
    directory: TempDir,
}

impl Store {
    /// Starts a cluster in a subdirectory of `data`, writes each key once, and suspends the cluster when it becomes
    /// idle.
    pub(super) async fn filled(
        kind: Kind,
        args: &Args,
        keys: &Keys,
        value_bytes: usize,
        data: &Path,
    ) -> Result<Self, String> {
        let directory = tempfile::tempdir_in(data).map_err(|error| error.to_string())?;
        let server = if kind == Kind::KvBaseline { &args.baseline } else { &args.server };
        let system = System::start(kind, server.clone(), &args.steady.server_flags(), directory.path()).await?;
        let mut store = Self { system, directory };

        fill::fill(&store.system, keys, value_bytes).await?;
        store.finish_work(false).await?;
        store.suspend()?;
        Ok(store)
    }

    /// Reads the cluster's data files to warm the page cache.
    pub(super) fn read_data(&self) -> Result<(), String> {
        Listing::of(self.directory.path()).read_data().map_err(|error| format!("the data can't be read: {error}"))
    }

    /// Runs one benchmark round on this cluster. Resumes the cluster, runs the workload `plan` using the client type
    /// selected by `kind`, and measures it for `secs` seconds. Suspends the cluster again once it is idle.
    pub(super) async fn take_turn(
        &mut self,
        kind: Kind,
        plan: &Plan,
        secs: u32,
        compacts_history: bool,
    ) -> Result<Turn, String> {
        self.system.resume().await?;
        if kind == Kind::Nats {
            self.load(kind, &Plan { seed: !plan.seed, ..plan.clone() }, NATS_WARM_UP_SECS).await?;
        }

        let counters = Counters::of(&self.system.metrics)?;
        let usage = Usage::of(&self.system.processes())?;
        let files = Listing::of(&self.system.first_directory);

        let loaded = self.load(kind, plan, secs).await?;
        let busy_after = self.finish_work(compacts_history).await?;
        let used = Usage::of(&self.system.processes())?.since(&usage);
        let counted = Counters::of(&self.system.metrics)?.since(&counters);
        self.suspend()?;

        let files_now = Listing::of(&self.system.first_directory);
        Ok(Turn {
            busy_after,
            used,
            counted,
            disk_bytes: files_now.bytes,
            base_merges: files_now.base_merges_since(&files),
            ..loaded
        })
    }

    /// Runs the workload and collects the client-side measurements. The connections are closed afterwards, because they
    /// would time out while the cluster is suspended.
    async fn load(&self, kind: Kind, plan: &Plan, secs: u32) -> Result<Turn, String> {
        let drivers = self.system.drivers(kind, plan.out).await?;
        let callers = drivers.into_iter().map(|driver| Caller { driver, keys: plan.keys.clone() });
        let mut load = Load::start(callers.collect(), plan.clone())?;
        let client = Usage::of(&[std::process::id()])?;

        let mut turn = Turn::default();
        turn.count(&load.window(RAMP).await);
        let mut began = Instant::now();
        for _ in 0..secs {
            sleep_until((began + Duration::from_secs(1)).into()).await;
            let second = load.end(began);
            began += second.elapsed;
            turn.add_second(&second);
        }

        timeout(PATIENCE, load.until_stopped()).await.map_err(|_| "the last operations got no answer")?;
        turn.count(&load.end(began));
        turn.client_cpu = Usage::of(&[std::process::id()])?.since(&client).cpu;
        turn.failures = load.failures();
        if turn.operations == 0 {
            return Err(format!("no operation has succeeded: {:?}", turn.failures));
        }
        Ok(turn)
    }

    /// Waits until the servers have finished their background work, and returns how long they stayed busy.
    async fn finish_work(&self, compacts_history: bool) -> Result<Duration, String> {
        let processes = self.system.processes();
        let began = Instant::now();
        let until_idle = async {
            if compacts_history {
                self.system.compact_history().await?;
            }
            loop {
                let busy = began.elapsed();
                let before = cpu_of_threads(&processes)?;
                sleep(IDLE_SPAN).await;
                let is_quiet = cpu_of_threads(&processes)?.abs_diff(before) < IDLE_CPU;
                if is_quiet && !has_child(&processes) && !Listing::of(self.directory.path()).has_unfinished_checkpoint()
                {
                    return Ok(busy);
                }
            }
        };
        timeout(PATIENCE, until_idle).await.map_err(|_| format!("the servers are still busy after {PATIENCE:?}"))?
    }

    fn suspend(&mut self) -> Result<(), String> {
        self.system.suspend();

        // Flush this store's dirty pages now, or the kernel would write them back while another store is being
        // measured.
        let synced = File::open(self.directory.path()).and_then(|directory| Ok(rustix::fs::syncfs(directory)?));
        synced.map_err(|error| format!("the file system can't be synced: {error}"))
    }
}
