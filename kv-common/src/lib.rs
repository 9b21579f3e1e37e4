//! Helpers that kv-client and kv-server share. This crate is internal: its API can change in any release.

mod backoff;
pub mod json_bytes;
#[cfg(unix)]
pub mod mounts;
pub mod poison;
pub mod text;

pub use backoff::backoff;
