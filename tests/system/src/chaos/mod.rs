//! `chaos`: a cluster of real `kv-server` processes under faults, with real clients whose every answer is judged.
//!
//! Each node runs in a network namespace of its own if root and tools allow it, and on loopback otherwise. The clients
//! are in this process. Any nemeses may be active together; `--list` describes them, and names those that this machine
//! can't run. In the end all faults are undone, the cluster has to become whole, every key is read, and the history is
//! judged.
//!
//! With `--data` the workloads of [`crate::workloads::data`] run too. They have judges of their own, and their calls
//! are not in the history.
//!
//! A command after `--` is the user's [`application`]. It runs under the same faults, and its failure fails the run.
//! With `--application-faults` it is hit by faults too.
//!
//! A run leaves a directory, which is printed at the end. It holds `run.jsonl` (the history, with faults and leaders),
//! `run.html` (its page), the nodes' logs and metrics, the output of the user's commands, and `seed`. If a promise was
//! broken, it also holds the data of all nodes.
//!
//! [`verdict`] gives the exit status, and writes the page, even after Ctrl-C. Processes are ended only by their
//! id. The run's processes, namespaces and mounts are removed also on Ctrl-C and after a panic. If this program is
//! killed, its nodes and the application end with it, and the next run removes the namespaces and mounts.
//!
//! A nemesis counts only faults with a proven effect: packets dropped, syncs failed, a file lost with the power. A run
//! in which a nemesis or a workload had no effect ends with exit status 2.
//!
//! *Caveat*: unlike the simulator's, a run can't be repeated exactly. The seed repeats the faults and their order, but
//! not the state in which they find the processes.

mod application;
mod campaign;
mod end;
mod machines;
mod nemesis;
mod options;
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
        // Commands that still run in the background are not awaited.
        runtime.shutdown_background();
        ran
    });
    match ran {
        Ok(outcome) => {
            // Scripts look for the reason of status 2 on the standard error.
            if let Some(problem) = outcome.problems.iter().rfind(|problem| problem.kind == Kind::Incomplete) {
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

/// Describes each nemesis, and says whether this machine can run it.
fn list(options: &Options) {
    let namespaces = options.namespaces();
    for nemesis in Nemesis::all() {
        let lacks = options
            .unavailable_reason(nemesis, namespaces.is_ok())
            .map_or(String::new(), |lacks| format!(" [not here: {lacks}]"));
        println!("{:<11} {}{lacks}", nemesis.name(), nemesis.description());
    }
    match namespaces {
        Ok(()) => println!("each node gets a network namespace"),
        Err(lacks) => println!("nodes share the loopback, links between them are proxies: {lacks}"),
    }
}
