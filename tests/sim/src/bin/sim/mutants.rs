//! Mutation testing for the simulator: builds a copy of it with the [planted] bugs (mutants), and runs the copy with
//! each mutant enabled.
//!
//! The copy first replays the mutant's *witness*, the seed that last reproduced it. If that seed now passes, the copy
//! searches seeds starting at 1 for up to a minute of CPU time, and the first failing seed is stored as the new
//! witness. A witness must pass without the mutant, and so must a few control runs. Only the results, as a Markdown
//! table, are written to standard output.
//!
//! Assertions are disabled in the copy, so each mutant must be detected by a checker that observes the core from
//! outside.

use std::{
    env,
    path::{Path, PathBuf},
    process::{Command, ExitCode, Stdio},
};

use kv_sim::{
    planted::{self, Bug, SEARCHES, VARIABLE, search_arguments},
    simulator::scenarios::{changes, limits, pauses, sustained_faults, wakeups},
};

use super::out::print_line;

/// Maximum CPU time to search for a mutant, in seconds. A mutant that is not detected in this time counts as missed.
const CPU_SECS_MAX: f64 = 60.0;

/// Number of seeds per scenario in a control run, which checks that the simulator passes with no mutant (planted bug)
/// enabled.
const CONTROL_RUNS: u64 = 5;

/// A copy of the Cargo workspace with all mutants (planted bugs) patched in.
struct MutantWorkspace {
    /// The directory that holds the patched sources and their build output.
    folder: PathBuf,
    bugs: Vec<Bug>,
}

/// The result of searching seeds for a failure: the first failure, if any, and the CPU time used.
#[derive(Default)]
struct SearchResult {
    failure: Option<Failure>,
    seconds: String,
}

/// The first failing run found by a seed search.
struct Failure {
    seed: u64,
    /// The name of the violated property.
    property: String,
}

/// Checks whether this process is the mutant build of the simulator, based on its environment.
pub(crate) fn is_planted() -> bool {
    env::var_os(VARIABLE).is_some()
}

/// Builds the mutant copy of the simulator, and runs it with this process's arguments and the mutant `bug` enabled.
pub(crate) fn run_with(bug: &str) -> Result<ExitCode, String> {
    let variant = MutantWorkspace::build(&[bug.to_owned()])?;
    let status = variant.sim(Some(bug)).args(env::args_os().skip(1)).status();
    let code = status.map_err(|error| format!("the copy can't be run: {error}"))?.code();
    Ok(code.and_then(|code| u8::try_from(code).ok()).map_or(ExitCode::FAILURE, ExitCode::from))
}

/// Checks that the simulator detects the mutants (planted bugs) named in `only`, or all mutants if `only` is empty.
/// Returns a successful exit code only if every mutant is detected and the control runs without a mutant pass.
pub(crate) fn find_all(only: &[String]) -> Result<ExitCode, String> {
    let variant = MutantWorkspace::build(only)?;
    let bugs: Vec<_> = variant.bugs.iter().filter(|bug| only.is_empty() || only.contains(&bug.name)).collect();

    row(["bug", "what is planted", "found", "CPU s", "seed", "by which check"]);
    row(["---", "---", "---", "---:", "---:", "---"]);
    let mut failed = 0;

    // A search that fails even without a mutant would appear to detect every mutant.
    if only.is_empty() {
        for search in SEARCHES {
            let searched = variant.control(search);
            let holds = searched.as_ref().is_some_and(|searched| searched.failure.is_none());
            failed += u32::from(!holds);
            let found = if holds { "no" } else { "FAILS WITHOUT A BUG" };
            row(["-", &format!("no bug, in runs of `{search}`"), found, &searched.unwrap_or_default().seconds, "", ""]);
        }
    }

    for bug in &bugs {
        let name = format!("[{0}](../sim/bugs/{1}/{0}.bug)", bug.name, bug.area);
        let SearchResult { failure, seconds } = variant.find(bug).unwrap_or_default();
        let Some(Failure { seed, property }) = failure else {
            failed += 1;
            row([&name, &bug.what, "NO", &seconds, "", ""]);
            continue;
        };

        let found = match &bug.tests {
            _ if !variant.passes_without(bug, seed) => Err("FAILS WITHOUT THE BUG"),
            Some(tests) if !variant.tests_pass(tests, None) => Err("ITS TESTS FAIL WITHOUT THE BUG"),
            Some(tests) if variant.tests_pass(tests, Some(&bug.name)) => Err("NOT BY ITS TESTS"),
            _ => Ok(if bug.hint.is_empty() { "yes" } else { "hinted" }),
        };
        if found.is_ok() && bug.witness != Some(seed) {
            bug.store_witness(&root(), seed)?;
            eprintln!("{} has the new witness {seed}: commit its file", bug.name);
        }
        failed += u32::from(found.is_err());
        row([&name, &bug.what, found.unwrap_or_else(|why| why), &seconds, &seed.to_string(), &property]);
    }

    print_line(format_args!("\n{} bugs looked for, {failed} failed", bugs.len()));
    Ok(if failed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Returns the root directory of the Cargo workspace.
fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}

fn row(cells: [&str; 6]) {
    print_line(format_args!("| {} |", cells.join(" | ")));
}

impl MutantWorkspace {
    /// Patches all mutants into a copy of the workspace and builds it. Fails early if `wanted` names an unknown mutant.
    fn build(wanted: &[String]) -> Result<Self, String> {
        let root = root();
        let variant = Self { folder: root.join("target/mutants"), bugs: planted::read_all(&root)? };
        if let Some(name) = wanted.iter().find(|name| variant.bugs.iter().all(|bug| bug.name != **name)) {
            return Err(format!("no bug is named {name}: use the name of a file in tests/sim/bugs, without `.bug`"));
        }
        planted::plant(&root, &variant.bugs, &variant.folder.join("sources"))?;
        match variant.cargo("build").args(["--bin", "sim"]).status() {
            Ok(status) if status.success() => Ok(variant),
            Ok(_) => Err("the copy with the planted bugs does not compile: fix the edit in tests/sim/bugs".to_owned()),
            Err(error) => Err(format!("cargo can't be run: {error}")),
        }
    }

    fn cargo(&self, verb: &str) -> Command {
        let mut cargo = Command::new(env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
        cargo.current_dir(self.folder.join("sources")).env("CARGO_TARGET_DIR", &self.folder);
        cargo.args([verb, "--locked", "--release", "-p", "kv-sim"]);
        cargo
    }

    fn sim(&self, bug: Option<&str>) -> Command {
        let mut sim = Command::new(self.folder.join("release/sim"));
        sim.env(VARIABLE, bug.unwrap_or_default());
        sim
    }

    /// Looks for a seed that fails with the mutant (planted bug) `bug` enabled. First replays the seed that last
    /// reproduced the bug, and only tries other seeds if that run passes.
    fn find(&self, bug: &Bug) -> Option<SearchResult> {
        let from = |seed| {
            let mut sim = self.sim(Some(&bug.name));
            sim.args(search_arguments(&bug.search, &bug.hint, seed));
            sim
        };

        let replayed = bug.witness.and_then(|seed| run(&mut from(seed), seed));
        if replayed.as_ref().is_some_and(|replayed| replayed.failure.is_some()) {
            return replayed;
        }

        let mut first = 1;
        let mut secs_left = CPU_SECS_MAX;
        loop {
            let searched = run(from(first).args(["--runs", "1000000", "--cpu-secs", &secs_left.to_string()]), first)?;
            let Some(Failure { seed, .. }) = searched.failure else { return Some(searched) };
            if seed == first {
                return Some(searched);
            }

            // Some mutants carry state from one run to the next, but a witness must fail when it runs alone. Restart
            // the search at this seed to confirm it.
            first = seed;
            secs_left = (secs_left - searched.seconds.parse::<f64>().ok()?).max(0.0);
        }
    }

    /// Checks that `seed`, which fails with the mutant `bug` enabled, passes when the mutant is disabled.
    fn passes_without(&self, bug: &Bug, seed: u64) -> bool {
        let ended = self.sim(None).args(search_arguments(&bug.search, &bug.hint, seed)).output();
        ended.is_ok_and(|ended| ended.status.success())
    }

    /// Checks whether the simulator tests that match `filter` pass, with the mutant (planted bug) `bug` enabled if one
    /// is given. The `KV_SWEEP` environment variable is cleared, so that the tests run at their small default size.
    fn tests_pass(&self, filter: &str, bug: Option<&str>) -> bool {
        let mut tests = self.cargo("test");
        tests.env(VARIABLE, bug.unwrap_or_default()).env_remove("KV_SWEEP").args(["--test", "sim", filter]);
        tests.output().is_ok_and(|ended| ended.status.success())
    }

    /// Runs a few seeds with no mutant (planted bug) enabled, as a control. `search` names the simulator mode to run.
    fn control(&self, search: &str) -> Option<SearchResult> {
        let scenarios = match search {
            "changes" => changes::SCENARIO_COUNT,
            "limits" => limits::SCENARIO_COUNT,
            "pauses" => pauses::SCENARIO_COUNT,
            "troubles" => sustained_faults::SCENARIO_COUNT,
            "wakes" => wakeups::SCENARIO_COUNT,
            "catch-ups" => limits::catch_ups::SCENARIO_COUNT,
            _ => 1,
        };
        let runs = (CONTROL_RUNS * scenarios).to_string();
        run(self.sim(None).args(search_arguments(search, "", 1)).args(["--runs", &runs]), 1)
    }
}

/// Runs a `sim` command that starts at seed `first`, and parses its output. Returns `None` if the command could not be
/// run, or failed without reporting a result.
fn run(sim: &mut Command, first: u64) -> Option<SearchResult> {
    let output = sim.stderr(Stdio::inherit()).output().ok()?;
    let text = String::from_utf8_lossy(&output.stdout);
    let seconds = text.lines().last()?.split(" s of CPU").next()?.rsplit(' ').next()?.to_owned();

    // `--overload` runs a single seed and doesn't print it.
    let under_load = text.lines().find_map(|line| line.strip_prefix("FAILED: "));
    let failure = failed_seed(&text).or_else(|| under_load.map(|by| Failure { seed: first, property: by.to_owned() }));

    let has_result = failure.is_some() || output.status.success();
    has_result.then_some(SearchResult { failure, seconds })
}

/// Parses the output of `sim` for the first failed seed and the property that it violated.
fn failed_seed(text: &str) -> Option<Failure> {
    let mut lines = text.lines().skip_while(|line| !line.ends_with(": FAILED"));
    let seed = lines.next()?.strip_prefix("seed ")?.strip_suffix(": FAILED")?.parse().ok()?;
    let by = lines.next().unwrap_or_default().trim();
    Some(Failure { seed, property: by.split(" does not hold").next().unwrap_or(by).to_owned() })
}
