//! Handles a failed simulation run: shrinks it, explains it, and optionally saves its plan.

use std::path::{Path, PathBuf};

use kv_sim::simulator::{
    plan::{Options, Plan},
    report::{failure, trace::Trace},
    shrink,
};

use crate::{
    Arguments,
    out::print_line,
    seeds::{self, FinishedRun},
};

/// Shrinks a failed run, then prints an explanation and the command that reproduces it.
pub(crate) fn report_failure(arguments: &Arguments, failed: FinishedRun) {
    let began = seeds::cpu_seconds();
    let most = arguments.shrink_secs;
    let whole = failed.report.plan.clone();
    let shrunk = shrink::shrink(failed.report, failed.history, &mut || seeds::cpu_seconds() - began < most);
    let plan = shrunk.report.plan;
    if shrunk.trials > 0 {
        print_line(format_args!(
            "  cut down in {} trials, {:.0} s of CPU: {} nodes, {} shards, {} clients, {:.1} s",
            shrunk.trials,
            seeds::cpu_seconds() - began,
            plan.nodes,
            plan.shards,
            plan.workload.clients,
            plan.faults_micros as f64 / 1e6
        ));
    }

    // Run the plan again, because the explanation needs a timeline.
    let again = seeds::run_one(plan.clone(), Trace::new(None).with_timeline());
    for line in failure::explain(&again.report, &again.history).lines() {
        print_line(format_args!("  {line}"));
    }

    print_line(format_args!("  again: {}", command(arguments, &plan)));
    if plan.to_text() != whole.to_text() {
        print_line(format_args!("  before it was cut down: {}", command(arguments, &whole)));
    }

    if let Some(name) = &arguments.save {
        let why = arguments.why.clone().unwrap_or_else(|| {
            let failure = again.report.failure.as_ref();
            failure.map_or_default(|violation| format!("{} did not hold", violation.property))
        });
        save(name, &why, &plan);
    }
}

/// Saves a simulation plan as a file in `tests/sim/seeds`, with `why` as its header comment.
pub(crate) fn save(name: &str, why: &str, plan: &Plan) {
    let path = seeds_directory().join(format!("{name}.seed"));
    let text = format!("# {why}\n{}", plan.to_text());
    match std::fs::write(&path, text) {
        Ok(()) => print_line(format_args!("  kept as {}", path.display())),
        Err(error) => eprintln!("{} can't be written: {error}", path.display()),
    }
}

/// Returns the command line that reruns a plan with tracing enabled.
fn command(arguments: &Arguments, plan: &Plan) -> String {
    let mut command = "cargo run --profile sim -p kv-sim --".to_owned();
    if let Some(bug) = &arguments.mutant {
        command += &format!(" --mutant {bug}");
    }
    let options = Options { light: arguments.light, ..Options::default() };
    command += &format!(" --seed {}", plan.seed);
    if options.light {
        command += " --light";
    }
    let mut drawn = Plan::draw(plan.seed, options);
    if plan.liveness.is_checked {
        command += " --liveness";
        drawn.focus_on_liveness();
    }
    for setting in plan.overrides_from(&drawn) {
        command += &format!(" --set {setting}");
    }
    command + " --trace"
}

fn seeds_directory() -> PathBuf {
    let manifest = std::env::var("CARGO_MANIFEST_DIR").map_or_else(|_| PathBuf::from("tests/sim"), PathBuf::from);
    if manifest.join("seeds").is_dir() { manifest.join("seeds") } else { Path::new("tests/sim/seeds").to_owned() }
}
