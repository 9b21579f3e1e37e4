//! The network backend: discovers a cluster, connects to its nodes, and retries operations until they get a response.
//!
//! From the bottom up: [`transport`] and [`dial`] open connections, a [`link`] batches the operations for one node,
//! [`topology`] keeps the shard map up to date, and [`sessions`] assign sequence numbers to writes. [`cluster`] owns
//! all of these. On top of it, [`call`] runs one operation with its retries, [`watch`] runs one watch, and [`snapshot`]
//! keeps one snapshot open. Servers use the links through [`forward`].
//!
//! A call fails over from a node that has sent nothing for half a second. It waits longer for a node that is still
//! responding to other calls, so that overload doesn't trigger retries. A write without a session keeps waiting in
//! either case.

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
