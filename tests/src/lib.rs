//! The tests of kv: the simulator with its checks, the record of what clients saw, and the judges of saved histories.
//! `tests/README.md` is the guide.

pub mod books;
pub mod disk;
pub mod history;
pub mod invariants;
pub mod judges;
mod planted;
#[cfg(test)]
mod protocol_model;
pub mod report;
pub mod script;
pub mod server;
pub mod sim;
pub mod usage;
pub mod workloads;

/// Compiles the code of the page on the Rust client.
#[cfg(doctest)]
#[doc = include_str!("../../docs/rust-client.md")]
pub struct RustClient;
