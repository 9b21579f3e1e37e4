//! The tests on real clusters, and those of the repository itself. They are one program, because each takes seconds to link.
#![allow(clippy::unwrap_used, reason = "a test ends where it can't go on")]

mod chaos;
mod check;
mod e2e;
mod layers;
mod manual;
mod programs;
mod releases;
mod shared_builds;
mod supply_chain;
