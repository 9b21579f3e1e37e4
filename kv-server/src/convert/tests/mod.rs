//! Tests that every message is decoded to what was encoded, and that invalid bytes are refused without a panic and
//! without much memory. [`kv_judge::fuzz`] describes how inputs are generated.

mod cuts;
mod data;
mod fuzz;
mod peers;
mod snapshots;
mod steps;
