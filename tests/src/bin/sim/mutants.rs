//! Shows that the simulator finds bugs: builds a variant with planted bugs, and runs it with each of them.
//!
//! The bugs of the catalogue once shipped in other stores; the others break promises that only this store makes. The
//! simulator gets no hint. It runs seeds from 1 on until one fails, for at most a minute of CPU time for each bug. Bugs
//! that only load reveals are searched for under ten times the load that a cluster can serve. Bugs in single steps of
//! moves and splits are searched for in the scenarios of `--changes`, which aim at these steps. Control runs without a
//! bug must hold, so that a failure is due to the bug. The result is a Markdown table, ready to be pasted; the standard
//! output has nothing else. Every run of `.ci/run` also plants one of the bugs, and fails if the simulator misses it.
//!
//! The bugs exist only in builds with `--cfg kv_mutants`. This is a cfg and not a Cargo feature, because a build of the
//! whole workspace would unify a feature into the server. kv-server does not compile with the cfg.

use std::{
    path::{Path, PathBuf},
    process::{Command, ExitCode, Stdio},
};

use kv_tests::sim::scenarios::changes::SEEDS_FOR_ALL;

use super::out::say;

/// A bug that is not found within so many CPU seconds counts as missed.
const CPU_SECS_MAX: u64 = 60;

/// The number of seeds in the control runs without a bug.
const CONTROL_RUNS: u64 = 5;

/// The planted bugs; `mutant!` marks their places in kv-core. Bugs with a B are from the catalogue. Those with an A, G,
/// S, R, M, L, T, U or W break promises that only this store makes.
const BUGS: &[(&str, &str)] = &[
    ("B1", "a leader reads its own state without proof that it still leads"),
    ("B2", "the number of a round of reads is used twice"),
    ("B3", "a new leader answers reads before it has committed in its term"),
    ("B4", "a round of reads whose answers are lost is never asked again, and whoever waits for it hangs"),
    ("B5", "reads are answered on a lease that is measured in ticks"),
    ("B6", "a follower answers a read before it has applied up to the index that it asked for"),
    ("B7", "a bounded read is answered at the start, before the log is replayed"),
    ("B8", "a read is answered at the old owner after a split"),
    ("B9", "a write is acknowledged before it is synced"),
    ("B10", "a vote leaves before it is synced"),
    ("B11", "an append is acknowledged to the leader before it is synced"),
    ("B12", "a failed sync of the log is ignored"),
    ("B13", "a new file's name is not synced in its directory"),
    ("B14", "the log is given up before the checkpoint is durable"),
    ("B15", "recovery drops a good end of the log"),
    ("B16", "entries that conflict are not overwritten"),
    ("B17", "damage at the end of the log is taken for a torn write, and cut"),
    ("B18", "a recycled segment shows old records as new"),
    ("B19", "the applied index is ahead of the state after a restart"),
    ("B20", "after a restart, all that is in the log counts as committed"),
    ("B21", "after a restart, what is committed counts as applied"),
    ("B22", "a snapshot's files are switched before the log says so"),
    ("B23", "a second snapshot is taken in while one is being installed"),
    ("B24", "a snapshot comes without its sessions"),
    ("B25", "a replica draws a number of its own while it applies"),
    ("B26", "a retry of a write of unknown outcome runs twice"),
    ("B27", "a session that is read back has forgotten its outcomes"),
    ("B28", "each replica's own clock decides which sessions have expired"),
    ("B29", "a write of unknown outcome is reported as not applied"),
    ("B30", "a condition is evaluated when the write is proposed, not when it is applied"),
    ("B34", "a node comes back under its id with a wiped disk"),
    ("GA4", "a node comes back under its id with an older copy of its disk"),
    ("GB7", "a shard that is split off begins without the sessions of the other"),
    ("GX2", "both halves of a split shard give the same numbers to sessions"),
    ("B41", "requests queue without a bound"),
    ("B42", "heartbeats wait behind a flood of requests"),
    ("A1", "a leader acknowledges async writes past their bound"),
    ("A2", "wait_durable goes by the applied index, whatever its term"),
    ("A3", "an async write of unknown outcome is sent again as async, and its last token believed"),
    ("A4", "a write of unknown outcome goes on under another session"),
    ("A5", "an async write is acknowledged though its session may refuse it"),
    ("S1", "all replicas alike forget an entry when they make a checkpoint"),
    ("S2", "all replicas alike forget the session that was used last"),
    ("S3", "the arcs of two shards overlap by one position"),
    ("S4", "a node stops again and again though its disk is in order"),
    ("S5", "a shard takes no writes while any of its replicas is away"),
    ("S6", "a start takes files from a peer for proven by the name of their directory"),
    ("R1", "a read joins a round that began before it came"),
    ("R2", "a replica whose term is newer still recognises the leader of an older one"),
    ("R3", "an answer to an earlier round of reads counts for the one under way"),
    ("M1", "a checkpoint that no majority holds is given to others"),
    ("M2", "a replica throws its state away because one other differs"),
    ("M3", "a replica keeps a state that a majority contradicts"),
    ("GB14", "a shard is split by its last reported size, even one from before its last split"),
    ("U1", "a node decides by the older rights in its own replica of the meta shard"),
    ("U2", "a start forgets that authentication is on"),
    ("U3", "the meta shard believes the node that an order comes from an administrator"),
    ("GF1", "a scan does not look into the frozen table"),
    ("GF2", "a scan believes its map during a split"),
    ("GF3", "a shard's page has the records that are left of a split"),
    ("GF4", "a scan gives out keys before all shards have come that far"),
    ("GF6", "a scan with nothing left of its limit goes on without one"),
    ("GF9", "a scan's merge compares lengths first"),
    ("GF13", "a backward page goes on at its last key, not below it"),
    ("GE1", "each replica adds a time to live to its own clock"),
    ("GE2", "a read hides a key that is due by the replica's estimate"),
    ("GE3", "an expiry names only the key"),
    ("GE5", "a write with a time to live brings no time with it"),
    ("GE7", "the shard's time follows a clock that jumps"),
    ("GE9", "a state that is loaded forgets that keys have deadlines"),
    ("GE10", "a put without a time to live keeps the old deadline"),
    ("GE12", "an expiry is no event of a watch"),
    ("T1", "a transaction checks only its first requirement"),
    ("T2", "a transaction that is sent again runs again"),
    ("GD1", "the token of an event names the revision after it"),
    ("GD2", "a watch that has lost its place goes on from now, and says nothing"),
    ("GD3", "the history claims one change more than it keeps"),
    ("GD4", "a watch's progress overtakes its events"),
    ("GD6", "a watch that has lost its place does not list the entries"),
    ("GD7", "after a split a watch begins in the new shard with its present revision"),
    ("GD9", "a replica that is cut off tells watches that nothing has changed"),
    ("W1", "a watch does not tell that its place has moved to a shard that was split off"),
    ("W2", "a watch does not tell that the listing of an arc has ended"),
    ("L2", "a recovery keeps only the shards that the stored map names"),
    ("L1", "after a lost majority the longest log goes on, not the newest"),
];

/// Planted bugs in single steps of moves and splits.
const IN_CHANGES: &[(&str, &str)] = &[
    ("B31", "the acknowledgement of a replica without a vote counts for a commit"),
    ("B32", "a joint configuration is left before it is decided: two changes at once"),
    ("B33", "a start brings a removed replica back from the founding record"),
    ("B35", "a joint configuration is left only by the leader that entered it"),
    ("B36", "a replica gets its vote before it has caught up"),
    ("B38", "a leader with an old map tries a move again that was given up"),
    ("B39", "a split drops the writes between the copy and the cut"),
    ("B40", "a replica is deleted before its successor has the state"),
    ("GA1", "a step of a move counts as done when it is proposed"),
    ("GA2", "raft hears that an entry is applied before it hears of its configuration"),
    ("GA3", "a start forgets the commit index, and goes by an old configuration"),
    ("GA3b", "a start takes two changes in its log for undecided"),
    ("GA5", "a request for a vote creates an empty replica of an unknown shard"),
    ("GA5b", "a replica's files are deleted before its tombstone is synced"),
    ("GA6", "a replica of the meta shard that hears no leader asks nobody for the map"),
    ("GA7", "an old voter is deleted with the entry that leaves the joint configuration"),
    ("GA8", "the voters change without a count of those that answer"),
    ("GA9", "no voter changes while any is silent"),
    ("GA10", "a learner is sent a snapshot from before it was added"),
    ("GA11", "the log above a snapshot is given up while that is being sent"),
    ("GA12", "a replica leads on after it has lost its vote"),
    ("GA13", "a learner that is still being filled is removed as a leftover"),
    ("GA14", "silent nodes are replaced however many there are"),
    ("GB1", "a split counts as done before any disk has the new shard"),
    ("GB2", "a request for a vote creates the new shard early, and the split resets it"),
    ("GB3", "files of a new shard count though its creation was never synced"),
    ("GB4", "a new replica takes the sync of an earlier block for that of its own records"),
    ("GB5", "a shard is split while a learner has no state yet"),
    ("GB6", "a split that is proposed again cuts anew"),
    ("GB9", "a write that waited while its shard was split still runs there (also B37)"),
    ("GX1", "a write behind a split is acknowledged early, though its key may be gone"),
];

/// Bugs that only load reveals.
const UNDER_LOAD: &[&str] = &["B42"];

/// Bugs of the recovery from a lost majority.
const IN_RECOVERIES: &[&str] = &["L1", "L2"];

/// Bugs of the catalogue that can't be planted yet, each with the reason.
const LEFT_OUT: &[(&str, &str, &str)] = &[(
    "B43",
    "a log sink that blocks stops the loop",
    "the core writes no log; whether the shell's sink blocks no simulation shows",
)];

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
        "{bug} is not in this build; `cargo run --release -p kv-tests --bin sim -- --mutants` builds the variant that has \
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
        ] {
            let looked = search(&binary, None, how);
            let holds = looked.as_ref().is_some_and(|looked| looked.by.is_none());
            missed += u32::from(!holds);
            let seconds = looked.map(|looked| looked.seconds).unwrap_or_default();
            row("-", control, if holds { "no" } else { "FAILS WITHOUT A BUG" }, &seconds, "", "");
        }
    }
    let asked = |bug: &str| only.is_empty() || only.iter().any(|other| other == bug);
    let bugs: Vec<_> = BUGS.iter().chain(IN_CHANGES).filter(|(bug, _)| asked(bug)).collect();
    for (bug, what) in &bugs {
        let how = match bug {
            bug if UNDER_LOAD.contains(bug) => How::Load,
            bug if IN_RECOVERIES.contains(bug) => How::Recoveries,
            bug if IN_CHANGES.iter().any(|(other, _)| other == bug) => How::Changes,
            _ => How::Seeds,
        };
        match search(&binary, Some(bug), how) {
            Some(Looked { by: Some(by), seed, seconds }) => row(bug, what, "yes", &seconds, &seed, &by),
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
    cargo.args(["test", "--quiet", "--release", "-p", "kv-tests", "--test", "log", "--test", "checkpoint", "canaries"]);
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
}

/// The result of a search.
struct Looked {
    /// The property that did not hold, if any.
    by: Option<String>,
    seed: String,
    seconds: String,
}

/// The root of the workspace: the directory above this package's according to cargo, or else the current one.
fn workspace() -> PathBuf {
    let manifest = std::env::var("CARGO_MANIFEST_DIR").map(PathBuf::from);
    manifest.ok().and_then(|manifest| manifest.parent().map(Path::to_owned)).unwrap_or_else(|| PathBuf::from("."))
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
        .args(["build", "--release", "-p", "kv-tests", "--bin", "sim"])
        .status()
        .map_err(|error| format!("cargo can't be run: {error}"))?;
    if !status.success() {
        return Err("the variant with planted bugs could not be built".to_owned());
    }
    root.join(TARGET).join("release/sim").canonicalize().map_err(|error| format!("the variant can't be found: {error}"))
}

/// Searches for a bug, or does the control runs; `None` if the variant could not be run or failed in another way.
fn search(binary: &Path, bug: Option<&str>, how: How) -> Option<Looked> {
    let mut command = Command::new(binary);
    command.arg("--brief");
    let seconds = CPU_SECS_MAX.to_string();
    match (how, bug) {
        (How::Load, _) => command.arg("--overload"),
        (How::Recoveries, _) => command.args(["--recoveries", "--runs", "1000000", "--cpu-secs", &seconds]),
        (How::Changes, Some(_)) => command.args(["--changes", "--runs", "1000000", "--cpu-secs", &seconds]),
        (How::Changes, None) => command.args(["--changes", "--runs", &(CONTROL_RUNS * SEEDS_FOR_ALL).to_string()]),
        (How::Seeds, Some(_)) => command.args(["--runs", "1000000", "--cpu-secs", &seconds, "--shrink-secs", "0"]),
        (How::Seeds, None) => command.args(["--runs", &CONTROL_RUNS.to_string(), "--shrink-secs", "0"]),
    };
    if let Some(bug) = bug {
        command.args(["--mutant", bug]);
    }
    let output = command.stderr(Stdio::inherit()).output().ok()?;
    let text = String::from_utf8_lossy(&output.stdout);
    let last = text.lines().last()?;
    let seconds = last.split(" s of CPU").next()?.rsplit(' ').next()?.to_owned();
    let (by, seed) = match how {
        How::Seeds | How::Recoveries | How::Changes => failed_seed(&text).unzip(),
        How::Load => (text.lines().find_map(|line| line.strip_prefix("FAILED: ")).map(str::to_owned), None),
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
