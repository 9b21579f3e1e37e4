//! Difficult cases in which systems of this kind break, each visited on purpose. Cases that are best read as a trace
//! are golden scripts (`tests/sim/scripts`). Cases that need every step of an operation are here, or beside the tests of
//! the part concerned:
//!
//! | case | visited by |
//! |---|---|
//! | a crash at each step of writing, inserting, merging a checkpoint | `checkpoint/crashes.rs`, `--crash-points` |
//! | two losses of power in the same block of the log | `log/crashes.rs`, `--crash-points` |
//! | an election timeout during an install | point `TimeoutWhileInstalling`, which campaigns must reach |
//! | a MsgTimeoutNow during an install | script `install_it_must_not_campaign`, point `TimeoutNowWhileInstalling` |
//! | a follower that the log outruns while it receives a snapshot | script `install_the_log_outruns_a_snapshot` |
//! | a shard that pins the oldest segment | `log/recycling.rs`, point `LogPinned` |
//! | founding with a crash, a kill, a wipe or other settings at each step | `src/simulator/scenarios/bootstrap_steps.rs` |
//! | a crash at each step of an install, on either node | [`installs`] |
//! | a kill at each step of creating a directory or writing an identity, then a loss of power | [`directories`], [`identity`] |

mod directories;
mod identity;
mod installs;
