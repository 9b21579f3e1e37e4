//! Defines the systems, workloads and result format of the `peers` benchmark, and renders the results as tables and
//! plots.
//!
//! This library starts no processes and needs no client for another store, so every `cargo test` run can check that
//! docs/benchmarks.md matches the saved results.

pub mod contention;
pub mod fault;
pub mod kind;
pub mod manual;
mod plots;
pub mod results;
pub mod workload;
