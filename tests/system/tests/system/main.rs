//! Tests against real clusters, and checks of the repository itself. They are built as a single binary because each
//! test binary takes seconds to link.
#![allow(clippy::unwrap_used, reason = "a test ends where it can't go on")]

mod aged;
mod chaos;
mod check;
mod conformance;
mod e2e;
mod layers;
mod manual;
mod programs;
mod releases;
mod shared_builds;
mod supply_chain;
