//! Commands that read and write keys.

pub(crate) mod blob;
#[cfg(test)]
mod corrupt;
pub(crate) mod count;
pub(crate) mod export;
pub(crate) mod import;
pub(crate) mod keys;
pub(crate) mod lock;
mod record;
pub(crate) mod scan;
mod source;
pub(crate) mod txn;
pub(crate) mod watch;
