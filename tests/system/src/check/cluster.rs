//! Makes a history on a running cluster: clients read and write keys of their own, and every answer is recorded.
//!
//! In the store, each key has a random name of the run at its end: `register/0/3.kv-test-NAME`. So a run meets no key of
//! the user or of another run, and deletes only its own. The workloads of `--data` have such a name at the beginning.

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

/// Number of clients, each with connections and a router of its own.
const CLIENTS: usize = 4;
/// Number of tasks of the clients.
const TASKS: usize = 24;
/// Number of keys that a workload uses at a time.
const KEYS: u64 = 24;
/// Seconds after which the load turns to new keys, so that the search for an order stays short in a long run.
const KEY_SECS: u64 = 10;
/// Mean pause of a task between two calls.
const PAUSE: Duration = Duration::from_millis(2);
/// Default deadline of a call.
const DEADLINE: Duration = Duration::from_secs(3);
/// Deadline of a final read, and of the deletion of keys.
const FINAL_TIMEOUT: Duration = Duration::from_secs(15);
/// Maximum difference between the rates of the nodes' and the clients' clocks, in millionths.
const CLOCK_DRIFT_PPM: u64 = 500;
/// Pause between two requests for the leaders.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// What a run has found apart from its history.
#[derive(Default)]
pub(super) struct LiveRunResult {
    /// Those of the workloads of `--data`.
    pub(super) findings: Vec<Finding>,
    /// Why the run is not the one that was asked for. Its history can still show a violation.
    pub(super) cut_short: Vec<String>,
}

/// Runs a load and records it into the file.
pub(super) fn record(arguments: &Arguments) -> Result<LiveRunResult, String> {
    let workloads = Workload::named(&arguments.workload)?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(|fault| format!("no runtime: {fault}"))?;
    let deadline = DEADLINE;
    let seed = arguments.seed;
    let shape = LoadConfig { workloads, tasks: TASKS, keys: KEYS, pause: PAUSE, deadline, key_secs: KEY_SECS, seed };
    let ran = runtime.block_on(run(arguments, &shape))?;

    // Tokio never gives signals back, and Ctrl-C must still end a long search.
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
    let status = steady.status().await.map_err(|fault| format!("no status of the cluster: {fault}"))?;
    let shards = status.shards.iter().filter(|shard| shard.shard.0 != 0).count();
    let nodes: Vec<_> = status.nodes.iter().map(|node| format!("n{}", node.node.0)).collect();

    let suffix = format!(".kv-test-{:016x}", fastrand::u64(..));
    let size = format!("{}, {}", counted(nodes.len(), "node"), counted(shards, "shard"));
    print_progress(&format!("check: {size}; the keys of this run end with {suffix}"));
    for workload in &shape.workloads {
        // Without this, a user who may only read would pass.
        let tried = steady.delete(format!("{workload}/0/0{suffix}")).await;
        tried.map_err(|fault| format!("keys below {workload}/ can't be written: {fault}"))?;
    }

    // Each node may have a clock of its own. Quartz clocks differ by less than this.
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
    // A fault may still be active, and the user must not learn that only after the final reads have timed out.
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

/// Stops the workloads, reads their keys a last time, and deletes them.
async fn finish(mut load: Load, data: Option<DataLoad>, steady: &Client) -> Result<LiveRunResult, String> {
    load.stop().await?;
    let (read, unread) = load.final_reads(steady.clone()).await;
    print_progress(&format!("check: {read} keys read in the end, {} of them not answered", unread.len()));
    if let Some(count) = load.snapshots() {
        print_progress(&format!("check: {count} snapshots among the transactions"));
    }

    let mut findings = Vec::new();
    if let Some(mut data) = data {
        print_progress("check: waiting for watchers to catch up and for keys to expire");
        findings = data.finish().await?;
        if let Err(fault) = data.clear(steady).await {
            print_progress(&format!("check: {fault}"));
        }
    }

    // The history is complete. Keys that can't be deleted only take up disk space.
    if let Err(fault) = load.clear(steady).await {
        print_progress(&format!("check: some keys of this run stay: {fault}"));
    }
    let cut_short = unread.first().map(|key| format!("{key} could not be read in the end; is the cluster back?"));
    Ok(LiveRunResult { findings, cut_short: Vec::from_iter(cut_short) })
}

async fn connected(builder: ClientBuilder) -> Result<Client, String> {
    builder.connect().await.map_err(|fault| format!("no node of the cluster can be reached: {fault}"))
}

/// Records the leaders until the future is dropped.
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
