//! Clusters with TLS and users: who is served, wrong certificates, and changes while the cluster serves.
#![allow(clippy::unwrap_used, reason = "a test ends where it can't go on")]

mod accounts;
mod changes;
mod command_line;
mod readers;
mod rights;
mod support;
mod users;
mod wrong;
