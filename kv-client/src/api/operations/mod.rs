//! One file for each kind of operation. Each is a builder: the application sets options first, then awaits it.

pub(crate) mod expiry;
pub(crate) mod lock;
mod rounds;
pub(crate) mod scan;
pub(crate) mod transaction;
pub(crate) mod update;
pub(crate) mod watch;
pub(crate) mod write;
