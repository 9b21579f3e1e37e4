//! The well-behaved ("honest") clients that run during an attack. One measures latency, several record a history for
//! the checkers, and short-lived "newcomers" keep opening new connections.

use std::{
    collections::BTreeMap,
    fs::File,
    io::BufReader,
    path::{Path, PathBuf},
    sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError},
    time::{Duration, Instant},
};

use kv_client::{
    Bytes, Client,
    load::{self, Keys, Kv, Pace, Plan},
};
use kv_judge::{
    checkers::{self, Status},
    history::{
        Answer,
        recorder::Recorder,
        run::{Run, RunMetadata},
    },
};
use kv_tests::{
    harness::LocalCluster,
    workloads::{self, LoadConfig, Workload},
};
use tokio::{task::JoinHandle, time::sleep};

use crate::options::Options;

/// The key of a large value, which attackers read to provoke large responses.
pub(crate) const LARGE_KEY: &str = "large";
const LARGE_BYTES: usize = 1024 * 1024;
/// Deadline for each call by a well-behaved client. Failed attempts are retried transparently until the deadline.
const DEADLINE: Duration = Duration::from_secs(5);
/// Maximum number of in-flight calls from the client that measures latency.
const IN_FLIGHT_MAX: u32 = 512;
/// Number of keys that the latency-measuring client reads and writes.
const KEYS: u64 = 2_000;
/// Interval at which a new short-lived client (a newcomer) is started.
const NEWCOMER_INTERVAL: Duration = Duration::from_millis(250);
/// Number of concurrent client tasks whose calls are recorded during an attack, and later checked for correctness.
const JUDGED_TASKS: usize = 6;
const JUDGED_PAUSE: Duration = Duration::from_millis(40);
const JUDGED_KEYS: u64 = 6;
const JUDGED_KEY_SECS: u64 = 20;

/// Handles to all the well-behaved clients that run alongside an attack.
pub(crate) struct HonestClients {
    /// The fixed-rate load whose latency is measured.
    pub(crate) load: load::Load,
    /// A client for querying the cluster status.
    pub(crate) client: Client,
    judged: workloads::Load,
    recorder: Recorder,
    path: PathBuf,
    newcomers: Arc<Newcomers>,
    newcomer_task: JoinHandle<()>,
}

/// Collects the results of newcomers: short-lived clients that connect, write a key and read it back. Each is timed
/// from its first packet to its last response.
#[derive(Debug, Default)]
pub(crate) struct Newcomers {
    results: Mutex<NewcomerResults>,
    /// A description of the first time that a short-lived client didn't read back the value that it had just written.
    /// This always fails the run, even outside a measurement window or with timing checks disabled (`--no-times`).
    wrong_read: OnceLock<String>,
}

/// The latencies and errors of the short-lived clients (newcomers) in one period.
#[derive(Clone, Debug, Default)]
pub(crate) struct NewcomerResults {
    pub(crate) latencies: Vec<Duration>,
    pub(crate) failed: Vec<String>,
}

impl Newcomers {
    /// Returns the short-lived clients' latencies and errors since the last call, and clears them.
    fn take(&self) -> NewcomerResults {
        std::mem::take(&mut *self.lock())
    }

    fn lock(&self) -> MutexGuard<'_, NewcomerResults> {
        self.results.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Runs one short-lived client, which connects, writes a key, reads it back and disconnects. Its only endpoint is
    /// `address`, the node under attack.
    async fn run_newcomer(self: Arc<Self>, address: String, number: u64) {
        let began = Instant::now();
        let key = format!("newcomer/{number}");
        let value = format!("{number}");
        let served = async {
            let client = Client::builder().endpoints([address]).deadline(DEADLINE).connect().await?;
            client.put(&key, value.clone()).await?;
            client.get(&key).await
        };
        let read = served.await.map(|entry| entry.map(|entry| entry.value));
        self.record(&value, read, began.elapsed());
    }

    fn record(&self, written: &str, read: kv_client::Result<Option<Bytes>>, took: Duration) {
        match read {
            Ok(Some(value)) if value == written => self.lock().latencies.push(took),
            Ok(other) => {
                self.wrong_read.get_or_init(|| format!("a newcomer wrote {written}, and then read {other:?}"));
            }
            Err(error) => self.lock().failed.push(error.to_string()),
        }
    }
}

impl HonestClients {
    /// Writes the initial keys, then starts all the well-behaved clients that run during an attack.
    pub(crate) async fn start(
        cluster: &LocalCluster,
        attacked: usize,
        options: &Options,
        directory: &Path,
    ) -> Result<Self, String> {
        let client = cluster.client(DEADLINE).await?;
        client.put(LARGE_KEY, vec![7; LARGE_BYTES]).await.map_err(|error| error.to_string())?;

        let target = Kv::from(cluster.client(DEADLINE).await?);
        let keys = Keys { prefix: "measured/".to_owned(), bytes: 16, count: KEYS, choice: load::Choice::Uniform };
        let plan = Plan { keys, out: IN_FLIGHT_MAX, seed: options.seed, ..Plan::default() };
        load::fill(std::slice::from_ref(&target), &Plan { out: 64, ..plan.clone() }).await?;
        let pace = Pace::Open { per_second: f64::from(options.rate) };
        let load = load::Load::start(vec![target], Plan { pace, ..plan })?;

        let path = directory.join("attack.run.jsonl");
        let about = RunMetadata {
            program: "attack".to_owned(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            seed: options.seed,
            workload: "mixed".to_owned(),
            ..RunMetadata::default()
        };
        let recorder = Recorder::start(&path, &about).map_err(|error| format!("{}: {error}", path.display()))?;
        let shape = LoadConfig {
            workloads: vec![Workload::Register, Workload::Append, Workload::Counter],
            tasks: JUDGED_TASKS,
            keys: JUDGED_KEYS,
            pause: JUDGED_PAUSE,
            deadline: DEADLINE,
            key_secs: JUDGED_KEY_SECS,
            seed: options.seed,
        };
        let judged = workloads::Load::start(&[cluster.client(DEADLINE).await?], &recorder, &shape);

        let newcomers = Arc::new(Newcomers::default());
        let newcomer_task = tokio::spawn({
            let newcomers = Arc::clone(&newcomers);
            let address = cluster.addresses(attacked).client.to_string();
            async move {
                for number in 0..u64::MAX {
                    tokio::spawn(Arc::clone(&newcomers).run_newcomer(address.clone(), number));
                    sleep(NEWCOMER_INTERVAL).await;
                }
            }
        });

        Ok(Self { load, client, judged, recorder, path, newcomers, newcomer_task })
    }

    /// Measures the fixed-rate load and the short-lived clients for a period of `length`, and returns the results of
    /// both.
    pub(crate) async fn window(&self, length: Duration) -> (load::Window, NewcomerResults) {
        let _before = self.newcomers.take();
        let window = self.load.window(length).await;
        (window, self.newcomers.take())
    }

    /// Stops the clients, reads back every key of the recorded workloads, and checks the history. Returns a message for
    /// each problem: a guarantee that was violated or couldn't be checked, calls that failed, keys that couldn't be
    /// read, or a short-lived client that didn't read its own write.
    pub(crate) async fn judge(mut self) -> Result<Vec<String>, String> {
        self.newcomer_task.abort();
        self.load.stop().await;
        self.judged.stop().await?;
        let (keys, unread) = self.judged.final_reads(self.client.clone()).await;
        let mut broken = Vec::from_iter(self.newcomers.wrong_read.get().cloned());
        if !unread.is_empty() {
            broken.push(format!("{} of {keys} keys could not be read in the end", unread.len()));
        }
        self.recorder.finish().map_err(|error| format!("{}: {error}", self.path.display()))?;
        let file = File::open(&self.path).map_err(|error| format!("{}: {error}", self.path.display()))?;
        let run = Run::read(BufReader::new(file)).map_err(|error| format!("{}: {error}", self.path.display()))?;
        let judged = checkers::judge(&run);
        for finding in &judged.findings {
            match &finding.status {
                Status::Violated(violated) => {
                    broken.push(format!("{}: {}", finding.guarantee.description(), violated.reason))
                }
                // A guarantee that couldn't be decided doesn't count as passed.
                Status::Undecided(why) => broken.push(format!("undecided: {}: {why}", finding.guarantee.description())),
                _ => {}
            }
        }
        broken.extend(failures(&run).into_iter().map(|(name, count)| format!("{count} judged calls failed: {name}")));
        println!("judged      {} calls, {} keys read in the end", run.history.operations().len(), keys);
        Ok(broken)
    }
}

/// Counts the failed calls in `run` by error kind and outcome. Conflicts are expected, and are not counted.
fn failures(run: &Run) -> BTreeMap<String, u64> {
    let mut failures = BTreeMap::new();
    for operation in run.history.operations() {
        if let Some(Answer::Failed { kind, outcome, .. }) = operation.answer()
            && *kind != kv_core::error::ErrorKind::Conflict
        {
            *failures.entry(format!("{kind:?}, {outcome:?}")).or_default() += 1;
        }
    }
    failures
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_newcomers_wrong_read_is_kept_after_its_window() {
        for wrong in [None, Some(Bytes::from("6"))] {
            let newcomers = Newcomers::default();
            newcomers.record("7", Ok(Some("7".into())), DEADLINE);
            assert_eq!(newcomers.wrong_read.get(), None);

            newcomers.record("7", Ok(wrong), DEADLINE);
            assert_eq!(newcomers.take().latencies.len(), 1);
            assert!(newcomers.wrong_read.get().is_some());
        }
    }
}
