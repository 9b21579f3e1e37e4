//! Client workloads for runs on a real cluster. Each is designed so that its responses can be checked for correctness.
//!
//! | Workload | What its tasks do |
//! |---|---|
//! | `register` | read a key, and write it either unconditionally or with a compare-and-set on the revision that was read |
//! | `append` | read a list, and write it back with one more element using compare-and-set; each key holds one list |
//! | `counter` | read a counter, and increment it using compare-and-set |
//! | `mix` | puts, deletes, put-if-absent, and writes that return the previous entry |
//! | `sessions` | write with such short deadlines that many calls time out while still being sent, then use the same key again |
//! | `async` | write asynchronously, and call `wait_durable` immediately, later or never |
//! | `transactions` | append to [`lists`] in several shards, and read them with transactions and snapshots |
//!
//! The first six also perform reads. Most are linearizable, and the rest are stale or have bounded staleness. Every
//! call is recorded, and no two puts in a run write the same value. Each task has one call in flight at a time, so only
//! calls from different tasks overlap.
//!
//! *Caveat*: the workloads use a few hot keys, because that is where ordering bugs are most likely. They don't test a
//! store with a million keys.

mod caller;
pub mod data;
pub mod drill;
mod lists;
pub mod own_reads;
mod tasks;

use std::{
    collections::BTreeSet,
    fmt,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering},
    },
    time::Duration,
};

use kv_client::Client;
use kv_core::{ring, types::Position};
use tokio::task::JoinHandle;

pub use caller::{Caller, Change, WriteResult};

use kv_judge::history::{Consistency, Name, recorder::Recorder, transactions::Step};

/// Maximum number of attempts for each final read. The cluster is healthy by then, so repeated failures indicate a bug
/// in the store.
const FINAL_READ_ATTEMPTS: u32 = 3;

/// Number of keys that may fail to be read at the end of a run before the remaining keys are skipped. By then, the
/// cluster is evidently unavailable.
const UNREAD_MAX: usize = 3;

/// Number of extra tasks for the `transactions` workload when it runs alongside others. Otherwise it might get a single
/// task, which would have nothing to race with.
const FURTHER_TRANSACTION_TASKS: usize = 5;

/// A client workload whose calls are recorded in the history.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Workload {
    /// Reads and writes registers, mostly with compare-and-set.
    Register,
    /// Appends elements to lists with compare-and-set.
    Append,
    /// Increments counters with compare-and-set.
    Counter,
    /// Mixes reads with conditional and unconditional puts and deletes.
    Mix,
    /// Writes with deadlines so short that calls often time out before the response arrives.
    Sessions,
    /// Writes asynchronously, and checks the durability of some writes.
    Async,
    /// Runs transactions and snapshots that span several shards.
    Transactions,
}

impl Workload {
    /// All single-key workloads, which every release supports. This excludes `Transactions`.
    pub const ALL: [Self; 6] = [Self::Register, Self::Append, Self::Counter, Self::Mix, Self::Sessions, Self::Async];

    /// Returns the workload's name, as used on the command line and as its key prefix.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Register => "register",
            Self::Append => "append",
            Self::Counter => "counter",
            Self::Mix => "mix",
            Self::Sessions => "sessions",
            Self::Async => "async",
            Self::Transactions => "transactions",
        }
    }

    /// Parses a comma-separated list of workload names. `all` and `mixed` both expand to [`Self::ALL`].
    ///
    /// # Errors
    /// Fails if a name is unknown.
    pub fn named(names: &str) -> Result<Vec<Self>, String> {
        let known = || Self::ALL.into_iter().chain([Self::Transactions]);
        let mut workloads = Vec::new();
        for name in names.split(',').map(str::trim) {
            match known().find(|workload| workload.name() == name) {
                Some(workload) => workloads.push(workload),
                None if ["all", "mixed"].contains(&name) => workloads.extend(Self::ALL),
                None => {
                    let names: Vec<_> = known().map(Self::name).collect();
                    return Err(format!("there is no workload {name}: choose from mixed, {}", names.join(", ")));
                }
            }
        }
        Ok(workloads)
    }
}

impl fmt::Display for Workload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// Configures which workloads run, and how much load they generate.
#[derive(Clone, Debug)]
pub struct LoadConfig {
    /// The workloads to run. They are assigned to the tasks in round-robin order.
    pub workloads: Vec<Workload>,
    /// Number of concurrent tasks, across all workloads.
    pub tasks: usize,
    /// Number of keys that each workload uses at a time.
    pub keys: u64,
    /// Average delay between a task's calls.
    pub pause: Duration,
    /// Default deadline for each call.
    pub deadline: Duration,
    /// Interval at which the tasks switch to a fresh set of keys, in seconds. This keeps the linearizability search for
    /// each key fast in long runs.
    pub key_secs: u64,
    /// Seed for the tasks' random choices.
    pub seed: u64,
}

impl LoadConfig {
    /// Returns the workload that each task runs, indexed by task number.
    fn assignments(&self) -> Vec<Workload> {
        let mut tasks: Vec<_> = self.workloads.iter().copied().cycle().take(self.tasks).collect();
        if self.workloads.len() > 1 && self.workloads.contains(&Workload::Transactions) {
            tasks.extend([Workload::Transactions; FURTHER_TRANSACTION_TASKS]);
        }
        tasks
    }
}

/// A handle to the running workload tasks, which record their calls in a history.
#[derive(Debug)]
pub struct Load {
    recorder: Recorder,
    deadline: Duration,
    suffix: String,
    common: Arc<SharedState>,
    tasks: Vec<JoinHandle<()>>,
}

/// State shared by all tasks of a `Load`.
#[derive(Debug)]
struct SharedState {
    config: LoadConfig,
    recorder: Recorder,
    /// The ring position from which the workloads use no keys, so that the shards there stay idle.
    idle_from: Option<Position>,
    is_stopping: AtomicBool,
    /// All keys that the run has tried to write, without the run-specific suffix that they have in the store.
    keys: Mutex<BTreeSet<String>>,
    /// The next unique list element for the `transactions` workload to append.
    elements: AtomicI64,
    /// Number of snapshots that the `transactions` workload read successfully.
    snapshots: AtomicU64,
}

impl Load {
    /// Spawns the workload tasks, assigning `clients` to them in round-robin order. Must be called from within a Tokio
    /// runtime.
    #[must_use]
    pub fn start(clients: &[Client], recorder: &Recorder, config: &LoadConfig) -> Self {
        Self::start_with_suffix(clients, recorder, config, "")
    }

    /// Like [`Self::start`], but appends `suffix` to every key in the store, to avoid collisions on a cluster that has
    /// other data. The history omits the suffix.
    #[must_use]
    pub fn start_with_suffix(clients: &[Client], recorder: &Recorder, config: &LoadConfig, suffix: &str) -> Self {
        Self::spawn(clients, recorder, config, suffix, None)
    }

    /// Like [`Self::start`], but uses no key that hashes to the ring position `idle_from` or beyond.
    pub(crate) fn start_with_idle_shards(
        clients: &[Client],
        recorder: &Recorder,
        config: &LoadConfig,
        idle_from: Option<Position>,
    ) -> Self {
        Self::spawn(clients, recorder, config, "", idle_from)
    }

    fn spawn(
        clients: &[Client],
        recorder: &Recorder,
        config: &LoadConfig,
        suffix: &str,
        idle_from: Option<Position>,
    ) -> Self {
        let common = Arc::new(SharedState {
            config: config.clone(),
            recorder: recorder.clone(),
            idle_from,
            is_stopping: AtomicBool::new(false),
            keys: Mutex::default(),
            elements: AtomicI64::new(1),
            snapshots: AtomicU64::new(0),
        });
        let tasks = clients.iter().cycle().zip(config.assignments()).zip(0..);
        let tasks = tasks.map(|((client, workload), number)| {
            let caller = Caller::new(client.clone(), recorder.clone(), number, config.deadline).with_suffix(suffix);
            tokio::spawn(tasks::run(Arc::clone(&common), workload, caller))
        });
        Self {
            recorder: recorder.clone(),
            deadline: config.deadline,
            suffix: suffix.to_owned(),
            tasks: tasks.collect(),
            common,
        }
    }

    /// Stops all tasks, and waits for their current calls to finish.
    ///
    /// # Errors
    /// Fails if a task panicked.
    pub async fn stop(&mut self) -> Result<(), String> {
        self.common.is_stopping.store(true, Ordering::Relaxed);
        for task in self.tasks.drain(..) {
            task.await.map_err(|error| format!("a workload task failed: {error}"))?;
        }
        Ok(())
    }

    /// Registers a key that was written outside these workloads, so that it is also read back at the end of the run.
    pub fn also_written(&self, key: &str) {
        self.common.written(key);
    }

    /// Returns the number of snapshots read so far, or `None` if none of the workloads takes snapshots.
    #[must_use]
    pub fn snapshots(&self) -> Option<u64> {
        let takes_any = self.common.config.workloads.contains(&Workload::Transactions);
        takes_any.then(|| self.common.snapshots.load(Ordering::Relaxed))
    }

    /// Returns the keys written so far by single-key puts and deletes. The keys of the `transactions` workload are
    /// excluded, because the history must not contain plain gets of them.
    #[must_use]
    pub fn keys(&self) -> Vec<String> {
        self.all_keys().into_iter().filter(|key| !key.starts_with(lists::PREFIX)).collect()
    }

    /// Deletes the keys that the workloads wrote, and nothing else.
    ///
    /// # Errors
    /// Fails if a delete fails.
    pub async fn clear(&self, client: &Client) -> kv_client::Result<()> {
        for key in self.all_keys() {
            client.delete(key + &self.suffix).await?;
        }
        Ok(())
    }

    fn all_keys(&self) -> Vec<String> {
        self.common.keys.lock().unwrap_or_else(PoisonError::into_inner).iter().cloned().collect()
    }

    /// Reads every written key linearizably with `client`, and records the reads. Returns the total number of keys, and
    /// the keys that couldn't be read.
    ///
    /// Only call this after the tasks are stopped and the cluster is healthy.
    pub async fn final_reads(&self, client: Client) -> (usize, Vec<String>) {
        self.recorder.final_reads();
        let number = self.common.config.assignments().len() as u64;
        let caller = Caller::new(client, self.recorder.clone(), number, self.deadline.max(Duration::from_secs(5)))
            .with_suffix(&self.suffix);
        let keys = self.all_keys();
        let mut unread = Vec::new();
        for key in &keys {
            if unread.len() >= UNREAD_MAX {
                unread.push(key.clone());
                continue;
            }
            let mut attempts = 0;
            while !final_read(&caller, key).await {
                attempts += 1;
                if attempts == FINAL_READ_ATTEMPTS {
                    unread.push(key.clone());
                    break;
                }
            }
        }
        (keys.len(), unread)
    }
}

/// Reads `key` at the end of the run, and returns whether the read succeeded. The history records it as a transaction
/// for a key of the `transactions` workload, and as a get for any other key.
async fn final_read(caller: &Caller, key: &str) -> bool {
    if key.starts_with(lists::PREFIX) {
        return caller.transact(lists::Method::Get, &[Step::Read(Name::untruncated(key), Vec::new())]).await;
    }
    caller.get(key, Consistency::Linearizable).await.is_some()
}

impl SharedState {
    /// Appends underscores to `key` until it no longer belongs to an idle shard.
    fn avoid_idle_shards(&self, mut key: String) -> String {
        while self.idle_from.is_some_and(|from| ring::position(key.as_bytes()) >= from) {
            key.push('_');
        }
        key
    }

    fn written(&self, key: &str) {
        let mut keys = self.keys.lock().unwrap_or_else(PoisonError::into_inner);
        if !keys.contains(key) {
            keys.insert(key.to_owned());
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{fs::File, io::BufReader};

    use kv_client::testing::{Fault, MemoryKv};
    use kv_core::command::Condition;
    use kv_judge::{
        consistency::linearizability,
        history::{
            Mode,
            run::{Run, RunMetadata},
        },
    };

    use super::*;

    /// Creates a recorder that writes a new history file in `directory`.
    fn recorder(directory: &std::path::Path) -> Recorder {
        Recorder::start(&directory.join("run.jsonl"), &RunMetadata::default()).unwrap()
    }

    fn recorded(recorder: &Recorder) -> Run {
        Run::read(BufReader::new(File::open(recorder.finish().unwrap()).unwrap())).unwrap()
    }

    #[tokio::test]
    async fn every_workload_leaves_a_history_that_has_an_order() {
        let directory = tempfile::tempdir().unwrap();
        let recorder = recorder(directory.path());
        let kv = MemoryKv::new();

        let config = LoadConfig {
            workloads: Workload::ALL.to_vec(),
            tasks: 12,
            keys: 2,
            pause: Duration::ZERO,
            deadline: Duration::from_secs(3),
            key_secs: 60,
            seed: 5,
        };

        let mut load = Load::start(&[kv.client()], &recorder, &config);
        for _ in 0..40 {
            tokio::task::yield_now().await;
        }
        kv.fail_next(Fault::LoseAnswer);
        kv.fail_next(Fault::LoseRequest);

        load.stop().await.unwrap();
        let (keys, unread) = load.final_reads(kv.client()).await;
        assert!(keys > 0);
        assert!(unread.is_empty(), "{unread:?}");

        let run = recorded(&recorder);
        assert!(run.history.operations().len() > 100, "{}", run.history.operations().len());
        assert!(run.final_reads_from().is_some());
        linearizability::check(&run.history).unwrap();
    }

    #[tokio::test]
    async fn the_history_records_the_responses_that_callers_received() {
        let directory = tempfile::tempdir().unwrap();
        let recorder = recorder(directory.path());
        let kv = MemoryKv::new();
        let mut caller = Caller::new(kv.client(), recorder.clone(), 7, Duration::from_secs(3));

        let value = Some(caller.unique());
        let change = Change {
            key: "k".to_owned(),
            value,
            condition: Condition::Absent,
            return_previous: true,
            mode: Mode::Sync,
        };
        assert_eq!(caller.write(&change).await, WriteResult::Done);

        let other = Change { value: Some(caller.unique()), ..change.clone() };
        assert_eq!(caller.write(&other).await, WriteResult::Conflict);

        kv.fail_next(Fault::LoseAnswer);
        let delete = Change { value: None, condition: Condition::Always, return_previous: false, ..change };
        assert_eq!(caller.write(&delete).await, WriteResult::Failed);
        assert_eq!(caller.get("k", Consistency::Linearizable).await, Some(None));

        let lines: Vec<_> = recorded(&recorder).history.operations().iter().map(ToString::to_string).collect();
        let ends: Vec<_> = lines.iter().filter_map(|line| line.split(" => ").nth(1)?.split_once(' ')).collect();
        let answers: Vec<_> = ends.iter().map(|(_, answers)| answers.split(" t").next().unwrap_or_default()).collect();
        assert_eq!(
            answers[1..],
            ["failed Conflict NotApplied current:1", "failed Timeout Unknown", "read absent at:2 age:0"]
        );
        assert!(answers[0].starts_with("written 1 "), "{answers:?}");
    }
}
