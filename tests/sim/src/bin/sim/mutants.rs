//! Shows that the simulator finds bugs: builds a variant with planted bugs, and runs it with each of them.
//!
//! The bugs of the catalogue once shipped in other stores; the others break promises that only this store makes. The
//! simulator runs seeds from 1 on until one fails, for at most a minute of CPU time for each bug. Most bugs get plain seeds;
//! [`crate::bugs`] names those that get another kind of run, or a hint. The seed that has failed must hold without the bug,
//! and so must some control runs. The result is a Markdown table, ready to be pasted; the standard output has nothing else.
//! `.ci/long mutants` puts the table into the books; `.ci/long canary` plants only one bug, and builds less.
//!
//! The bugs exist only in builds with `--cfg kv_mutants`. This is a cfg and not a Cargo feature, because a build of the
//! whole workspace would unify a feature into the server. kv-server does not compile with the cfg.

use std::{
    path::{Path, PathBuf},
    process::{Command, ExitCode, Stdio},
};

use kv_sim::simulator::scenarios::{changes, limits};

use super::{
    bugs::{
        BUGS, HINTS, IN_CHANGES, IN_DATA, IN_LEASES, IN_LIMITS, IN_RECOVERIES, IN_TRANSACTIONS, LEFT_OUT, UNDER_LOAD,
    },
    out::say,
};

/// A bug that is not found within so many CPU seconds counts as missed.
const CPU_SECS_MAX: u64 = 60;

/// The number of seeds in the control runs without a bug.
const CONTROL_RUNS: u64 = 5;

/// Plants a bug for the simulations of this thread.
#[cfg(kv_mutants)]
pub(crate) fn switch_on(bug: &str) -> Result<(), String> {
    kv_core::mutants::switch_on(bug);
    Ok(())
}

/// Reports that this build has no bugs to plant, and how to build the variant that has.
#[cfg(not(kv_mutants))]
pub(crate) fn switch_on(bug: &str) -> Result<(), String> {
    Err(format!(
        "{bug} is not in this build; `cargo run --release -p kv-sim --bin sim -- --mutants` builds the variant that has \
         planted bugs, and runs it"
    ))
}

/// Builds the variant and searches for each bug. Succeeds only if all are found and the control runs hold.
pub(crate) fn find_all(only: &[String]) -> ExitCode {
    let root = workspace();
    let binary = match build(&root) {
        Ok(binary) => binary,
        Err(reason) => {
            eprintln!("{reason}");
            return ExitCode::from(2);
        }
    };
    row("bug", "what is planted", "found", "CPU s", "seed", "by which check");
    row("---", "---", "---", "---:", "---:", "---");
    let mut missed = 0;
    if only.is_empty() {
        for (control, how) in [
            ("no bug, the first seeds", How::Seeds),
            ("no bug, under ten times the load", How::Load),
            ("no bug, faults aimed at moves and splits", How::Changes),
            ("no bug, runs of scans, watches, expiry and transactions", How::Data),
            ("no bug, runs of transactions over shards", How::Transactions),
            ("no bug, the scenarios of limits", How::Limits),
            ("no bug, runs with read leases", How::Leases),
        ] {
            let looked = search(&binary, None, how);
            let holds = looked.as_ref().is_some_and(|looked| looked.by.is_none());
            missed += u32::from(!holds);
            let seconds = looked.map(|looked| looked.seconds).unwrap_or_default();
            row("-", control, if holds { "no" } else { "FAILS WITHOUT A BUG" }, &seconds, "", "");
        }
    }
    let asked = |bug: &str| only.is_empty() || only.iter().any(|other| other == bug);
    let all = [BUGS, IN_LEASES, IN_CHANGES, IN_DATA, IN_TRANSACTIONS].into_iter().flatten();
    let bugs: Vec<_> = all.filter(|(bug, _)| asked(bug)).collect();
    for (bug, what) in &bugs {
        let how = match bug {
            bug if UNDER_LOAD.contains(bug) => How::Load,
            bug if IN_RECOVERIES.contains(bug) => How::Recoveries,
            bug if IN_LIMITS.contains(bug) => How::Limits,
            bug if IN_CHANGES.iter().any(|(other, _)| other == bug) => How::Changes,
            bug if IN_DATA.iter().any(|(other, _)| other == bug) => How::Data,
            bug if IN_TRANSACTIONS.iter().any(|(other, _)| other == bug) => How::Transactions,
            bug if IN_LEASES.iter().any(|(other, _)| other == bug) => How::Leases,
            _ => How::Seeds,
        };
        match search(&binary, Some(bug), how) {
            Some(Looked { by: Some(by), seed, seconds }) if holds_without(&binary, bug, how, &seed) => {
                row(bug, what, if hint(bug).is_empty() { "yes" } else { "hinted" }, &seconds, &seed, &by);
            }
            Some(Looked { by: Some(by), seed, seconds }) => {
                missed += 1;
                row(bug, what, "FAILS WITHOUT THE BUG", &seconds, &seed, &by);
            }
            looked => {
                missed += 1;
                row(bug, what, "NO", &looked.map(|looked| looked.seconds).unwrap_or_default(), "", "");
            }
        }
    }
    if only.is_empty() {
        let found = canaries(&root);
        missed += u32::from(!found);
        row(
            "-",
            "the canaries of log and checkpoints",
            if found { "yes" } else { "NO" },
            "",
            "",
            "each by a test of its own",
        );
        for (bug, what, why) in LEFT_OUT {
            row(bug, what, "left out", "", "", why);
        }
    }
    say(format_args!("\n{} bugs looked for, {missed} failed, {} left out", bugs.len(), LEFT_OUT.len()));
    if missed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Prints a row of the table.
fn row(bug: &str, what: &str, found: &str, seconds: &str, seed: &str, by: &str) {
    say(format_args!("| {bug:<4} | {what:<83} | {found:<8} | {seconds:>5} | {seed:>4} | {by} |"));
}

/// Runs the tests of log and checkpoints that plant bugs of their own; returns whether all of these are found.
fn canaries(root: &Path) -> bool {
    let mut cargo = cargo_with_bugs(root);
    cargo.args(["test", "--quiet", "--release", "-p", "kv-sim", "--test", "sim", "canaries"]);
    let ended = cargo.stderr(Stdio::inherit()).output();
    ended.is_ok_and(|ended| ended.status.success())
}

/// The way in which a bug is searched for.
#[derive(Clone, Copy, PartialEq, Eq)]
enum How {
    /// Runs one seed after the other.
    Seeds,
    /// Offers ten times the load that a cluster can serve.
    Load,
    /// Recovers clusters that have lost a majority.
    Recoveries,
    /// Aims faults at single steps of moves and splits.
    Changes,
    /// Runs one seed after the other, each mostly of scans, watches, expiry and transactions.
    Data,
    /// Seeds that are aimed at transactions over shards.
    Transactions,
    /// Judges limits on time and work.
    Limits,
    /// Seeds that are aimed at read leases.
    Leases,
}

/// The result of a search.
struct Looked {
    /// The property that did not hold, if any.
    by: Option<String>,
    seed: String,
    seconds: String,
}

/// The root of the workspace: two directories above this package's according to cargo, or else the current one.
fn workspace() -> PathBuf {
    let manifest = std::env::var("CARGO_MANIFEST_DIR").map(PathBuf::from);
    manifest
        .ok()
        .and_then(|manifest| manifest.ancestors().nth(2).map(Path::to_owned))
        .unwrap_or_else(|| PathBuf::from("."))
}

/// The directory in which the variant is built.
const TARGET: &str = "target/mutants";

fn cargo_with_bugs(root: &Path) -> Command {
    let mut cargo = Command::new(std::env::var("CARGO").unwrap_or_else(|_| "cargo".to_owned()));
    cargo.current_dir(root).env("RUSTFLAGS", "--cfg kv_mutants").env("CARGO_TARGET_DIR", TARGET);
    cargo
}

fn build(root: &Path) -> Result<PathBuf, String> {
    if cfg!(kv_mutants) {
        return std::env::current_exe().map_err(|error| format!("the variant can't be found: {error}"));
    }
    let mut cargo = cargo_with_bugs(root);
    let status = cargo
        .args(["build", "--release", "-p", "kv-sim", "--bin", "sim"])
        .status()
        .map_err(|error| format!("cargo can't be run: {error}"))?;
    if !status.success() {
        return Err("the variant with planted bugs could not be built".to_owned());
    }
    root.join(TARGET).join("release/sim").canonicalize().map_err(|error| format!("the variant can't be found: {error}"))
}

/// The choices that a search for this bug overrides.
fn hint(bug: &str) -> &'static str {
    HINTS.iter().find(|(other, _)| *other == bug).map_or("", |(_, choices)| choices)
}

/// The command for runs of this kind, with the hint for a bug. It plants none.
fn runs(binary: &Path, how: How, bug: Option<&str>) -> Command {
    let mut command = Command::new(binary);
    command.args(["--brief", "--shrink-secs", "0"]).args(match how {
        How::Seeds => None,
        How::Load => Some("--overload"),
        How::Recoveries => Some("--recoveries"),
        How::Changes => Some("--changes"),
        How::Data => Some("--data"),
        How::Transactions => Some("--transactions"),
        How::Limits => Some("--limits"),
        How::Leases => Some("--leases"),
    });
    command.args(bug.map_or("", hint).split_whitespace().flat_map(|choice| ["--set", choice]));
    command
}

/// Whether the seed that has found a bug holds without it. The run under load has no seed, and is a control run itself.
fn holds_without(binary: &Path, bug: &str, how: How, seed: &str) -> bool {
    how == How::Load
        || runs(binary, how, Some(bug)).args(["--seed", seed]).output().is_ok_and(|ended| ended.status.success())
}

/// Searches for a bug, or does the control runs; `None` if the variant could not be run or failed in another way.
fn search(binary: &Path, bug: Option<&str>, how: How) -> Option<Looked> {
    let mut command = runs(binary, how, bug);
    match (how, bug) {
        (How::Load, _) => &mut command,
        (_, Some(_)) => command.args(["--runs", "1000000", "--cpu-secs", &CPU_SECS_MAX.to_string()]),
        (How::Changes, None) => command.args(["--runs", &(CONTROL_RUNS * changes::SEEDS_FOR_ALL).to_string()]),
        (How::Limits, None) => command.args(["--runs", &(CONTROL_RUNS * limits::SEEDS_FOR_ALL).to_string()]),
        (_, None) => command.args(["--runs", &CONTROL_RUNS.to_string()]),
    };
    command.args(bug.into_iter().flat_map(|bug| ["--mutant", bug]));
    let output = command.stderr(Stdio::inherit()).output().ok()?;
    let text = String::from_utf8_lossy(&output.stdout);
    let last = text.lines().last()?;
    let seconds = last.split(" s of CPU").next()?.rsplit(' ').next()?.to_owned();
    let (by, seed) = match how {
        How::Load => (text.lines().find_map(|line| line.strip_prefix("FAILED: ")).map(str::to_owned), None),
        _ => failed_seed(&text).unzip(),
    };
    // Status 3 means that the time was over before a seed failed.
    (by.is_some() || matches!(output.status.code(), Some(0 | 3))).then(|| Looked {
        by,
        seed: seed.unwrap_or_default(),
        seconds,
    })
}

/// The property that did not hold in the first failed seed, and that seed.
fn failed_seed(text: &str) -> Option<(String, String)> {
    let mut lines = text.lines().skip_while(|line| !line.ends_with(": FAILED"));
    let seed = lines.next()?.strip_prefix("seed ")?.strip_suffix(": FAILED")?;
    let by = lines.next().unwrap_or_default().trim();
    Some((by.split(" does not hold").next().unwrap_or(by).to_owned(), seed.to_owned()))
}
