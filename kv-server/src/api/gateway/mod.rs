//! The gateway routes unary calls, scans and watches for clients that don't have the shard map. Both the gRPC and the
//! HTTP API use it.
//!
//! * `route` finds the replica for a call or a scan page. `relay` reaches a replica through a third node.
//!   `session_token` encodes session ids.
//! * `reader` enforces a client's permissions and rate limits for as long as its scan or watch is open.
//! * `scan` merges pages from several shards. `watch` follows their changes. `topics` runs the client library's topic
//!   code.
//! * `snapshot` opens and reads snapshots, for unary calls and for scans.
//!
//! Invariant: while the stream of a scan or watch is not polled, no new requests are sent for it, except those that
//! start a watch. Responses to requests that were already in flight count as unread responses of the client's
//! connection.

mod reader;
mod relay;
mod route;
mod scan;
mod session_token;
mod snapshot;
pub(super) mod topics;
#[cfg(feature = "traces")]
pub(super) mod traced;
mod watch;

use std::{sync::Arc, time::Duration};

use futures_util::stream::BoxStream;
use kv_client::{forward::Forwarder, topics::LayoutCache};
use kv_core::{
    error::{Error, ErrorKind},
    types::Epoch,
};
use kv_proto::v1;

use self::{relay::forwarder, route::Route, watch::WatchDriver};
#[cfg(feature = "traces")]
use crate::telemetry::traces;
use crate::{
    access::Caller,
    net::{admission::ConnectionState, replies::mailbox::Backlog},
    shared::Shared,
    telemetry::metrics::Method,
};

pub(crate) use self::reader::{charge, wait_for_revocation};
pub(crate) use self::relay::{Recipient, RemoteOperation};
pub(crate) use self::scan::ScanPages;

/// Gives clients access to the whole cluster's data through this node, by routing each request to the right replica.
/// Clones share their connections to other nodes.
#[derive(Clone)]
pub(crate) struct Gateway {
    shared: Arc<Shared>,
    state: Arc<GatewayState>,
    is_local_only: bool,
    /// Whether gets wait for memory for their values. A topic reader admits its messages itself.
    admits_values: bool,
    /// Whether writes to the records of topics and blobs are rejected. A relayed client checks its writes itself.
    checks_records: bool,
}

/// What the clones of a gateway share. It is one allocation, because every unary call clones its gateway.
struct GatewayState {
    calls: Forwarder,
    /// Forwards long polls for topic messages to other nodes. It has its own streams, so that long polls can't fill up
    /// the streams used by ordinary calls.
    long_polls: Forwarder,
    /// Forwards scan page requests to other nodes. It has its own streams, so that large pages don't delay the
    /// responses to ordinary calls.
    pages: Forwarder,
    watches: Arc<WatchDriver>,
    layouts: LayoutCache,
}

/// Returns the error for a result of [`Gateway::call`] whose type doesn't match the request. The outcome is unknown,
/// because whatever the leader did may have taken effect.
pub(crate) fn mismatched_result() -> Error {
    Error::unknown(ErrorKind::Internal, "the result does not match the request; the nodes may run different versions")
}

impl Gateway {
    pub(crate) fn new(shared: &Arc<Shared>) -> Self {
        let [calls, long_polls, pages] = std::array::from_fn(|_| forwarder(shared));
        let watches = WatchDriver::new(shared);
        let state = Arc::new(GatewayState { calls, long_polls, pages, watches, layouts: LayoutCache::default() });
        Self { shared: Arc::clone(shared), state, is_local_only: false, admits_values: true, checks_records: true }
    }

    /// Restricts the gateway so that calls and scans are served only by this node's own replicas.
    pub(crate) fn local_only(self) -> Self {
        Self { is_local_only: true, ..self }
    }

    /// Executes a unary call and records it in the metrics. On success, returns the result variant that corresponds to
    /// the type of `call`.
    pub(crate) async fn call(
        &self,
        caller: &Caller,
        timeout: Duration,
        call: v1::op::Operation,
    ) -> Result<v1::result::Result, Error> {
        let method = Method::of_wire(Some(&call));
        let counted = self.shared.metrics.requests.call(method);
        let route = Route::new(self, timeout);
        #[cfg(feature = "traces")]
        if traces::Trace::current().is_some() {
            let routed = Box::pin(route.call(caller, call));
            let (name, kind) = (method.label(), opentelemetry::trace::SpanKind::Server);
            return counted.finish(traces::span(name, kind, self.shared.identity.node(), None, routed).await);
        }
        counted.finish(route.call(caller, call).await)
    }

    /// Executes a unary snapshot call and records it in the metrics.
    pub(crate) async fn snapshot(
        &self,
        caller: &Caller,
        timeout: Duration,
        request: v1::SnapshotRequest,
    ) -> Result<v1::SnapshotResponse, Error> {
        let call = v1::op::Operation::Snapshot(Box::new(request));
        let counted = self.shared.metrics.requests.call(Method::of_wire(Some(&call)));
        counted.finish(snapshot::call(self, caller, timeout, call).await)
    }

    /// Opens a scan. If the scan reads a snapshot, `timeout` limits the time to open or look up that snapshot.
    pub(crate) async fn scan(
        &self,
        caller: Caller,
        timeout: Duration,
        request: v1::ScanRequest,
    ) -> Result<ScanPages, Error> {
        let opened = scan::open(self, caller, timeout, request).await;
        opened.map_err(|error| self.shared.metrics.requests.record_refusal(Method::Scan, error))
    }

    /// Opens a watch. The returned stream ends only after yielding an error, and never yields a `FAILED` response.
    ///
    /// The watches of one client stream share `backlog`, which accounts for the responses that the client hasn't read.
    pub(crate) fn watch(
        &self,
        backlog: Arc<Backlog>,
        caller: Caller,
        request: v1::WatchRequest,
    ) -> Result<BoxStream<'static, Result<v1::WatchResponse, Error>>, Error> {
        let opened = self.state.watches.open(backlog, caller, request);
        opened.map_err(|error| self.shared.metrics.requests.record_refusal(Method::Watch, error))
    }

    /// Relays an operation to its target on behalf of a node that can't reach the target directly.
    pub(crate) async fn relay_operation(&self, remote: RemoteOperation) -> Result<v1::result::Result, Error> {
        let shared = &self.shared;
        let to = remote.to;
        if !shared.peering.starts.is_connected(to) {
            let message = format!("node {to} can't be reached, not even through node {}", shared.identity.node());
            return Err(Error::not_applied(ErrorKind::NoQuorum, message));
        }
        let forwarder = self.forwarder(&remote.call);
        remote.send_to(to, Recipient::Replica(Epoch(0)), shared, &*shared.view.known_map()?, forwarder).await
    }

    fn forwarder(&self, call: &v1::op::Operation) -> &Forwarder {
        match Method::of_wire(Some(call)) {
            Method::Page => &self.state.pages,
            Method::AwaitMessages => &self.state.long_polls,
            _ => &self.state.calls,
        }
    }

    /// Returns the connection to which the memory of `caller` is charged. A caller within this process gets its own.
    pub(crate) fn connection_of(&self, caller: &Caller) -> Arc<ConnectionState> {
        caller.connection().cloned().unwrap_or_else(|| ConnectionState::open(&self.shared.clients.memory, None))
    }

    /// Returns the node's shared state.
    pub(crate) fn shared(&self) -> &Arc<Shared> {
        &self.shared
    }
}
