//! The implementation of `kv-test`, and the code that it shares with `attack` and with the tests on real clusters. See
//! `tests/README.md` for a guide.

mod chaos;
mod check;
pub mod harness;
pub mod program;
pub mod workloads;

/// Runs the example in the README as a doctest.
#[cfg(doctest)]
#[doc = include_str!("../../../README.md")]
pub struct Readme;

/// Checks that the examples in `docs/keys.md` compile.
#[cfg(doctest)]
#[doc = include_str!("../../../docs/keys.md")]
pub struct Keys;

/// Compiles the examples in `docs/rust-client.md`, and runs those that start their own nodes.
#[cfg(doctest)]
#[doc = include_str!("../../../docs/rust-client.md")]
pub struct RustClient;

/// Checks that the examples in `docs/snapshots.md` compile.
#[cfg(doctest)]
#[doc = include_str!("../../../docs/snapshots.md")]
pub struct Snapshots;

/// Checks that the examples in `docs/blobs.md` compile.
#[cfg(doctest)]
#[doc = include_str!("../../../docs/blobs.md")]
pub struct Blobs;

/// Compiles the examples in `docs/testing.md`, and runs the one that starts a test cluster.
#[cfg(doctest)]
#[doc = include_str!("../../../docs/testing.md")]
pub struct Testing;

/// Checks that the example in `docs/tutorial.md` compiles.
#[cfg(doctest)]
#[doc = include_str!("../../../docs/tutorial.md")]
pub struct Tutorial;

/// Checks that the examples in `docs/topics.md` compile.
#[cfg(doctest)]
#[doc = include_str!("../../../docs/topics.md")]
pub struct Topics;
