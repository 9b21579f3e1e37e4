//! Keeps web pages away from the data, unless their origin is configured.
//!
//! A browser lets every page send requests to this port, also on localhost, and adds the user's certificate. A page can
//! also point its own name at this node's address. So a request for data is served only if all of this holds:
//!
//! * `Host` is an IP address, `localhost` or a configured name.
//! * `Origin` is absent, the port's own, or configured.
//! * With `Sec-Fetch-Site: cross-site`, `Origin` is configured. Links, images and scripts send no `Origin`.
//!
//! Pages of configured origins may send `traceparent` and `tracestate`.
//!
//! Invariant: only a configured origin gets CORS headers, and no browser runs or keeps an answer under `/v1/`.

use std::sync::Arc;

use axum::{
    extract::{Request, State},
    http::{HeaderMap, HeaderValue, Method, StatusCode, header},
    middleware::Next,
    response::{IntoResponse, Response},
};
use kv_core::error::Error;

use super::{problem::Problem, query::quoted};
use crate::{
    access::{Caller, HTTP_DATA, PAGE_EVENTS},
    config::Sites,
    net::{port::Port, tls::Credentials},
    telemetry::metrics::Metrics,
};

/// Headers of every answer under `/v1/`.
const SECURITY_HEADERS: [(&str, &str); 5] = [
    ("x-content-type-options", "nosniff"),
    ("content-security-policy", "sandbox"),
    ("cross-origin-resource-policy", "same-origin"),
    ("cache-control", "no-store"),
    ("vary", "origin"),
];
/// Further headers for a configured origin. Its credentials are the user's certificate.
const CORS_HEADERS: [(&str, &str); 2] = [
    ("access-control-allow-credentials", "true"),
    ("access-control-expose-headers", "etag, retry-after, kv-age-ms, kv-ttl-ms"),
];
/// The answer to a preflight of a configured origin.
const PREFLIGHT_HEADERS: [(&str, &str); 3] = [
    ("access-control-allow-methods", "GET, HEAD, PUT, POST, PATCH, DELETE"),
    (
        "access-control-allow-headers",
        "authorization, cache-control, content-type, idempotency-key, if-match, if-none-match, last-event-id, traceparent, tracestate",
    ),
    ("access-control-max-age", "600"),
];

/// The state of [`enforce_origin_policy`].
pub(super) struct OriginPolicy {
    /// The names and origins for which the port serves data; `None` if it serves none.
    pub(super) sites: Option<Sites>,
    pub(super) metrics: Arc<Metrics>,
}

/// Applies the rules to a request for keys, or for the events of the page. It runs before `access`, because a preflight has no credentials.
pub(super) async fn enforce_origin_policy(
    State(rules): State<Arc<OriginPolicy>>,
    request: Request,
    next: Next,
) -> Response {
    let is_for_page = request.uri().path() == PAGE_EVENTS;
    if !is_for_page && !request.uri().path().starts_with(HTTP_DATA) {
        return next.run(request).await;
    }
    let judged = match rules.sites.as_ref().filter(|sites| if is_for_page { sites.has_page } else { sites.has_keys }) {
        Some(sites) => check_origin(sites, &request).inspect_err(|_| rules.metrics.denied(Port::Http.name())),
        None if is_for_page => Err(Error::denied("this node serves no page; start it with --ui")),
        // With 404 a script would take every key for absent.
        None => Err(Error::denied("this node serves no data over HTTP; start it with --http-data")),
    };
    let is_preflight =
        request.method() == Method::OPTIONS && request.headers().contains_key(header::ACCESS_CONTROL_REQUEST_METHOD);
    let (mut response, origin) = match judged {
        Ok(Some(origin)) if is_preflight => ((StatusCode::NO_CONTENT, PREFLIGHT_HEADERS).into_response(), Some(origin)),
        Ok(origin) => (Problem::replace_denial_body(next.run(request).await), origin),
        Err(error) => (Problem::from(error).into_response(), None),
    };
    let headers = response.headers_mut();
    for (name, value) in SECURITY_HEADERS.into_iter().chain(CORS_HEADERS.into_iter().filter(|_| origin.is_some())) {
        headers.insert(name, HeaderValue::from_static(value));
    }
    headers.extend(origin.map(|origin| (header::ACCESS_CONTROL_ALLOW_ORIGIN, origin)));
    response
}

/// Returns the request's origin if that is configured.
fn check_origin(sites: &Sites, request: &Request) -> Result<Option<HeaderValue>, Error> {
    let headers = request.headers();
    // A target with a host counts before the header, as in HTTP/2 and in requests to proxies.
    let host = request.uri().authority().map(|host| host.as_str()).or_else(|| header_text(headers, "host"));
    let host = host.ok_or_else(|| Error::denied("the request has no header Host; send one"))?;
    if !sites.has_host(host) {
        let host = quoted(host.as_bytes());
        return Err(Error::denied(format!(
            "the host {host} is not known as a name of this node; use its IP address, or add the name to --http-hosts"
        )));
    }

    let origin = header_text(headers, "origin");
    if origin.is_some_and(|origin| sites.has_origin(origin)) {
        return Ok(headers.get(header::ORIGIN).cloned());
    }

    let caller = Caller::of(request.extensions());
    let is_plain =
        matches!(caller.connection().and_then(|connection| connection.credentials()), Some(Credentials::Plain));
    let own = format!("{}://{host}", if is_plain { "http" } else { "https" });
    if let Some(origin) = origin.filter(|origin| !Sites::are_same_origin(origin, &own)) {
        let origin = quoted(origin.as_bytes());
        return Err(Error::denied(format!(
            "pages of {origin} may not use this node; add the origin to --http-origins"
        )));
    }

    if headers.get_all("sec-fetch-site").iter().any(|site| site == "cross-site") {
        return Err(Error::denied(
            "a page of another site has made this request; such a page needs `fetch` and an entry in --http-origins",
        ));
    }
    Ok(None)
}

/// The value of a header. If it is no text or comes twice, the value is empty, which no rule accepts.
fn header_text<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    let mut values = headers.get_all(name).iter();
    Some(values.next()?.to_str().ok().filter(|_| values.next().is_none()).unwrap_or_default())
}
