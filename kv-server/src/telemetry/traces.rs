//! Continues the traces of callers, and sends their spans to an OpenTelemetry collector.
//!
//! A node begins no trace. A call with a sampled `traceparent` runs with a [`Trace`] in its task, and each [`span`] on its way
//! becomes a child of that. No span has a key or a value.
//!
//! By default spans are sent every 5 s, and dropped while 2,048 are waiting. The single steps of a transaction are not
//! traced.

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

/// Calls that a node traces in a second. It serves further ones without a trace.
const CALLS_PER_SECOND_MAX: u32 = 100;
/// How long a node that stops waits for the collector.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

tokio::task_local!(static CURRENT: Option<Trace>);

/// The exporter of a node. Its thread sends batches, and drops spans while 2,048 wait.
pub(crate) struct Traces {
    provider: SdkTracerProvider,
    /// The present second, and its traced calls.
    rate_window: Mutex<(u64, u32)>,
}

impl Traces {
    /// Must be called in the runtime that is to hold the connection.
    pub(crate) fn start(url: &str) -> std::io::Result<Arc<Self>> {
        let exporter =
            SpanExporter::builder().with_tonic().with_endpoint(url).build().map_err(std::io::Error::other)?;
        let name = service_name(std::env::var("OTEL_SERVICE_NAME").ok(), &EnvResourceDetector::new().detect());
        let resource = Resource::builder().with_service_name(name).build();
        let provider = SdkTracerProvider::builder().with_resource(resource).with_batch_exporter(exporter).build();
        Ok(Arc::new(Self { provider, rate_window: Mutex::default() }))
    }

    /// Has each call of these routes run with the trace of its caller.
    pub(crate) fn wrap(traces: Option<&Arc<Self>>, routes: Router) -> Router {
        let Some(traces) = traces.cloned() else { return routes };
        routes.layer(from_fn(move |request: Request, next: Next| {
            within(traces.of_caller(request.headers()), next.run(request))
        }))
    }

    /// The trace that a caller's headers ask for, within the limit of traced calls.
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

    /// Sends the spans that wait.
    pub(crate) async fn finish(&self) {
        let provider = self.provider.clone();
        if let Ok(Err(error)) = tokio::task::spawn_blocking(move || provider.shutdown_with_timeout(FLUSH_TIMEOUT)).await
        {
            tracing::warn!(%error, "the last spans did not reach the collector");
        }
    }
}

/// The name of the service, in OpenTelemetry's order: its own variable, then `OTEL_RESOURCE_ATTRIBUTES`, then the default.
fn service_name(variable: Option<String>, attributes: &Resource) -> String {
    let attribute = attributes.get(&Key::from_static_str("service.name")).map(|name| name.to_string());
    let mut given = variable.into_iter().chain(attribute);
    given.find(|name| !name.is_empty()).unwrap_or_else(|| "kv".to_owned())
}

/// A place in a trace.
#[derive(Clone)]
pub(crate) struct Trace {
    tracer: SdkTracer,
    parent: Context,
}

impl Trace {
    /// That of this task.
    pub(crate) fn current() -> Option<Self> {
        CURRENT.try_with(Clone::clone).ok().flatten()
    }

    /// The metadata with which another node goes on from here.
    pub(crate) fn metadata(&self) -> MetadataMap {
        let mut fields = HashMap::<String, String>::new();
        TraceContextPropagator::new().inject_context(&self.parent, &mut fields);
        MetadataMap::from_headers(HeaderMap::try_from(&fields).unwrap_or_default())
    }
}

/// Runs work with a trace.
pub(crate) fn within<W: Future>(trace: Option<Trace>, work: W) -> impl Future<Output = W::Output> {
    CURRENT.scope(trace, work)
}

/// Runs work of a node in a span with a numeric attribute or none, if its task has a trace.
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
        // The message may name a key.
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
