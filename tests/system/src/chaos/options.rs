//! Command-line options of `chaos`, and checks that this machine supports them.

use std::{ffi::OsString, path::PathBuf};

use crate::{
    chaos::{
        machines::{
            namespaces::Namespaces,
            tools::{self, Tool},
        },
        nemesis::{Nemesis, Requirement},
    },
    harness::AGING_FLAGS,
    workloads::Workload,
};

/// Inject faults into a local cluster, and check every response that its clients receive.
///
/// The workloads leave a third of the shards idle, except those of --data, --topics, --publishes and --snapshots. After
/// the last fault, the nodes are restarted one at a time under load, and each must become ready within a minute.
///
/// Exit status: 0 no violations, 1 a guarantee was violated or your command failed, 2 no verdict: the run was
/// incomplete, your command saw no fault, a guarantee could not be checked, or the machine was too slow.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct Options {
    /// Comma-separated kinds of faults (nemeses) to inject. Use `all` for every cluster fault that can run on this
    /// machine, or `none` for no faults. Defaults to kill,pause,partition, or to just kill with --application-faults.
    #[arg(long, value_name = "LIST")]
    nemesis: Option<String>,
    /// List the nemeses, show whether each can run on this machine, and exit.
    #[arg(long)]
    pub(crate) list: bool,
    /// How long to inject faults, in seconds. Defaults to 60 without COMMAND. With COMMAND, faults continue for as long
    /// as it runs, or for 70 seconds with --application-faults.
    #[arg(long)]
    secs: Option<u64>,
    /// Stop after this many faults, even if there is time left.
    #[arg(long, value_name = "N")]
    pub(crate) faults: Option<u64>,
    /// Seed for all random choices.
    #[arg(long, default_value_t = 1)]
    pub(crate) seed: u64,
    /// Number of nodes that the cluster starts with.
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u64).range(3..=9))]
    pub(crate) nodes: u64,
    /// Number of shards that the cluster starts with.
    #[arg(long, value_name = "N", default_value_t = 12)]
    pub(crate) shards: u32,
    /// Age the cluster before the workloads start, as if it had run for months: its write-ahead logs have rolled over,
    /// most Raft logs are empty, and files have been compacted. Implied by --older.
    ///
    /// This gives the nodes the smallest memory budget, and needs at least six shards on each node.
    #[arg(long)]
    aged: bool,
    /// Comma-separated client workloads: register, append, counter, mix, sessions, async, or `all` for these six. You
    /// can also add transactions, which checks transactions and snapshots for strict serializability.
    #[arg(long, value_name = "LIST", default_value = "all")]
    pub(crate) workload: String,
    /// Also run seven workloads that check invariants rather than linearizability: bank transfers and counters, sales
    /// with bounded increments, transactions that read one key or scan a range, watches, locks with fencing, and key
    /// expiry.
    ///
    /// The calls of these workloads don't appear in the history or the HTML report. The workloads ignore --tasks,
    /// --pause-ms and --keys, and --patient doesn't count their failed calls as violations.
    #[arg(long)]
    pub(crate) data: bool,
    /// Also check publishing to, subscribing to and consuming from topics. Can't be used with --older.
    #[arg(long, conflicts_with = "older")]
    pub(crate) topics: bool,
    /// Also check that a message is stored at most once if it is published over raw gRPC, without the client library.
    /// Use this with the `stall` nemesis. Can't be used with --older.
    #[arg(long, conflicts_with = "older")]
    pub(crate) publishes: bool,
    /// Also check that each snapshot reflects a single point in time. Can't be used with --older.
    ///
    /// There are three checks. First, the total balance of 5,000 accounts is constant. Second, all snapshots, gets and
    /// writes fit into a single order. Third, sequentially written keys have no gaps. Backups also get the third check,
    /// unless the `backup` nemesis is enabled.
    ///
    /// To show that the checks are effective, they are repeated on scans without a snapshot, which must fail them.
    #[arg(long, conflicts_with = "older")]
    pub(crate) snapshots: bool,
    /// Number of concurrent client tasks. The `transactions` workload gets five extra tasks if it runs alongside other
    /// workloads.
    #[arg(long, value_name = "N", default_value_t = 12)]
    pub(crate) tasks: usize,
    /// Average delay between a task's calls, in milliseconds.
    #[arg(long, value_name = "MS", default_value_t = 20)]
    pub(crate) pause_ms: u64,
    /// Require the client's retries to mask all faults. Calls get a deadline of 10 seconds instead of 3, and any
    /// failure other than a timeout at that deadline is a violation.
    ///
    /// Use this with faults that leave a quorum available or end within the deadline. The `sessions` workload is
    /// exempt, because it uses shorter deadlines.
    #[arg(long)]
    pub(crate) patient: bool,
    /// Number of keys that each workload uses at a time.
    #[arg(long, value_name = "N", default_value_t = 6)]
    pub(crate) keys: u64,
    /// Typical delay between two faults from the same nemesis (fault injector), in milliseconds. Each delay is chosen
    /// at random between half and twice this value.
    #[arg(long, value_name = "MS", default_value_t = 2_500)]
    pub(crate) every_ms: u64,
    /// The kv-server binary to test. Defaults to the one in this program's directory, or else the one on the PATH.
    /// Under `cargo run`, it is built first.
    #[arg(long, value_name = "FILE")]
    pub(crate) server: Option<PathBuf>,
    /// An older kv-server binary, which all nodes run until the `upgrade` nemesis upgrades them. Implies --aged.
    #[arg(long, value_name = "FILE")]
    pub(crate) older: Option<PathBuf>,
    /// Extra flags for the server, separated by spaces, such as `--read-lease`.
    #[arg(long, value_name = "FLAGS", default_value = "", allow_hyphen_values = true)]
    pub(crate) server_flags: String,
    /// Directory for the run's files, which must not exist yet. Defaults to a new directory under the system's
    /// temporary directory.
    #[arg(long, value_name = "DIR")]
    pub(crate) directory: Option<PathBuf>,
    /// Keep the nodes' data even if the run passes.
    #[arg(long)]
    pub(crate) keep: bool,
    /// Run the nodes on loopback, even if network namespaces are available.
    #[arg(long)]
    pub(crate) loopback: bool,
    /// Inject a deliberate bug that makes syncs of the write-ahead log report success without reaching the disk. Power
    /// cuts must expose this bug, in which case the run exits with status 1. Requires strace.
    #[arg(long)]
    pub(crate) lying_syncs: bool,
    /// Append a summary of the run to this JSON Lines file.
    #[arg(long, value_name = "FILE")]
    pub(crate) campaign: Option<PathBuf>,
    /// Run the cluster with TLS and authentication. The workloads and COMMAND authenticate with a token. Can't be used
    /// with --older.
    #[arg(long, conflicts_with = "older")]
    pub(crate) secure: bool,
    /// A shell command that checks your application's data. It runs after COMMAND succeeds and the cluster has
    /// recovered.
    #[arg(long, value_name = "SCRIPT", requires = "command")]
    pub(crate) verify: Option<String>,
    /// Run several copies of COMMAND, and pause, kill and disconnect them. Also isolate shard leaders, so that
    /// acknowledged async writes are lost.
    ///
    /// This enables the fault types isolate, app-pause, app-kill, app-cut and app-answers. A killed copy is restarted.
    /// COMMAND should therefore run until the Unix time in the environment variable KV_TEST_END.
    ///
    /// app-pause pauses all copies but one, and then alternates between the two sets. app-answers rarely affects a
    /// client that makes one call and exits, because its handshake fails before it can send a write.
    #[arg(long, requires = "command")]
    application_faults: bool,
    /// Number of copies of COMMAND to run. Each gets its own number in KV_TEST_COPY. Defaults to 1, or to 4 with
    /// --application-faults.
    #[arg(long, value_name = "N", requires = "command", value_parser = clap::value_parser!(u8).range(1..=64))]
    copies: Option<u8>,
    /// How long to pause the copies of COMMAND, in seconds, with one value per pause. At least one pause should exceed
    /// your lock TTLs and queue visibility timeouts, which default to 15 and 30 s respectively.
    #[arg(long, value_name = "LIST", value_delimiter = ',', default_value = "17,17,32")]
    #[arg(value_parser = clap::value_parser!(u64).range(1..=86_400))]
    pub(crate) app_pause_secs: Vec<u64>,
    /// Rerun COMMAND until this many faults have been injected. If time runs out first, the exit status is 2.
    #[arg(long, value_name = "N", requires = "command")]
    pub(crate) min_faults: Option<u64>,
    /// Timeout for COMMAND and for the --verify script, in seconds. A command that exceeds it is killed and counts as
    /// failed.
    #[arg(long, value_name = "SECS", default_value_t = 600)]
    pub(crate) timeout_secs: u32,
    /// Your application, which runs alongside the workloads while faults are injected. The cluster's addresses are
    /// passed in KV_ENDPOINTS.
    ///
    /// The output is saved in the run's directory, as command-N.output for copy N and as verify.output. Background
    /// processes keep running during --verify, and are killed at the end of the run, even if kv-test itself is killed.
    #[arg(last = true)]
    pub(crate) command: Vec<OsString>,
}

impl Options {
    /// Returns the maximum duration of fault injection, in seconds.
    pub(crate) fn secs(&self) -> u64 {
        self.secs.unwrap_or(match self.command.is_empty() {
            true => 60,
            // Long enough for all of the default application pauses.
            false if self.application_faults => 70,
            false => self.timeout_secs.into(),
        })
    }

    /// Returns whether the cluster is aged before the workloads start.
    pub(crate) fn is_aged(&self) -> bool {
        self.aged || self.older.is_some()
    }

    /// Returns the number of copies of the user's command to run, or 0 if there is no command.
    pub(crate) fn copies(&self) -> usize {
        match self.command.is_empty() {
            true => 0,
            false => self.copies.unwrap_or(if self.application_faults { 4 } else { 1 }).into(),
        }
    }

    /// Returns the names of the requested nemeses, including those implied by `--application-faults`.
    fn names(&self) -> Vec<&str> {
        // Keep a quorum available, since an application's bugs can't show up while the cluster is down.
        let default = if self.application_faults { "kill" } else { "kill,pause,partition" };
        let list = self.nemesis.as_deref().unwrap_or(default);
        let mut names: Vec<_> = list.split(',').map(str::trim).filter(|name| !matches!(*name, "none" | "")).collect();

        if self.application_faults {
            let added = Nemesis::OF_APPLICATION.map(Nemesis::name);
            names.retain(|name| !added.contains(name));
            names.extend(added);
        }
        names
    }

    /// Checks whether the nodes can run in network namespaces. If not, the error gives the reason.
    pub(crate) fn namespaces(&self) -> Result<(), String> {
        if self.loopback {
            return Err("requested by --loopback".to_owned());
        }
        let named: Vec<_> = self.names().into_iter().filter_map(Nemesis::named).collect();
        if Self::any_requires(&named, Requirement::ClientProxies) {
            return Err("clients reach the nodes through proxies".to_owned());
        }
        if !tools::is_root() {
            return Err("namespaces need root".to_owned());
        }
        [Tool::Ip, Tool::Nsenter, Tool::Iptables].into_iter().find_map(Tool::missing).map_or(Ok(()), Err)?;
        Namespaces::check_available()
    }

    /// Returns the reason `nemesis` can't run on this machine with these options, or `None` if it can.
    pub(crate) fn unavailable_reason(&self, nemesis: Nemesis, namespaces: bool) -> Option<String> {
        if nemesis == Nemesis::Stall && self.secure {
            return Some("with --secure, nodes forward calls to the peer ports, bypassing its proxies".to_owned());
        }

        let is_older_missing = nemesis.requirements().contains(&Requirement::Older) && self.older.is_none();
        nemesis
            .unavailable_reason(namespaces)
            .or_else(|| is_older_missing.then(|| "it needs an older server, see --older".to_owned()))
    }

    /// Returns the nemeses to run, and a message for each one that `all` includes but that had to be skipped. Fails if
    /// an explicitly named nemesis is unknown or can't run.
    pub(crate) fn nemeses(&self, namespaces: bool) -> Result<(Vec<Nemesis>, Vec<String>), String> {
        let mut chosen = Vec::new();
        let mut unavailable = Vec::new();
        for name in self.names() {
            if name == "all" {
                for nemesis in Nemesis::OF_CLUSTER {
                    match self.unavailable_reason(nemesis, namespaces) {
                        None => chosen.push(nemesis),
                        Some(lacks) => unavailable.push(format!("{nemesis} is skipped: {lacks}")),
                    }
                }
                continue;
            }

            let nemesis = Nemesis::named(name).ok_or_else(|| format!("there is no nemesis {name}; see --list"))?;
            if let Some(lacks) = self.unavailable_reason(nemesis, namespaces) {
                return Err(format!("{nemesis}: {lacks}"));
            }
            if nemesis.requirements().contains(&Requirement::Command) && self.command.is_empty() {
                return Err(format!("{nemesis}: it needs your command, after --"));
            }
            chosen.push(nemesis);
        }

        // A joining node must have the same address for all its peers, but proxies give each link a different address.
        let has_proxies = Self::any_requires(&chosen, Requirement::Proxies)
            || (!namespaces && Self::any_requires(&chosen, Requirement::Links));
        if has_proxies && Self::any_requires(&chosen, Requirement::Direct) {
            if !self.names().contains(&"all") {
                return Err("join and replace can't be combined with slow, cut, or partitions on loopback".to_owned());
            }
            chosen.retain(|nemesis| !nemesis.requirements().contains(&Requirement::Direct));
            unavailable.push("join and replace are skipped: the nodes connect through proxies".to_owned());
        }

        Ok((chosen, unavailable))
    }

    /// Returns the extra server flags: those from `--server-flags`, plus any that `nemeses` or aging require.
    pub(crate) fn all_server_flags(&self, nemeses: &[Nemesis]) -> Vec<String> {
        let mut flags: Vec<_> = self.server_flags.split_whitespace().map(str::to_owned).collect();
        let is_set = flags.iter().any(|flag| flag.starts_with("--checkpoint-ticks"));
        // With fake syncs, checkpoints would persist the very writes that are supposed to be lost.
        if Self::any_requires(nemeses, Requirement::Checkpoints) && !is_set && !self.lying_syncs {
            flags.push("--checkpoint-ticks=20".to_owned());
        }
        // A host needs a larger budget, which the user must then give.
        if self.is_aged() && !flags.iter().any(|flag| flag.starts_with(AGING_FLAGS[0])) {
            flags.extend(AGING_FLAGS.map(str::to_owned));
        }
        flags
    }

    /// Returns whether any of `nemeses` has the requirement `need`.
    pub(crate) fn any_requires(nemeses: &[Nemesis], need: Requirement) -> bool {
        nemeses.iter().any(|nemesis| nemesis.requirements().contains(&need))
    }

    /// Returns the client workloads selected by `--workload`. Fails if a name is unknown, or if there are fewer tasks
    /// than workloads.
    pub(crate) fn workloads(&self) -> Result<Vec<Workload>, String> {
        let workloads = Workload::named(&self.workload)?;
        if self.tasks < workloads.len() {
            return Err(format!("{} workloads need a task each, but --tasks is {}", workloads.len(), self.tasks));
        }
        Ok(workloads)
    }
}
