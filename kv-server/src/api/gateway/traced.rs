//! Tracing spans for a unary call on its way to a replica.
//!
//! Operations on a batch stream have no field for a trace context, because every operation would pay for it. A traced
//! call is therefore forwarded on its own stream, with the trace context in the stream's metadata. These streams share
//! one connection per node.

use std::sync::Arc;

use futures_util::{FutureExt, future::BoxFuture};
use kv_client::{
    forward::Forwarder,
    transport::{Dial, NotConnected},
};
use kv_core::{
    error::{Error, ErrorKind},
    io::{Answer, Request},
    types::{Epoch, NodeId},
};
use kv_proto::{methods::Effect, v1};
use opentelemetry::trace::SpanKind;
use tonic::{metadata::MetadataMap, transport::Channel};

use super::relay::RemoteOperation;
use crate::{
    convert::method_of,
    net::dial::{Dialer, PingFrequency},
    shared::{Shared, view::ClusterView},
    support::locks::lock,
    telemetry::traces::{Trace, span},
};

/// Executes a request on a local replica inside a tracing span. For a synchronous write, the span ends when the leader
/// has committed and applied the write.
pub(crate) async fn ask_local(shared: &Shared, request: Request) -> Result<Answer, Error> {
    let name = if method_of(&request.operation).effect() == Effect::Read { "read" } else { "commit" };
    let shard = Some(("kv.shard", request.shard.0));
    span(name, SpanKind::Internal, shared.identity.node(), shard, shared.inbox.call(request)).await
}

/// Forwards a call like [`Forwarder::call_for`], and propagates the current task's trace context.
pub(super) async fn forward(
    shared: &Shared,
    remote: RemoteOperation,
    node: NodeId,
    address: &str,
    epoch: Epoch,
) -> Result<v1::result::Result, Error> {
    let forwarded = async {
        let metadata = Trace::current().map_or_default(|trace| trace.metadata());
        let dial = TracedDial { dialer: Arc::clone(&shared.dialer), view: Arc::clone(&shared.view), metadata };
        Forwarder::with_dialer(Arc::new(dial))
            .call_for(
                remote.user,
                shared.identity.cluster_id(),
                (node, address),
                (remote.shard, epoch),
                remote.call,
                (remote.timeout, remote.fails_if_unresponsive),
            )
            .await
    };
    let result = span("forward", SpanKind::Client, shared.identity.node(), Some(("kv.to", node.0)), forwarded).await;
    if result.as_ref().is_err_and(|error| matches!(error.kind(), ErrorKind::NoQuorum | ErrorKind::Timeout)) {
        lock(&shared.dialer.for_traces).remove(&node);
    }
    result
}

struct TracedDial {
    dialer: Arc<Dialer>,
    view: Arc<ClusterView>,
    metadata: MetadataMap,
}

impl Dial for TracedDial {
    fn dial<'a>(&'a self, node: NodeId, address: &'a str) -> BoxFuture<'a, Result<Channel, NotConnected>> {
        if let Some(channel) = lock(&self.dialer.for_traces).get(&node) {
            return std::future::ready(Ok(channel.clone())).boxed();
        }
        Box::pin(async move {
            let channel =
                self.dialer.connect_member(self.view.peer_addresses(node), address, PingFrequency::Frequent).await?;
            let mut channels = lock(&self.dialer.for_traces);
            channels.retain(|other, _| self.view.map().is_some_and(|map| map.node(*other).is_some()));
            channels.insert(node, channel.clone());
            Ok(channel)
        })
    }

    fn metadata(&self) -> MetadataMap {
        self.metadata.clone()
    }
}
