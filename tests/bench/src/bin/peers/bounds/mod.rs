//! `peers --bounds`: compares the cost of scans, watches, transactions and expiry in kv and etcd, and reports whether
//! kv meets each performance bound. The steady-state benchmark uses the same cluster setup to measure [`failover`], and
//! [`transactions`] under contention.
//!
//! Each run starts a new three-node cluster, and only one cluster runs at a time, alternating between kv and etcd. Both
//! get the same 16-byte keys and 100-byte values. All writes are durable on a quorum, and all reads are linearizable.
//! kv-client sends its requests to the leaders, so etcd requests go to its leader too.
//!
//! Each workload verifies its responses. A wrong response or a failed request makes the benchmark exit with an error. A
//! missed bound is only reported in the table.
//!
//! *Caveat*: the load generator and the servers share one machine, so any other work on it affects all latencies.

pub(crate) mod catch_up;
mod cluster;
mod expiry;
mod failover;
mod scan;
pub(crate) mod shapes;
mod store;
mod table;
mod transactions;
mod watch;
mod watches;

use std::{cell::RefCell, collections::BTreeSet, fmt::Display, path::Path, time::Duration};

use bytes::Bytes;
use clap::ValueEnum;
use kv_bench::{fault::Fault, kind::Kind, results::Series};
use tokio::task::JoinSet;

use crate::{
    options::{Args, Part},
    systems,
};
use cluster::Cluster;
use table::Table;
pub(crate) use transactions::contention::{Contender, Figures};

/// Size of each value, in bytes.
const VALUE_BYTES: usize = 100;
/// Timeout for a response, a watch event or cluster startup. The run fails if it expires.
const PATIENCE: Duration = Duration::from_mins(1);

/// The context for one benchmark run against one system.
struct Run<'a> {
    kind: Kind,
    args: &'a Args,
    data: &'a Path,
    /// Collects the version strings of all systems that were started, for printing with the results.
    versions: &'a RefCell<BTreeSet<String>>,
}

impl Run<'_> {
    /// Starts a new cluster of this run's system. `settings` are extra kv-server flags, and are ignored for etcd.
    async fn cluster(&self, settings: &[&str]) -> Result<Cluster, String> {
        let cluster = Cluster::start(self.kind, self.args.server.clone(), settings, self.data).await?;
        self.versions.borrow_mut().insert(cluster.system.describe());
        Ok(cluster)
    }
}

/// Runs the benchmarks selected with `--bounds`, and prints the results table.
///
/// # Errors
/// Fails if a cluster does not start, a request fails, or a response is wrong.
pub(crate) async fn run(args: &Args) -> Result<(), String> {
    let named = args.bounds.parts.as_deref().filter(|parts| !parts.is_empty());
    let data = systems::data(args.data.clone())?;
    let mut table = Table::default();
    let versions = RefCell::default();

    for part in named.unwrap_or(Part::value_variants()) {
        let rounds = if *part == Part::Expiry { 1 } else { args.repeat };
        for (round, kind) in (1..=rounds).flat_map(|round| [(round, Kind::Kv), (round, Kind::Etcd)]) {
            eprintln!("{part:?}, round {round} of {rounds}: {}", kind.name());
            let run = Run { kind, args, data: data.path(), versions: &versions };
            let ran = match part {
                Part::Scan => scan::measure(&run, &mut table).await,
                Part::Watch => watch::delay(&run, &mut table).await,
                Part::Watchers => watch::memory(&run, &mut table).await,
                Part::Transactions => transactions::measure(&run, &mut table).await,
                Part::Expiry => expiry::measure(&run, &mut table).await,
            };
            if let Err(error) = ran {
                println!("\n{table}");
                return Err(format!("{part:?} on {}: {error}", kind.name()));
            }
        }
    }

    versions.take().iter().for_each(|version| println!("{version}"));
    println!("\n{table}");
    Ok(())
}

/// Runs the failover benchmark for `fault`, alternating between the given systems. Returns the results of the
/// successful runs, and the error messages of the failed runs.
pub(crate) async fn run_failover(args: &Args, fault: Fault, kinds: &[Kind], data: &Path) -> (Vec<Series>, Vec<String>) {
    let mut table = Table::default();
    let mut failures = Vec::new();
    for _ in 0..fault.rounds().min(args.steady.rounds.into()) {
        for &kind in kinds {
            let run = Run { kind, args, data, versions: &RefCell::default() };
            if let Err(error) = failover::measure(&run, fault, &mut table).await {
                failures.push(format!("{} on {}: {error}", fault.name(), kind.name()));
            }
        }
    }
    (table.series(), failures)
}

/// Generates a deterministic value from the seed `number`. The bytes are pseudo-random, so that no layer can compress
/// them.
fn value(number: u64) -> Bytes {
    let mut bytes = vec![0; VALUE_BYTES];
    fastrand::Rng::with_seed(number).fill(&mut bytes);
    bytes.into()
}

fn text(error: impl Display) -> String {
    error.to_string()
}

fn millis(time: Duration) -> f64 {
    time.as_secs_f64() * 1e3
}

/// Awaits `work` with a timeout of [`PATIENCE`]. `what` names the awaited result in the timeout error.
async fn with_timeout<T>(what: &str, work: impl Future<Output = Result<T, String>>) -> Result<T, String> {
    tokio::time::timeout(PATIENCE, work).await.map_err(|_| format!("no {what} within {PATIENCE:?}"))?
}

/// Waits for all tasks in the set and returns their results, or the first error.
async fn joined<T: 'static>(mut callers: JoinSet<Result<T, String>>) -> Result<Vec<T>, String> {
    let mut results = Vec::new();
    while let Some(ended) = callers.join_next().await {
        results.push(ended.map_err(text)??);
    }
    Ok(results)
}
