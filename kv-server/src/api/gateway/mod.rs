//! Calls, scans and watches for callers that have no map. gRPC and HTTP both serve them from here.
//!
//! * `route` finds the replica for a call or a page. `detour` reaches it through a third node. `session_token` has the numbers of sessions.
//! * `reader` keeps the rights and the limits of a caller for as long as its scan or watch is open.
//! * `scan` merges the pages of shards. `watch` follows their changes. `topics` runs the client's code for topics.
//!
//! Invariant: nothing but the start of a watch is asked for a scan or a watch while its stream is not polled. The answers that
//! were under way count as unread responses of the caller's connection.

mod detour;
mod reader;
mod route;
mod scan;
mod session_token;
pub(super) mod topics;
#[cfg(feature = "traces")]
pub(super) mod traced;
mod watch;

use std::{sync::Arc, time::Duration};

use futures_util::stream::BoxStream;
use kv_client::forward::Forwarder;
use kv_core::{
    error::{Error, ErrorKind},
    types::Epoch,
};
use kv_proto::v1;

use self::{detour::forwarder, route::Route, scan::Scans, watch::WatchDriver};
#[cfg(feature = "traces")]
use crate::telemetry::traces;
use crate::{access::Caller, net::replies::mailbox::Backlog, shared::Shared, telemetry::metrics::Method};

pub(crate) use self::detour::{RemoteOperation, passed_on_to};
pub(crate) use self::reader::{charge, revoked};

/// The data of the cluster, as one node serves it. Clones share their connections to other nodes.
#[derive(Clone)]
pub(crate) struct Gateway {
    shared: Arc<Shared>,
    calls: Arc<Forwarder>,
    /// For waits for messages, which would fill the streams of calls.
    waits: Arc<Forwarder>,
    scans: Arc<Scans>,
    watches: Arc<WatchDriver>,
    is_here_only: bool,
}

impl Gateway {
    pub(crate) fn new(shared: &Arc<Shared>) -> Self {
        let calls = Arc::new(forwarder(shared));
        let scans = Scans::new(shared);
        let watches = WatchDriver::new(shared);
        Self {
            shared: Arc::clone(shared),
            calls,
            waits: Arc::new(forwarder(shared)),
            scans,
            watches,
            is_here_only: false,
        }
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
        let method = Method::of_wire(Some(&call));
        let counted = self.shared.metrics.requests.call(method);
        #[cfg(feature = "traces")]
        if traces::Trace::current().is_some() {
            let routed = Route::new(&self.shared, self.forwarder(&call), timeout, self.is_here_only).call(caller, call);
            let name = (method.label(), opentelemetry::trace::SpanKind::Server);
            return counted.answered(traces::span(name, self.shared.identity.node(), None, Box::pin(routed)).await);
        }
        counted.answered(
            Route::new(&self.shared, self.forwarder(&call), timeout, self.is_here_only).call(caller, call).await,
        )
    }

    /// Opens a scan. No page is empty, and an error is the last item.
    pub(crate) fn scan(
        &self,
        caller: Caller,
        request: v1::ScanRequest,
    ) -> Result<BoxStream<'static, Result<v1::ScanResponse, Error>>, Error> {
        self.scans
            .open(caller, request, self.is_here_only)
            .map_err(|error| self.shared.metrics.requests.refused(Method::Scan, error))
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
        let opened = self.watches.open(backlog, caller, request);
        opened.map_err(|error| self.shared.metrics.requests.refused(Method::Watch, error))
    }

    /// Passes an operation of another node on.
    pub(crate) async fn pass_on(&self, remote: RemoteOperation) -> Result<v1::result::Result, Error> {
        let shared = &self.shared;
        let to = remote.to;
        if !shared.peering.starts.is_answering(to) {
            let message = format!("node {to} can't be reached, also not through node {}", shared.identity.node());
            return Err(Error::not_applied(ErrorKind::NoQuorum, message));
        }
        let forwarder = self.forwarder(&remote.call);
        remote.send_to(to, Epoch(0), (shared, &*shared.view.known_map()?), forwarder).await
    }

    fn forwarder(&self, call: &v1::op::Operation) -> &Forwarder {
        match call {
            v1::op::Operation::Page(_) => &self.scans.pages,
            v1::op::Operation::AwaitMessages(_) => &self.waits,
            _ => &self.calls,
        }
    }

    /// The state of the node.
    pub(crate) fn shared(&self) -> &Arc<Shared> {
        &self.shared
    }
}
