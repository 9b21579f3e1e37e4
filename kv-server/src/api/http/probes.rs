//! Liveness, readiness and metrics.
//!
//! Rendering metrics needs a report from the event loop, so it happens at most [`METRICS_PER_SECOND_MAX`] times a
//! second; other requests get the last result.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use axum::{
    Router,
    extract::State,
    http::{StatusCode, header},
    response::IntoResponse,
    routing::get,
};
use bytes::Bytes;
use kv_core::error::Error;
use tokio::sync::Mutex;

use crate::shared::Shared;

/// How often metrics are rendered in a second. Beyond it requests get the last result.
const METRICS_PER_SECOND_MAX: u32 = 20;

/// The three pages.
pub(super) fn routes(shared: &Arc<Shared>) -> Router {
    Router::new()
        .route("/health", get(|| async { "alive\n" }))
        .route("/ready", get(ready))
        .route("/metrics", get(metrics))
        .with_state(Arc::new(Pages { shared: Arc::clone(shared), metrics: Mutex::new(RenderedMetrics::empty()) }))
}

/// State of the request handlers.
struct Pages {
    shared: Arc<Shared>,
    metrics: Mutex<RenderedMetrics>,
}

/// The metrics as last rendered.
struct RenderedMetrics {
    text: Bytes,
    /// Start of the second in which `times` are counted.
    since: Instant,
    times: u32,
}

impl RenderedMetrics {
    fn empty() -> Self {
        Self { text: Bytes::new(), since: Instant::now(), times: 0 }
    }

    /// Whether the metrics may be rendered once more.
    fn may_render(&mut self, now: Instant) -> bool {
        if now.duration_since(self.since) >= Duration::from_secs(1) {
            (self.since, self.times) = (now, 0);
        }
        self.times += 1;
        self.times <= METRICS_PER_SECOND_MAX
    }
}

async fn ready(State(pages): State<Arc<Pages>>) -> impl IntoResponse {
    match pages.shared.lifecycle.unready() {
        None => (StatusCode::OK, "ready\n".to_owned()),
        Some(reason) => (StatusCode::SERVICE_UNAVAILABLE, format!("not ready: {reason}\n")),
    }
}

async fn metrics(State(pages): State<Arc<Pages>>) -> impl IntoResponse {
    match pages.metrics().await {
        Ok(text) => {
            let headers = [(header::CONTENT_TYPE, "text/plain; version=0.0.4")];
            (StatusCode::OK, headers, text).into_response()
        }
        Err(error) => (StatusCode::SERVICE_UNAVAILABLE, format!("{error}\n")).into_response(),
    }
}

impl Pages {
    async fn metrics(&self) -> Result<Bytes, Error> {
        let mut rendered = self.metrics.lock().await;
        if rendered.may_render(Instant::now()) || rendered.text.is_empty() {
            rendered.text =
                Bytes::from(self.shared.metrics.render(&self.shared.inbox.report(&self.shared.stop).await?));
        }
        Ok(rendered.text.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metrics_are_rendered_at_a_limited_rate() {
        let mut rendered = RenderedMetrics::empty();
        let mut now = rendered.since;
        for _ in 0..3 {
            assert_eq!((0..1_000).filter(|_| rendered.may_render(now)).count(), METRICS_PER_SECOND_MAX as usize);
            now += Duration::from_secs(1);
        }
    }
}
