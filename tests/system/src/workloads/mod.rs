//! The workloads of clients in a run on a real cluster. Each allows a proof about its answers.
//!
//! | Workload | What its tasks do |
//! |---|---|
//! | `register` | read a key, write it by compare-and-set on the revision that was read, or unconditionally |
//! | `append` | read a list, write it with one more element, by compare-and-set: one list a key |
//! | `counter` | read a count, write one more, by compare-and-set |
//! | `mix` | puts, deletes, puts of absent keys, previous entries |
//! | `sessions` | writes with so little time that many end unanswered while the client still sends them; then the same key again |
//! | `async` | writes that are acknowledged early, some with `wait_durable` at once, some later, some never |
//! | `transactions` | append to [`lists`] in several shards, and read them by transactions and snapshots |
//!
//! The first six also read: most reads are linearizable, the others stale or bounded. Every call is recorded, and no two
//! puts of a run write the same value. A task has one call open at a time, so only calls of different tasks overlap.
//!
//! *Caveat*: the keys are few and busy, since wrong orders are most likely there. These workloads do not test a store
//! with a million keys.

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
use tokio::task::JoinHandle;

pub use caller::{Caller, Change, WriteResult};

use kv_judge::history::{Consistency, Name, recorder::Recorder, transactions::Step};

/// How often a final read is tried. The cluster is whole then, so a read that fails this often is an error of the
/// store.
const FINAL_READ_ATTEMPTS: u32 = 3;

/// After this many keys that could not be read, the others are not tried, since the cluster does not serve.
const UNREAD_MAX: usize = 3;

/// Among other workloads, `transactions` gets so many further tasks. Its share may be one, which races with nobody.
const FURTHER_TRANSACTION_TASKS: usize = 5;

/// A kind of load.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Workload {
    /// A register with compare-and-set.
    Register,
    /// Append to a list.
    Append,
    /// A counter.
    Counter,
    /// Puts and deletes of all kinds.
    Mix,
    /// Writes whose time is up before they are answered.
    Sessions,
    /// Asynchronous writes.
    Async,
    /// Transactions and snapshots over several shards.
    Transactions,
}

impl Workload {
    /// All on single keys, which every release serves.
    pub const ALL: [Self; 6] = [Self::Register, Self::Append, Self::Counter, Self::Mix, Self::Sessions, Self::Async];

    /// Its name.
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

    /// Those of these names, joined by commas. `all` and `mixed` stand for [`Self::ALL`].
    ///
    /// # Errors
    /// If a name is unknown.
    pub fn named(names: &str) -> Result<Vec<Self>, String> {
        let known = || Self::ALL.into_iter().chain([Self::Transactions]);
        let mut workloads = Vec::new();
        for name in names.split(',').map(str::trim) {
            match known().find(|workload| workload.name() == name) {
                Some(workload) => workloads.push(workload),
                None if ["all", "mixed"].contains(&name) => workloads.extend(Self::ALL),
                None => {
                    let names: Vec<_> = known().map(Self::name).collect();
                    return Err(format!("there is no workload {name}: take mixed, {}", names.join(", ")));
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

/// The size of a load.
#[derive(Clone, Debug)]
pub struct LoadConfig {
    /// The workloads. The tasks take them in turn.
    pub workloads: Vec<Workload>,
    /// Number of tasks.
    pub tasks: usize,
    /// Number of keys of each workload.
    pub keys: u64,
    /// Average pause of a task between two calls.
    pub pause: Duration,
    /// Default deadline of a call.
    pub deadline: Duration,
    /// Seconds after which the tasks turn to new keys, so that the search for the order of a key's operations stays
    /// short in a long run.
    pub key_secs: u64,
    /// The seed of the tasks' choices.
    pub seed: u64,
}

impl LoadConfig {
    /// The workload of each task.
    fn assignments(&self) -> Vec<Workload> {
        let mut tasks: Vec<_> = self.workloads.iter().copied().cycle().take(self.tasks).collect();
        if self.workloads.len() > 1 && self.workloads.contains(&Workload::Transactions) {
            tasks.extend([Workload::Transactions; FURTHER_TRANSACTION_TASKS]);
        }
        tasks
    }
}

/// A load that runs.
#[derive(Debug)]
pub struct Load {
    recorder: Recorder,
    deadline: Duration,
    suffix: String,
    common: Arc<SharedState>,
    tasks: Vec<JoinHandle<()>>,
}

/// The state that the tasks share.
#[derive(Debug)]
struct SharedState {
    config: LoadConfig,
    recorder: Recorder,
    is_stopping: AtomicBool,
    /// All keys that were written.
    keys: Mutex<BTreeSet<String>>,
    /// The next element for a list of `transactions`.
    elements: AtomicI64,
    /// The number of snapshots that `transactions` has read.
    snapshots: AtomicU64,
}

impl Load {
    /// Starts the tasks on these clients, in turn. Must be called in a runtime of Tokio.
    #[must_use]
    pub fn start(clients: &[Client], recorder: &Recorder, config: &LoadConfig) -> Self {
        Self::start_with_suffix(clients, recorder, config, "")
    }

    /// The same on a cluster that has other keys. In the store, but not in the history, each key ends with `suffix`.
    #[must_use]
    pub fn start_with_suffix(clients: &[Client], recorder: &Recorder, config: &LoadConfig, suffix: &str) -> Self {
        let common = Arc::new(SharedState {
            config: config.clone(),
            recorder: recorder.clone(),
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

    /// Stops the tasks, each after its current call.
    ///
    /// # Errors
    /// If a task panicked.
    pub async fn stop(&mut self) -> Result<(), String> {
        self.common.is_stopping.store(true, Ordering::Relaxed);
        for task in self.tasks.drain(..) {
            task.await.map_err(|error| format!("a task of the load failed: {error}"))?;
        }
        Ok(())
    }

    /// Adds a key that another client wrote, so that the final reads include it.
    pub fn also_written(&self, key: &str) {
        self.common.written(key);
    }

    /// The number of snapshots that were read, if a workload takes any.
    #[must_use]
    pub fn snapshots(&self) -> Option<u64> {
        let takes_any = self.common.config.workloads.contains(&Workload::Transactions);
        takes_any.then(|| self.common.snapshots.load(Ordering::Relaxed))
    }

    /// The keys that puts and deletes have written so far. Only these may be read by a recorded get.
    #[must_use]
    pub fn keys(&self) -> Vec<String> {
        self.all_keys().into_iter().filter(|key| !key.starts_with(lists::PREFIX)).collect()
    }

    /// Deletes the keys that the load has written, and no others.
    ///
    /// # Errors
    /// If a delete fails.
    pub async fn clear(&self, client: &Client) -> kv_client::Result<()> {
        for key in self.all_keys() {
            client.delete(key + &self.suffix).await?;
        }
        Ok(())
    }

    fn all_keys(&self) -> Vec<String> {
        self.common.keys.lock().unwrap_or_else(PoisonError::into_inner).iter().cloned().collect()
    }

    /// Reads every written key linearizably with this client. Returns the number of keys, and those that could not be
    /// read.
    ///
    /// Stop the tasks before, and wait until the cluster is whole.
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

/// Reads a key in the form that its checker knows, and returns whether that succeeded.
async fn final_read(caller: &Caller, key: &str) -> bool {
    if key.starts_with(lists::PREFIX) {
        return caller.transact(lists::Method::Get, &[Step::Read(Name::untruncated(key), Vec::new())]).await;
    }
    caller.get(key, Consistency::Linearizable).await.is_some()
}

impl SharedState {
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

    /// Begins a run in a directory.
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
    async fn what_a_caller_was_told_is_what_is_recorded() {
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
        let told: Vec<_> = ends.iter().map(|(_, told)| told.split(" t").next().unwrap_or_default()).collect();
        assert_eq!(
            told[1..],
            ["failed Conflict NotApplied current:1", "failed Timeout Unknown", "read absent at:2 age:0"]
        );
        assert!(told[0].starts_with("written 1 "), "{told:?}");
    }
}
