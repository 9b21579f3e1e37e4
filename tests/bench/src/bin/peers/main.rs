//! The `peers` benchmark: runs the same workloads against local kv, etcd, NATS and Valkey clusters, one at a time.
//!
//! By default it measures steady-state puts and gets, transactions and failover (see [`steady`]). Command-line
//! options select the other benchmarks: [`bounds`], [`bounds::shapes`], [`bounds::catch_up`], [`members`],
//! [`layouts`] and [`topics`].
//!
//! *Caveats*: the load generator and the servers share one machine. Valkey can lose acknowledged writes, as its
//! documentation states, and is not linearizable in any configuration. NATS may serve a get from a replica that is
//! behind.

mod bounds;
mod drivers;
mod etcd;
mod layouts;
mod measure;
mod members;
mod options;
mod steady;
mod systems;
mod topics;
mod values;

use std::process::ExitCode;

use clap::Parser;
use kv_bench::manual;
use tokio::signal::unix::{SignalKind, signal};

use options::Args;

fn main() -> ExitCode {
    let args = Args::parse();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    match runtime.map_err(|error| error.to_string()).and_then(|runtime| runtime.block_on(run_until_signal(&args))) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("peers: {error}");
            ExitCode::FAILURE
        }
    }
}

/// Runs the benchmark until it finishes or is interrupted by SIGINT or SIGTERM. On a signal, the benchmark's future is
/// dropped, which kills the servers and removes their data. This is necessary because suspended servers would not react
/// to the signal themselves.
async fn run_until_signal(args: &Args) -> Result<(), String> {
    let mut interrupt = signal(SignalKind::interrupt()).map_err(|error| error.to_string())?;
    let mut terminate = signal(SignalKind::terminate()).map_err(|error| error.to_string())?;
    tokio::select! {
        ended = run(args) => ended,
        _ = interrupt.recv() => Err("interrupted".to_owned()),
        _ = terminate.recv() => Err("terminated".to_owned()),
    }
}

async fn run(args: &Args) -> Result<(), String> {
    if args.render {
        manual::render()
    } else if args.topics {
        topics::run(args).await.map_err(|error| error.to_string())
    } else if args.bounds.parts.is_some() {
        bounds::run(args).await
    } else if let Some(count) = args.shapes {
        bounds::shapes::run(args, count).await
    } else if args.catch_up {
        bounds::catch_up::run(args).await
    } else if args.layouts {
        layouts::run(args).await
    } else if !args.members.is_empty() {
        members::run(args).await
    } else {
        steady::run(args).await
    }
}
