//! The program `kv-test`, and what it shares with `attack` and the tests on real clusters. `tests/README.md` is the guide.

mod chaos;
mod check;
pub mod harness;
pub mod program;
pub mod workloads;

/// Runs the program of the README.
#[cfg(doctest)]
#[doc = include_str!("../../../README.md")]
pub struct Readme;

/// Runs the programs of the page on embedding.
#[cfg(doctest)]
#[doc = include_str!("../../../docs/embedding.md")]
pub struct Embedding;

/// Compiles the code of the page on laying out keys.
#[cfg(doctest)]
#[doc = include_str!("../../../docs/keys.md")]
pub struct Keys;

/// Compiles the code of the page on the Rust client.
#[cfg(doctest)]
#[doc = include_str!("../../../docs/rust-client.md")]
pub struct RustClient;

/// Compiles the code of the page on counts and parallel scans.
#[cfg(doctest)]
#[doc = include_str!("../../../docs/parallel-scans.md")]
pub struct ParallelScans;

/// Compiles the code of the page on snapshots.
#[cfg(doctest)]
#[doc = include_str!("../../../docs/snapshots.md")]
pub struct Snapshots;

/// Compiles the code of the page on blobs.
#[cfg(doctest)]
#[doc = include_str!("../../../docs/blobs.md")]
pub struct Blobs;

/// Compiles the code of the page on testing.
#[cfg(doctest)]
#[doc = include_str!("../../../docs/testing.md")]
pub struct Testing;

/// Compiles the program of the tutorial.
#[cfg(doctest)]
#[doc = include_str!("../../../docs/tutorial.md")]
pub struct Tutorial;

/// Compiles the code of the page on topics.
#[cfg(doctest)]
#[doc = include_str!("../../../docs/topics.md")]
pub struct Topics;

/// Compiles the code of the page on job queues.
#[cfg(doctest)]
#[doc = include_str!("../../../docs/queues.md")]
pub struct Queues;
