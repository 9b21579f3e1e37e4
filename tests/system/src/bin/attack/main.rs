//! `attack` runs hostile clients against a real cluster of three `kv-server` processes, while honest clients use the
//! same cluster.
//!
//! For each kind of attack, measurement windows with and without the attack alternate, which exposes the machine's
//! noise. Only one node is attacked. The honest clients use kv-client:
//!
//! - One issues puts and gets at a fixed rate, and measures each latency from the time the call was scheduled.
//! - Several run the `chaos` workloads, and all their responses are recorded and checked.
//! - Every quarter of a second a new client (a *newcomer*) connects, writes and reads.
//!
//! The attackers share two cores with the servers, so they run in a separate process at the lowest priority (nice 19).
//! The test therefore measures the work that they cause in the servers, rather than the CPU that they use themselves.
//! The report shows the CPU time of both.
//!
//! Each kind of attack must meet the requirements below, otherwise the exit status is 1. `--list` shows the kinds, and
//! the printed table has the measurements.
//!
//! - Every response to an honest client is correct, and none of its calls fails. The client may retry within its
//!   deadline.
//! - Newcomers are served.
//! - The honest p99 latency is at most twice the baseline, or the baseline plus 2 ms, whichever is greater.
//! - The attacked node's memory growth is bounded, and it closes the attackers' sockets afterwards.
//! - No election takes place, and no process exits.
//!
//! With `--no-times`, the p99, elections and failed newcomers are reported but don't fail the run. At least one
//! newcomer must still be served during the attack, in at least one round.
//!
//! With `--out`, one JSON line per kind is appended to a file: see [`report::Line`].
//!
//! *Caveats*: everything runs on one machine, so a pure bandwidth attack just looks like a slow loopback interface. All
//! clients connect from 127.0.0.1, which is the harder case for a per-address limit.

mod attacker;
mod cluster;
mod honest;
mod kinds;
mod measure;
mod options;
mod overload;
mod report;
mod run;

use std::process::ExitCode;

use clap::Parser;
use kv_tests::harness::find_server;

use self::{kinds::Kind, options::Options};

fn main() -> ExitCode {
    let options = Options::parse();
    if options.list {
        println!("{:<27}  honest clients with ten times what the cluster bears; by itself only", "overload");
        for kind in Kind::all() {
            println!("{:<20} {:>6}  {}", kind.name(), kind.connections, kind.description);
        }
        return ExitCode::SUCCESS;
    }
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let ran = runtime.map_err(|error| error.to_string()).and_then(|runtime| {
        if let Some(attacker) = &options.attacker {
            return runtime.block_on(attacker::run(attacker, &options)).map(|()| true);
        }
        let server = find_server(options.server.clone())?;
        runtime.block_on(run::run(&options, server))
    });
    match ran {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("attack: {error}");
            ExitCode::from(2)
        }
    }
}
