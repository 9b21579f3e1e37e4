//! The `Kv` gRPC service: batch streams, unary calls, scans and watches.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use futures_util::{StreamExt, TryStreamExt, stream::BoxStream};
use kv_core::error::{Error, ErrorKind};
use kv_proto::{
    CLUSTER, HERE_ONLY,
    limits::DEADLINE_DEFAULT,
    v1::{self, op::Operation, result::Result as Answered},
};
use tonic::{Request, Response, Status, Streaming, metadata::MetadataMap};

use super::{Answer, kv_stream, kv_watch::WatchStream};
use crate::{
    access::Caller,
    api::gateway::{Gateway, mismatched_result},
    convert::error_to_status,
    net::{
        accept::call_errors::{PREVIOUS_ATTEMPTS, timeout_in},
        admission::{ConnectionState, OpenCall},
    },
    shared::Shared,
    telemetry::metrics::Method,
};

/// Implements the `Kv` and [`Topics`](super::topics) gRPC services.
pub(super) struct KvService {
    gateway: Gateway,
}

impl KvService {
    pub(super) fn new(shared: &Arc<Shared>) -> Self {
        Self { gateway: Gateway::new(shared) }
    }

    /// Returns the gateway for a call, restricted to local replicas if the call's metadata requests that. Fails if the
    /// metadata names a different cluster.
    pub(super) fn gateway(&self, metadata: &MetadataMap, method: Method) -> Result<Gateway, Status> {
        let shared = self.gateway.shared();
        if let Some(theirs) = metadata.get(CLUSTER)
            && theirs.as_bytes() != shared.identity.cluster_id().to_string().as_bytes()
        {
            let message = format!("this node belongs to cluster {}; check the addresses", shared.identity.cluster_id());
            let error =
                shared.metrics.requests.record_refusal(method, Error::not_applied(ErrorKind::WrongCluster, message));
            return Err(error_to_status(&error));
        }
        Ok(if metadata.contains_key(HERE_ONLY) { self.gateway.clone().local_only() } else { self.gateway.clone() })
    }

    /// Opens a multiplexed watch stream. Called by [`watch_route`](super::watch_route).
    pub(super) fn open_watches(&self, request: Request<Streaming<v1::WatchRequest>>) -> Result<WatchStream, Status> {
        let (metadata, extensions, requests) = request.into_parts();
        Ok(WatchStream::open(self.gateway(&metadata, Method::Watch)?, Caller::of(&extensions), requests))
    }

    /// Executes a unary call. This is not an `async fn`, so that the returned future doesn't keep or copy the request
    /// headers while it waits.
    fn call(&self, request: Request<Operation>) -> impl Future<Output = Result<Answered, Status>> {
        let (metadata, extensions, call) = request.into_parts();
        let gateway = self.gateway(&metadata, Method::of_wire(Some(&call)));
        let caller = Caller::of(&extensions);
        let timeout = timeout_of(&metadata).unwrap_or(DEADLINE_DEFAULT);
        async move { gateway?.call(&caller, timeout, call).await.map_err(|error| error_to_status(&error)) }
    }
}

fn transact_response(answer: Answered) -> Answer<v1::TransactResponse> {
    match answer {
        Answered::Transact(response) => Ok(Response::new(response)),
        _ => Err(mismatch()),
    }
}

fn write_response(answer: Answered) -> Answer<v1::WriteResponse> {
    match answer {
        Answered::Write(response) => Ok(Response::new(response)),
        _ => Err(mismatch()),
    }
}

/// Returns the node's timeout for a call, if the client set one. It is shorter than the client's own timeout; see
/// `call_errors.rs`.
pub(super) fn timeout_of(metadata: &MetadataMap) -> Option<Duration> {
    timeout_in(metadata.as_ref())
}

/// Marks a publish request as idempotent, which lets the client's retry policy resend it if its outcome is unknown. Use
/// this for publishes that have a deduplication id.
///
/// The node itself must not resend the publish. Its first attempt could arrive after the topic's deduplication window
/// has expired, and create a duplicate.
pub(super) fn allow_retries<T>(request: &Request<T>) {
    if let Some(call) = request.extensions().get::<Arc<OpenCall>>() {
        call.is_idempotent.store(true, Ordering::Relaxed);
    }
}

/// Rejects a request that the client's retry policy has resent. Use this for writes that would take effect a second
/// time. The outcome is unknown, because an earlier attempt may have been applied.
pub(super) fn forbid_retries<T>(request: &Request<T>) -> Result<(), Status> {
    if request.metadata().as_ref().contains_key(PREVIOUS_ATTEMPTS) {
        let message = "an automatic retry could apply this write twice; publish with a deduplication id, use a \
                       session for other writes, or remove the method from the channel's retry policy";
        return Err(error_to_status(&Error::unknown(ErrorKind::Invalid, message)));
    }
    Ok(())
}

/// Returns the status for a result whose type doesn't match the request.
fn mismatch() -> Status {
    error_to_status(&mismatched_result())
}

/// Runs an administrative call, counts it in the request metrics, and converts its result for gRPC.
pub(super) async fn with_metrics<T>(shared: &Shared, call: impl Future<Output = Result<T, Error>>) -> Answer<T> {
    let counted = shared.metrics.requests.call(Method::Other);
    counted.finish(call.await).map(Response::new).map_err(|error| error_to_status(&error))
}

/// Handlers for the `Kv` gRPC service.
impl KvService {
    pub(super) async fn batch(
        self: Arc<Self>,
        request: Request<Streaming<v1::BatchRequestMessage>>,
    ) -> Answer<BoxStream<'static, Result<v1::BatchResponseMessage, Status>>> {
        let connection = request.extensions().get::<Arc<ConnectionState>>().cloned();
        // The listener creates this state for every connection.
        let connection = connection.ok_or_else(|| Status::internal("the connection has no state"))?;
        let answers =
            kv_stream::open(&self.gateway, &connection, Caller::of(request.extensions()), request.into_inner());
        Ok(Response::new(Box::pin(answers)))
    }

    pub(super) async fn get(self: Arc<Self>, request: Request<v1::GetRequest>) -> Answer<v1::GetResponse> {
        match self.call(request.map(Operation::Get)).await? {
            Answered::Get(response) => Ok(Response::new(response)),
            _ => Err(mismatch()),
        }
    }

    pub(super) async fn put(self: Arc<Self>, request: Request<v1::PutRequest>) -> Answer<v1::WriteResponse> {
        write_response(self.call(request.map(Operation::Put)).await?)
    }

    pub(super) async fn delete(self: Arc<Self>, request: Request<v1::DeleteRequest>) -> Answer<v1::WriteResponse> {
        write_response(self.call(request.map(Operation::Delete)).await?)
    }

    pub(super) async fn open_session(
        self: Arc<Self>,
        request: Request<v1::OpenSessionRequest>,
    ) -> Answer<v1::OpenSessionResponse> {
        match self.call(request.map(Operation::OpenSession)).await? {
            Answered::OpenSession(response) => Ok(Response::new(response)),
            _ => Err(mismatch()),
        }
    }

    pub(super) async fn scan(
        self: Arc<Self>,
        request: Request<v1::ScanRequest>,
    ) -> Answer<BoxStream<'static, Result<v1::ScanResponse, Status>>> {
        let (metadata, extensions, scan) = request.into_parts();
        let timeout = timeout_of(&metadata).unwrap_or(DEADLINE_DEFAULT);
        let opened = self.gateway(&metadata, Method::Scan)?.scan(Caller::of(&extensions), timeout, scan).await;
        let pages = opened.map_err(|error| error_to_status(&error))?.pages;
        Ok(Response::new(pages.map_err(|error| error_to_status(&error)).boxed()))
    }

    pub(super) async fn snapshot(
        self: Arc<Self>,
        request: Request<v1::SnapshotRequest>,
    ) -> Answer<v1::SnapshotResponse> {
        let (metadata, extensions, call) = request.into_parts();
        let timeout = timeout_of(&metadata).unwrap_or(DEADLINE_DEFAULT);
        let result = self.gateway(&metadata, Method::Snapshot)?.snapshot(&Caller::of(&extensions), timeout, call).await;
        result.map(Response::new).map_err(|error| error_to_status(&error))
    }

    pub(super) async fn put_with_ttl(
        self: Arc<Self>,
        request: Request<v1::PutWithTtlRequest>,
    ) -> Answer<v1::WriteResponse> {
        write_response(self.call(request.map(Operation::PutWithTtl)).await?)
    }

    pub(super) async fn renew(self: Arc<Self>, request: Request<v1::RenewRequest>) -> Answer<v1::WriteResponse> {
        write_response(self.call(request.map(Operation::Renew)).await?)
    }

    pub(super) async fn get_ttl(self: Arc<Self>, request: Request<v1::GetRequest>) -> Answer<v1::GetTtlResponse> {
        match self.call(request.map(Operation::GetTtl)).await? {
            Answered::GetTtl(response) => Ok(Response::new(response)),
            _ => Err(mismatch()),
        }
    }

    pub(super) async fn increment(
        self: Arc<Self>,
        request: Request<v1::IncrementRequest>,
    ) -> Answer<v1::IncrementResponse> {
        if request.get_ref().session.is_none() {
            forbid_retries(&request)?;
        }
        match self.call(request.map(Operation::Increment)).await? {
            Answered::Increment(response) => Ok(Response::new(response)),
            _ => Err(mismatch()),
        }
    }

    pub(super) async fn transact(
        self: Arc<Self>,
        request: Request<v1::TransactRequest>,
    ) -> Answer<v1::TransactResponse> {
        transact_response(self.call(request.map(Operation::Transact)).await?)
    }

    pub(super) async fn execute(self: Arc<Self>, request: Request<v1::ExecuteRequest>) -> Answer<v1::TransactResponse> {
        let action = request.get_ref().topic.as_ref().and_then(|command| command.action.as_ref());
        if matches!(action, Some(v1::topic_command::Action::Publish(publish)) if !publish.id.is_empty()) {
            allow_retries(&request);
        } else if request.get_ref().transaction.as_ref().is_none_or(|transaction| transaction.session.is_none()) {
            forbid_retries(&request)?;
        }
        transact_response(self.call(request.map(|request| Operation::Execute(Box::new(request)))).await?)
    }
}
