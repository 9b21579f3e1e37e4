//! `attack`: hostile clients against a real cluster of three `kv-server` processes, which honest clients use at the
//! same time.
//!
//! For each kind of attack quiet and attacked windows alternate, which shows the noise of the machine. One node is
//! attacked. The honest clients use kv-client. One offers puts and gets at an even rate, and measures each from the
//! time when it was due. Some run the workloads of `chaos`, and every answer is recorded and judged. Every quarter of a
//! second a newcomer connects, writes and reads. The attackers run in a process of their own with the lowest priority
//! (nice 19), since they share two cores with the servers. So the test measures the servers' work for them, and not
//! their share of the CPU. The report states the CPU time of both.
//!
//! Requirements for each kind (`--list` has the kinds, the table has the figures). If one does not hold, the exit
//! status is 1.
//!
//! - every answer to an honest client is right, and none of its calls fails; the client may repeat an attempt within
//!   its deadline;
//! - honest newcomers are served;
//! - the honest p99 is at most twice what it is without the attack, or 2 ms more if that is more;
//! - the attacked node's memory grows by no more than a bound, and it closes the attackers' files afterwards;
//! - there is no election, and no process has ended.
//!
//! With `--no-times` the p99, elections and failed newcomers are reported, and not judged. One newcomer must still be
//! served while the attack lasts, in at least one round.
//!
//! A line of JSON for each kind goes to a file: see [`report::Line`].
//!
//! *Caveats*: everything runs on one machine, so an attack by bandwidth alone looks like a slow loopback. All clients
//! have the address 127.0.0.1, which is the harder case for a bound by address.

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
