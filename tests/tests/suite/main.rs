//! The tests of the whole store. They are one program, because each program takes seconds to link.
#![allow(clippy::unwrap_used, reason = "a test ends where it can't go on")]

mod checkpoint;
mod crash_points;
// The server refuses planted bugs.
#[cfg(not(kv_mutants))]
mod e2e;
mod fuzz;
mod hard_places;
mod layers;
mod log;
mod points;
mod readme;
// The server refuses planted bugs.
#[cfg(not(kv_mutants))]
mod releases;
mod reliability;
mod scenarios;
mod scripts;
mod sim_seeds;
mod supply_chain;
