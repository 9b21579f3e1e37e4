//! `sim --recoveries`: clusters lose nodes permanently and are recovered from the remaining disks. For each seed, a
//! cluster is also restored from copies of its disks while a client keeps running.

use std::process::ExitCode;

use kv_sim::simulator::scenarios::{recovery, restores};

use super::{Arguments, cpu_seconds, out::print_line, trace};

/// Runs the restore and recovery tests for consecutive seeds. Stops at the first failure unless `--keep-going` is set.
pub(super) fn recover_all(arguments: &Arguments) -> ExitCode {
    let mut sum = recovery::RecoveryStats::default();
    let mut failed = 0;
    let mut restores = 0;
    let began = cpu_seconds();

    for seed in arguments.seed..arguments.seed + arguments.runs {
        let restored = restores::run(seed, || trace(arguments));
        restores += u64::from(matches!(restored, Ok(Some(_))));
        match restored.and_then(|_| recovery::run(seed, trace(arguments))) {
            Ok(told) => sum = sum.and(told),
            Err(what) => {
                print_line(format_args!("seed {seed}: FAILED\n  {what}"));
                print_line(format_args!(
                    "  again: cargo run --profile sim -p kv-sim -- --recoveries --seed {seed} --trace"
                ));
                failed += 1;
                if !arguments.keep_going {
                    break;
                }
            }
        }

        if arguments.cpu_secs.is_some_and(|most| cpu_seconds() - began > most) {
            break;
        }
    }

    let recovery::RecoveryStats { recreated, truncated, intact, interrupted } = sum;
    print_line(format_args!(
        "{failed} failures; {intact} shards kept everything, {truncated} lost their last entries, {recreated} began anew; {interrupted} \
         recoveries were interrupted; {restores} clusters were restored; {:.2} s of CPU",
        cpu_seconds() - began
    ));
    if failed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}
