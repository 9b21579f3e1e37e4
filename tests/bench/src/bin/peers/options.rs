//! Command-line options of the `peers` benchmark.

use std::path::PathBuf;

use clap::{ArgGroup, Parser, ValueEnum, builder::PossibleValuesParser, value_parser};
use kv_bench::{
    contention::{self, Callers, Load},
    kind::Kind,
    workload,
};

/// The `--loads` value that selects all put and get workloads.
const STEADY: &str = "steady";
/// The `--loads` value that selects the transaction workloads.
const TRANSACTIONS: &str = "transactions";
/// The `--loads` value that selects the transaction workloads whose calls read a key or carry a fence.
const SHARED_KEYS: &str = "shared-keys";
/// The `--loads` value that selects the leader failover benchmarks.
pub(crate) const FAILOVER: &str = "failover";
/// The systems that the failover benchmarks run against.
pub(crate) const FAILOVER_SYSTEMS: [Kind; 2] = [Kind::Kv, Kind::Etcd];

/// Runs the same workloads against kv, etcd, NATS and Valkey. By default, measures steady-state performance,
/// transactions and failover.
#[derive(Debug, Parser)]
#[command(name = "peers", version, args_override_self = true)]
#[command(group = ArgGroup::new("other").args(["bounds", "members", "layouts", "topics", "shapes", "catch_up"]))]
pub(crate) struct Args {
    /// Path to the kv-server binary. Defaults to the kv-server in the same directory as this executable
    #[arg(long)]
    pub(crate) server: Option<PathBuf>,
    /// Path to a second kv-server binary to compare against, for --catch-up or as the system kv-baseline
    #[arg(long, value_name = "SERVER", conflicts_with_all = ["bounds", "members", "layouts", "topics", "shapes"])]
    pub(crate) baseline: Option<PathBuf>,
    /// Directory for the clusters' data, which must not exist yet. Defaults to a temporary directory
    #[arg(long)]
    pub(crate) data: Option<PathBuf>,
    /// Regenerates the manual's tables and plots from the saved results, without running any benchmark
    #[arg(long, exclusive = true)]
    pub(crate) render: bool,

    /// Benchmarks a single server process that runs each of these numbers of nodes (comma-separated), and prints a
    /// Markdown table
    #[arg(long, value_name = "COUNTS", value_delimiter = ',')]
    pub(crate) members: Vec<usize>,
    /// Compares the cost of puts in clusters of three and twelve nodes that were formed in different ways, and prints a
    /// Markdown table
    #[arg(long)]
    pub(crate) layouts: bool,
    /// Compares a kv queue with a Valkey stream at two backlog sizes: --keys messages, and ten times as many
    #[arg(long)]
    pub(crate) topics: bool,
    /// Draws this many transactions that share counters or keys, measures them on kv and etcd, and prints a Markdown table
    #[arg(long, value_name = "COUNT")]
    pub(crate) shapes: Option<u32>,
    /// Measures watches that catch up from disk, next to etcd, and prints a Markdown table. With --baseline, it
    /// compares the cost of deletes and expiries instead
    #[arg(long, conflicts_with_all = ["secs", "keys"])]
    pub(crate) catch_up: bool,
    /// Repeats the shapes of an earlier run. By default, they are new
    #[arg(long, requires = "shapes")]
    pub(crate) seed: Option<u64>,

    /// Number of runs per system, for --members, --layouts, --topics, --shapes, --catch-up and --bounds
    #[arg(long, default_value_t = 5, requires = "other", value_parser = value_parser!(u32).range(1..))]
    pub(crate) repeat: u32,
    /// Measured duration of each run in seconds, for --members, --layouts, --shapes and --bounds
    #[arg(long, default_value_t = 10, requires = "other", value_parser = value_parser!(u64).range(1..))]
    pub(crate) secs: u64,
    /// Number of distinct keys, for --members, --layouts, --topics and --bounds
    #[arg(long, default_value_t = 100_000, requires = "other", value_parser = value_parser!(u64).range(1..))]
    pub(crate) keys: u64,

    #[command(flatten)]
    pub(crate) steady: Steady,
    #[command(flatten)]
    pub(crate) bounds: Bounds,
}

/// Options for the default benchmark, which measures steady-state performance, transactions and failover.
#[derive(Debug, clap::Args)]
#[command(next_help_heading = "Steady state, transactions and failover")]
#[group(conflicts_with_all = ["other", "repeat", "secs", "keys"])]
pub(crate) struct Steady {
    /// Comma-separated list of systems to benchmark. Defaults to all systems
    #[arg(long, value_delimiter = ',', value_enum)]
    systems: Vec<Kind>,
    /// Comma-separated list of workloads to run. "steady" selects all put and get workloads, and "transactions" the
    /// transaction workloads that the manual shows, of which "shared-keys" selects read-* and fence-*. Defaults to
    /// steady,transactions,failover
    #[arg(long, value_delimiter = ',', value_parser = load_names())]
    loads: Vec<String>,
    /// Levels of concurrency for the transaction workloads, each COUNT or COUNT/CLIENTS, for example 1,256,1000/16.
    /// Defaults to those that the manual shows
    #[arg(long, value_delimiter = ',')]
    callers: Vec<Callers>,
    /// Extra flags to pass to every kv-server, for example "--memory-bytes 268435456"
    #[arg(long, allow_hyphen_values = true)]
    flags: Option<String>,
    /// Number of measured rounds per workload. Also caps the number of runs for each fault in the failover benchmark
    #[arg(long, default_value_t = 5, value_parser = value_parser!(u8).range(1..))]
    pub(crate) rounds: u8,
    /// Scales the number of keys in each data set by this factor. Does not affect the transaction workloads
    #[arg(long, default_value_t = 1.0, value_parser = factor)]
    pub(crate) key_factor: f64,
    /// Scales the length of each measurement window by this factor. Does not affect the failover benchmark
    #[arg(long, default_value_t = 1.0, value_parser = factor)]
    pub(crate) time_factor: f64,
    /// Appends each workload's results to this file, in JSON Lines format
    #[arg(long, value_name = "FILE")]
    pub(crate) results: Option<PathBuf>,
}

impl Steady {
    /// Checks whether the workload with the given name was selected to run.
    pub(crate) fn has(&self, load: &str) -> bool {
        let is_steady = workload::all().any(|workload| workload.name == load);
        self.loads.is_empty() || self.loads.iter().any(|name| name == load || (name == STEADY && is_steady))
    }

    /// Returns the levels of concurrency at which to run a transaction workload on the system `kind`. The list is empty
    /// if the workload should not run there.
    fn callers(&self, load: &Load, kind: Kind) -> Vec<Callers> {
        let is_guarded = contention::GUARDED_LOADS.contains(load);
        let is_named = self.loads.iter().any(|name| name == load.name || (name == SHARED_KEYS && is_guarded));
        let published = load.published_callers(kind);
        let is_selected = is_named || (self.has(TRANSACTIONS) && !published.is_empty());
        if !is_selected || !contention::SYSTEMS.contains(&kind) {
            Vec::new()
        } else if !self.callers.is_empty() {
            self.callers.clone()
        } else if published.is_empty() {
            contention::COMPARED_CALLERS.to_vec()
        } else {
            published
        }
    }

    /// Returns the selected combinations of a workload in `loads` and a level of concurrency for the system `kind`.
    pub(crate) fn cases(&self, loads: impl IntoIterator<Item = Load>, kind: Kind) -> Vec<(Load, Callers)> {
        let cases = |load| self.callers(&load, kind).into_iter().map(move |callers| (load, callers));
        loads.into_iter().flat_map(cases).collect()
    }

    /// Returns the systems to benchmark.
    ///
    /// # Errors
    /// Fails if `--systems` names a system that none of the selected workloads runs against. Also fails unless
    /// `--baseline` is given exactly when the system kv-baseline is benchmarked.
    pub(crate) fn kinds(&self, has_baseline: bool) -> Result<Vec<Kind>, String> {
        let has_load = |kind: &Kind| {
            let fails_over = self.has(FAILOVER) && FAILOVER_SYSTEMS.contains(kind);
            let transacts = !self.cases(contention::loads(), *kind).is_empty();
            fails_over
                || transacts
                || workload::all().any(|workload| self.has(workload.name) && workload.systems.contains(kind))
        };
        if let Some(idle) = self.systems.iter().find(|kind| !has_load(kind)) {
            return Err(format!("{} gets none of these loads: leave it out of --systems", idle.name()));
        }

        let mut kinds = self.systems.clone();
        if kinds.is_empty() {
            let has_server = |kind: &Kind| *kind != Kind::KvBaseline || has_baseline;
            kinds.extend(Kind::ALL.into_iter().filter(has_load).filter(has_server));

            // The server rejects duplicate flags, so skip any variant whose own flag is already in `--flags`.
            for (variant, own_flag) in [(Kind::Kv2Gib, "--memory-bytes"), (Kind::KvLease, "--read-lease")] {
                let is_given = self.flags.as_ref().is_some_and(|flags| flags.contains(own_flag));
                kinds.retain(|kind| *kind != variant || !is_given);
            }
        }
        if kinds.contains(&Kind::KvBaseline) != has_baseline {
            return Err("give --baseline exactly if the system kv-baseline gets a load".to_owned());
        }
        Ok(kinds)
    }

    /// Splits the value of `--flags` at whitespace into kv-server arguments.
    pub(crate) fn server_flags(&self) -> Vec<&str> {
        self.flags.iter().flat_map(|flags| flags.split_whitespace()).collect()
    }
}

fn load_names() -> PossibleValuesParser {
    let steady = workload::all().map(|workload| workload.name);
    let transactions = contention::loads().map(|load| load.name);
    PossibleValuesParser::new(
        [STEADY, TRANSACTIONS, SHARED_KEYS, FAILOVER].into_iter().chain(steady).chain(transactions),
    )
}

fn factor(text: &str) -> Result<f64, &'static str> {
    text.parse().ok().filter(|factor| (0.001..=1_000.0).contains(factor)).ok_or("give a number from 0.001 to 1000")
}

/// Options for the `--bounds` benchmarks.
#[derive(Debug, clap::Args)]
#[command(next_help_heading = "Scans, watches, transactions and expiry")]
pub(crate) struct Bounds {
    /// Runs these benchmarks (comma-separated) against kv and etcd, or all of them if none is named, and prints a
    /// Markdown table
    #[arg(id = "bounds", long = "bounds", value_name = "PARTS", value_delimiter = ',', value_enum, num_args = 0..)]
    pub(crate) parts: Option<Vec<Part>>,
    /// Number of keys with a TTL that the expiry benchmark writes to kv
    #[arg(long, default_value_t = 1_000_000, requires = "bounds", value_parser = value_parser!(u64).range(1..=100_000_000))]
    pub(crate) deadlines: u64,
    /// Number of seconds over which the expiry benchmark writes its keys to kv. This is also each key's TTL, so the
    /// keys expire over an equally long period
    #[arg(long, default_value_t = 60, requires = "bounds", value_parser = value_parser!(u64).range(2..=3_600))]
    pub(crate) deadline_secs: u64,
    /// Number of keys that the expiry benchmark writes to etcd, each with its own lease. Note that etcd revokes at most
    /// 1,000 leases per second
    #[arg(long, default_value_t = 48_000, requires = "bounds", value_parser = value_parser!(u64).range(1..=100_000_000))]
    pub(crate) leases: u64,
    /// Seconds over which the expiry benchmark writes its keys to etcd, and the TTL of their leases
    #[arg(long, default_value_t = 60, requires = "bounds", value_parser = value_parser!(u64).range(2..=3_600))]
    pub(crate) lease_secs: u64,
}

/// A group of benchmarks that `--bounds` can select.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Part {
    /// Full scans over --keys entries
    Scan,
    /// Latency from a put to its watch event
    Watch,
    /// Memory use of 10,000 watchers
    Watchers,
    /// Cost of transactions compared with plain puts. Each measurement lasts --secs seconds
    Transactions,
    /// Expiry of many keys with a TTL. Runs once, regardless of --repeat
    Expiry,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_published_transaction_workloads_run_unless_named() {
        let counts = |line: &str, name: &str, kind| {
            let load = contention::loads().find(|load| load.name == name).unwrap();
            let callers = Args::parse_from(line.split(' ')).steady.callers(&load, kind);
            Vec::from_iter(callers.iter().map(|callers| callers.count))
        };
        assert_eq!(counts("peers", "update", Kind::Kv), [1, 1_000, 1_000]);
        assert_eq!(counts("peers --loads transactions --callers 7", "sale", Kind::Etcd), [7]);
        assert_eq!(counts("peers --loads update", "update", Kind::Etcd), [1, 16, 1_000]);
        assert_eq!(counts("peers --loads shared-keys", "fence-own", Kind::Etcd), [64]);
        assert!(counts("peers --loads shared-keys", "sale", Kind::Kv).is_empty());
        assert!(counts("peers", "update", Kind::Etcd).is_empty());
        assert!(counts("peers --loads steady", "sale", Kind::Kv).is_empty());
        assert!(counts("peers --loads sale", "sale", Kind::Nats).is_empty());
    }

    #[test]
    fn only_the_steady_state_and_catch_ups_take_a_baseline() {
        let is_valid = |line: &str| Args::try_parse_from(line.split(' ')).is_ok();
        assert!(is_valid("peers --baseline old --rounds 1"));
        assert!(is_valid("peers --catch-up --baseline old --repeat 3"));
        assert!(!is_valid("peers --layouts --baseline old"));
    }

    #[test]
    fn parts_are_optional_and_other_options_are_refused() {
        let parts = |line: &str| Args::try_parse_from(line.split(' ')).map(|args| args.bounds.parts).ok();
        assert_eq!(parts("peers"), Some(None));
        assert_eq!(parts("peers --bounds --repeat 1"), Some(Some(Vec::new())));
        assert_eq!(parts("peers --bounds scan,expiry"), Some(Some(vec![Part::Scan, Part::Expiry])));
        for wrong in
            ["peers --bounds --results a", "peers --secs 1", "peers --leases 100", "peers --bounds --deadlines 0"]
        {
            assert_eq!(parts(wrong), None, "{wrong}");
        }
    }
}
