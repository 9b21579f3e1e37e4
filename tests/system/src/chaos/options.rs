//! The options of a run, and the checks whether this machine can run them.

use std::{ffi::OsString, path::PathBuf};

use crate::{
    chaos::{
        machines::{
            namespaces::Namespaces,
            tools::{self, Tool},
        },
        nemesis::{Nemesis, Requirement},
    },
    workloads::Workload,
};

/// Run a local cluster under faults, and check every answer that its clients got.
///
/// Exit status: 0 nothing was violated, 1 something was or your command failed, 2 no verdict: the run was incomplete,
/// a promise could not be checked, or the machine was too slow.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct Options {
    /// The kinds of faults (nemeses), separated by commas; `all` for all faults of the cluster that can run here,
    /// `none` for none. By default kill,pause,partition; with --application-faults only kill.
    #[arg(long, value_name = "LIST")]
    nemesis: Option<String>,
    /// Describe each nemesis, say whether it can run here, and exit.
    #[arg(long)]
    pub(crate) list: bool,
    /// How long to inject faults, in seconds. By default 60, or for as long as COMMAND runs; with
    /// --application-faults 70.
    #[arg(long)]
    secs: Option<u64>,
    /// End after this number of faults, if that is before the time is over.
    #[arg(long, value_name = "N")]
    pub(crate) faults: Option<u64>,
    /// The seed of all choices.
    #[arg(long, default_value_t = 1)]
    pub(crate) seed: u64,
    /// Initial number of nodes.
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u64).range(3..=9))]
    pub(crate) nodes: u64,
    /// Initial number of shards.
    #[arg(long, value_name = "N", default_value_t = 12)]
    pub(crate) shards: u32,
    /// The workloads of the clients, joined by commas: register, append, counter, mix, sessions, async, or `all` for
    /// these six; and transactions, which checks transactions and snapshots for strict serializability.
    #[arg(long, value_name = "LIST", default_value = "all")]
    pub(crate) workload: String,
    /// Also check transfers and counters, watches, locks with fencing, and keys that expire.
    ///
    /// These four workloads check invariants, not linearizability. Their calls are not in the history or its page, and
    /// --tasks, --pause-ms, --keys and the check of --patient do not apply to them. Not with release 0.1.0 as --older,
    /// which lacks these operations.
    #[arg(long)]
    pub(crate) data: bool,
    /// Also check publishing, subscribing and consuming. Not with --older.
    #[arg(long, conflicts_with = "older")]
    pub(crate) topics: bool,
    /// Also check that a publish through plain gRPC is stored at most once. Use it with the nemesis `stall`. Not with
    /// --older.
    #[arg(long, conflicts_with = "older")]
    pub(crate) publishes: bool,
    /// Also check that snapshots show one moment.
    ///
    /// They are checked by sums over 5,000 accounts, by one order of snapshots, gets and writes, and by prefixes of
    /// numbered keys. Plain scans must fail each check. Backups must hold such prefixes too, unless the nemesis
    /// `backup` takes its own. Not with --older.
    #[arg(long, conflicts_with = "older")]
    pub(crate) snapshots: bool,
    /// Number of concurrent tasks of the clients. Among other workloads, `transactions` gets five more.
    #[arg(long, value_name = "N", default_value_t = 12)]
    pub(crate) tasks: usize,
    /// Average pause of a task between two calls, in milliseconds.
    #[arg(long, value_name = "MS", default_value_t = 20)]
    pub(crate) pause_ms: u64,
    /// Calls have 10 seconds instead of 3, and a call that fails earlier, or for another reason than time, is a
    /// violation. The workload `sessions` is exempt, since its calls have less time. Meant for faults that leave a
    /// majority or end within that time.
    #[arg(long)]
    pub(crate) patient: bool,
    /// Number of keys that a workload uses at a time.
    #[arg(long, value_name = "N", default_value_t = 6)]
    pub(crate) keys: u64,
    /// Average milliseconds between two faults of a nemesis: from half of it to twice as many.
    #[arg(long, value_name = "MS", default_value_t = 2_500)]
    pub(crate) every_ms: u64,
    /// The kv-server to test. By default the one beside this program, or else on the PATH. Under `cargo run` it is built.
    #[arg(long, value_name = "FILE")]
    pub(crate) server: Option<PathBuf>,
    /// An older kv-server, which all nodes run until the nemesis `upgrade` replaces it.
    #[arg(long, value_name = "FILE")]
    pub(crate) older: Option<PathBuf>,
    /// Further flags of the server, separated by blanks, such as `--read-lease`.
    #[arg(long, value_name = "FLAGS", default_value = "", allow_hyphen_values = true)]
    pub(crate) server_flags: String,
    /// The run's directory, which must not exist. By default a new one in the directory for temporary files.
    #[arg(long, value_name = "DIR")]
    pub(crate) directory: Option<PathBuf>,
    /// Keep the nodes' data even if nothing was violated.
    #[arg(long)]
    pub(crate) keep: bool,
    /// Do not use network namespaces, even if they are available.
    #[arg(long)]
    pub(crate) loopback: bool,
    /// Plant a bug that power cuts must expose: no sync of any log reaches its disk. The run ends with exit status 1 if
    /// this program detects it. Needs strace.
    #[arg(long)]
    pub(crate) lying_syncs: bool,
    /// Add the run to this file of JSON lines.
    #[arg(long, value_name = "FILE")]
    pub(crate) campaign: Option<PathBuf>,
    /// Run the cluster with TLS and users. The workloads and COMMAND use a token. Not with --older.
    #[arg(long, conflicts_with = "older")]
    pub(crate) secure: bool,
    /// A shell command that checks your application's data, once COMMAND has succeeded and the cluster is healed.
    #[arg(long, value_name = "SCRIPT", requires = "command")]
    pub(crate) verify: Option<String>,
    /// Run several copies of COMMAND, and pause, kill and disconnect them. Also lose async writes.
    ///
    /// This adds the nemeses isolate, app-pause, app-kill, app-cut and app-answers. A killed copy is started again, so
    /// let COMMAND work until the Unix time in KV_TEST_END.
    #[arg(long, requires = "command")]
    application_faults: bool,
    /// The number of copies of COMMAND, each with its number in KV_TEST_COPY. By default 1; with --application-faults 4.
    #[arg(long, value_name = "N", requires = "command", value_parser = clap::value_parser!(u8).range(1..=64))]
    copies: Option<u8>,
    /// The seconds for which copies are paused, in turn. One should be longer than your locks and visibility timeouts,
    /// which last 15 and 30 s by default.
    #[arg(long, value_name = "LIST", value_delimiter = ',', default_value = "17,17,32")]
    #[arg(value_parser = clap::value_parser!(u64).range(1..=86_400))]
    pub(crate) app_pause_secs: Vec<u64>,
    /// Repeat COMMAND until it has met this number of faults. If the time is over before, the exit status is 2.
    #[arg(long, value_name = "N", requires = "command")]
    pub(crate) min_faults: Option<u64>,
    /// Seconds after which COMMAND or the script of --verify is killed, and has failed.
    #[arg(long, value_name = "SECS", default_value_t = 600)]
    pub(crate) timeout_secs: u32,
    /// Your application, which runs under the faults beside the workloads. It finds the cluster in KV_ENDPOINTS.
    #[arg(last = true)]
    pub(crate) command: Vec<OsString>,
}

impl Options {
    /// The longest time in which faults are made, in seconds.
    pub(crate) fn secs(&self) -> u64 {
        self.secs.unwrap_or(match self.command.is_empty() {
            true => 60,
            // Time for each of the default pauses.
            false if self.application_faults => 70,
            false => self.timeout_secs.into(),
        })
    }

    /// The number of copies of the command.
    pub(crate) fn copies(&self) -> usize {
        match self.command.is_empty() {
            true => 0,
            false => self.copies.unwrap_or(if self.application_faults { 4 } else { 1 }).into(),
        }
    }

    /// The names of the nemeses that were asked for.
    fn names(&self) -> Vec<&str> {
        // An application can't make its mistakes while the cluster has no majority.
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

    /// Whether nodes get network namespaces, or the reason why not.
    pub(crate) fn namespaces(&self) -> Result<(), String> {
        if self.loopback {
            return Err("asked for by --loopback".to_owned());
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

    /// The reason why a nemesis can't run here and with these options, if there is one.
    pub(crate) fn unavailable_reason(&self, nemesis: Nemesis, namespaces: bool) -> Option<String> {
        if nemesis == Nemesis::Stall && self.secure {
            return Some("with --secure, nodes forward calls to the peer ports, past its proxies".to_owned());
        }

        let lacks_older = nemesis.requirements().contains(&Requirement::Older) && self.older.is_none();
        nemesis
            .unavailable_reason(namespaces)
            .or_else(|| lacks_older.then(|| "it needs an older server, see --older".to_owned()))
    }

    /// The nemeses that were asked for. With `all`, also the reasons for those that can't run here.
    pub(crate) fn nemeses(&self, namespaces: bool) -> Result<(Vec<Nemesis>, Vec<String>), String> {
        let mut chosen = Vec::new();
        let mut lacking = Vec::new();
        for name in self.names() {
            if name == "all" {
                for nemesis in Nemesis::OF_CLUSTER {
                    match self.unavailable_reason(nemesis, namespaces) {
                        None => chosen.push(nemesis),
                        Some(lacks) => lacking.push(format!("{nemesis} is left out: {lacks}")),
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

        // Nodes that join are known under one address everywhere, and proxies give each link one of its own.
        let has_proxies = Self::any_requires(&chosen, Requirement::Proxies)
            || (!namespaces && Self::any_requires(&chosen, Requirement::Links));
        if has_proxies && Self::any_requires(&chosen, Requirement::Direct) {
            if !self.names().contains(&"all") {
                return Err("join and replace can't go with slow and cut, nor with partitions on loopback".to_owned());
            }
            chosen.retain(|nemesis| !nemesis.requirements().contains(&Requirement::Direct));
            lacking.push("join and replace are left out: proxies are between the nodes".to_owned());
        }

        Ok((chosen, lacking))
    }

    /// The further flags of the servers, with those that nemeses need.
    pub(crate) fn all_server_flags(&self, nemeses: &[Nemesis]) -> Vec<String> {
        let mut flags: Vec<_> = self.server_flags.split_whitespace().map(str::to_owned).collect();
        let is_set = flags.iter().any(|flag| flag.starts_with("--checkpoint-ticks"));
        // Checkpoints would save the writes that lying syncs are meant to lose.
        if Self::any_requires(nemeses, Requirement::Checkpoints) && !is_set && !self.lying_syncs {
            flags.push("--checkpoint-ticks=20".to_owned());
        }
        flags
    }

    /// Whether any of these nemeses has this requirement.
    pub(crate) fn any_requires(nemeses: &[Nemesis], need: Requirement) -> bool {
        nemeses.iter().any(|nemesis| nemesis.requirements().contains(&need))
    }

    /// The workloads of the clients.
    pub(crate) fn workloads(&self) -> Result<Vec<Workload>, String> {
        let workloads = Workload::named(&self.workload)?;
        if self.tasks < workloads.len() {
            return Err(format!("{} workloads need as many tasks, not {}", workloads.len(), self.tasks));
        }
        Ok(workloads)
    }
}
