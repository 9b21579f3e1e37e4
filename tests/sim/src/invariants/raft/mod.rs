//! Checkers for Raft's safety properties, and for all replicas of a group having the same state.

pub mod election_safety;
pub mod kept_promises;
pub mod leader_completeness;
pub mod log_matching;
pub mod monotonic;
pub mod same_state_at_mark;
pub mod state_machine_safety;
pub mod synced;
