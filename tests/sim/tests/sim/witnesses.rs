//! Plays the *witness* of every planted bug, which is a seed that fails with that bug. So the tests would notice each of
//! these bugs in the real core, whatever the size of their sweeps.
//!
//! A change of the core or the simulator can change what a seed does. `.ci/long mutants` shows that each witness still
//! finds its bug, and replaces those that don't.

use std::{collections::BTreeMap, path::Path, process::Command};

use kv_sim::planted::{self, Bug, search_arguments};

fn bugs() -> Vec<Bug> {
    planted::read_all(&Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")).unwrap()
}

#[test]
fn every_planted_bug_has_a_witness() {
    let without: Vec<_> = bugs().into_iter().filter(|bug| bug.witness.is_none()).map(|bug| bug.name).collect();
    assert!(without.is_empty(), "find the witnesses: cargo run -p kv-sim -- --mutants --only {}", without.join(","));
}

#[test]
#[ignore = "slow"]
fn every_witness_holds_without_its_bug() {
    // Many bugs share a witness.
    let mut runs = BTreeMap::<_, Vec<_>>::new();
    for bug in bugs() {
        let seed = bug.witness.unwrap_or_else(|| panic!("{} has no witness", bug.name));
        runs.entry(search_arguments(&bug.search, &bug.hint, seed)).or_default().push(bug.name);
    }
    assert!(!runs.is_empty());

    for (arguments, bugs) in runs {
        let ran = Command::new(env!("CARGO_BIN_EXE_sim")).args(&arguments).output().unwrap();
        assert!(
            ran.status.success(),
            "sim {}, the witness of {bugs:?}:\n{}{}",
            arguments.join(" "),
            String::from_utf8_lossy(&ran.stdout),
            String::from_utf8_lossy(&ran.stderr)
        );
    }
}
