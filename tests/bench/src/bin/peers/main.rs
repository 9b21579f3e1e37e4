//! `peers`: the same load on a cluster of kv, of etcd and of Valkey, in turn, on this machine.
//!
//! All clusters have three nodes with new directories on one disk and run at the same time. Only one has load at a
//! time, in the order A B C A B C, so that other work of the machine affects all alike. A table contains only systems
//! with the same promises. The CPU time of a system is that of its own processes in the measured window.
//!
//! The tables also show two limits of the machine: an echo over the stream that kv's clients use, and a loop of
//! fdatasyncs.
//!
//! With `--bounds` it measures scans, watches, transactions, expiry and failover instead: see [`bounds`]. With `--members`
//! it measures one host, and with `--layouts` twelve members: see [`members`] and [`layouts`]. With `--manual` it runs a
//! fixed set of all these, and writes docs/benchmarks.md: see [`steps`]. With `--etcd` it is only the client of an etcd that runs: see
//! [`large`]. With `--topics` it measures a queue: see [`topics`].
//!
//! *Caveats*: the load and the servers share the machine. Valkey can lose acknowledged writes, as its manual says, and
//! is linearizable in none of its settings. State that a system keeps between repetitions (page cache, compaction)
//! stays.

mod bounds;
mod compare;
mod drivers;
mod echo;
mod etcd;
mod large;
mod layouts;
mod measure;
mod members;
mod options;
mod report;
mod steps;
mod systems;
mod topics;

use std::process::ExitCode;

use clap::Parser;
use kv_bench::{manual, results::Series, workload};

use options::Args;

fn main() -> ExitCode {
    let args = Args::parse();
    if args.list {
        for workload in workload::ALL.iter().chain(workload::SATURATING) {
            println!("{:24} {}", workload.name, workload.describe());
        }
        return ExitCode::SUCCESS;
    }
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let ran = runtime.map_err(|error| error.to_string()).and_then(|runtime| match args.echo {
        Some(node) => runtime.block_on(echo::serve(node, &args.echo_addresses)),
        None if !args.etcd.is_empty() => runtime.block_on(large::run(&args)),
        None if args.topics => runtime.block_on(topics::run(&args)).map_err(|error| error.to_string()),
        None if args.render => manual::render(),
        None if args.manual => runtime.block_on(steps::run(&args, measure)),
        None => runtime.block_on(measure(&args)).map(drop),
    });
    match ran {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("peers: {error}");
            ExitCode::FAILURE
        }
    }
}

/// Runs the measurement that a command line asks for, and prints its table.
async fn measure(args: &Args) -> Result<Vec<Series>, String> {
    if args.bounds.parts.is_some() {
        bounds::run(args).await
    } else if !args.members.is_empty() {
        members::run(args).await
    } else if args.layouts {
        layouts::run(args).await
    } else {
        compare::run(args).await
    }
}
