//! `soak` runs three `kv-server` processes with TLS under a moderate load for a long time, and checks that the cluster
//! keeps serving every client without its resource usage growing.
//!
//! The run follows a [`schedule`] of load and quiet spells, with rolling restarts and the replacement of one node. The
//! [`cluster`] is operated with `kv`, as the manual describes. The load has three parts:
//!
//! - Each spell of load runs the workloads of `chaos --data --topics` at a lower rate, checks their results, and
//!   deletes their keys. They cover transactions, counters, contended locks, watches, expiry and topics.
//! - [Long-lived clients](clients) keep their locks, watch and queue for the whole run, and overwrite [large
//!   values](keys), which rolls the WAL over. One goes offline for minutes, and must catch up. A third of the shards
//!   hold data, but are idle after the initial fill.
//! - `kv backup` runs regularly. The last backup is restored to a new node, and its large values are compared.
//!
//! The run must meet these requirements, otherwise the exit status is 1:
//!
//! - No call or command fails, except just after the kill. Each task keeps making progress: see [`monitor`].
//! - All results are correct, no long-lived client loses its lock, and no node exits unexpectedly.
//! - `kv doctor` has no findings after the long stretch without restarts, or at the end.
//! - Memory, descriptors, files and disk usage level off during that stretch: see [`growth`].
//!
//! A failure is printed when it happens, and the run continues. The run's directory keeps that output in `soak.log`,
//! the output of `kv` in `commands.log`, the measurements in `samples.csv`, and the nodes' logs. The data and the
//! backups are only kept after a failure.
//!
//! *Caveats*: the seed repeats the schedule, but not the timing. The nodes have a small memory budget, because the
//! caches of a large one would still be filling after an hour. Authentication is off.

mod clients;
mod cluster;
mod growth;
mod keys;
mod monitor;
mod resources;
mod run;
mod schedule;

use std::{path::PathBuf, process::ExitCode};

use clap::Parser;
use kv_client::DEADLINE_DEFAULT;

/// Run a real cluster under a moderate load for a long time, with restarts and a replaced node.
///
/// Exit status: 0 all requirements were met, 1 a requirement was violated, 2 the run could not be completed.
#[derive(Debug, Parser)]
#[command(name = "soak")]
struct Options {
    /// Planned length of the run, in seconds. Restarts and final checks add up to a few minutes. Growth is only checked
    /// from 1200 s on.
    #[arg(long, default_value_t = 3_600, value_parser = clap::value_parser!(u64).range(10..=10_000_000))]
    secs: u64,
    /// Seed for the schedule and the workloads.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Rate at which large values are overwritten, in KiB per second. The amount of data scales with it.
    #[arg(long, default_value_t = 512, value_parser = clap::value_parser!(u32).range(16..))]
    kib_per_second: u32,
    /// Factor by which the workloads of `chaos --data --topics` are slowed down.
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u32).range(1..=30))]
    slowdown: u32,
    /// Deadline of each call, in seconds. Raise it only for a debug build or a busy machine.
    #[arg(long, default_value_t = DEADLINE_DEFAULT.as_secs(), value_parser = clap::value_parser!(u64).range(1..=30))]
    deadline_secs: u64,
    /// Comma-separated findings of `kv doctor` to ignore, such as `slow-syncs` on a shared disk.
    #[arg(long)]
    ignore: Option<String>,
    /// The kv-server binary, with `kv` in the same directory. By default, the one in this program's directory or on the
    /// PATH.
    #[arg(long)]
    server: Option<PathBuf>,
    /// The directory in which the run creates its own directory. By default, the temporary directory.
    #[arg(long)]
    directory: Option<PathBuf>,
}

fn main() -> ExitCode {
    let options = Options::parse();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    match runtime.map_err(|error| error.to_string()).and_then(|runtime| runtime.block_on(run::run(&options))) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("soak: {error}");
            ExitCode::from(2)
        }
    }
}
