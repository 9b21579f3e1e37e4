//! Results on their way from the event loop to a client. Each kind of caller has a bounded queue.
//!
//! A batch stream has a [`response_stream`], and a watch a [`mailbox`].
//! A [`pending_charge`] bills and audits an operation once its result is known.

pub(crate) mod mailbox;
#[cfg(test)]
mod memory_tests;
pub(crate) mod pending_charge;
pub(crate) mod response_stream;
