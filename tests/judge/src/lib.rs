//! Decides whether a run kept the promises of kv, from what its clients were told. Nothing here runs a cluster: the
//! simulator (kv-sim) and the tests on real clusters (kv-tests) bring the histories. `tests/README.md` is the guide.
//!
//! A folder imports only those above it:
//!
//! | folder | contents |
//! |---|---|
//! | [`history`] | the calls and answers of a run, and their files |
//! | [`consistency`] | the search for a linearization, and the order of revisions |
//! | [`checkers`] | a verdict on a saved run for each promise |
//! | [`report`] | a run and its verdict as a page with pictures |
//! | [`records`] | the totals of all long runs, from the files in `tests/records` |
//! | [`fuzz`] | the engine that generates inputs for decoders; it uses none of the others |

pub mod checkers;
pub mod consistency;
pub mod fuzz;
pub mod history;
pub mod records;
pub mod report;
