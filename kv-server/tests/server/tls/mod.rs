//! Tests clusters with TLS and users: access control, invalid certificates, and changes at runtime.

mod accounts;
mod changes;
mod command_line;
mod expiry;
mod readers;
mod rights;
mod snapshots;
pub(crate) mod support;
mod topics;
mod users;
mod wrong;
