//! The HTTP port. It serves liveness, readiness and metrics ([`probes`]), the web UI ([`page`]) with `--ui`, and data
//! under `/v1/` with `--http-data`.
//!
//! A data request passes through these stages:
//!
//! * [`browsers`] rejects unknown host names and origins, responds to CORS preflights, and adds security headers.
//! * `access` authorizes the client, as on every port.
//! * [`limits`] assigns the connection a slot, reads the body, and accounts for its memory.
//! * [`query`] and [`conditions`] parse the request, and [`keys`], [`listing`], [`events`], [`topics`] or [`transact`]
//!   execute it through the gateway.
//! * [`json`] and [`problem`] write the response.
//!
//! Invariant: only a connection with a slot stays open after a response. Any other connection serves one request, and
//! is closed when it times out (see `net/port.rs`), so that no client can hold on to it.

mod browsers;
mod call;
mod conditions;
mod events;
mod json;
mod json_body;
mod keys;
mod limits;
mod listing;
mod openapi;
mod page;
mod probes;
mod problem;
mod query;
mod topics;
mod transact;

use std::sync::Arc;

use axum::{
    Router,
    body::Body,
    extract::{Request, State},
    http::{HeaderValue, Method, StatusCode, Version, header, request::Parts},
    middleware::{Next, from_fn, from_fn_with_state, map_request, map_response},
    response::{IntoResponse, Response},
    routing::{any, get},
    serve::Listener,
};
use bytes::Bytes;
use futures_util::{StreamExt, stream};
use kv_core::error::{Error, ErrorKind};
use tokio_util::sync::DropGuard;

use self::{
    call::Call,
    limits::{Slot, Slots},
    page::Page,
    problem::Problem,
    query::Query,
};
use crate::{
    access::{self, Caller, HTTP_DATA, Origin, PAGE_EVENTS},
    api::gateway::Gateway,
    config::Sites,
    net::accept::listener::PortListener,
    shared::Shared,
    support::stop::stopping,
};

/// The `Keep-Alive` header value for responses that leave the connection open. It advertises half of the port's real
/// idle timeout, so that a client doesn't send a request just as the node closes the connection.
const KEEP_ALIVE: &str = "timeout=5";

/// Serves the HTTP port until the node shuts down. During shutdown, drops the `serves_data` guard to signal that all
/// key-value API requests have completed.
pub(crate) async fn serve(listener: PortListener, sites: Sites, shared: Arc<Shared>, serves_data: DropGuard) {
    let slots = Slots::new(listener.connections_max(), &shared.clients.memory);
    let page = sites.has_page.then(|| Page::start(&sites, &shared));
    if let Some(address) = listener.local_addr().ok().filter(|_| sites.has_page) {
        shared.vitals.ui_port.get_or_init(|| address.port());
    }
    let files = page.as_ref().map_or_else(page::disabled_routes, Page::files);
    let api = Arc::new(Api { gateway: Gateway::new(&shared), slots, page });

    let data =
        Router::new().route(HTTP_DATA, any(answer)).route("/v1/{*rest}", any(answer)).route(PAGE_EVENTS, get(answer));
    let router = probes::routes(&shared).merge(files).merge(data.with_state(Arc::clone(&api)));

    let rules = browsers::OriginPolicy { sites, metrics: Arc::clone(&shared.metrics) };
    let router = access::guard_http(router, &shared)
        .layer(from_fn_with_state(Arc::new(rules), browsers::enforce_origin_policy))
        .layer(from_fn(keep_event_source_retrying))
        .layer(map_response(close_unless_keep_alive));
    // Layers run after routing, so the layer that rewrites paths needs an outer router.
    let router = Router::new().fallback_service(router).layer(map_request(listing::rewrite_root_listing));
    let router = router.into_make_service_with_connect_info::<Origin>();

    let serves =
        axum::serve(listener, router).with_graceful_shutdown(shared.lifecycle.closing_last.clone().cancelled_owned());
    let drains = async {
        shared.lifecycle.closing.cancelled().await;
        api.slots.until_idle().await;
        drop(serves_data);
    };
    if let (Err(error), ()) = tokio::join!(serves.into_future(), drains) {
        tracing::error!(%error, "the HTTP port is closed");
    }
}

async fn close_unless_keep_alive(mut response: Response) -> Response {
    if !response.headers().contains_key("keep-alive") {
        response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
    }
    response
}

/// Middleware that keeps a browser's `EventSource` reconnecting after a retryable error from a watch or subscription.
/// `EventSource` reconnects when a stream ends, but gives up after any status other than 200. So if the client accepts
/// only event streams, the error is sent as a 200 stream with one `failed` event.
async fn keep_event_source_retrying(request: Request, next: Next) -> Response {
    let path = request.uri().path();
    let is_event_source = request.method() == Method::GET
        && (path == "/v1/watch" || matches!(topics::route(path), Some((_, "events"))))
        && request.headers().get(header::ACCEPT).is_some_and(|accepted| accepted == events::HEADERS[0].1);
    let response = next.run(request).await;
    if !is_event_source || !matches!(response.status().as_u16(), 429 | 500 | 503 | 504) {
        return response;
    }
    let (mut head, problem) = response.into_parts();
    head.headers.remove(header::CONTENT_LENGTH);
    let text = |text: &'static str| stream::iter([Ok(Bytes::from(text))]);
    let event = text("event: failed\ndata: ").chain(problem.into_data_stream()).chain(text("\n"));
    (StatusCode::OK, head.headers, events::HEADERS, Body::from_stream(event)).into_response()
}

/// State shared by the HTTP data handlers.
struct Api {
    gateway: Gateway,
    slots: Slots,
    page: Option<Arc<Page>>,
}

async fn answer(State(api): State<Arc<Api>>, request: Request) -> Response {
    let (head, body) = request.into_parts();
    let mut slot = match api.admit(&head) {
        Ok(slot) => slot,
        Err(problem) => {
            if let Some(connection) = Caller::of(&head.extensions).connection() {
                limits::discard(connection, body).await;
            }
            return problem.into_response();
        }
    };
    let mut response = api.run(&head, body, &mut slot).await.into_response();
    if slot.can_keep_alive() && !api.slots.are_scarce() && !api.gateway.shared().lifecycle.closing.is_cancelled() {
        response.headers_mut().insert("keep-alive", HeaderValue::from_static(KEEP_ALIVE));
    }
    response.map(|body| slot.send(body))
}

impl Api {
    fn admit(&self, head: &Parts) -> Result<Slot, Problem> {
        // This port doesn't limit HTTP/2 frames and streams, so an HTTP/2 connection must not stay open.
        if head.version > Version::HTTP_11 {
            return Err(Problem::refused(
                StatusCode::HTTP_VERSION_NOT_SUPPORTED,
                "data is only served over HTTP/1.1; use that version",
            ));
        }
        let caller = Caller::of(&head.extensions);
        match caller.connection().filter(|connection| !connection.is_closing()) {
            _ if self.gateway.shared().lifecycle.closing.is_cancelled() => Err(stopping().into()),
            Some(connection) => Ok(self.slots.take(connection, head)?),
            None => Err(Error::not_applied(ErrorKind::NoQuorum, "the connection is closing; open another").into()),
        }
    }

    async fn run(&self, head: &Parts, body: Body, slot: &mut Slot) -> Result<Response, Problem> {
        // Read the body first, because a client that is still sending might never see an error response.
        let body = slot.receive(&head.headers, body).await?;
        let query = Query::parse(head.uri.query().unwrap_or_default())?;
        let call = Call { gateway: &self.gateway, caller: Caller::of(&head.extensions), head, query };
        let path = head.uri.path();
        let method = &head.method;

        let is_stream =
            path == PAGE_EVENTS || path == "/v1/watch" || matches!(topics::route(path), Some((_, "events")));
        if is_stream || call.query.bytes("wait").is_some() {
            self.slots.allow_wait(slot)?;
        }

        if let Some(page) = self.page.as_ref().filter(|_| path == PAGE_EVENTS) {
            conditions::check_untagged(&head.headers, false)?;
            return page.events(call);
        }
        if let Some((topic, action)) = topics::route(path) {
            conditions::check_untagged(&head.headers, method == Method::PUT)?;
            // Boxed, so that the future of every key request isn't as large as that of a topic request.
            return Box::pin(topics::answer(call, topic, action, body)).await;
        }
        if path == transact::PATH {
            return Box::pin(transact::answer(call, body)).await;
        }
        if path == openapi::PATH {
            return openapi::answer(&call);
        }

        let key = match path.strip_prefix("/v1/keys/") {
            Some(rest) => Some(call.query.key_of_path(rest)?),
            None if path == "/v1/keys" => call.query.key()?,
            None if path == "/v1/watch" => None,
            None => {
                let paths = "there is no such path; the paths are /v1/keys/KEY, /v1/keys, /v1/watch, /v1/topics, \
                             /v1/transact and /v1/openapi.json";
                return Err(Problem::refused(StatusCode::NOT_FOUND, paths));
            }
        };
        if key.is_none() {
            conditions::check_untagged(&head.headers, false)?;
        }

        match (key, method) {
            (Some(key), &Method::PUT) => keys::put(call, key, body).await,
            (_, &Method::GET | &Method::DELETE | &Method::PATCH) if !body.is_empty() => {
                Err(Problem::invalid(format!("{method} takes no body; parameters go after a `?` in the URL")))
            }
            (Some(key), &Method::GET | &Method::HEAD) => keys::get(call, key).await,
            (Some(key), &Method::DELETE) => keys::delete(call, key).await,
            (Some(key), &Method::PATCH) => keys::patch(call, key).await,
            (Some(key), &Method::POST) if call.query.bytes("increment").is_some() => {
                keys::increment(call, key, &body).await
            }
            (Some(_), _) => Err(Problem::method_not_allowed(
                if method == Method::POST {
                    "GET, HEAD, PUT, PATCH, DELETE"
                } else {
                    "GET, HEAD, PUT, POST, PATCH, DELETE"
                },
                "write a key with PUT, or add to a counter with POST and ?increment=1",
            )),

            (None, &Method::GET) if path == "/v1/watch" => events::watch(call).await,
            (None, _) if path == "/v1/watch" => Err(Problem::method_not_allowed("GET", "a watch is read-only")),
            (None, &Method::GET | &Method::HEAD) => listing::page(call).await,
            (None, _) => Err(Problem::method_not_allowed("GET, HEAD", "to change a key, name it: /v1/keys/KEY")),
        }
    }
}
