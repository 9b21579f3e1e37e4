//! `peers --shapes`: measures randomly drawn transactions whose callers share counters or keys.
//!
//! Each shape is compared with a control that runs right before it. The control of a shape with counters gives each
//! caller counters of its own, in the same shards. The control of a shape that overwrites keys has a single caller,
//! since such commits are sequential. Every run has new keys, and checks their values afterwards.

mod calls;
mod shape;

use std::{
    collections::BTreeSet,
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use fastrand::Rng;
use kv_bench::{
    kind::Kind,
    manual::median_with_range,
    results::{number, quantile},
};
use kv_client::{Client, topics::TopicOptions};
use tokio::task::JoinSet;

use self::{
    calls::Connection,
    shape::{Shape, Step},
};
use super::{cluster::Cluster, joined, store::Store, text};
use crate::{
    options::Args,
    systems::{self, NODES, UNARY_CONNECTIONS},
};

/// The numbers of concurrent callers.
const CALLERS: [usize; 2] = [64, 1_000];
/// How long the callers run before their commits are counted.
const RAMP: Duration = Duration::from_millis(300);

/// The result of running one shape once.
struct Measured {
    per_second: f64,
    /// The errors of the calls that failed.
    failures: Vec<String>,
    commits: i64,
}

/// Draws `count` shapes, half of them with counters, measures each, and prints a Markdown table.
///
/// # Errors
/// Fails if a cluster does not start, or if a run leaves wrong values. Failed calls are only counted.
pub(crate) async fn run(args: &Args, count: u32) -> Result<(), String> {
    let data = systems::data(args.data.clone())?;
    let kv = Cluster::start(Kind::Kv, args.server.clone(), &[], data.path()).await?;
    let etcd = Cluster::start(Kind::Etcd, None, &[], data.path()).await?;
    let client = kv.client().await?;
    let arcs: Vec<_> = client.admin().shards().await.map_err(text)?.into_iter().filter_map(|shard| shard.arc).collect();

    let seed = args.seed.unwrap_or_else(|| fastrand::u64(..1_000_000));
    let mut rng = Rng::with_seed(seed);
    println!("{}\n{}\nseed {seed}\n", kv.system.describe(), etcd.system.describe());
    println!("| shape | callers | through | commits per second | relative to the control | failed calls | etcd |");
    println!("|---|---|---|---|---|---|---|");

    let window = Duration::from_secs(args.secs);
    for id in 0..count {
        let shape = Arc::new(Shape::draw(&mut rng, id % 2 == 0, &arcs, id));
        let interfaces =
            [("Rust", client_connections(&client, &shape).await?), ("gRPC", grpc_connections(&kv, &shape).await?)];
        let stores = etcd.stores(UNARY_CONNECTIONS).await?.into_iter();
        let to_etcd = stores.filter_map(|store| if let Store::Etcd(channel) = store { Some(channel) } else { None });
        let to_etcd: Vec<_> = to_etcd.map(Connection::Etcd).collect();

        let mut label = shape.to_string();
        for callers in CALLERS {
            let mut rounds = [Vec::new(), Vec::new()];
            let mut etcd_rates = Vec::new();
            for _ in 0..args.repeat {
                for ((_, connections), rounds) in interfaces.iter().zip(&mut rounds) {
                    let control_callers = if shape.has_counters() { callers } else { 1 };
                    let control = Run::new(&shape, false).measure(connections, control_callers, window).await?;
                    let run = Run::new(&shape, true);
                    let shared = run.measure(connections, callers, window).await?;
                    run.check(&client, &shared).await?;
                    rounds.push((control, shared));
                }
                etcd_rates.push(Run::new(&shape, true).measure(&to_etcd, callers, window).await?.per_second);
            }

            let mut etcd_rate = median_with_range(&etcd_rates);
            for ((interface, _), rounds) in interfaces.iter().zip(&rounds) {
                let (label, etcd_rate) = (std::mem::take(&mut label), std::mem::take(&mut etcd_rate));
                println!("| {label} | {} | {interface} | {} | {etcd_rate} |", number(callers as f64, 0), cells(rounds));
            }
        }
    }
    Ok(())
}

/// Formats the rate, the ratio and the failures of several rounds, each of which is a control and a run with shared keys.
fn cells(rounds: &[(Measured, Measured)]) -> String {
    let rates: Vec<_> = rounds.iter().map(|(_, shared)| shared.per_second).collect();
    let ratios: Vec<_> = rounds.iter().map(|(control, shared)| shared.per_second / control.per_second).collect();
    let failures: Vec<_> =
        rounds.iter().flat_map(|(control, shared)| [control, shared]).flat_map(|run| &run.failures).collect();
    if let Some(first) = failures.first() {
        eprintln!("{} calls failed, for example: {first}", failures.len());
    }
    let ratio = number(quantile(&ratios, 0.5).unwrap_or_default(), 2);
    format!("{} | {ratio} | {}", median_with_range(&rates), number(failures.len() as f64, 0))
}

/// Creates the shape's topic, if it has one, and returns the connection through kv-client.
async fn client_connections(client: &Client, shape: &Shape) -> Result<Vec<Connection>, String> {
    let topic = client.topic(shape.topic().unwrap_or("unused"));
    if shape.topic().is_some() {
        topic.create(TopicOptions::default()).await.map_err(text)?;
    }
    Ok(vec![Connection::Client(client.clone(), topic)])
}

/// Opens several connections to each node, regardless of where the leaders are.
async fn grpc_connections(kv: &Cluster, shape: &Shape) -> Result<Vec<Connection>, String> {
    let mut connections = Vec::new();
    for node in (0..NODES).cycle().take(NODES * UNARY_CONNECTIONS) {
        connections.push(Connection::Grpc(kv.channel(node).await?, shape.topic().unwrap_or_default().to_owned()));
    }
    Ok(connections)
}

/// One run of a shape, with keys that no other run uses.
#[derive(Clone)]
struct Run {
    shape: Arc<Shape>,
    id: u64,
    /// Whether all callers use the same counters and overwritten keys.
    is_shared: bool,
}

impl Run {
    fn new(shape: &Arc<Shape>, is_shared: bool) -> Self {
        Self { shape: Arc::clone(shape), id: fastrand::u64(..), is_shared }
    }

    /// Returns the steps of a caller's call with the number `call`, each with its key.
    fn steps(&self, caller: usize, call: u64) -> Vec<(Step, String)> {
        let key = |(step, tag): &(Step, String)| match step {
            Step::Counter { .. } | Step::Overwrite if self.is_shared => (*step, format!("{{{tag}}}/{:x}", self.id)),
            Step::Counter { .. } | Step::Overwrite => (*step, format!("{{{tag}}}/{:x}/{caller}", self.id)),
            Step::NewKey | Step::Publish => (*step, format!("{{{tag}}}/{:x}/{caller}/{call}", self.id)),
        };
        let mut steps: Vec<_> = self.shape.steps.iter().map(key).collect();
        if self.shape.is_shuffled {
            fastrand::shuffle(&mut steps);
        }
        steps
    }

    /// Runs `callers` closed loops, and counts their commits during `window`. Failures also count for the calls that are
    /// still in flight when the window ends, since those include the starved ones.
    async fn measure(&self, connections: &[Connection], callers: usize, window: Duration) -> Result<Measured, String> {
        let start = Instant::now() + RAMP;
        let counted = start..start + window;
        let mut tasks = JoinSet::new();
        for (caller, connection) in connections.iter().cloned().cycle().take(callers).enumerate() {
            let (run, counted) = (self.clone(), counted.clone());
            tasks.spawn(async move {
                let mut results = Vec::new();
                while Instant::now() < counted.end {
                    let call = results.len() as u64;
                    let result = connection.commit(&run.steps(caller, call), &format!("{caller}/{call}").into()).await;
                    results.push(result.map(|()| counted.contains(&Instant::now())));
                    // A call can fail without awaiting anything, which would block the single-threaded runtime.
                    tokio::task::yield_now().await;
                }
                Ok(results)
            });
        }

        let results: Vec<_> = joined(tasks).await?.into_iter().flatten().collect();
        Ok(Measured {
            per_second: results.iter().filter(|result| **result == Ok(true)).count() as f64 / window.as_secs_f64(),
            commits: results.iter().flatten().count() as i64,
            failures: results.into_iter().filter_map(Result::err).collect(),
        })
    }

    /// Checks that each shared counter includes every commit, and that one call wrote all shared keys last.
    async fn check(&self, client: &Client, measured: &Measured) -> Result<(), String> {
        let steps = self.steps(0, 0);
        let shared: Vec<_> =
            steps.iter().filter(|(step, _)| matches!(step, Step::Counter { .. } | Step::Overwrite)).collect();
        let read = shared.iter().fold(kv_client::Transaction::new(), |transaction, (_, key)| transaction.get(key));
        let entries = client.transact(read).await.map_err(text)?.reads.unwrap_or_default();

        let applied = measured.commits..=measured.commits + measured.failures.len() as i64;
        let mut results = BTreeSet::new();
        for ((step, key), entry) in shared.into_iter().zip(entries) {
            let value: Bytes = entry.ok_or_else(|| format!("{key} is missing"))?.value;
            let Step::Counter { by, .. } = step else {
                results.insert(value);
                continue;
            };
            let count = String::from_utf8_lossy(&value).parse::<i64>().map_err(text)? * by;
            if !applied.contains(&count) {
                return Err(format!("{key} counts {count} commits instead of {applied:?}"));
            }
            results.insert(count.to_string().into());
        }
        (results.len() == 1).ok_or_else(|| format!("the shared keys of one transaction differ: {results:?}"))
    }
}
