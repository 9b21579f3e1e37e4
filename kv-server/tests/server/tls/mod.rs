//! Clusters with TLS and users: who is served, wrong certificates, and changes while the cluster serves.

mod accounts;
mod changes;
mod command_line;
mod ends;
mod readers;
mod rights;
mod snapshots;
pub(crate) mod support;
mod topics;
mod users;
mod wrong;
