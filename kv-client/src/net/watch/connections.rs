//! The connections of a client's watches. They carry nothing else.
//!
//! Each watch is an HTTP/2 stream of its own, so flow control holds back exactly the watches that are not read.
//!
//! Invariant: the windows of all streams together are far below that of their connection. So a watch that is not read never
//! stalls another.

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

/// Most watches of one connection: half of the streams that a node allows. The next watch opens another connection.
const WATCHES_MAX: usize = 128;
/// After so many nodes of the client's zone have failed a watch, it tries the other zones.
const SAME_ZONE_ATTEMPTS_MAX: usize = 2;
/// Bytes that a node may send to one watch before the application has read them. Then it must wait.
const STREAM_WINDOW_BYTES: u32 = 256 * 1024;
/// The same for a connection. It is never reached. h2 closes a connection whose unread frames would take half of this
/// if each had 256 bytes, so it leaves room for streams that are full of the smallest responses.
const CONNECTION_WINDOW_BYTES: u32 = 16 * WATCHES_MAX as u32 * STREAM_WINDOW_BYTES;

/// The connections that watches use, and at most one that none used when the last watch began.
#[derive(Debug, Default)]
pub(crate) struct Connections(Mutex<Vec<Arc<Connection>>>);

/// A connection. Each watch on it holds one reference.
#[derive(Debug)]
pub(super) struct Connection {
    pub(super) node: NodeId,
    pub(super) address: String,
    /// A task connects, since the watch that began the attempt may be dropped, or its runtime may end.
    pub(super) channel: Shared<BoxFuture<'static, Result<Channel, NotConnected>>>,
    is_broken: AtomicBool,
}

impl Connection {
    /// No further watch will use it.
    pub(super) fn mark_broken(&self) {
        self.is_broken.store(true, Ordering::Relaxed);
    }
}

impl Connections {
    /// A connection with room for a watch, to a node that is not among `tried`, if possible in the client's zone. `None`
    /// if there is no such node.
    pub(super) fn take(&self, cluster: &Cluster, tried: &BTreeSet<NodeId>) -> Option<Arc<Connection>> {
        let members = cluster.routing.members();
        let mut open = lock(&self.0);

        // The list holds one reference itself, so a higher count means that watches use the connection. One idle
        // connection is kept for the next watch.
        let mut has_idle = false;
        open.retain(|connection| {
            let is_sound = members.contains(&connection.node) && !connection.is_broken.load(Ordering::Relaxed);
            is_sound && (Arc::strong_count(connection) > 1 || !std::mem::replace(&mut has_idle, true))
        });

        let untried = members.difference(tried).filter_map(|node| Some((*node, cluster.routing.address(*node)?)));
        let mut candidates: BTreeMap<_, _> = untried.collect();
        let is_near = |node: &NodeId| cluster.routing.router().is_near(*node);
        if candidates.keys().any(is_near) {
            // A whole zone may be unreachable, and a watch has only a few seconds to start.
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
        let cut_off = |_| Err(NotConnected::Unreachable("the Tokio runtime of the connection has ended".to_owned()));
        let channel = tokio::spawn(channel).map(move |joined| joined.unwrap_or_else(cut_off));
        let connection = Connection { node, address, channel: channel.boxed().shared(), is_broken: false.into() };
        open.push(Arc::new(connection));
        open.last().cloned()
    }
}
