//! The command line.

use std::path::PathBuf;

use clap::{Parser, ValueEnum, value_parser};
use kv_bench::kind::Kind;

/// Runs the same load on kv, etcd and Valkey.
#[derive(Debug, Parser)]
#[command(name = "peers", version, about, args_override_self = true)]
pub(crate) struct Args {
    /// Workloads by name, joined by commas; all if not given (see --list)
    #[arg(long, value_delimiter = ',')]
    pub(crate) workloads: Vec<String>,
    /// Names the workloads, and ends
    #[arg(long)]
    pub(crate) list: bool,
    /// The number of runs of each system
    #[arg(long, default_value_t = 5, value_parser = value_parser!(u32).range(1..))]
    pub(crate) repeat: u32,
    /// Measured seconds of each run, after half a second to warm up
    #[arg(long, default_value_t = 10, value_parser = value_parser!(u64).range(1..))]
    pub(crate) secs: u64,
    /// Different keys
    #[arg(long, default_value_t = 100_000, value_parser = value_parser!(u64).range(1..))]
    pub(crate) keys: u64,
    /// Systems, joined by commas; all if not given
    #[arg(long, value_delimiter = ',', value_enum)]
    pub(crate) systems: Vec<Kind>,
    /// The server of kv; by default the one in this program's directory
    #[arg(long)]
    pub(crate) server: Option<PathBuf>,
    /// The directory for data, which must not exist; a temporary one if not given
    #[arg(long)]
    pub(crate) data: Option<PathBuf>,
    /// Runs no benchmark, but one echo server with this number, for `kv bench`
    #[arg(long, value_name = "NODE", requires = "echo_addresses")]
    pub(crate) echo: Option<usize>,
    /// The addresses of all echo servers, joined by commas; the first is that of node 1
    #[arg(long, value_name = "ADDRESSES", value_delimiter = ',', requires = "echo")]
    pub(crate) echo_addresses: Vec<String>,
    /// Writes all figures to this file, as JSON
    #[arg(long)]
    pub(crate) json: Option<PathBuf>,
    /// Writes a page of plots to this file, as HTML
    #[arg(long)]
    pub(crate) html: Option<PathBuf>,
    /// Writes the plots of throughput and CPU to this directory, as SVG
    #[arg(long)]
    pub(crate) plots: Option<PathBuf>,
    /// Measures one host with each of these numbers of members, joined by commas. Prints a table in Markdown
    #[arg(long, value_name = "COUNTS", value_delimiter = ',')]
    #[arg(conflicts_with_all = ["workloads", "systems", "json", "html", "plots", "echo", "bounds"])]
    pub(crate) members: Vec<usize>,
    /// Measures puts on three members and on twelve. Prints a table in Markdown
    #[arg(long, conflicts_with_all = ["workloads", "systems", "json", "html", "plots", "echo", "bounds", "members"])]
    pub(crate) layouts: bool,
    /// Measures a queue beside a stream of Valkey, with backlogs of --keys messages and of ten times as many
    #[arg(long, conflicts_with_all = ["workloads", "systems", "json", "html", "plots", "echo", "bounds", "members", "layouts", "manual"])]
    pub(crate) topics: bool,
    /// Runs the fixed set of measurements of docs/benchmarks.md, and rewrites its results, tables and plots
    #[arg(long, conflicts_with_all = ["workloads", "systems", "json", "html", "plots", "echo", "bounds", "members", "layouts"])]
    pub(crate) manual: bool,
    /// With --manual: runs the further measurements of tests/bench/README.md instead
    #[arg(long, requires = "manual")]
    pub(crate) secondary: bool,
    /// With --manual: one run of a second on a few keys, to try the setup. Rewrites nothing
    #[arg(long, requires = "manual")]
    pub(crate) smoke: bool,
    /// Rewrites the tables and plots of docs/benchmarks.md from the saved results, without measuring
    #[arg(long, exclusive = true)]
    pub(crate) render: bool,
    /// Starts nothing, but gets --keys keys for --secs from these members of etcd, joined by commas. Prints JSON
    #[arg(long, value_name = "URLS", value_delimiter = ',')]
    #[arg(conflicts_with_all = ["workloads", "systems", "json", "html", "plots", "echo", "bounds", "members", "layouts", "manual"])]
    pub(crate) etcd: Vec<String>,
    /// With --etcd: writes each key once instead, with a value of 1 KiB, but stops after --secs
    #[arg(long, requires = "etcd")]
    pub(crate) fill: bool,
    #[command(flatten)]
    pub(crate) bounds: Bounds,
}

/// The options of `--bounds`.
#[derive(Debug, clap::Args)]
#[command(next_help_heading = "Scans, watches, transactions, expiry and failover")]
pub(crate) struct Bounds {
    /// Measures these parts on kv and etcd, joined by commas, or all if none is named. Prints a table in Markdown
    #[arg(id = "bounds", long = "bounds", value_name = "PARTS", value_delimiter = ',', value_enum, num_args = 0..)]
    #[arg(conflicts_with_all = ["workloads", "systems", "json", "html", "plots", "echo"])]
    pub(crate) parts: Option<Vec<Part>>,
    /// Keys with deadlines that kv gets
    #[arg(long, default_value_t = 1_000_000, requires = "bounds", value_parser = value_parser!(u64).range(1..=100_000_000))]
    pub(crate) deadlines: u64,
    /// Seconds within which they are written, and then seconds within which they are due
    #[arg(long, default_value_t = 60, requires = "bounds", value_parser = value_parser!(u64).range(2..=3_600))]
    pub(crate) deadline_secs: u64,
    /// Keys with a lease each that etcd gets. It revokes at most 1,000 leases a second
    #[arg(long, default_value_t = 48_000, requires = "bounds", value_parser = value_parser!(u64).range(1..=100_000_000))]
    pub(crate) leases: u64,
    /// The same as --deadline-secs, for etcd
    #[arg(long, default_value_t = 60, requires = "bounds", value_parser = value_parser!(u64).range(2..=3_600))]
    pub(crate) lease_secs: u64,
}

/// A group of workloads.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Part {
    /// Scans of --keys entries
    Scan,
    /// The time from a put to its event
    Watch,
    /// The memory of 10,000 watchers
    Watchers,
    /// Transactions beside puts, for --secs each
    Transactions,
    /// Many keys with deadlines; one run, whatever --repeat says
    Expiry,
    /// The latency of puts while a leader is killed, frozen, or has a slow disk. Needs strace
    Failover,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_are_optional_and_other_options_are_refused() {
        let parts = |line: &str| Args::try_parse_from(line.split(' ')).map(|args| args.bounds.parts).ok();
        assert_eq!(parts("peers"), Some(None));
        assert_eq!(parts("peers --bounds --repeat 1"), Some(Some(Vec::new())));
        assert_eq!(parts("peers --bounds scan,expiry"), Some(Some(vec![Part::Scan, Part::Expiry])));
        for wrong in ["peers --bounds --json a", "peers --leases 100", "peers --bounds --deadlines 0"] {
            assert_eq!(parts(wrong), None, "{wrong}");
        }
    }
}
