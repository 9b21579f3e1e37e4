//! Queues for results on their way from the event loop to a client. Every kind of caller has a bounded queue.
//!
//! A batch stream uses a [`response_stream`], and a watch uses a [`mailbox`]. A [`pending_charge`] charges an operation
//! to its user's rate limits and audits it once its result is known.

pub(crate) mod mailbox;
pub(crate) mod pending_charge;
pub(crate) mod response_stream;
