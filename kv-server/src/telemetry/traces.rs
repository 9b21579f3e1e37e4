//! Continues clients' distributed traces, and exports the spans to an OpenTelemetry collector.
//!
//! A node never starts a trace. A call with a sampled `traceparent` header runs with a task-local [`Trace`], and each
//! [`span`] along its path becomes a child of that trace. Spans never contain keys or values.
//!
//! By default, spans are exported every 5 s, and new spans are dropped while 2,048 are queued. The individual steps of
//! a transaction are not traced.

use std::{
    collections::HashMap,
    sync::{Arc, Mutex},
    time::Duration,
};

use axum::{
    Router,
    extract::Request,
    http::HeaderMap,
    middleware::{Next, from_fn},
};
use kv_core::{error::Error, types::NodeId};
use opentelemetry::{
    Context, Key, KeyValue,
    propagation::TextMapPropagator,
    trace::{SpanKind, Status, TraceContextExt, Tracer, TracerProvider},
};
use opentelemetry_otlp::{SpanExporter, WithExportConfig};
use opentelemetry_sdk::{
    Resource,
    propagation::TraceContextPropagator,
    resource::{EnvResourceDetector, ResourceDetector},
    trace::{SdkTracer, SdkTracerProvider},
};
use tonic::metadata::MetadataMap;

use crate::support::{clock, locks::lock};

/// Maximum number of calls that a node traces per second. Additional calls are served without tracing.
const CALLS_PER_SECOND_MAX: u32 = 100;
/// How long a stopping node waits for its remaining spans to reach the collector.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

tokio::task_local!(static CURRENT: Option<Trace>);

/// A node's OpenTelemetry span exporter. A background thread sends the spans in batches, and new spans are dropped
/// while 2,048 are queued.
pub(crate) struct Traces {
    provider: SdkTracerProvider,
    /// The state of the rate limit on traced calls: the current second, and the number of calls that requested tracing
    /// in that second.
    rate_window: Mutex<(u64, u32)>,
}

impl Traces {
    /// Starts exporting spans to the collector at `url`. Must be called within the runtime that will drive the
    /// connection.
    pub(crate) fn start(url: &str) -> std::io::Result<Arc<Self>> {
        let exporter =
            SpanExporter::builder().with_tonic().with_endpoint(url).build().map_err(std::io::Error::other)?;
        let name = service_name(std::env::var("OTEL_SERVICE_NAME").ok(), &EnvResourceDetector::new().detect());
        let resource = Resource::builder().with_service_name(name).build();
        let provider = SdkTracerProvider::builder().with_resource(resource).with_batch_exporter(exporter).build();
        Ok(Arc::new(Self { provider, rate_window: Mutex::default() }))
    }

    /// Wraps `routes` so that each call runs within its client's trace. Returns them unchanged if tracing is disabled.
    pub(crate) fn wrap(traces: Option<&Arc<Self>>, routes: Router) -> Router {
        let Some(traces) = traces.cloned() else { return routes };
        routes.layer(from_fn(move |request: Request, next: Next| {
            within(traces.of_caller(request.headers()), next.run(request))
        }))
    }

    /// Extracts the trace context from a request's headers. Returns `None` if there is no sampled trace or the rate
    /// limit for traced calls is exceeded.
    pub(crate) fn of_caller(&self, headers: &HeaderMap) -> Option<Trace> {
        let field = |name: &str| Some((name.to_owned(), headers.get(name)?.to_str().ok()?.to_owned()));
        let fields: HashMap<_, _> = [field("traceparent")?].into_iter().chain(field("tracestate")).collect();
        let parent = TraceContextPropagator::new().extract_with_context(&Context::new(), &fields);
        if !parent.span().span_context().is_sampled() {
            return None;
        }
        let mut begun = lock(&self.rate_window);
        let second = clock::now().0 / 1_000_000;
        *begun = (second, if begun.0 == second { begun.1 + 1 } else { 1 });
        (begun.1 <= CALLS_PER_SECOND_MAX).then(|| Trace { tracer: self.provider.tracer("kv"), parent })
    }

    /// Flushes the queued spans and shuts down the exporter.
    pub(crate) async fn finish(&self) {
        let provider = self.provider.clone();
        if let Ok(Err(error)) = tokio::task::spawn_blocking(move || provider.shutdown_with_timeout(FLUSH_TIMEOUT)).await
        {
            tracing::warn!(%error, "the last spans did not reach the collector");
        }
    }
}

/// Returns the service name using OpenTelemetry's precedence: `OTEL_SERVICE_NAME` (passed as `variable`), then
/// `OTEL_RESOURCE_ATTRIBUTES`, then the default `kv`.
fn service_name(variable: Option<String>, attributes: &Resource) -> String {
    let attribute = attributes.get(&Key::from_static_str("service.name")).map(|name| name.to_string());
    let mut given = variable.into_iter().chain(attribute);
    given.find(|name| !name.is_empty()).unwrap_or_else(|| "kv".to_owned())
}

/// The context of an active trace: the tracer, and the span that new spans become children of.
#[derive(Clone)]
pub(crate) struct Trace {
    tracer: SdkTracer,
    parent: Context,
}

impl Trace {
    /// Returns the current task's trace context, if any.
    pub(crate) fn current() -> Option<Self> {
        CURRENT.try_with(Clone::clone).ok().flatten()
    }

    /// Returns the gRPC metadata that propagates this trace context to another node.
    pub(crate) fn metadata(&self) -> MetadataMap {
        let mut fields = HashMap::<String, String>::new();
        TraceContextPropagator::new().inject_context(&self.parent, &mut fields);
        MetadataMap::from_headers(HeaderMap::try_from(&fields).unwrap_or_default())
    }
}

/// Runs `work` with `trace` as its task-local trace context.
pub(crate) fn within<W: Future>(trace: Option<Trace>, work: W) -> impl Future<Output = W::Output> {
    CURRENT.scope(trace, work)
}

/// Runs `work` in a new child span if the current task has a trace. The span records the node's id and the optional
/// numeric `attribute`.
pub(crate) async fn span<T>(
    name: &'static str,
    kind: SpanKind,
    node: NodeId,
    attribute: Option<(&'static str, u64)>,
    work: impl Future<Output = Result<T, Error>>,
) -> Result<T, Error> {
    let Some(Trace { tracer, parent }) = Trace::current() else { return work.await };
    let attributes =
        attribute.into_iter().chain([("kv.node", node.0)]).map(|(name, id)| KeyValue::new(name, id as i64));
    let builder = tracer.span_builder(name).with_kind(kind).with_attributes(attributes);
    let own = parent.with_span(builder.start_with_context(&tracer, &parent));
    let result = within(Some(Trace { tracer, parent: own.clone() }), work).await;
    if let Err(error) = &result {
        // Omit the error message, because it may contain a key.
        own.span().set_status(Status::error(format!("{}, {:?}", error.kind().name(), error.outcome())));
    }
    own.span().end();
    result
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_service_is_called_kv_unless_a_variable_names_it() {
        let unnamed = Resource::builder_empty().build();
        let named = Resource::builder_empty().with_service_name("attribute").build();
        assert_eq!(service_name(None, &unnamed), "kv");
        assert_eq!(service_name(Some(String::new()), &unnamed), "kv");
        assert_eq!(service_name(None, &named), "attribute");
        assert_eq!(service_name(Some("variable".to_owned()), &named), "variable");
    }
}
