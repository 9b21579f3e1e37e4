//! `sim --crash-points`: crashes one machine of a recorded run at every disk operation, and reports how many disk
//! states were covered.

use std::process::ExitCode;

use kv_sim::simulator::scenarios::crash_points::{CrashTestConfig, Kind, run};

use super::out::print_line;

/// The crash test does one whole-cluster run for every 5,000 post-crash disk states that it checks. Such a run keeps
/// the whole cluster running after the crash, instead of restarting the crashed machine in isolation, and must pass all
/// checks.
const STATES_PER_CLUSTER: u64 = 5_000;

/// Tests crash recovery for `runs` consecutive seeds, checking about `states` post-crash disk states per seed. Half of
/// the states come from a run with injected faults, and half from a run in which the cluster grows.
pub(crate) fn crash_everywhere(seed: u64, runs: u64, states: u64, keep_going: bool) -> ExitCode {
    let mut failed = false;
    let began = super::cpu_seconds();

    for (seed, kind) in (seed..seed.saturating_add(runs)).flat_map(|seed| [(seed, Kind::Growth), (seed, Kind::Faults)])
    {
        let before = super::cpu_seconds();
        let summary = run(CrashTestConfig {
            kind,
            seed,
            states: states / 2,
            clusters: (states / 2).div_ceil(STATES_PER_CLUSTER),
        });
        let seconds = super::cpu_seconds() - before;
        print_line(format_args!(
            "story {seed}, {kind:?}: {summary}\n{seconds:.1} s of CPU, {:.0} states a second",
            summary.states() as f64 / seconds
        ));

        if let Some(what) = summary.failure {
            failed = true;
            print_line(format_args!("story {seed}: FAILED\n  {}", shortened(&what)));
            print_line(format_args!(
                "  again: cargo run --profile sim -p kv-sim -- --crash-points --states {states} --seed {seed}"
            ));
            if !keep_going {
                break;
            }
        }
    }

    print_line(format_args!("{} failed; {:.2} s of CPU", u32::from(failed), super::cpu_seconds() - began));
    if failed { ExitCode::FAILURE } else { ExitCode::SUCCESS }
}

/// Truncates a failure description, which can be very large because it quotes the contents of two logs.
fn shortened(what: &str) -> String {
    const LENGTH_MAX: usize = 4_000;
    let mut text: String = what.chars().take(LENGTH_MAX).collect();
    if text.len() < what.len() {
        text += " ...";
    }
    text
}
