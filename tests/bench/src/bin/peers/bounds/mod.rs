//! `peers --bounds`: the cost of scans, watches, transactions and expiry beside etcd's, and whether each bound is met.
//! The benchmark of the steady state measures [`failover`] on the same clusters.
//!
//! Each run has a new cluster of three nodes, and only one cluster runs at a time: kv, etcd, kv, etcd. Both get the same
//! keys of 16 bytes and values of 100 bytes. All writes are on the disks of a majority, and all reads are linearizable.
//! kv-client sends its requests to the leaders, so those for etcd go to its leader too.
//!
//! Each workload checks its answers. A wrong answer or a failed call ends the program with an error. A missed bound
//! does not: the table says so.
//!
//! *Caveat*: the load and the servers share the machine, so other work on it shows in every latency.

mod cluster;
mod expiry;
mod failover;
mod scan;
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

/// Bytes of each value.
const VALUE_BYTES: usize = 100;
/// The longest wait for an answer, an event or a cluster. After it the run fails.
const PATIENCE: Duration = Duration::from_secs(60);

/// One run of one system.
struct Run<'a> {
    kind: Kind,
    args: &'a Args,
    data: &'a Path,
    /// The versions of the systems that have run.
    versions: &'a RefCell<BTreeSet<String>>,
}

impl Run<'_> {
    /// A new cluster. Only servers of kv get the settings.
    async fn cluster(&self, settings: &[&str]) -> Result<Cluster, String> {
        let cluster = Cluster::start(self.kind, self.args.server.clone(), settings, self.data).await?;
        self.versions.borrow_mut().insert(cluster.system.describe());
        Ok(cluster)
    }
}

/// Runs the parts that the command line names, and prints the table.
///
/// # Errors
/// If a cluster does not start, a call fails, or an answer is wrong.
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

/// Measures a fault on these systems in turn. Returns the results of the runs that succeeded, and the others' failures.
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

/// The value with this number: random bytes, so that no layer can compress them.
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

/// Fails if the work takes longer than [`PATIENCE`].
async fn in_time<T>(what: &str, work: impl Future<Output = Result<T, String>>) -> Result<T, String> {
    tokio::time::timeout(PATIENCE, work).await.map_err(|_| format!("no {what} within {PATIENCE:?}"))?
}

/// The results of all callers, or the first failure.
async fn joined<T: 'static>(mut callers: JoinSet<Result<T, String>>) -> Result<Vec<T>, String> {
    let mut results = Vec::new();
    while let Some(ended) = callers.join_next().await {
        results.push(ended.map_err(text)??);
    }
    Ok(results)
}
