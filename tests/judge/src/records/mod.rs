//! The records: committed files with the results of all long runs, and the figures that docs/reliability.md takes from them.
//!
//! | File | Written by | A line is |
//! |---|---|---|
//! | `tests/records/simulated.txt` | `sim --campaign` | a campaign of seeds |
//! | `tests/records/chaos.jsonl` | `chaos --campaign` | a run of real processes |
//! | `tests/records/mutants.md` | `sim --mutants` | a planted bug |
//! | `tests/records/proofs.jsonl` | `.ci/long` | a command, its commit, and its last output |
//!
//! Lines are added and never changed, except for the mutants, which are always run as a whole. A test checks that
//! docs/reliability.md agrees with the records, and writes its figures with `KV_REGENERATE=1`.

pub mod chaos;
pub mod matrix;
pub mod page;
pub mod proofs;
pub mod simulated;
