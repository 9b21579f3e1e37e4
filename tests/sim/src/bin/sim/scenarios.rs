//! `sim --changes`, `--limits`, `--pauses`, `--troubles`, `--wakes` and `--catch-ups`: scenario suites, in which
//! consecutive seeds cycle through the scenarios.

use std::process::ExitCode;

use kv_sim::simulator::{report::trace::Trace, scenarios::changes::ScenarioOutcome};

use super::{Arguments, cpu_seconds, out::print_line, trace};

/// Runs a scenario suite for consecutive seeds. Stops at the first failure unless `--keep-going` is set.
pub(super) fn run_suite(arguments: &Arguments, option: &str, run: fn(u64, Trace) -> ScenarioOutcome) -> ExitCode {
    let mut runs = 0;
    let mut failed = 0;
    let mut timed_out = 0;
    let began = cpu_seconds();

    for seed in arguments.seed..arguments.seed.saturating_add(arguments.runs) {
        let ScenarioOutcome { name, failure, missed } = run(seed, trace(arguments));
        runs += 1;
        if let Some(violation) = failure {
            failed += 1;
            print_line(format_args!("seed {seed}: FAILED\n  {violation}\n  scenario: {name}"));
            print_line(format_args!("  again: cargo run --profile sim -p kv-sim -- {option} --seed {seed} --trace"));
        } else if let Some(moment) = missed {
            timed_out += 1;
            print_line(format_args!("seed {seed}: holds, but waited in vain until {moment} ({name})"));
        } else if !arguments.brief {
            print_line(format_args!("seed {seed}: holds ({name})"));
        }

        let is_late = arguments.cpu_secs.is_some_and(|most| cpu_seconds() - began > most);
        if is_late || (failed > 0 && !arguments.keep_going) {
            break;
        }
    }

    print_line(format_args!(
        "{runs} runs, {failed} failed, {timed_out} missed their step; {:.2} s of CPU",
        cpu_seconds() - began
    ));
    if failed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}
