//! The JSON of calls over sockets, in which HTTP takes its transactions too. This folder only reads and writes text.

pub(crate) mod failure;
pub(crate) mod object;
pub(crate) mod params;
pub(crate) mod transaction;
