//! Records a history on a running cluster. Clients read and write their own keys, and every response is recorded.
//!
//! In the store, each key has a random suffix that identifies the run: `register/0/3.kv-test-NAME`. A run therefore
//! never touches the keys of the user or of another run, and only deletes its own. The `--data` workloads use a random
//! prefix instead.

use std::{collections::BTreeMap, time::Duration};

use kv_client::{Client, ClientBuilder};
use kv_judge::{
    checkers::formatting::counted,
    history::{
        recorder::Recorder,
        run::{RunEvent, RunEventData, RunMetadata, Settings},
    },
};
use tokio::time::sleep;

use crate::{
    check::{Arguments, faults::Faults, print_progress, target},
    harness::Interrupts,
    workloads::{
        Load, LoadConfig, Workload,
        data::{DataLoad, Finding, WorkloadSelection},
    },
};

/// Number of workload clients. Each has its own connections and routing state.
const CLIENTS: usize = 4;
/// Total number of concurrent workload tasks.
const TASKS: usize = 24;
/// Number of keys that each workload uses at a time.
const KEYS: u64 = 24;
/// Interval at which the workloads switch to a fresh set of keys, in seconds. This keeps the linearizability search
/// fast in long runs.
const KEY_SECS: u64 = 10;
/// Average delay between a task's calls.
const PAUSE: Duration = Duration::from_millis(2);
/// Default deadline for workload calls.
const DEADLINE: Duration = Duration::from_secs(3);
/// Deadline for the final reads, and for deleting the run's keys.
const FINAL_TIMEOUT: Duration = Duration::from_secs(15);
/// Maximum assumed drift between the nodes' clocks and the clients' clock, in parts per million.
const CLOCK_DRIFT_PPM: u64 = 500;
/// Interval between polls of the shards' leaders.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The results of a run against a live cluster, other than the recorded history of operations.
#[derive(Default)]
pub(super) struct LiveRunResult {
    /// The results of the invariant-checking workloads, from `--data` and `--topics`.
    pub(super) findings: Vec<Finding>,
    /// Reasons why the run didn't complete as requested. The history of an incomplete run can still reveal a violation.
    pub(super) cut_short: Vec<String>,
}

/// Runs the workloads on a live cluster, and records the history to the file named in `arguments`.
pub(super) fn record(arguments: &Arguments) -> Result<LiveRunResult, String> {
    let workloads = Workload::named(&arguments.workload)?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(|fault| format!("no runtime: {fault}"))?;
    let deadline = DEADLINE;
    let seed = arguments.seed;
    let shape = LoadConfig { workloads, tasks: TASKS, keys: KEYS, pause: PAUSE, deadline, key_secs: KEY_SECS, seed };
    let ran = runtime.block_on(run(arguments, &shape))?;

    // Tokio never restores the default signal handlers, so handle Ctrl-C here to let it abort a long history check.
    std::thread::spawn(move || {
        runtime.block_on(async {
            if let Ok(mut interrupts) = Interrupts::catch() {
                interrupts.next().await;
                std::process::exit(3);
            }
        });
    });
    Ok(ran)
}

async fn run(arguments: &Arguments, shape: &LoadConfig) -> Result<LiveRunResult, String> {
    let Arguments { cluster, context, workload, file, .. } = arguments;
    let secs = arguments.secs;
    let builder = target::builder(cluster.as_deref().unwrap_or_default(), context.as_deref())?;
    let connect = |deadline| builder.clone().deadline(deadline);
    let steady = connected(connect(FINAL_TIMEOUT)).await?;
    let status = steady.status().await.map_err(|fault| format!("the cluster's status can't be read: {fault}"))?;
    let shards = status.shards.iter().filter(|shard| shard.shard.0 != 0).count();
    let nodes: Vec<_> = status.nodes.iter().map(|node| format!("n{}", node.node.0)).collect();

    let suffix = format!(".kv-test-{:016x}", fastrand::u64(..));
    let size = format!("{}, {}", counted(nodes.len(), "node"), counted(shards, "shard"));
    print_progress(&format!("check: {size}; the keys of this run end with {suffix}"));
    for workload in &shape.workloads {
        // Check for write permission, otherwise a read-only user would pass trivially.
        let tried = steady.delete(format!("{workload}/0/0{suffix}")).await;
        tried.map_err(|fault| format!("keys under {workload}/ can't be written: {fault}"))?;
    }

    // Each node may have its own clock. Quartz clocks drift by less than this.
    let settings = Settings { clock_drift_ppm: CLOCK_DRIFT_PPM, ..Settings::default() };
    let about = RunMetadata {
        program: "check".into(),
        version: env!("CARGO_PKG_VERSION").into(),
        seed: shape.seed,
        workload: workload.into(),
        nodes,
        shards: shards as u64,
        settings,
        ..RunMetadata::default()
    };
    let recorder = Recorder::start(file, &about).map_err(|fault| format!("{}: {fault}", file.display()))?;

    let mut clients = Vec::new();
    for _ in 0..CLIENTS {
        clients.push(connected(connect(DEADLINE)).await?);
    }
    let chosen = WorkloadSelection { data: arguments.data, topics: arguments.topics, ..WorkloadSelection::default() };
    let data = DataLoad::start(&clients, chosen, shape.seed).await?;
    print_progress(&format!("check: {TASKS} tasks for {secs} s"));
    let mut interrupts = Interrupts::catch()?;
    let load = Load::start_with_suffix(&clients, &recorder, shape, &suffix);
    let faults = Faults::start(arguments.fault.clone(), Duration::from_secs(arguments.fault_secs), recorder.clone());
    let is_interrupted = tokio::select! {
        () = watch(&steady, &recorder) => false,
        () = sleep(Duration::from_secs(secs)) => false,
        () = faults.ended() => false,
        () = interrupts.next() => true,
    };

    let mut cut_short = faults.stop().await.err();
    if is_interrupted {
        cut_short = Some(cut_short.map_or("interrupted".to_owned(), |why| format!("interrupted, and {why}")));
    }
    // Report this immediately. A fault may still be active, and the user shouldn't have to wait for the final reads to
    // time out to learn that.
    if let Some(why) = &cut_short {
        print_progress(&format!("check: cleaning up early: {why}"));
    }

    let finished = tokio::select! {
        finished = finish(load, data, &steady) => finished,
        () = interrupts.next() => Err(format!("interrupted; keys that end with {suffix} may be left")),
    };
    recorder.finish().map_err(|fault| format!("{}: {fault}", file.display()))?;
    let mut ran = finished.unwrap_or_else(|why| LiveRunResult { cut_short: vec![why], ..LiveRunResult::default() });
    ran.cut_short.extend(cut_short);
    Ok(ran)
}

/// Stops the workloads, performs the final reads, and deletes the run's keys.
async fn finish(mut load: Load, data: Option<DataLoad>, steady: &Client) -> Result<LiveRunResult, String> {
    load.stop().await?;
    let (read, unread) = load.final_reads(steady.clone()).await;
    print_progress(&format!("check: {read} keys read at the end, {} of them without a response", unread.len()));
    if let Some(count) = load.snapshots() {
        print_progress(&format!("check: {count} snapshots taken during the transactions"));
    }

    let mut findings = Vec::new();
    if let Some(mut data) = data {
        print_progress("check: waiting for watchers to catch up and for keys to expire");
        findings = data.finish().await?;
        if let Err(fault) = data.clear(steady).await {
            print_progress(&format!("check: {fault}"));
        }
    }

    // The history is complete, so this is not fatal. Leftover keys only waste disk space.
    if let Err(fault) = load.clear(steady).await {
        print_progress(&format!("check: some keys of this run were not deleted: {fault}"));
    }
    let cut_short = unread.first().map(|key| format!("{key} could not be read at the end; has the cluster recovered?"));
    Ok(LiveRunResult { findings, cut_short: Vec::from_iter(cut_short) })
}

async fn connected(builder: ClientBuilder) -> Result<Client, String> {
    builder.connect().await.map_err(|fault| format!("no node of the cluster can be reached: {fault}"))
}

/// Polls the cluster status and records leader changes in the history, until the future is dropped.
async fn watch(client: &Client, recorder: &Recorder) {
    let mut leaders: BTreeMap<u64, (u64, u64)> = BTreeMap::new();
    loop {
        if let Ok(status) = client.status().await {
            for shard in &status.shards {
                let Some(leader) = shard.leader else { continue };
                if leaders.insert(shard.shard.0, (shard.term, leader.0)) != Some((shard.term, leader.0)) {
                    let what = RunEventData::Leader { shard: shard.shard.0, node: leader.0, term: shard.term };
                    recorder.event(&RunEvent { from_micros: recorder.micros(), until_micros: None, what });
                }
            }
        }
        sleep(POLL_INTERVAL).await;
    }
}
