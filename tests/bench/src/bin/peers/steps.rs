//! `peers --manual`: the fixed sets of measurements that docs/benchmarks.md and tests/bench/README.md show.

use std::{
    fs::{self, File},
    io::Write,
    path::Path,
    time::Instant,
};

use clap::Parser;
use kv_bench::{
    manual::{RESULTS, SECONDARY, render},
    results::{Line, Series, Setup},
};

use crate::{measure, options::Args, systems};

/// The results of the running measurement. They stay here if it fails.
const UNFINISHED: &str = "target/benchmarks.jsonl";

/// The arguments of `peers` for each step. Together they take about fifteen minutes.
const STEPS: [&str; 7] = [
    "--systems kv,kv-gathered,kv-unary,etcd,redis-wait --workloads put-1,put-64,put-256 --repeat 3 --secs 2",
    "--systems kv,kv-gathered,kv-lease,kv-unary,etcd,redis --workloads get-1,get-64,get-256 --repeat 3 --secs 1",
    "--systems kv-async,redis --workloads async-put-64 --repeat 3 --secs 2",
    "--systems kv,kv-gathered,etcd,redis-wait --workloads put-64-1k --keys 20000 --repeat 3 --secs 2",
    "--systems kv,kv-gathered,etcd,redis-wait --workloads put-16-64k --keys 2000 --repeat 3 --secs 2",
    "--systems kv,kv-gathered --workloads put-4096,get-4096 --repeat 5 --secs 2",
    "--bounds failover --repeat 3",
];
/// The steps of `--secondary`.
const SECONDARY_STEPS: [&str; 7] = [
    "--bounds scan --repeat 3",
    "--bounds watch --repeat 1",
    "--bounds transactions --repeat 3 --secs 1",
    "--bounds expiry --deadlines 200000 --deadline-secs 10 --leases 8000 --lease-secs 10",
    "--members 1,2 --repeat 5 --secs 1",
    "--layouts --repeat 5 --secs 2",
    "--bounds watchers --repeat 1",
];
/// `--smoke` adds these to each step, and the second to those of `--bounds`. The last value of an option counts.
const SMOKE: &str = "--repeat 1 --secs 1 --keys 500";
const SMOKE_BOUNDS: &str = "--deadlines 500 --deadline-secs 2 --leases 500 --lease-secs 2";

/// Runs all steps with `measure`, saves their results, and renders them.
///
/// # Errors
/// If a server is missing, a step fails, or a file can't be written.
pub(crate) async fn run(
    args: &Args,
    measure: impl AsyncFn(&Args) -> Result<Vec<Series>, String>,
) -> Result<(), String> {
    if !Path::new(RESULTS).parent().is_some_and(Path::is_dir) {
        return Err("run this at the root of the repository".to_owned());
    }
    let (steps, results) = if args.secondary { (SECONDARY_STEPS, SECONDARY) } else { (STEPS, RESULTS) };

    let failed = |error: std::io::Error| format!("{UNFINISHED}: {error}");
    let began = Instant::now();
    let data = systems::data(args.data.clone())?;
    let mut file = fs::create_dir_all("target").and_then(|()| File::create(UNFINISHED)).map_err(failed)?;
    let mut save = |line: Line| writeln!(file, "{}", serde_json::to_string(&line)?);

    let [kv, etcd, redis] = systems::versions(args.server.clone())?;
    let machine = measure::machine(data.path())?;
    let disk = measure::disk_syncs(data.path())?;
    save(Line::Setup(Setup { machine, disk, kv, etcd, redis })).map_err(failed)?;

    for step in steps {
        println!("\n== after {} s: peers {step}", began.elapsed().as_secs());
        let directory = data.path().join("step");
        let series = measure(&step_args(step, args, &directory)?).await?;
        fs::remove_dir_all(&directory).map_err(|error| format!("{}: {error}", directory.display()))?;
        save(Line::Command { command: step.to_owned() }).map_err(failed)?;
        series.into_iter().map(Line::Series).try_for_each(&mut save).map_err(failed)?;
    }

    if args.smoke {
        return Ok(());
    }
    fs::copy(UNFINISHED, results).map_err(|error| format!("{results}: {error}"))?;
    render()
}

/// The command line of a step, with the server of the whole measurement and a directory of its own.
fn step_args(step: &str, whole: &Args, directory: &Path) -> Result<Args, String> {
    let line = match (whole.smoke, step.starts_with("--bounds")) {
        (false, _) => format!("peers {step}"),
        (true, false) => format!("peers {step} {SMOKE}"),
        (true, true) => format!("peers {step} {SMOKE} {SMOKE_BOUNDS}"),
    };
    let args = Args::try_parse_from(line.split(' ')).map_err(|error| error.to_string())?;
    Ok(Args { server: whole.server.clone(), data: Some(directory.to_owned()), ..args })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_step_is_a_valid_command_line() {
        for line in ["peers --manual", "peers --manual --smoke"] {
            let whole = Args::parse_from(line.split(' '));
            for step in STEPS.into_iter().chain(SECONDARY_STEPS) {
                let args = step_args(step, &whole, Path::new("data")).unwrap();
                kv_bench::workload::named(&args.workloads).unwrap();
                assert_eq!(args.keys == 500, whole.smoke, "{step}");
            }
        }
    }
}
