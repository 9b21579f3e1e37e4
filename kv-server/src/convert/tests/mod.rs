//! Tests that every message survives an encode/decode round trip, and that invalid input is rejected without a panic or
//! excessive memory use. [`kv_judge::fuzz`] describes how inputs are generated.

mod cuts;
mod data;
mod fuzz;
mod peers;
mod snapshots;
mod steps;
