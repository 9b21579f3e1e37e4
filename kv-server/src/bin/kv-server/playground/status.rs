//! Exit statuses of playground commands, which match the exit codes of `kv`.

pub(crate) const FAILURE: u8 = 1;
pub(crate) const USAGE: u8 = 2;
pub(crate) const NOT_FOUND: u8 = 3;
pub(crate) const CONFLICT: u8 = 4;
pub(crate) const UNAVAILABLE: u8 = 5;
pub(crate) const TIMEOUT: u8 = 6;
pub(crate) const UNKNOWN: u8 = 8;
