//! The command line.

use std::path::PathBuf;

use clap::{ArgGroup, Parser, ValueEnum, builder::PossibleValuesParser, value_parser};
use kv_bench::{kind::Kind, workload};

/// The name by which `--loads` selects the faults of a leader.
pub(crate) const FAILOVER: &str = "failover";
/// The systems whose failover is measured.
pub(crate) const FAILOVER_SYSTEMS: [Kind; 2] = [Kind::Kv, Kind::Etcd];

/// Runs the same loads on kv, etcd and Valkey. By default it measures the steady state and failover.
#[derive(Debug, Parser)]
#[command(name = "peers", version, args_override_self = true)]
#[command(group = ArgGroup::new("other").args(["bounds", "members", "layouts", "topics"]))]
pub(crate) struct Args {
    /// The server of kv; by default the one in this program's directory
    #[arg(long)]
    pub(crate) server: Option<PathBuf>,
    /// The directory for data, which must not exist; a temporary one if not given
    #[arg(long)]
    pub(crate) data: Option<PathBuf>,
    /// Rewrites the manual's tables and plots from the saved results, without measuring
    #[arg(long, exclusive = true)]
    pub(crate) render: bool,

    /// Measures one host with each of these numbers of members, joined by commas. Prints a table in Markdown
    #[arg(long, value_name = "COUNTS", value_delimiter = ',')]
    pub(crate) members: Vec<usize>,
    /// Measures puts on three members and on twelve. Prints a table in Markdown
    #[arg(long)]
    pub(crate) layouts: bool,
    /// Measures a queue beside a stream of Valkey, with backlogs of --keys messages and of ten times as many
    #[arg(long)]
    pub(crate) topics: bool,

    /// With --members, --layouts, --topics or --bounds: the number of runs of each system
    #[arg(long, default_value_t = 5, requires = "other", value_parser = value_parser!(u32).range(1..))]
    pub(crate) repeat: u32,
    /// With the same: measured seconds of each run
    #[arg(long, default_value_t = 10, requires = "other", value_parser = value_parser!(u64).range(1..))]
    pub(crate) secs: u64,
    /// With the same: different keys
    #[arg(long, default_value_t = 100_000, requires = "other", value_parser = value_parser!(u64).range(1..))]
    pub(crate) keys: u64,

    #[command(flatten)]
    pub(crate) steady: Steady,
    #[command(flatten)]
    pub(crate) bounds: Bounds,
}

/// The options of the default measurement.
#[derive(Debug, clap::Args)]
#[command(next_help_heading = "The steady state and failover")]
#[group(conflicts_with_all = ["other", "repeat", "secs", "keys"])]
pub(crate) struct Steady {
    /// Systems, joined by commas; all if not given
    #[arg(long, value_delimiter = ',', value_enum)]
    systems: Vec<Kind>,
    /// Loads, joined by commas; all if not given
    #[arg(long, value_delimiter = ',')]
    #[arg(value_parser = PossibleValuesParser::new(workload::all().map(|workload| workload.name).chain([FAILOVER])))]
    loads: Vec<String>,
    /// Another kv-server to measure, as the system kv-baseline
    #[arg(long, value_name = "SERVER")]
    pub(crate) baseline: Option<PathBuf>,
    /// Further flags for every kv-server, such as "--memory-bytes 268435456"
    #[arg(long, allow_hyphen_values = true)]
    flags: Option<String>,
    /// The measured rounds of each load, and the most runs of each fault
    #[arg(long, default_value_t = 5, value_parser = value_parser!(u8).range(1..))]
    pub(crate) rounds: u8,
    /// Multiplies the number of keys of each data set
    #[arg(long, default_value_t = 1.0, value_parser = factor)]
    pub(crate) key_factor: f64,
    /// Multiplies the length of each window, except in failover
    #[arg(long, default_value_t = 1.0, value_parser = factor)]
    pub(crate) time_factor: f64,
    /// Appends the results of each load to this file, as lines of JSON
    #[arg(long, value_name = "FILE")]
    pub(crate) results: Option<PathBuf>,
}

impl Steady {
    /// Whether the load with this name is to run.
    pub(crate) fn has(&self, load: &str) -> bool {
        self.loads.is_empty() || self.loads.iter().any(|name| name == load)
    }

    /// The systems that are to run.
    ///
    /// # Errors
    /// If a named system or the baseline would not be measured.
    pub(crate) fn kinds(&self) -> Result<Vec<Kind>, String> {
        let has_load = |kind: &Kind| {
            let fails_over = self.has(FAILOVER) && FAILOVER_SYSTEMS.contains(kind);
            fails_over || workload::all().any(|workload| self.has(workload.name) && workload.systems.contains(kind))
        };
        if let Some(idle) = self.systems.iter().find(|kind| !has_load(kind)) {
            return Err(format!("{} gets none of these loads: leave it out of --systems", idle.name()));
        }

        let mut kinds = self.systems.clone();
        if kinds.is_empty() {
            let has_server = |kind: &Kind| *kind != Kind::KvBaseline || self.baseline.is_some();
            kinds.extend(Kind::ALL.into_iter().filter(has_load).filter(has_server));

            // A server refuses a flag that it gets twice.
            for (variant, own_flag) in [(Kind::Kv2Gib, "--memory-bytes"), (Kind::KvLease, "--read-lease")] {
                let is_given = self.flags.as_ref().is_some_and(|flags| flags.contains(own_flag));
                kinds.retain(|kind| *kind != variant || !is_given);
            }
        }
        if kinds.contains(&Kind::KvBaseline) != self.baseline.is_some() {
            return Err("give --baseline exactly if the system kv-baseline gets a load".to_owned());
        }
        Ok(kinds)
    }

    /// The words of `--flags`.
    pub(crate) fn server_flags(&self) -> Vec<&str> {
        self.flags.iter().flat_map(|flags| flags.split_whitespace()).collect()
    }
}

fn factor(text: &str) -> Result<f64, &'static str> {
    text.parse().ok().filter(|factor| (0.001..=1_000.0).contains(factor)).ok_or("give a number from 0.001 to 1000")
}

/// The options of `--bounds`.
#[derive(Debug, clap::Args)]
#[command(next_help_heading = "Scans, watches, transactions and expiry")]
pub(crate) struct Bounds {
    /// Measures these parts on kv and etcd, joined by commas, or all if none is named. Prints a table in Markdown
    #[arg(id = "bounds", long = "bounds", value_name = "PARTS", value_delimiter = ',', value_enum, num_args = 0..)]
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
        for wrong in
            ["peers --bounds --results a", "peers --secs 1", "peers --leases 100", "peers --bounds --deadlines 0"]
        {
            assert_eq!(parts(wrong), None, "{wrong}");
        }
    }
}
