//! Keys over HTTP, on real nodes: what curl, scripts and browsers send, and what they get.
#![allow(clippy::unwrap_used, reason = "a test ends where it can't go on")]

mod browsers;
mod keys;
mod port;
mod support;
mod users;
mod watches;
