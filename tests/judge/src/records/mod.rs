//! The records: committed files with the results of all long runs, and the fault matrix that docs/reliability.md takes from them.
//!
//! | File | Written by | A line is |
//! |---|---|---|
//! | `tests/records/simulated.txt` | `sim --campaign` | a campaign of seeds |
//! | `tests/records/chaos.jsonl` | `chaos --campaign` | a run of real processes |
//! | `tests/records/mutants.md` | `sim --mutants` | a planted bug |
//! | `tests/records/proofs.jsonl` | `.ci/long` | a command, its commit, and its last output |
//! | `tests/records/steps.jsonl` | `.ci/long` | a step, with its commit, version, size and result |
//!
//! Lines are added and never changed, except for the mutants, which are always run as a whole. A test checks that
//! the matrix agrees with the records, and writes it with `KV_REGENERATE=1`. `.ci/long` writes the table of its steps
//! itself, so that it needs no build.

pub mod chaos;
pub mod matrix;
pub mod page;
pub mod simulated;
