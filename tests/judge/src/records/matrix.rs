//! The fault matrix: each kind of fault, how the tests make it, which checks judge it, and how often the books record
//! it.

use std::{collections::BTreeMap, fmt::Write};

use crate::checkers::words::number;

/// A kind of fault that could break the promise.
#[derive(Clone, Copy, Debug)]
pub struct Row {
    /// Its description.
    pub fault: &'static str,
    /// The names under which `sim` counts it.
    pub simulated: &'static [&'static str],
    /// A further way in which the simulator makes it, or the only one if `sim` does not count it.
    pub simulated_too: &'static str,
    /// The names under which `chaos` counts it.
    pub real: &'static [&'static str],
    /// Another test of it on real processes, or the reason why there is none.
    pub real_too: &'static str,
    /// The letters of the checks that judge it.
    pub judges: &'static str,
}

const NONE: &[&str] = &[];

const fn row(
    fault: &'static str,
    (simulated, simulated_too): (&'static [&'static str], &'static str),
    (real, real_too): (&'static [&'static str], &'static str),
    judges: &'static str,
) -> Row {
    Row { fault, simulated, simulated_too, real, real_too, judges }
}

/// All rows.
pub const ROWS: &[Row] = &[
    row("one process killed", (&["kill"], ""), (&["kill"], ""), "L S O T D U"),
    row("all killed at once", (NONE, "several `kill`"), (&["kill-all"], ""), "L S O T D U"),
    row("a node asked to stop", (&["asked-to-stop"], ""), (NONE, "the server's tests"), "L S O U"),
    row(
        "power cut of one: what was not synced goes, in any legal part",
        (&["crash", "leader-lost"], "every subset of sectors"),
        (&["power"], "what reached the device stays"),
        "L S O T D",
    ),
    row(
        "power cut of all at once",
        (&["crash-all"], ""),
        (&["power-all"], "`--lying-syncs` shows that the rest goes"),
        "L S O T D",
    ),
    row(
        "crash at each step of writing, recovering, installing, founding",
        (&["crash-in-recovery"], "`--crash-points`, scripts of hard places"),
        (NONE, "no"),
        "S T D",
    ),
    row("torn, reordered, lost, misdirected sectors", (NONE, "at each crash"), (NONE, "no"), "S T D"),
    row(
        "a read, a write, a sync or a change of names fails, a sync with its pages",
        (&["failed-sync", "failed-write", "failed-read", "failed-names", "tree-fails"], ""),
        (&["sync-fails"], ""),
        "L S T",
    ),
    row("disk full", (&["disk-full", "merge-full"], ""), (&["disk-full"], ""), "L S U"),
    row("slow or hanging disk", (&["slow-disk", "stalled-disk"], ""), (&["sync-slow"], ""), "L S U B"),
    row(
        "rot in the log, its middle and its tail",
        (&["rot-log", "rot-badly"], "wherever a legal majority stays good"),
        (&["flip", "log-flip"], ""),
        "L S T",
    ),
    row(
        "rot in checkpoints and the key index; either lost, the index also as it once was",
        (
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
        ),
        (&["index-lost"], "`flip` above"),
        "L S D",
    ),
    row("a replica's state made wrong", (&["store-altered", "state-differs"], "in memory and tree"), (NONE, "no"), "D"),
    row(
        "a whole disk lost",
        (&["disk-lost"], "at the founding, and then as a node that stays away; logs or states lost, under load"),
        (&["wipe"], "refused"),
        "T S",
    ),
    row(
        "a whole disk put back as it had been",
        (&["disk-put-back"], "where the peers can tell"),
        (NONE, "an e2e test: refused"),
        "T S",
    ),
    row("a node started with other settings", (&["started-otherwise"], ""), (NONE, "no"), "S U"),
    row(
        "partitions: symmetric, one way, bridge, ring, flapping; a minority that stays away",
        (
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
            ],
            "every network of five",
        ),
        (&["partition", "one-way", "bridge", "flap"], ""),
        "L S O U",
    ),
    row(
        "loss, duplicates, reordering, delays of minutes, damaged frames",
        (
            &["loss", "duplicates", "reorder", "minutes", "clog", "corrupt"],
            "less of it in most runs, from the beginning to the end",
        ),
        (&["loss", "slow", "cut"], "no duplicates: TCP"),
        "L S O U",
    ),
    row(
        "connections that are silent without end",
        (NONE, "as lost messages"),
        (NONE, "part of `partition`, `bridge`"),
        "U",
    ),
    row(
        "pauses longer than an election, at any place; a leader that does not hear that it is deposed",
        (&["pause", "zombie", "pause-in-turn", "pause-after-sync", "leader-unaware"], ""),
        (&["pause"], ""),
        "L S O",
    ),
    row(
        "clocks: 0.5x to 2x, years forwards and back",
        (&["clock-rate", "clock-forward", "clock-back"], "a steady drift in most runs"),
        (&["clock"], "the wall clock"),
        "L, ages, sessions",
    ),
    row("leaders handed over again and again", (&["transfer", "transfers"], ""), (&["transfer"], ""), "L S O"),
    row("starved CPU", (&["starve"], ""), (&["starve"], ""), "L U"),
    row(
        "clients that time out, ask elsewhere, reorder, return after eviction, know an old map",
        (NONE, "in half of the runs"),
        (NONE, "workload `sessions`"),
        "O",
    ),
    row(
        "a follower that the log outruns; files sent while both ends fail",
        (&["stream-cut"], "and as other faults have it"),
        (NONE, "in part, by `kill` and `partition` under load"),
        "D U",
    ),
    row(
        "a cluster of several builds, upgraded one by one and back",
        (&["build-new", "build-back"], ""),
        (&["upgrade"], "tests with the released binary"),
        "L S O T U",
    ),
    row(
        "replicas that move, shards that are split, nodes that join, are drained or removed, plans that change half way",
        (&["replicas-moved", "shard-split", "node-joins", "node-drained", "node-leaves"], "with all other faults"),
        (&["join", "leave", "drain", "replace", "split"], "e2e tests"),
        "L S O T D U",
    ),
    row("ten times the load", (NONE, "`sim --overload`"), (NONE, "`attack --kind overload`"), "B U"),
    row("a peer that speaks the protocol and lies", (NONE, "three fuzzed nodes"), (NONE, "no"), "L S T B"),
    row(
        "bytes that are no message, from disk or network; floods, slow senders, resets",
        (NONE, "fuzzed decoders"),
        (NONE, "`attack`, e2e tests"),
        "no panic, bounded memory",
    ),
];

/// The matrix with how often each fault was made.
#[must_use]
pub fn table(simulated: &BTreeMap<String, u64>, real: &BTreeMap<String, u64>) -> String {
    let mut table = "| fault | simulated | on real processes | judged by |\n|---|---|---|---|\n".to_owned();
    for row in ROWS {
        let simulated = cell(row.simulated, row.simulated_too, simulated);
        let real = cell(row.real, row.real_too, real);
        let _ = writeln!(table, "| {} | {simulated} | {real} | {} |", row.fault, row.judges);
    }
    table
}

fn cell(kinds: &[&str], too: &str, made: &BTreeMap<String, u64>) -> String {
    let counted = kinds.iter().map(|kind| format!("`{kind}` {}", number(made.get(*kind).copied().unwrap_or(0))));
    counted.chain((!too.is_empty()).then(|| too.to_owned())).collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_row_says_how_often() {
        let simulated = BTreeMap::from([("kill".to_owned(), 1_200)]);
        let table = table(&simulated, &BTreeMap::from([("kill".to_owned(), 3)]));
        assert!(table.contains("| one process killed | `kill` 1,200 | `kill` 3 | L S O T D U |\n"), "{table}");
    }
}
