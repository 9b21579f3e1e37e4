//! Test records: committed files with the results of all long runs, and the fault matrix in docs/reliability.md that is
//! generated from them.
//!
//! | File | Written by | Each line is |
//! |---|---|---|
//! | `tests/records/simulated.txt` | `sim --campaign` | a campaign over a range of seeds |
//! | `tests/records/chaos.jsonl` | `chaos --campaign` | a run on real processes |
//! | `tests/records/mutants.md` | `sim --mutants` | a mutant (a deliberately injected bug) |
//! | `tests/records/proofs.jsonl` | `.ci/long` | a command, its commit, and its last output |
//! | `tests/records/steps.jsonl` | `.ci/long` | a step, with its commit, version, size and result |
//!
//! The files are append-only, except for the mutants, which are always rerun as a whole. A test checks that the matrix
//! matches the records, and regenerates it if `KV_REGENERATE=1` is set. `.ci/long` writes its own table of steps, so
//! that it doesn't need a build.

pub mod chaos;
pub mod matrix;
pub mod page;
pub mod simulated;
