//! `peers --secondary`: the fixed set of measurements that tests/bench/operations.md shows.

use std::{
    fs::{self, File},
    io::Write,
    path::Path,
    time::Instant,
};

use clap::Parser;
use kv_bench::{
    kind::Kind,
    manual::{SECONDARY, render},
    results::{Line, Series},
};

use crate::{measure, options::Args, systems};

/// The results of the running measurement. They stay here if it fails.
const UNFINISHED: &str = "target/benchmarks.jsonl";

/// The arguments of `peers` for each step.
const STEPS: [&str; 7] = [
    "--bounds scan --repeat 3",
    "--bounds watch --repeat 1",
    "--bounds transactions --repeat 3 --secs 1",
    "--bounds expiry --deadlines 200000 --deadline-secs 10 --leases 8000 --lease-secs 10",
    "--members 1,2 --repeat 5 --secs 1",
    "--layouts --repeat 5 --secs 2",
    "--bounds watchers --repeat 1",
];

/// Runs all steps with `measure`, saves their results, and renders them.
///
/// # Errors
/// If a server is missing, a step fails, or a file can't be written.
pub(crate) async fn run(
    args: &Args,
    measure: impl AsyncFn(&Args) -> Result<Vec<Series>, String>,
) -> Result<(), String> {
    if !Path::new(SECONDARY).parent().is_some_and(Path::is_dir) {
        return Err("run this at the root of the repository".to_owned());
    }

    let failed = |error: std::io::Error| format!("{UNFINISHED}: {error}");
    let began = Instant::now();
    let data = systems::data(args.data.clone())?;
    let mut file = fs::create_dir_all("target").and_then(|()| File::create(UNFINISHED)).map_err(failed)?;
    let mut save = |line: Line| writeln!(file, "{}", serde_json::to_string(&line)?);

    let setup = measure::setup(args, &[Kind::Kv, Kind::Etcd], data.path())?;
    save(Line::Setup(setup)).map_err(failed)?;

    for step in STEPS {
        println!("\n== after {} s: peers {step}", began.elapsed().as_secs());
        let directory = data.path().join("step");
        let series = measure(&step_args(step, args, &directory)?).await?;
        fs::remove_dir_all(&directory).map_err(|error| format!("{}: {error}", directory.display()))?;
        save(Line::Command { command: step.to_owned() }).map_err(failed)?;
        series.into_iter().map(Line::Series).try_for_each(&mut save).map_err(failed)?;
    }

    fs::copy(UNFINISHED, SECONDARY).map_err(|error| format!("{SECONDARY}: {error}"))?;
    render()
}

/// The command line of a step, with the server of the whole measurement and a directory of its own.
fn step_args(step: &str, whole: &Args, directory: &Path) -> Result<Args, String> {
    let line = format!("peers {step}");
    let args = Args::try_parse_from(line.split(' ')).map_err(|error| error.to_string())?;
    Ok(Args { server: whole.server.clone(), data: Some(directory.to_owned()), ..args })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_step_is_a_valid_command_line() {
        let whole = Args::parse_from(["peers", "--secondary"]);
        for step in STEPS {
            step_args(step, &whole, Path::new("data")).unwrap();
        }
    }
}
