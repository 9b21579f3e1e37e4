//! `peers --bounds`: the cost of scans, watches, transactions and expiry beside etcd's, and whether each bound is met.
//!
//! Each turn has a new cluster of three nodes, and only one cluster runs at a time: kv, etcd, kv, etcd. Both get the same
//! keys of 16 bytes and values of 100 bytes. All writes are on the disks of a majority, and all reads are linearizable.
//! kv-client asks the leaders, so etcd is asked at its leader too.
//!
//! Each workload checks its answers. A wrong answer or a failed call ends the program with an error. A missed bound
//! does not: the table says so.
//!
//! *Caveat*: the load and the servers share the machine, so other work on it shows in every latency.

mod cluster;
mod expiry;
mod scan;
mod store;
mod table;
mod transactions;
mod watch;
mod watches;

use std::{cell::RefCell, collections::BTreeSet, fmt::Display, path::Path, time::Duration};

use bytes::Bytes;
use clap::{ValueEnum, value_parser};
use tokio::task::JoinSet;

use crate::{Args, systems, systems::Kind};
use cluster::Cluster;
use table::Table;

/// Bytes of each value.
const VALUE_BYTES: usize = 100;
/// The longest wait for an answer, an event or a cluster. After it the run fails.
const PATIENCE: Duration = Duration::from_secs(60);

/// The options of `--bounds`.
#[derive(Debug, clap::Args)]
#[command(next_help_heading = "Bounds of scans, watches, transactions and expiry")]
pub(crate) struct Options {
    /// Measures these parts on kv and etcd, joined by commas, or all if none is named. Prints a table in Markdown
    #[arg(long, value_name = "PARTS", value_delimiter = ',', value_enum, num_args = 0..)]
    #[arg(conflicts_with_all = ["workloads", "systems", "json", "html", "plots", "echo"])]
    bounds: Option<Vec<Part>>,
    /// Keys with deadlines that kv gets
    #[arg(long, default_value_t = 1_000_000, requires = "bounds", value_parser = value_parser!(u64).range(1..=100_000_000))]
    deadlines: u64,
    /// Seconds within which they are written, and then seconds within which they are due
    #[arg(long, default_value_t = 60, requires = "bounds", value_parser = value_parser!(u64).range(2..=3_600))]
    deadline_secs: u64,
    /// Keys with a lease each that etcd gets. It revokes at most 1,000 leases a second
    #[arg(long, default_value_t = 48_000, requires = "bounds", value_parser = value_parser!(u64).range(1..=100_000_000))]
    leases: u64,
    /// The same as --deadline-secs, for etcd
    #[arg(long, default_value_t = 60, requires = "bounds", value_parser = value_parser!(u64).range(2..=3_600))]
    lease_secs: u64,
}

impl Options {
    /// Whether the command line has `--bounds`.
    pub(crate) fn are_wanted(&self) -> bool {
        self.bounds.is_some()
    }
}

/// A group of workloads.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Part {
    /// Scans of --keys entries
    Scan,
    /// The time from a put to its event
    Watch,
    /// The memory of 10,000 watchers
    Watchers,
    /// Transactions beside puts, for --secs each
    Transactions,
    /// Many keys with deadlines; one turn, whatever --repeat says
    Expiry,
}

/// One turn of one system.
struct Turn<'a> {
    kind: Kind,
    args: &'a Args,
    data: &'a Path,
    /// The versions of the systems that have run.
    versions: &'a RefCell<BTreeSet<String>>,
}

impl Turn<'_> {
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
    if args.repeat == 0 || args.secs == 0 || args.keys == 0 {
        return Err("--repeat, --secs and --keys must be at least 1".to_owned());
    }
    let named = args.bounds.bounds.as_deref().filter(|parts| !parts.is_empty());
    let (data, mut table) = (systems::data(args.data.clone())?, Table::default());
    let versions = RefCell::default();
    for part in named.unwrap_or(Part::value_variants()) {
        let rounds = if *part == Part::Expiry { 1 } else { args.repeat };
        for (round, kind) in (1..=rounds).flat_map(|round| [(round, Kind::Kv), (round, Kind::Etcd)]) {
            eprintln!("{part:?}, round {round} of {rounds}: {}", kind.name());
            let turn = Turn { kind, args, data: data.path(), versions: &versions };
            let ran = match part {
                Part::Scan => scan::measure(&turn, &mut table).await,
                Part::Watch => watch::delay(&turn, &mut table).await,
                Part::Watchers => watch::memory(&turn, &mut table).await,
                Part::Transactions => transactions::measure(&turn, &mut table).await,
                Part::Expiry => expiry::measure(&turn, &mut table).await,
            };
            if let Err(error) = ran {
                println!("\n{table}");
                return Err(format!("{part:?} on {}: {error}", kind.name()));
            }
        }
    }
    versions.take().iter().for_each(|version| println!("{version}"));
    println!("\n{table}\nrepeat with: {}", crate::command());
    Ok(())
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

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[test]
    fn parts_are_optional_and_other_options_are_refused() {
        let parts = |line: &str| Args::try_parse_from(line.split(' ')).map(|args| args.bounds.bounds).ok();
        assert_eq!(parts("peers"), Some(None));
        assert_eq!(parts("peers --bounds --repeat 1"), Some(Some(Vec::new())));
        assert_eq!(parts("peers --bounds scan,expiry"), Some(Some(vec![Part::Scan, Part::Expiry])));
        for wrong in ["peers --bounds --json a", "peers --leases 100", "peers --bounds --deadlines 0"] {
            assert_eq!(parts(wrong), None, "{wrong}");
        }
    }
}
