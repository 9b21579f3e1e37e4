//! The gRPC health service, which reports whether this node is serving requests.
//!
//! Clients query one of our services by name, or all of them with an empty name. A watch on any other name stays open
//! and reports the service as unknown, as the protocol requires: a watching client would take an error to mean that the
//! server doesn't support health checks.

use std::{future::ready, pin::Pin, sync::Arc};

use futures_util::{Stream, StreamExt, stream};
use kv_proto::methods::CLIENT_SERVICES;
use tokio_stream::wrappers::WatchStream;
use tonic::{Request, Response, Status};
use tonic_health::pb::{
    HealthCheckRequest, HealthCheckResponse, health_check_response::ServingStatus, health_server::Health,
};

use crate::shared::lifecycle::Lifecycle;

/// The standard gRPC services that the client port offers in addition to kv's own.
const STANDARD_SERVICES: [&str; 3] =
    ["grpc.health.v1.Health", "grpc.reflection.v1.ServerReflection", "grpc.reflection.v1alpha.ServerReflection"];

/// Implements the standard gRPC health checking service.
pub(super) struct HealthService {
    pub(super) lifecycle: Arc<Lifecycle>,
}

#[tonic::async_trait]
impl Health for HealthService {
    type WatchStream = Pin<Box<dyn Stream<Item = Result<HealthCheckResponse, Status>> + Send>>;

    async fn check(&self, request: Request<HealthCheckRequest>) -> Result<Response<HealthCheckResponse>, Status> {
        let service = request.into_inner().service;
        if !is_known(&service) {
            return Err(Status::not_found(format!("this node has no service {service:.100}")));
        }
        Ok(Response::new(answer(status(self.lifecycle.unready().as_deref()))))
    }

    async fn watch(&self, request: Request<HealthCheckRequest>) -> Result<Response<Self::WatchStream>, Status> {
        let closing = self.lifecycle.closing.clone().cancelled_owned();
        if !is_known(&request.get_ref().service) {
            let unknown = stream::iter([Ok(answer(ServingStatus::ServiceUnknown))]).chain(stream::pending());
            return Ok(Response::new(Box::pin(unknown.take_until(closing))));
        }
        let mut last_sent = None;
        let changes = WatchStream::new(self.lifecycle.subscribe()).filter_map(move |unready| {
            let status = status(unready.as_deref());
            // Report only status changes, not changes in the reason for being unready.
            ready((last_sent.replace(status) != Some(status)).then(|| Ok(answer(status))))
        });
        Ok(Response::new(Box::pin(changes.take_until(closing))))
    }
}

fn is_known(service: &str) -> bool {
    service.is_empty()
        || STANDARD_SERVICES.contains(&service)
        || CLIENT_SERVICES.iter().any(|path| path.trim_matches('/') == service)
}

fn status(unready: Option<&str>) -> ServingStatus {
    if unready.is_none() { ServingStatus::Serving } else { ServingStatus::NotServing }
}

fn answer(status: ServingStatus) -> HealthCheckResponse {
    HealthCheckResponse { status: status.into() }
}
