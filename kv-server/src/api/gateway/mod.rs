//! Calls, scans and watches for callers that have no map. gRPC and HTTP both serve them from here.
//!
//! * `route` finds the replica for a call or a page. `detour` reaches it through a third node. `session_token` has the numbers of sessions.
//! * `reader` keeps the rights and the limits of a caller for as long as its scan or watch is open.
//! * `scan` merges the pages of shards. `watch` follows their changes, at other nodes through `lanes`.
//!
//! Invariant: nothing but the start of a watch is asked for a scan or a watch while its stream is not polled. The answers that
//! were under way count as unread responses of the caller's connection.

mod detour;
mod lanes;
mod reader;
mod route;
mod scan;
mod session_token;
mod watch;

use std::{sync::Arc, time::Duration};

use futures_util::stream::BoxStream;
use kv_client::forward::Forwarder;
use kv_core::error::Error;
use kv_proto::v1;

pub(crate) use self::detour::{Parcel, passed_on_to};
pub(crate) use self::reader::{charge, revoked};
use self::{
    lanes::Lanes,
    route::Route,
    scan::Turns,
    watch::{Outbox, Starts},
};
use crate::{access::Caller, net::replies::mailbox::Backlog, shared::Shared, telemetry::metrics::Method};

/// The data of the cluster, as one node serves it. Clones share their connections to other nodes.
#[derive(Clone)]
pub(crate) struct Gateway {
    node: Arc<Node>,
    is_here_only: bool,
}

struct Node {
    shared: Arc<Shared>,
    calls: Forwarder,
    /// Pages are long, and would delay the answers to calls.
    pages: Forwarder,
    polls: Lanes,
    outbox: Outbox,
    starts: Starts,
    scans: Turns,
}

impl Gateway {
    pub(crate) fn new(shared: &Arc<Shared>) -> Self {
        let node = Node {
            shared: Arc::clone(shared),
            calls: forwarder(shared),
            pages: forwarder(shared),
            polls: Lanes::default(),
            outbox: Outbox::default(),
            starts: Starts::default(),
            scans: Turns::new(shared.client_memory.bytes_max()),
        };
        Self { node: Arc::new(node), is_here_only: false }
    }

    /// The same, but only replicas of this node answer calls and scans.
    pub(crate) fn here_only(self) -> Self {
        Self { is_here_only: true, ..self }
    }

    /// Runs a single call, and counts it in the metrics. The result has the operation's kind.
    pub(crate) async fn call(
        &self,
        caller: &Caller,
        timeout: Duration,
        call: v1::op::Operation,
    ) -> Result<v1::result::Result, Error> {
        let counted = self.shared().metrics.requests.call(Method::of_wire(Some(&call)));
        counted.answered(Route::new(self, &self.node.calls, timeout).call(caller, call).await)
    }

    /// Opens a scan. No page is empty, and an error is the last item.
    pub(crate) fn scan(
        &self,
        caller: Caller,
        request: v1::ScanRequest,
    ) -> Result<BoxStream<'static, Result<v1::ScanResponse, Error>>, Error> {
        scan::open(self, caller, request).map_err(|error| self.shared().metrics.requests.refused(Method::Scan, error))
    }

    /// Opens a watch. Its stream ends only behind an error, and has no response of the kind `FAILED`.
    pub(crate) fn watch(
        &self,
        caller: Caller,
        request: v1::WatchRequest,
    ) -> Result<BoxStream<'static, Result<v1::WatchResponse, Error>>, Error> {
        self.watch_beside(Backlog::new(caller.connection()), caller, request)
    }

    /// The same, for one of several watches that have one reader.
    pub(crate) fn watch_beside(
        &self,
        backlog: Arc<Backlog>,
        caller: Caller,
        request: v1::WatchRequest,
    ) -> Result<BoxStream<'static, Result<v1::WatchResponse, Error>>, Error> {
        let opened = watch::open(self, backlog, caller, request);
        opened.map_err(|error| self.shared().metrics.requests.refused(Method::Watch, error))
    }

    /// The state of the node.
    pub(crate) fn shared(&self) -> &Arc<Shared> {
        &self.node.shared
    }
}

fn forwarder(shared: &Arc<Shared>) -> Forwarder {
    Forwarder::with_dialer(Arc::<Shared>::clone(shared))
}
