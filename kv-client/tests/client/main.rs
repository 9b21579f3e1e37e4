//! Integration tests for the client library and the `kv` CLI. They are built as a single binary because each test
//! binary takes seconds to link.
#![allow(clippy::unwrap_used, reason = "a test ends where it can't go on")]

mod admin;
mod applications;
#[cfg(feature = "cli")]
mod backlogs;
mod blobs;
mod calls;
#[cfg(feature = "cli")]
mod cli;
#[cfg(feature = "cli")]
mod cli_data;
#[cfg(feature = "cli")]
mod cli_variables;
mod commits;
mod contention;
mod data_failures;
mod dependencies;
mod fake;
mod fences;
mod forged_topics;
mod idle_subscribers;
#[cfg(feature = "cli")]
mod key_paths;
mod newcomer;
mod observing;
mod prefixed;
mod registrations;
mod rejected_writes;
mod routing;
mod snapshots;
mod txn_scans;
mod zones;
