//! The integration tests that need only kv-core. They share one binary, because each test binary takes seconds to link.
#![allow(clippy::unwrap_used, reason = "a test ends where it can't go on")]

mod bootstrap_steps;
mod checkpoint;
mod crash_points;
mod edge_cases;
mod fuzz;
mod listed_nodes;
mod log;
mod manual;
mod points;
mod protocol_model;
mod scenarios;
mod scripts;
mod seeds;
mod witnesses;
