//! Shows that the simulator finds bugs: builds a copy of itself with the [planted] bugs, and runs it with
//! each of them.
//!
//! The copy runs seeds from 1 on until one fails, for at most a minute of CPU time for each bug. That seed must hold
//! without the bug, and so must some control runs. The standard output gets a Markdown table and nothing else.
//!
//! The copy has no assertions: a check that watches the core from outside must find each bug.

use std::{
    env,
    path::{Path, PathBuf},
    process::{Command, ExitCode, Stdio},
};

use kv_sim::{
    planted::{self, Bug, SEARCHES, VARIABLE},
    simulator::scenarios::{changes, limits, pauses, troubles},
};

use super::out::say;

/// A bug that is not found within so many CPU seconds counts as missed.
const CPU_SECS_MAX: u64 = 60;

/// The number of seeds in a control run without a bug.
const CONTROL_RUNS: u64 = 5;

/// The copy of the workspace that has the bugs.
struct Variant {
    /// Holds the sources and their build.
    folder: PathBuf,
    bugs: Vec<Bug>,
}

/// The result of a search.
#[derive(Default)]
struct Searched {
    /// The property that did not hold, if any.
    by: Option<String>,
    seed: String,
    seconds: String,
}

/// Whether this process is the copy, with a bug switched on.
pub(crate) fn is_planted() -> bool {
    env::var_os(VARIABLE).is_some()
}

/// Runs this process's command line in the copy, with one bug switched on.
pub(crate) fn run_with(bug: &str) -> Result<ExitCode, String> {
    let variant = Variant::build(&[bug.to_owned()])?;
    let status = variant.sim(Some(bug)).args(env::args_os().skip(1)).status();
    let code = status.map_err(|error| format!("the copy can't be run: {error}"))?.code();
    Ok(code.and_then(|code| u8::try_from(code).ok()).map_or(ExitCode::FAILURE, ExitCode::from))
}

/// Searches for the named bugs, or for all. Succeeds only if each is found and the control runs hold.
pub(crate) fn find_all(only: &[String]) -> Result<ExitCode, String> {
    let variant = Variant::build(only)?;
    let bugs: Vec<_> = variant.bugs.iter().filter(|bug| only.is_empty() || only.contains(&bug.name)).collect();

    row(["bug", "what is planted", "found", "CPU s", "seed", "by which check"]);
    row(["---", "---", "---", "---:", "---:", "---"]);
    let mut failed = 0;

    // A search that fails without any bug would seem to find every bug.
    if only.is_empty() {
        for search in SEARCHES {
            let searched = variant.search(search, None);
            let holds = searched.as_ref().is_some_and(|searched| searched.by.is_none());
            failed += u32::from(!holds);
            let found = if holds { "no" } else { "FAILS WITHOUT A BUG" };
            row(["-", &format!("no bug, in runs of `{search}`"), found, &searched.unwrap_or_default().seconds, "", ""]);
        }
    }

    for bug in &bugs {
        let Searched { by, seed, seconds } = variant.search(&bug.search, Some(bug)).unwrap_or_default();
        let found = match &bug.tests {
            _ if by.is_none() => Err("NO"),
            _ if !variant.holds_without(bug, &seed) => Err("FAILS WITHOUT THE BUG"),
            Some(tests) if !variant.tests_pass(tests, None) => Err("ITS TESTS FAIL WITHOUT THE BUG"),
            Some(tests) if variant.tests_pass(tests, Some(&bug.name)) => Err("NOT BY ITS TESTS"),
            _ => Ok(if bug.hint.is_empty() { "yes" } else { "hinted" }),
        };
        failed += u32::from(found.is_err());
        let name = format!("[{0}](../sim/bugs/{1}/{0}.bug)", bug.name, bug.area);
        row([&name, &bug.what, found.unwrap_or_else(|why| why), &seconds, &seed, &by.unwrap_or_default()]);
    }

    say(format_args!("\n{} bugs looked for, {failed} failed", bugs.len()));
    Ok(if failed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn row(cells: [&str; 6]) {
    say(format_args!("| {} |", cells.join(" | ")));
}

impl Variant {
    /// Plants all bugs and builds the copy, unless one of `wanted` is no bug.
    fn build(wanted: &[String]) -> Result<Self, String> {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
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

    /// Runs of one kind, with the hint of `bug`.
    fn runs(&self, search: &str, bug: Option<&Bug>, is_on: bool) -> Command {
        let mut sim = self.sim(bug.filter(|_| is_on).map(|bug| bug.name.as_str()));
        sim.args(["--brief", "--shrink-secs", "0"]).args((search != "seeds").then(|| format!("--{search}")));
        sim.args(bug.iter().flat_map(|bug| bug.hint.split_whitespace()).flat_map(|choice| ["--set", choice]));
        sim
    }

    /// Whether the seed that has found a bug holds without it. The run under load has no seed, and is a control run itself.
    fn holds_without(&self, bug: &Bug, seed: &str) -> bool {
        let mut run = self.runs(&bug.search, Some(bug), false);
        bug.search == "overload" || run.args(["--seed", seed]).output().is_ok_and(|ended| ended.status.success())
    }

    fn tests_pass(&self, filter: &str, bug: Option<&str>) -> bool {
        let mut tests = self.cargo("test");
        tests.env(VARIABLE, bug.unwrap_or_default()).args(["--test", "sim", filter]);
        tests.output().is_ok_and(|ended| ended.status.success())
    }

    /// Searches for a bug, or does a control run; `None` if the copy could not be run or failed in another way.
    fn search(&self, search: &str, bug: Option<&Bug>) -> Option<Searched> {
        let mut command = self.runs(search, bug, true);
        match (search, bug) {
            ("overload", _) => &mut command,
            (_, Some(_)) => command.args(["--runs", "1000000", "--cpu-secs", &CPU_SECS_MAX.to_string()]),
            ("changes", None) => command.args(["--runs", &(CONTROL_RUNS * changes::SEEDS_FOR_ALL).to_string()]),
            ("limits", None) => command.args(["--runs", &(CONTROL_RUNS * limits::SEEDS_FOR_ALL).to_string()]),
            ("pauses", None) => command.args(["--runs", &(CONTROL_RUNS * pauses::SEEDS_FOR_ALL).to_string()]),
            ("troubles", None) => command.args(["--runs", &(CONTROL_RUNS * troubles::SEEDS_FOR_ALL).to_string()]),
            (_, None) => command.args(["--runs", &CONTROL_RUNS.to_string()]),
        };
        let output = command.stderr(Stdio::inherit()).output().ok()?;
        let text = String::from_utf8_lossy(&output.stdout);
        let seconds = text.lines().last()?.split(" s of CPU").next()?.rsplit(' ').next()?.to_owned();
        let (by, seed) = match search {
            "overload" => (text.lines().find_map(|line| line.strip_prefix("FAILED: ")).map(str::to_owned), None),
            _ => failed_seed(&text).unzip(),
        };
        // Status 3 means that the time was over before a seed failed.
        let is_verdict = by.is_some() || matches!(output.status.code(), Some(0 | 3));
        is_verdict.then(|| Searched { by, seed: seed.unwrap_or_default(), seconds })
    }
}

/// The property that did not hold in the first failed seed, and that seed.
fn failed_seed(text: &str) -> Option<(String, String)> {
    let mut lines = text.lines().skip_while(|line| !line.ends_with(": FAILED"));
    let seed = lines.next()?.strip_prefix("seed ")?.strip_suffix(": FAILED")?;
    let by = lines.next().unwrap_or_default().trim();
    Some((by.split(" does not hold").next().unwrap_or(by).to_owned(), seed.to_owned()))
}
