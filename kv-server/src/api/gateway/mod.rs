//! Calls, scans and watches for callers that have no map. gRPC and HTTP both serve them from here.
//!
//! * `route` finds the replica for a call or a page. `relay` reaches it through a third node. `session_token` has the numbers of sessions.
//! * `reader` keeps the rights and the limits of a caller for as long as its scan or watch is open.
//! * `scan` merges the pages of shards. `watch` follows their changes. `topics` runs the client's code for topics.
//! * `snapshot` opens and reads snapshots, for single calls and for scans.
//!
//! Invariant: nothing but the start of a watch is asked for a scan or a watch while its stream is not polled. The answers that
//! were under way count as unread responses of the caller's connection.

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

use self::{relay::forwarder, route::Route, scan::ScanDriver, watch::WatchDriver};
#[cfg(feature = "traces")]
use crate::telemetry::traces;
use crate::{access::Caller, net::replies::mailbox::Backlog, shared::Shared, telemetry::metrics::Method};

pub(crate) use self::reader::{charge, wait_for_revocation};
pub(crate) use self::relay::{RemoteOperation, relay_target};
pub(crate) use self::scan::ScanPages;

/// The data of the cluster, as one node serves it. Clones share their connections to other nodes.
#[derive(Clone)]
pub(crate) struct Gateway {
    shared: Arc<Shared>,
    calls: Arc<Forwarder>,
    /// For waits for messages, which would fill the streams of calls.
    waits: Arc<Forwarder>,
    scans: Arc<ScanDriver>,
    watches: Arc<WatchDriver>,
    layouts: Arc<LayoutCache>,
    is_local_only: bool,
}

impl Gateway {
    pub(crate) fn new(shared: &Arc<Shared>) -> Self {
        let calls = Arc::new(forwarder(shared));
        let scans = ScanDriver::new(shared);
        let watches = WatchDriver::new(shared);
        Self {
            shared: Arc::clone(shared),
            calls,
            waits: Arc::new(forwarder(shared)),
            scans,
            watches,
            layouts: Arc::default(),
            is_local_only: false,
        }
    }

    /// The same, but only replicas of this node answer calls and scans.
    pub(crate) fn local_only(self) -> Self {
        Self { is_local_only: true, ..self }
    }

    /// Runs a single call, and counts it in the metrics. The result has the operation's kind.
    pub(crate) async fn call(
        &self,
        caller: &Caller,
        timeout: Duration,
        call: v1::op::Operation,
    ) -> Result<v1::result::Result, Error> {
        let method = Method::of_wire(Some(&call));
        let counted = self.shared.metrics.requests.call(method);
        #[cfg(feature = "traces")]
        if traces::Trace::current().is_some() {
            let routed =
                Route::new(&self.shared, self.forwarder(&call), timeout, self.is_local_only).call(caller, call);
            let name = (method.label(), opentelemetry::trace::SpanKind::Server);
            return counted.finish(traces::span(name, self.shared.identity.node(), None, Box::pin(routed)).await);
        }
        counted.finish(
            Route::new(&self.shared, self.forwarder(&call), timeout, self.is_local_only).call(caller, call).await,
        )
    }

    /// Runs a single call about a snapshot, and counts it in the metrics.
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

    /// Opens a scan. `timeout` is the time to open or find its snapshot, if it reads one.
    pub(crate) async fn scan(
        &self,
        caller: Caller,
        timeout: Duration,
        request: v1::ScanRequest,
    ) -> Result<ScanPages, Error> {
        let opened = scan::open(self, caller, timeout, request).await;
        opened.map_err(|error| self.shared.metrics.requests.record_refusal(Method::Scan, error))
    }

    /// Opens a watch. Its stream ends only behind an error, and has no response of the kind `FAILED`.
    pub(crate) fn watch(
        &self,
        caller: Caller,
        request: v1::WatchRequest,
    ) -> Result<BoxStream<'static, Result<v1::WatchResponse, Error>>, Error> {
        self.watch_multiplexed(Backlog::new(caller.connection()), caller, request)
    }

    /// The same, for one of several watches that have one reader.
    pub(crate) fn watch_multiplexed(
        &self,
        backlog: Arc<Backlog>,
        caller: Caller,
        request: v1::WatchRequest,
    ) -> Result<BoxStream<'static, Result<v1::WatchResponse, Error>>, Error> {
        let opened = self.watches.open(backlog, caller, request);
        opened.map_err(|error| self.shared.metrics.requests.record_refusal(Method::Watch, error))
    }

    /// Passes an operation of another node on.
    pub(crate) async fn relay_operation(&self, remote: RemoteOperation) -> Result<v1::result::Result, Error> {
        let shared = &self.shared;
        let to = remote.to;
        if !shared.peering.starts.is_connected(to) {
            let message = format!("node {to} can't be reached, also not through node {}", shared.identity.node());
            return Err(Error::not_applied(ErrorKind::NoQuorum, message));
        }
        let forwarder = self.forwarder(&remote.call);
        remote.send_to(to, Epoch(0), (shared, &*shared.view.known_map()?), forwarder).await
    }

    fn forwarder(&self, call: &v1::op::Operation) -> &Forwarder {
        match Method::of_wire(Some(call)) {
            Method::Page => &self.scans.pages,
            Method::AwaitMessages => &self.waits,
            _ => &self.calls,
        }
    }

    /// The state of the node.
    pub(crate) fn shared(&self) -> &Arc<Shared> {
        &self.shared
    }
}
