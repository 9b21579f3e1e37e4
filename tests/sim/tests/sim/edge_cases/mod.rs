//! Targeted tests for edge cases that commonly break systems like kv. Cases that are easiest to read as a trace are
//! golden scripts (`tests/sim/scripts`). Cases that must cover every step of an operation are here, or with the tests
//! of the affected component:
//!
//! | case | covered by |
//! |---|---|
//! | a crash at each step of writing, indexing and compacting a checkpoint | `checkpoint/crashes.rs`, `--crash-points` |
//! | two power losses in the same WAL block | `log/crashes.rs`, `--crash-points` |
//! | an election timeout during a snapshot install | coverage point `TimeoutWhileInstalling`, which simulation campaigns must reach |
//! | a MsgTimeoutNow during a snapshot install | script `install_it_must_not_campaign`, coverage point `TimeoutNowWhileInstalling` |
//! | a follower that falls behind the log again while receiving a snapshot | script `install_the_log_outruns_a_snapshot` |
//! | a shard that pins the oldest WAL segment | `log/recycling.rs`, `log/copies.rs`, coverage point `LogPinned` |
//! | a crash, a kill, a wiped disk or mismatched settings at each step of bootstrap | `src/simulator/scenarios/bootstrap_steps.rs` |
//! | a crash at each step of a snapshot install, on either node | [`installs`] |
//! | a power loss at each step of recovering a member without replicas | [`recoveries`] |
//! | a kill at each step of creating a directory or writing an identity, followed by a power loss | [`directories`], [`identity`] |

mod directories;
mod identity;
mod installs;
mod recoveries;
