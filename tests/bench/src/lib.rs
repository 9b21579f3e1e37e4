//! The systems and loads of the program `peers`, its results, and the tables and plots that are made of them.
//!
//! Nothing here starts a process or needs a client of another store. So every `cargo test` can check that
//! docs/benchmarks.md shows the saved results.

pub mod fault;
pub mod kind;
pub mod manual;
mod plots;
pub mod results;
pub mod workload;
