//! The fault matrix. For each kind of fault, it lists how the tests inject it, which guarantees they check, and whether
//! any recorded run included it.

use std::{collections::BTreeMap, fmt::Write};

/// A row of the fault matrix: one kind of fault that could violate a guarantee, and how it is tested.
#[derive(Clone, Copy, Debug)]
pub struct Row {
    /// A description of the fault.
    pub fault: &'static str,
    /// The names of the `sim` fault counters for this fault.
    pub simulated: &'static [&'static str],
    /// A note for the "simulated" column in the table of tested faults. It describes any ways of simulating the fault
    /// that are not tracked by a fault counter.
    pub simulated_note: &'static str,
    /// The names of the `chaos` fault counters for this fault.
    pub real: &'static [&'static str],
    /// A note for the "real processes" column in the table of tested faults. It either names another test that covers
    /// the fault, or describes a limitation of the `chaos` test tool.
    pub real_note: &'static str,
    /// The guarantees that are checked under this fault, as the one-letter codes defined in docs/reliability.md. For
    /// example, `L` stands for linearizability.
    pub checks: &'static str,
}

const NONE: &[&str] = &[];

const fn row(
    fault: &'static str,
    simulated: &'static [&'static str],
    simulated_note: &'static str,
    real: &'static [&'static str],
    real_note: &'static str,
    checks: &'static str,
) -> Row {
    Row { fault, simulated, simulated_note, real, real_note, checks }
}

/// The rows of the fault matrix.
pub const ROWS: &[Row] = &[
    row("one process killed", &["kill", "crash-loop"], "", &["kill"], "", "L S O R D A"),
    row("all processes killed together", NONE, "as several kills", &["kill-all"], "", "L S O R D A"),
    row("graceful shutdown", &["asked-to-stop"], "", NONE, "the server's tests", "L S O A"),
    row(
        "power cut of one node; any subset of unsynced sectors is torn, lost or misdirected",
        &["crash", "leader-lost"],
        "",
        &["power"],
        "whole sectors only",
        "L S O R D",
    ),
    row("power cut of all nodes", &["crash-all"], "", &["power-all"], "", "L S O R D"),
    row(
        "crash at each step of writing, recovering, installing, bootstrapping",
        &["crash-in-recovery"],
        "`sim --crash-points`",
        NONE,
        "no",
        "S R D",
    ),
    row(
        "failed read, write, sync or rename",
        &["failed-sync", "failed-write", "failed-read", "failed-names", "tree-fails"],
        "",
        &["sync-fails"],
        "",
        "L S R",
    ),
    row("full disk", &["disk-full", "merge-full"], "", &["disk-full"], "", "L S A"),
    row("slow or hanging disk", &["slow-disk", "stalled-disk"], "", &["sync-slow", "slow-node"], "", "L S A B"),
    row(
        "bit rot in the WALs of a minority of nodes",
        &["rot-log", "rot-badly"],
        "",
        &["flip", "log-flip"],
        "",
        "L S R",
    ),
    row(
        "corrupt, lost or outdated checkpoints or key indexes",
        &[
            "rot-file",
            "rot-running",
            "rot-down",
            "rotten-again",
            "store-lost",
            "tree-lost",
            "tree-went-back",
            "values-were-lost",
        ],
        "",
        &["index-lost"],
        "also flipped bits",
        "L S D",
    ),
    row("corrupt replica state", &["store-altered", "state-differs"], "", NONE, "no", "D"),
    row("disk lost", &["disk-lost"], "", &["wipe"], "", "R S"),
    row("disk replaced by an older copy that peers can notice", &["disk-put-back"], "", NONE, "one test", "R S"),
    row("restart with different settings", &["started-otherwise"], "", NONE, "no", "S A"),
    row(
        "partitions: symmetric, one-way, bridge, ring, flapping, with or without connection errors, long-lasting",
        &[
            "partition",
            "partition-one-way",
            "link",
            "split",
            "isolate",
            "isolate-leader",
            "bridge",
            "ring",
            "flap",
            "stays-away",
            "reject",
        ],
        "every network of five nodes",
        &["partition", "one-way", "bridge", "flap"],
        "",
        "L S O A",
    ),
    row(
        "messages lost, duplicated, reordered, corrupted, or delayed for minutes",
        &["loss", "duplicates", "reorder", "minutes", "clog", "corrupt", "reset", "long-loss"],
        "",
        &["loss", "slow", "cut"],
        "no duplicates",
        "L S O A",
    ),
    row("forwarded client calls that stall and arrive late", NONE, "no", &["stall"], "", "O"),
    row(
        "pauses longer than an election; a leader that is unaware of its successor",
        &["pause", "zombie", "pause-in-turn", "pause-after-sync", "leader-unaware"],
        "",
        &["pause"],
        "",
        "L S O",
    ),
    row(
        "clocks at 0.5 to 2 times the rate, or years off",
        &["clock-rate", "clock-forward", "clock-back"],
        "",
        &["clock"],
        "wall clock only",
        "L, the age of bounded reads, session expiry",
    ),
    row("repeated leadership transfers", &["transfer", "transfers"], "", &["transfer"], "", "L S O"),
    row("starved CPU; nodes that stay slow", &["starve", "slow", "sites"], "", &["starve"], "", "L A"),
    row(
        "clients that time out, reorder requests, lose sessions, or have outdated shard maps",
        NONE,
        "half of all runs",
        NONE,
        "workload `sessions`",
        "O",
    ),
    row("interrupted Raft snapshot transfers", &["stream-cut"], "", NONE, "by kills and partitions", "D A"),
    row("mixed versions, upgrades and downgrades", &["build-new", "build-back"], "", &["upgrade"], "", "L S O R A"),
    row(
        "moves, splits, joins, drains, removals, changed plans",
        &["replicas-moved", "shard-split", "node-joins", "node-drained", "node-leaves"],
        "",
        &["join", "leave", "drain", "replace", "split"],
        "",
        "L S O R D A",
    ),
    row(
        "backups, and their restore on new nodes",
        NONE,
        "`sim --backups`, without the restore",
        &["backup"],
        "",
        "L S O R A",
    ),
    row("ten times the load", NONE, "`sim --overload`", NONE, "`attack`", "B A"),
    row("malformed messages from peers", NONE, "fuzzing", NONE, "no", "L S R B"),
    row("garbage from disk or network; floods", NONE, "fuzzing", NONE, "`attack`", "B, no panic"),
];

/// Renders the fault matrix, which lists how each kind of fault is tested, as a Markdown table. `simulated` and `real`
/// count the faults that recorded runs injected, by name. A cell reads "yes" if its fault was injected at least once.
#[must_use]
pub fn table(simulated: &BTreeMap<String, u64>, real: &BTreeMap<String, u64>) -> String {
    let mut table = "| fault | simulated | real processes | checked |\n|---|---|---|---|\n".to_owned();
    for row in ROWS {
        let simulated = cell(row.simulated, row.simulated_note, simulated);
        let real = cell(row.real, row.real_note, real);
        let _ = writeln!(table, "| {} | {simulated} | {real} | {} |", row.fault, row.checks);
    }
    table
}

fn cell(kinds: &[&str], note: &str, injected: &BTreeMap<String, u64>) -> String {
    if kinds.is_empty() {
        return note.to_owned();
    }

    let was_injected = kinds.iter().any(|kind| injected.get(*kind).is_some_and(|count| *count > 0));
    let answer = if was_injected { "yes" } else { "no record" };
    if note.is_empty() { answer.to_owned() } else { format!("{answer}; {note}") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_row_claims_only_the_faults_that_were_injected() {
        let simulated = BTreeMap::from([("disk-full".to_owned(), 0), ("merge-full".to_owned(), 34)]);
        let table = table(&simulated, &BTreeMap::from([("disk-full".to_owned(), 0)]));
        assert!(table.contains("| full disk | yes | no record | L S A |\n"), "{table}");
    }
}
