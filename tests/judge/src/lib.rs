//! Checks whether a test run upheld kv's guarantees, based on the responses that its clients received. This crate
//! doesn't run clusters: the histories come from the simulator (kv-sim) and from tests on real clusters (kv-tests). See
//! `tests/README.md` for a guide.
//!
//! Each module only depends on the modules listed above it:
//!
//! | module | contents |
//! |---|---|
//! | [`history`] | a run's requests and responses, and their file formats |
//! | [`consistency`] | the search for a linearization, and the revision order check |
//! | [`checkers`] | checks each guarantee against a saved run |
//! | [`report`] | renders a run and its results as an HTML page with charts |
//! | [`records`] | totals for all long runs, from the files in `tests/records` |
//! | [`fuzz`] | the input generator for fuzzing decoders, which depends on no other module |

pub mod checkers;
pub mod consistency;
pub mod fuzz;
pub mod history;
pub mod records;
pub mod report;
