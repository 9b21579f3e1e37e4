//! `sim --networks`: runs a five-node cluster under every directed network topology, and then heals the network.
//!
//! Prints a line for each topology that stalls a shard even though some node is connected to a quorum. Fails if a
//! topology violates safety, or if it stalls a shard and is not a known exception.

use std::process::ExitCode;

use kv_sim::simulator::scenarios::{
    digraphs,
    every_network::{is_excepted, run_network},
};

use super::{Arguments, cpu_seconds, out::print_line, trace};

/// Runs the network topologies selected by `--from` and `--count`.
pub(super) fn run_networks(arguments: &Arguments) -> ExitCode {
    let mut run = 0;
    let mut electable = 0;
    let mut stalled = 0;
    let mut broken = 0;
    let mut simulated_micros = 0;
    let began = cpu_seconds();

    for (number, network) in digraphs::all().into_iter().enumerate().skip(arguments.from).take(arguments.count) {
        let outcome = run_network(number, network, trace(arguments));
        run += 1;
        electable += usize::from(network.can_elect_leader());
        simulated_micros += outcome.report.simulated_micros;

        if !outcome.is_live() {
            stalled += 1;
            let known = if is_excepted(number) { "known" } else { "NEW" };
            print_line(format_args!("network {number} stalls shards {:?} ({known}): {network}", outcome.stalled));
        } else if !arguments.brief {
            print_line(format_args!("network {number} holds: {network} (trace {:016x})", outcome.report.trace_hash));
        }
        if let Some(what) = outcome.violation() {
            broken += 1;
            print_line(format_args!("network {number}: FAILED\n  {what}"));
            print_line(format_args!(
                "  again: cargo run --profile sim -p kv-sim -- --networks --from {number} --count 1 --trace"
            ));
            if !arguments.keep_going {
                break;
            }
        }

        if arguments.cpu_secs.is_some_and(|most| cpu_seconds() - began > most) {
            break;
        }
    }

    let seconds = cpu_seconds() - began;
    print_line(format_args!(
        "{broken} failed; {run} networks, {electable} owed a leader, {} of these live, {stalled} stalled; {:.0} simulated \
         seconds in {seconds:.2} s of CPU",
        electable - stalled,
        simulated_micros as f64 / 1e6
    ));
    if broken > 0 { ExitCode::FAILURE } else { ExitCode::SUCCESS }
}
