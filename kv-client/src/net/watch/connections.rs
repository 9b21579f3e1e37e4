//! The pool of connections dedicated to a client's watches.
//!
//! Each watch is a separate HTTP/2 stream, so flow control applies backpressure to exactly those watches that aren't
//! being read.
//!
//! Invariant: the sum of all stream windows is far below the connection window, so an unread watch never stalls another
//! watch.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
};

use futures_util::{
    FutureExt,
    future::{BoxFuture, Shared},
};
use kv_core::types::NodeId;
use tonic::transport::Channel;

use crate::{
    model::poison::lock,
    net::{cluster::Cluster, transport::NotConnected},
};

/// Maximum number of watches per connection. This is half of a node's limit on concurrent HTTP/2 streams. The client
/// opens another connection for additional watches.
const WATCHES_MAX: usize = 128;
/// Number of nodes in the client's own zone that a watch tries before it falls back to other zones.
const SAME_ZONE_ATTEMPTS_MAX: usize = 2;
/// HTTP/2 flow control window for one watch: the number of bytes a node may send before it has to wait for the
/// application to read them.
const STREAM_WINDOW_BYTES: u32 = 256 * 1024;
/// HTTP/2 flow control window for a connection that carries watches, large enough that it is never exhausted.
///
/// The `h2` crate charges 256 bytes for each unread frame, and closes the connection once these charges reach half of
/// the window. The window is therefore sized for the worst case, in which every stream is full of tiny responses.
const CONNECTION_WINDOW_BYTES: u32 = 16 * WATCHES_MAX as u32 * STREAM_WINDOW_BYTES;

/// A pool of connections for watches. Whenever a watch starts, all idle connections but one are closed.
#[derive(Debug, Default)]
pub(crate) struct Connections(Mutex<Vec<Arc<Connection>>>);

/// A connection that carries watches. Each watch on it holds one `Arc` reference.
#[derive(Debug)]
pub(super) struct Connection {
    pub(super) node: NodeId,
    pub(super) address: String,
    /// Resolves to the connected channel. A separate task does the connecting, because the watch that initiated it may
    /// be dropped or its runtime may shut down.
    pub(super) channel: Shared<BoxFuture<'static, Result<Channel, NotConnected>>>,
    is_broken: AtomicBool,
}

impl Connection {
    /// Marks the connection as broken, so that no new watch uses it.
    pub(super) fn mark_broken(&self) {
        self.is_broken.store(true, Ordering::Relaxed);
    }
}

impl Connections {
    /// Returns a connection with capacity for another watch, opening one if necessary. Only nodes that are not in
    /// `tried` are considered, and those in the client's zone are preferred. Returns `None` if no node is left to try.
    pub(super) fn take(&self, cluster: &Cluster, tried: &BTreeSet<NodeId>) -> Option<Arc<Connection>> {
        let members = cluster.routing.members();
        let mut open = lock(&self.0);

        // The pool holds one reference itself, so a higher count means that watches are using the connection. Keep one
        // idle connection for the next watch.
        let mut has_idle = false;
        open.retain(|connection| {
            let is_usable = members.contains(&connection.node) && !connection.is_broken.load(Ordering::Relaxed);
            is_usable && (Arc::strong_count(connection) > 1 || !std::mem::replace(&mut has_idle, true))
        });

        let untried = members.difference(tried).filter_map(|node| Some((*node, cluster.routing.address(*node)?)));
        let mut candidates: BTreeMap<_, _> = untried.collect();
        let is_near = |node: &NodeId| cluster.routing.router().is_near(*node);
        if candidates.keys().any(is_near) {
            // An entire zone may be unreachable, and a watch only has a few seconds to start.
            let stays_near = tried.len() < SAME_ZONE_ATTEMPTS_MAX || candidates.keys().all(is_near);
            candidates.retain(|node, _| is_near(node) == stays_near);
        }

        let has_capacity =
            |one: &&Arc<Connection>| candidates.contains_key(&one.node) && Arc::strong_count(one) <= WATCHES_MAX;
        if let Some(connection) = open.iter().find(has_capacity) {
            return Some(connection.clone());
        }

        let (node, address) = fastrand::choice(candidates)?;
        let dialer = cluster.dialer.clone();
        let target = address.clone();
        let channel = async move { dialer.channel_with(&target, STREAM_WINDOW_BYTES, CONNECTION_WINDOW_BYTES).await };
        let cancelled_error =
            |_| Err(NotConnected::Unreachable("the Tokio runtime of the connection has shut down".to_owned()));
        let channel = tokio::spawn(channel).map(move |joined| joined.unwrap_or_else(cancelled_error));
        let connection = Connection { node, address, channel: channel.boxed().shared(), is_broken: false.into() };
        open.push(Arc::new(connection));
        open.last().cloned()
    }
}
