//! Runs the *witness* of every mutant (planted bug), which is a seed that fails when that bug is present. This ensures
//! that the tests would catch each of these bugs in the real core, regardless of the sweep size.
//!
//! A change to the core or the simulator can change a seed's behaviour. `.ci/long mutants` verifies that each witness
//! still detects its bug, and replaces those that don't.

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
    // Many bugs share a witness seed, so run each seed only once.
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
