//! Runs operations on a cluster: finds it, connects to its nodes, and retries until there is an answer.
//!
//! From the bottom: [`transport`] and [`dial`] open connections, a [`link`] batches the operations for one node,
//! [`topology`] keeps the shard map fresh, and [`sessions`] number the writes. [`cluster`] holds all of these. On top of
//! it, [`call`] runs one operation with its retries, [`watch`] follows one watch, and [`snapshot`] keeps one snapshot.
//! Servers use the links through [`forward`].
//!
//! A call leaves a node that has sent nothing for half a second. It waits longer for a node that still answers other
//! calls, so overload causes no retries. A write without a session keeps waiting.

pub(crate) mod call;
pub(crate) mod claim;
pub(crate) mod cluster;
pub(crate) mod convert;
pub(crate) mod dial;
pub mod forward;
pub(crate) mod link;
pub(crate) mod sessions;
pub(crate) mod snapshot;
pub(crate) mod spawned_future;
pub(crate) mod topology;
pub mod transport;
pub(crate) mod watch;
