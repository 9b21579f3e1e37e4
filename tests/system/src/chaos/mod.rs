//! `chaos` injects faults into a cluster of real `kv-server` processes, and checks every response that its clients
//! receive.
//!
//! Each node runs in its own network namespace if root privileges and the necessary tools are available, and on
//! loopback otherwise. The clients run in this process. Any combination of nemeses (fault injectors) can be active.
//! `--list` describes them, and shows which ones this machine can't run. At the end, all faults are undone, the cluster
//! must become healthy and complete a rolling [`restart`] under load, every key is read, and the history is checked.
//!
//! The workloads leave a third of the shards idle until that restart has finished, because a write can hide a fault: it
//! brings all replicas of its shard up to date. `--aged` also empties the Raft logs of those shards before the run.
//!
//! `--data` adds the workloads in [`crate::workloads::data`]. They have their own checkers, and their calls are not
//! part of the history.
//!
//! A command after `--` is the user's [`application`]. It runs under the same faults, and the run fails if the command
//! fails. With `--application-faults`, faults are also injected into the application itself.
//!
//! Each run leaves a directory, whose path is printed at the end. It contains `run.jsonl` (the history, including
//! faults and leader changes), `run.html` (the report), the nodes' logs and metrics, the output of the user's commands,
//! and `seed`. If a guarantee was violated, the nodes' data is kept too.
//!
//! [`verdict`] determines the exit status and writes the report, even after Ctrl-C. Processes are only ever killed by
//! id. The run's processes, namespaces and mounts are cleaned up even on Ctrl-C or a panic. If this process is killed,
//! its nodes and the application die with it, and the next run removes the namespaces and mounts.
//!
//! A nemesis only counts faults that had an observable effect, such as dropped packets, failed syncs, or a file lost in
//! a power cut. If a nemesis or a workload had no effect, the run exits with status 2.
//!
//! *Caveat*: unlike a simulator run, a chaos run can't be reproduced exactly. The seed determines the faults and their
//! order, but not the state that the processes are in when each fault hits.

mod application;
mod campaign;
mod end;
mod machines;
mod nemesis;
mod options;
mod restart;
mod run;
mod verdict;
mod waits;
mod world;

use std::process::ExitCode;

use kv_judge::checkers::outcome::Kind;

use self::nemesis::Nemesis;
pub(crate) use self::{application::keeper, options::Options};
use crate::harness::find_server;

pub(crate) fn main(options: &Options) -> ExitCode {
    if options.list {
        list(options);
        return ExitCode::SUCCESS;
    }
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let ran = runtime.map_err(|error| error.to_string()).and_then(|runtime| {
        let server = find_server(options.server.clone())?;
        let ran = runtime.block_on(run::run(options, server));
        // Don't wait for commands that are still running in the background.
        runtime.shutdown_background();
        ran
    });
    match ran {
        Ok(outcome) => {
            // Scripts expect the reason for exit status 2 on stderr.
            let is_reason = |kind| matches!(kind, Kind::Incomplete | Kind::NotTested);
            if let Some(problem) = outcome.problems.iter().rfind(|problem| is_reason(problem.kind)) {
                eprintln!("chaos: {}", problem.what);
            }
            ExitCode::from(verdict::status(&outcome))
        }
        Err(error) => {
            eprintln!("chaos: {error}");
            ExitCode::from(2)
        }
    }
}

/// Prints a description of each nemesis, and whether this machine can run it.
fn list(options: &Options) {
    let namespaces = options.namespaces();
    for nemesis in Nemesis::all() {
        let reason = options
            .unavailable_reason(nemesis, namespaces.is_ok())
            .map_or_default(|reason| format!(" [not here: {reason}]"));
        println!("{:<11} {}{reason}", nemesis.name(), nemesis.description());
    }
    match namespaces {
        Ok(()) => println!("each node gets a network namespace"),
        Err(reason) => println!("nodes share the loopback interface and connect through proxies: {reason}"),
    }
}
