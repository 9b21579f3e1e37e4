//! The gRPC health service, which reports whether this node serves requests.
//!
//! Clients ask about one of our services, or about all of them with an empty name. A watch of any other name stays open
//! and reports the service as unknown, as the protocol requires: a watching client would take an error for a server
//! without health checks.

use std::{future::ready, pin::Pin, sync::Arc};

use futures_util::{Stream, StreamExt, stream};
use tokio_stream::wrappers::WatchStream;
use tonic::{Request, Response, Status};
use tonic_health::pb::{
    HealthCheckRequest, HealthCheckResponse, health_check_response::ServingStatus, health_server::Health,
};

use crate::shared::lifecycle::Lifecycle;

/// All names that can be asked about.
const SERVICES: [&str; 3] = ["", "kv.v1.Kv", "kv.v1.Cluster"];

/// The service.
pub(super) struct HealthService {
    pub(super) lifecycle: Arc<Lifecycle>,
}

#[tonic::async_trait]
impl Health for HealthService {
    type WatchStream = Pin<Box<dyn Stream<Item = Result<HealthCheckResponse, Status>> + Send>>;

    async fn check(&self, request: Request<HealthCheckRequest>) -> Result<Response<HealthCheckResponse>, Status> {
        let service = request.into_inner().service;
        if !SERVICES.contains(&service.as_str()) {
            return Err(Status::not_found(format!("this node has no service {service}")));
        }
        Ok(Response::new(answer(status(self.lifecycle.unready().as_deref()))))
    }

    async fn watch(&self, request: Request<HealthCheckRequest>) -> Result<Response<Self::WatchStream>, Status> {
        let closing = self.lifecycle.closing.clone().cancelled_owned();
        if !SERVICES.contains(&request.get_ref().service.as_str()) {
            let unknown = stream::iter([Ok(answer(ServingStatus::ServiceUnknown))]).chain(stream::pending());
            return Ok(Response::new(Box::pin(unknown.take_until(closing))));
        }
        let mut told = None;
        let changes = WatchStream::new(self.lifecycle.subscribe()).filter_map(move |unready| {
            let status = status(unready.as_deref());
            // A changed reason alone is not reported.
            ready((told.replace(status) != Some(status)).then(|| Ok(answer(status))))
        });
        Ok(Response::new(Box::pin(changes.take_until(closing))))
    }
}

fn status(unready: Option<&str>) -> ServingStatus {
    if unready.is_none() { ServingStatus::Serving } else { ServingStatus::NotServing }
}

fn answer(status: ServingStatus) -> HealthCheckResponse {
    HealthCheckResponse { status: status.into() }
}
