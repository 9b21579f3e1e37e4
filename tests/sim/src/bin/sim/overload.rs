//! `sim --overload`: offers a cluster ten times the load that it can serve.

use std::process::ExitCode;

use kv_sim::simulator::scenarios::overload::{self, LoadMeasurement};

use super::{Arguments, cpu_seconds, out::print_line};

/// Duration of the measurement at each load level, in seconds.
const SECS: u64 = 4;

/// Runs the overload test and prints its measurements. Returns a failure exit code if a guarantee was violated.
pub(super) fn overload(arguments: &Arguments) -> ExitCode {
    let began = cpu_seconds();
    let figures = match arguments.brief {
        true => overload::measure_briefly(arguments.seed),
        false => overload::measure(arguments.seed, SECS, overload::loads()),
    };
    print_line(format_args!("offered/s  goodput/s  attempts/s  elections  at the door  per shard  tables B  kept B"));
    figures.search.iter().for_each(line);
    line(&figures.overload);
    print_line(format_args!(
        "peak {} operations a second; at ten times the load {}",
        figures.peak.goodput, figures.overload.goodput
    ));
    let broken = figures.violations();
    broken.iter().for_each(|what| print_line(format_args!("FAILED: {what}")));
    print_line(format_args!("{} failed; {:.1} s of CPU", broken.len(), cpu_seconds() - began));
    if broken.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn line(measured: &LoadMeasurement) {
    let LoadMeasurement { offered, goodput, attempts, elections, queues, .. } = measured;
    print_line(format_args!(
        "{offered:>9}  {goodput:>9}  {attempts:>10}  {elections:>9}  {:>11}  {:>9}  {:>8}  {:>6}",
        queues.requests, queues.waiting, queues.table_bytes, queues.kept_bytes
    ));
}
