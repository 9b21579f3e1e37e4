//! The service `Kv`: batch streams and single calls.

use std::{pin::Pin, sync::Arc};

use kv_client::forward::Forwarder;
use kv_core::{
    error::{Error, ErrorKind},
    ring::position,
    types::Key,
};
use kv_proto::v1::{self, kv_server::Kv, op::Operation, result::Result as Answered};
use tonic::{Extensions, Request, Response, Status, Streaming, metadata::MetadataMap};

use super::{kv_stream, kv_unary::UnaryCall};
use crate::{
    access::Pass, connections::connection_state::ConnectionState, convert::error_to_status, metrics::Method,
    shared::Shared,
};

/// The parts of a request beside its message.
type Head = (MetadataMap, Extensions);

/// The service.
pub(super) struct KvService {
    shared: Arc<Shared>,
    forwarder: Forwarder,
}

impl KvService {
    pub(super) fn new(shared: &Arc<Shared>) -> Self {
        Self { shared: Arc::clone(shared), forwarder: Forwarder::with_dialer(Arc::<Shared>::clone(shared)) }
    }

    async fn call(&self, (metadata, extensions): Head, key: &[u8], call: Operation) -> Result<Answered, Status> {
        let counted = self.shared.metrics.requests.call(Method::of_wire(Some(&call)));
        let result = match UnaryCall::new(&self.shared, &self.forwarder, &metadata) {
            Ok(unary) => unary.run(&Pass::of(&extensions), position(key), call).await,
            Err(error) => Err(error),
        };
        counted.answered(result).map_err(|error| error_to_status(&error))
    }

    async fn write(&self, head: Head, key: &[u8], call: Operation) -> Result<Response<v1::WriteResponse>, Status> {
        match self.call(head, key, call).await? {
            Answered::Write(response) => Ok(Response::new(response)),
            _ => Err(mismatch()),
        }
    }
}

/// The leader returned another kind of result than requested. Whatever it did may have taken effect.
fn mismatch() -> Status {
    error_to_status(&Error::unknown(
        ErrorKind::Internal,
        "the result does not match the request; the nodes may run different versions",
    ))
}

#[tonic::async_trait]
impl Kv for KvService {
    type BatchStream = Pin<Box<dyn futures_util::Stream<Item = Result<v1::BatchResponseMessage, Status>> + Send>>;

    async fn batch(
        &self,
        request: Request<Streaming<v1::BatchRequestMessage>>,
    ) -> Result<Response<Self::BatchStream>, Status> {
        let connection = request.extensions().get::<Arc<ConnectionState>>().cloned();
        // The listener creates this state for every connection.
        let connection = connection.ok_or_else(|| Status::internal("the connection has no state"))?;
        let answers = kv_stream::open(&self.shared, &connection, Pass::of(request.extensions()), request.into_inner());
        Ok(Response::new(Box::pin(answers)))
    }

    async fn get(&self, request: Request<v1::GetRequest>) -> Result<Response<v1::GetResponse>, Status> {
        let (metadata, extensions, get) = request.into_parts();
        let key = get.key.clone();
        match self.call((metadata, extensions), &key, Operation::Get(get)).await? {
            Answered::Get(response) => Ok(Response::new(response)),
            _ => Err(mismatch()),
        }
    }

    async fn put(&self, request: Request<v1::PutRequest>) -> Result<Response<v1::WriteResponse>, Status> {
        let (metadata, extensions, put) = request.into_parts();
        let key = put.key.clone();
        self.write((metadata, extensions), &key, Operation::Put(put)).await
    }

    async fn delete(&self, request: Request<v1::DeleteRequest>) -> Result<Response<v1::WriteResponse>, Status> {
        let (metadata, extensions, delete) = request.into_parts();
        let key = delete.key.clone();
        self.write((metadata, extensions), &key, Operation::Delete(delete)).await
    }

    async fn open_session(
        &self,
        request: Request<v1::OpenSessionRequest>,
    ) -> Result<Response<v1::OpenSessionResponse>, Status> {
        let (metadata, extensions, open) = request.into_parts();
        let key = Key::new(open.key.clone())
            .map_err(|error| error_to_status(&self.shared.metrics.requests.refused(Method::OpenSession, error)))?;
        match self.call((metadata, extensions), key.as_bytes(), Operation::OpenSession(open)).await? {
            Answered::OpenSession(response) => Ok(Response::new(response)),
            _ => Err(mismatch()),
        }
    }
}
