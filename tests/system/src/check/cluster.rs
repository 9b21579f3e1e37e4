//! Makes a history on a running cluster: clients read and write keys of their own, and every answer is recorded.
//!
//! This program makes no faults. Kill nodes or cut networks meanwhile, by any means. The keys (`register/0/3` and the
//! like) are deleted before, since values of an earlier run would look like values that no client wrote, and
//! afterwards. The workloads of `--data` have new keys in each run, which are deleted afterwards.

use std::{collections::BTreeMap, time::Duration};

use kv_client::{Client, ClientBuilder};
use kv_judge::history::{
    recorder::Recorder,
    run::{About, RunEvent, Settings, What},
};
use tokio::time::sleep;

use crate::{
    check::Arguments,
    workloads::{
        Load, Shape, Workload,
        data::{Chosen, DataLoad, Finding},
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
const PATIENCE: Duration = Duration::from_secs(15);
/// Maximum difference between the rates of the nodes' and the clients' clocks, in millionths.
const CLOCK_DRIFT_PPM: u64 = 500;
/// Pause between two requests for the leaders.
const LOOK_PAUSE: Duration = Duration::from_millis(250);

/// Runs a load and records it into the file. Returns the findings of the workloads of `--data`.
pub(crate) fn record(arguments: &Arguments) -> Result<Vec<Finding>, String> {
    let workloads = Workload::named(&arguments.workload)?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(|fault| format!("no runtime: {fault}"))?;
    let deadline = DEADLINE;
    let seed = arguments.seed;
    let shape = Shape { workloads, tasks: TASKS, keys: KEYS, pause: PAUSE, deadline, key_secs: KEY_SECS, seed };
    runtime.block_on(run(arguments, &shape))
}

async fn run(arguments: &Arguments, shape: &Shape) -> Result<Vec<Finding>, String> {
    let Arguments { cluster: endpoints, workload, file, .. } = arguments;
    let secs = arguments.secs;
    let connect = |deadline| Client::builder().endpoints(endpoints.to_vec()).deadline(deadline);
    let steady = connected(connect(PATIENCE)).await?;
    let status = steady.status().await.map_err(|fault| format!("no status of the cluster: {fault}"))?;
    let shards = status.shards.iter().filter(|shard| shard.shard.0 != 0).count();
    let nodes: Vec<_> = status.nodes.iter().map(|node| format!("n{}", node.node.0)).collect();

    let keys = keys(shape, secs);
    crate::check::say(&format!("check: {} nodes, {shards} shards; clearing {} keys", nodes.len(), keys.len()));
    clear(&steady, &keys).await?;

    // Each node may have a clock of its own. Quartz clocks differ by less than this.
    let settings = Settings { clock_drift_ppm: CLOCK_DRIFT_PPM, ..Settings::default() };
    let about = About {
        program: "check".into(),
        version: env!("CARGO_PKG_VERSION").into(),
        seed: shape.seed,
        workload: workload.into(),
        nodes,
        shards: shards as u64,
        settings,
        ..About::default()
    };
    let recorder = Recorder::start(file, &about).map_err(|fault| format!("{}: {fault}", file.display()))?;

    let mut clients = Vec::new();
    for _ in 0..CLIENTS {
        clients.push(connected(connect(DEADLINE)).await?);
    }
    let chosen = Chosen { data: arguments.data, topics: arguments.topics, ..Chosen::default() };
    let data = DataLoad::start(&clients, chosen, shape.seed).await?;
    crate::check::say(&format!("check: {TASKS} tasks for {secs} s"));
    let mut load = Load::start(&clients, &recorder, shape);
    tokio::select! {
        () = watch(&steady, &recorder) => {}
        () = sleep(Duration::from_secs(secs)) => {}
    }

    load.stop().await?;
    let (read, unread) = load.final_reads(steady.clone()).await;
    crate::check::say(&format!("check: {read} keys read in the end, {} of them not answered", unread.len()));
    recorder.finish().map_err(|fault| format!("{}: {fault}", file.display()))?;

    let mut findings = Vec::new();
    if let Some(mut data) = data {
        crate::check::say("check: waiting for watchers to catch up and for keys to expire");
        findings = data.finish().await?;
        if let Err(fault) = data.clear(&steady).await {
            crate::check::say(&format!("check: {fault}"));
        }
    }

    // The history is complete. Keys that can't be deleted only take up disk space.
    if let Err(fault) = clear(&steady, &keys).await {
        crate::check::say(&format!("check: {fault}; its keys stay"));
    }
    Ok(findings)
}

async fn connected(builder: ClientBuilder) -> Result<Client, String> {
    builder.connect().await.map_err(|fault| format!("no node of the cluster can be reached: {fault}"))
}

/// All keys that a run of this many seconds may write.
fn keys(shape: &Shape, secs: u64) -> Vec<String> {
    // Late calls at the end, or a slow start, may reach the next set of keys.
    let ages = 0..=(secs + 2 * DEADLINE.as_secs()) / shape.key_secs.max(1);
    let of = |workload: &Workload, age: u64| (0..shape.keys).map(move |key| (*workload, age, key)).collect::<Vec<_>>();
    let all = shape.workloads.iter().flat_map(|workload| ages.clone().flat_map(move |age| of(workload, age)));
    all.map(|(workload, age, key)| format!("{workload}/{age}/{key}")).collect()
}

async fn clear(client: &Client, keys: &[String]) -> Result<(), String> {
    for key in keys {
        client.delete(key).await.map_err(|fault| format!("key {key} can't be deleted: {fault}"))?;
    }
    Ok(())
}

/// Records the leaders until the future is dropped.
async fn watch(client: &Client, recorder: &Recorder) {
    let mut leaders: BTreeMap<u64, (u64, u64)> = BTreeMap::new();
    loop {
        if let Ok(status) = client.status().await {
            for shard in &status.shards {
                let Some(leader) = shard.leader else { continue };
                if leaders.insert(shard.shard.0, (shard.term, leader.0)) != Some((shard.term, leader.0)) {
                    let what = What::Leader { shard: shard.shard.0, node: leader.0, term: shard.term };
                    recorder.event(&RunEvent { from_micros: recorder.micros(), until_micros: None, what });
                }
            }
        }
        sleep(LOOK_PAUSE).await;
    }
}
