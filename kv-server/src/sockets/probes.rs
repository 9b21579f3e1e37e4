//! The socket server's HTTP port, which serves `/health`, `/ready` and `/metrics`. It only exposes counts, and has no
//! TLS or authentication.

use std::{collections::VecDeque, convert::Infallible, io, time::Duration};

use axum::http::StatusCode;
use tokio::{
    net::TcpStream,
    task::{AbortHandle, spawn_blocking, spawn_local, yield_now},
    time::timeout,
};

use super::{
    http::{Refusal, Request, respond},
    listener::Listener,
    replacement::REPLACED,
    service::Service,
};
use crate::telemetry::metrics::process::{Sample, text_with};

/// Maximum number of connections to the health check port. At the limit the oldest is closed, so that idle connections
/// can't make a health check fail.
const CONNECTIONS_MAX: usize = 64;
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(10);

const NOT_READY: &str = "the server is draining, or can't watch the cluster's tickets; see its log";

/// Serves health checks and metrics, handling one request per connection.
pub(super) async fn serve(listener: Listener, service: Service) -> Infallible {
    let mut open = VecDeque::<AbortHandle>::new();
    loop {
        let (stream, _) = listener.accept().await;
        open.retain(|task| !task.is_finished());
        if open.len() == CONNECTIONS_MAX
            && let Some(oldest) = open.pop_front()
        {
            oldest.abort();
        }

        open.push_back(spawn_local(timeout(CONNECTION_TIMEOUT, answer(stream, service.clone()))).abort_handle());
        // Yield so that a burst of connections doesn't evict those whose tasks haven't run yet.
        yield_now().await;
    }
}

async fn answer(mut stream: TcpStream, service: Service) -> io::Result<()> {
    let request = Request::read(&mut stream).await?;
    let metrics;
    let (status, text) = match request.as_ref().map(|request| request.path.as_str()) {
        Ok("/health" | "/ready") if service.is_cluster_replaced.get() => (StatusCode::SERVICE_UNAVAILABLE, REPLACED),
        Ok("/health") => (StatusCode::OK, "alive"),
        Ok("/ready") if service.is_ready() => (StatusCode::OK, "ready"),
        Ok("/ready") => (StatusCode::SERVICE_UNAVAILABLE, NOT_READY),
        Ok("/metrics") => {
            // Counting open files is slow on older kernels, so render on a blocking thread.
            let samples = samples(&service);
            metrics = spawn_blocking(move || text_with(&samples)).await?;
            (StatusCode::OK, metrics.trim_end())
        }
        Ok(_) => (StatusCode::NOT_FOUND, "this port has /health, /ready and /metrics"),
        Err(&Refusal(status, reason)) => (status, reason),
    };
    respond(&mut stream, status, text).await
}

fn samples(service: &Service) -> Vec<Sample> {
    let now = service.statistics();
    let mut samples = vec![
        ("kv_sockets_ready", "1 while the server is ready.", f64::from(service.is_ready())),
        ("kv_sockets_open", "Open sockets.", now.sockets as f64),
        ("kv_sockets_anonymous", "Sockets that have not presented a ticket yet.", now.anonymous_sockets as f64),
        ("kv_sockets_blocked", "Sockets whose clients are not reading their frames.", now.blocked_sockets as f64),
        ("kv_sockets_streams", "Open subscriptions and watches.", now.streams as f64),
        (
            "kv_sockets_unshared_streams",
            "Streams that read from the cluster directly, without a shared feed.",
            now.unshared_streams as f64,
        ),
        ("kv_sockets_feeds", "Rooms that the server follows.", now.feeds as f64),
        ("kv_sockets_memory_bytes", "Used part of the memory budget.", now.memory_bytes as f64),
        ("kv_sockets_accepted_total", "Admitted connections.", now.accepted as f64),
        ("kv_sockets_calls_total", "Calls after hello.", now.calls as f64),
        ("kv_sockets_events_total", "Events sent to sockets.", now.events as f64),
        ("kv_sockets_catch_ups_total", "Batches read for sockets outside a room's buffer.", now.catch_ups as f64),
        (
            "kv_sockets_refusals_total",
            "Refused connections and calls, and sockets that were disconnected.",
            now.refusals as f64,
        ),
    ];
    if let Some(tls) = &service.tls {
        samples.push(("kv_sockets_certificate_days_left", "Days until the certificate expires.", tls.days_left()));
    }
    samples
}
