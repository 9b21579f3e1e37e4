//! Liveness, readiness and metrics endpoints, covering all members of the host.
//!
//! Rendering metrics needs a report from the event loop, so it happens at most [`METRICS_PER_SECOND_MAX`] times per
//! second, and other requests get the cached result. With thousands of shards, rendering takes longer than an election
//! timeout, so it runs on another thread, one rendering at a time. Requests that arrive meanwhile (at most one per
//! connection or stream on the port) share the next rendering.

use std::{
    collections::BTreeMap,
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
use futures_util::future::try_join_all;
use kv_core::{
    error::{Error, ErrorKind},
    types::NodeId,
};
use tokio::{sync::Mutex, task::spawn_blocking};

use crate::{
    admin::topic_metrics::ScanSchedule,
    shared::Shared,
    support::locks::lock,
    telemetry::{metrics::Metrics, status::Report},
};

/// Maximum number of times per second that metrics are rendered. Additional requests get the cached result.
const METRICS_PER_SECOND_MAX: u32 = 20;

/// Returns the routes for `/health`, `/ready` and `/metrics`.
pub(super) fn routes(shared: &Arc<Shared>) -> Router {
    let last = Arc::new(Mutex::new(RenderedMetrics::empty()));
    Router::new()
        .route("/health", get(|| async { "alive\n" }))
        .route("/ready", get(ready))
        .route("/metrics", get(metrics))
        .with_state(Arc::new(ProbeState { shared: Arc::clone(shared), metrics: last, topic_scans: Default::default() }))
}

/// State shared by the readiness and metrics handlers.
struct ProbeState {
    shared: Arc<Shared>,
    metrics: Arc<Mutex<RenderedMetrics>>,
    topic_scans: std::sync::Mutex<BTreeMap<NodeId, Arc<Mutex<ScanSchedule>>>>,
}

/// The cached metrics text, and the state of the rate limit on rendering it.
struct RenderedMetrics {
    text: Bytes,
    /// When the data for the cached metrics `text` was requested from the event loop. `None` until the metrics are
    /// first rendered.
    as_of: Option<Instant>,
    /// Start of the one-second window in which `render_count` is counted.
    window_start: Instant,
    render_count: u32,
}

impl RenderedMetrics {
    fn empty() -> Self {
        Self { text: Bytes::new(), as_of: None, window_start: Instant::now(), render_count: 0 }
    }

    /// Counts an attempt to render the metrics, and returns whether it is within the rate limit.
    fn may_render(&mut self, now: Instant) -> bool {
        if now.duration_since(self.window_start) >= Duration::from_secs(1) {
            self.window_start = now;
            self.render_count = 0;
        }
        self.render_count += 1;
        self.render_count <= METRICS_PER_SECOND_MAX
    }
}

async fn ready(State(pages): State<Arc<ProbeState>>) -> impl IntoResponse {
    match pages.shared.host_unready() {
        None => (StatusCode::OK, "ready\n".to_owned()),
        Some(reason) => (StatusCode::SERVICE_UNAVAILABLE, format!("not ready: {reason}\n")),
    }
}

async fn metrics(State(pages): State<Arc<ProbeState>>) -> impl IntoResponse {
    let first = &pages.shared;
    let pages = &pages;
    let members =
        std::iter::once(Arc::clone(first)).chain(first.extra_members().filter(|it| it.identity.node() != NodeId(0)));
    let reports = try_join_all(members.map(|member| async move {
        let report = member.inbox.report(&member.stop).await?;
        ScanSchedule::begin_if_due(
            lock(&pages.topic_scans).entry(member.identity.node()).or_insert_with(ScanSchedule::new),
            &member,
            &report,
        );
        Ok((member, report))
    }));

    let render = |reports: &Vec<(Arc<Shared>, Report)>| match &reports[..] {
        [(only, report)] if !only.host.is_shared() => only.metrics.render(report),
        all => Metrics::render_members(all.iter().map(|(it, report)| (it.identity.node(), &*it.metrics, report))),
    };
    match scrape(&pages.metrics, Instant::now(), reports, render).await {
        Ok(text) => {
            let headers = [(header::CONTENT_TYPE, "text/plain; version=0.0.4")];
            (StatusCode::OK, headers, text).into_response()
        }
        Err(error) => (StatusCode::SERVICE_UNAVAILABLE, format!("{error}\n")).into_response(),
    }
}

/// Returns the metrics text for a scrape request that arrived at time `arrived`.
///
/// The cached text is reused if its data was collected after the request arrived, or if metrics are being rendered too
/// often. Otherwise this awaits `report` and passes the result to `render`.
async fn scrape<R: Send + 'static>(
    last: &Arc<Mutex<RenderedMetrics>>,
    arrived: Instant,
    report: impl Future<Output = Result<R, Error>>,
    render: impl FnOnce(&R) -> String + Send + 'static,
) -> Result<Bytes, Error> {
    let mut last = Arc::clone(last).lock_owned().await;
    let now = Instant::now();
    if last.as_of.is_some_and(|as_of| as_of > arrived || !last.may_render(now)) {
        return Ok(last.text.clone());
    }
    let report = report.await?;
    // The blocking thread owns the lock, so clients that disconnect can't cause more threads to start.
    let rendered = spawn_blocking(move || {
        last.text = Bytes::from(render(&report));
        last.as_of = Some(now);
        last.text.clone()
    });
    let failed = |error| Error::not_applied(ErrorKind::Internal, format!("can't render the metrics: {error}"));
    rendered.await.map_err(failed)
}

#[cfg(test)]
mod tests {
    use std::{future, thread};

    use tokio::sync::oneshot;

    use super::*;

    fn report() -> impl Future<Output = Result<Report, Error>> {
        future::ready(Ok(Report::default()))
    }

    #[tokio::test]
    async fn rendering_does_not_block_the_loop_and_stays_exclusive_when_abandoned() {
        let last = Arc::new(Mutex::new(RenderedMetrics::empty()));
        let (begin, begun) = oneshot::channel();
        let (end, ended) = oneshot::channel();
        let event_loop = thread::current().id();
        let render = move |_: &Report| {
            assert_ne!(thread::current().id(), event_loop);
            begin.send(()).unwrap();
            ended.blocking_recv().unwrap()
        };
        tokio::select! {
            text = scrape(&last, Instant::now(), report(), render) => panic!("it ended early: {text:?}"),
            begun = begun => begun.unwrap(),
        }
        assert!(last.try_lock().is_err());
        end.send("text".to_owned()).unwrap();
        assert_eq!(last.lock().await.text, "text");
    }

    #[tokio::test]
    async fn requests_share_a_rendering_that_started_after_they_arrived() {
        let last = Arc::new(Mutex::new(RenderedMetrics::empty()));
        let ask = |arrived, text: &'static str| scrape(&last, arrived, report(), |_| text.to_owned());
        let earlier = Instant::now().checked_sub(Duration::from_millis(1)).unwrap();
        assert_eq!(ask(earlier, "first").await.unwrap(), "first");
        assert_eq!(ask(earlier, "second").await.unwrap(), "first");
        assert_eq!(ask(Instant::now(), "third").await.unwrap(), "third");
    }

    #[test]
    fn metrics_are_rendered_at_a_limited_rate() {
        let mut rendered = RenderedMetrics::empty();
        let mut now = rendered.window_start;
        for _ in 0..3 {
            assert_eq!((0..1_000).filter(|_| rendered.may_render(now)).count(), METRICS_PER_SECOND_MAX as usize);
            now += Duration::from_secs(1);
        }
    }
}
