//! Blocks web pages from accessing data unless their origin is configured (CSRF and DNS rebinding protection, and
//! CORS).
//!
//! A browser lets any page send requests to this port, even on localhost, and attaches the user's certificate. A page
//! can also point its own host name at this node's address. A data request is therefore served only if all of the
//! following hold:
//!
//! * `Host` is an IP address, `localhost` or a configured name.
//! * `Origin` is absent, the port's own origin, or a configured origin.
//! * If `Sec-Fetch-Site` is `cross-site`, `Origin` is a configured origin. Links, images and scripts send no `Origin`.
//!
//! Metrics contain topic names, so the `Host` rule also applies to a browser's request for `/metrics`. Scrapers are
//! exempt, because they reach nodes under arbitrary names.
//!
//! Pages from configured origins may send `traceparent` and `tracestate`.
//!
//! Invariant: only configured origins get CORS headers, and browsers never execute or cache a response under `/v1/`.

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

/// Security headers added to every response under `/v1/`.
const SECURITY_HEADERS: [(&str, &str); 5] = [
    ("x-content-type-options", "nosniff"),
    ("content-security-policy", "sandbox"),
    ("cross-origin-resource-policy", "same-origin"),
    ("cache-control", "no-store"),
    ("vary", "origin"),
];
/// CORS headers added to responses for a configured origin. Credentials are allowed so that the browser can send the
/// user's certificate.
const CORS_HEADERS: [(&str, &str); 2] = [
    ("access-control-allow-credentials", "true"),
    ("access-control-expose-headers", "etag, retry-after, kv-age-ms, kv-ttl-ms"),
];
/// Headers of the response to a CORS preflight request from a configured origin.
const PREFLIGHT_HEADERS: [(&str, &str); 3] = [
    ("access-control-allow-methods", "GET, HEAD, PUT, POST, PATCH, DELETE"),
    (
        "access-control-allow-headers",
        "authorization, cache-control, content-type, idempotency-key, if-match, if-none-match, last-event-id, traceparent, tracestate",
    ),
    ("access-control-max-age", "600"),
];

/// State of the [`enforce_origin_policy`] middleware.
pub(super) struct OriginPolicy {
    /// The `Host` and `Origin` values that the HTTP port accepts.
    pub(super) sites: Sites,
    pub(super) metrics: Arc<Metrics>,
}

/// Middleware that validates the `Host` and `Origin` headers, and adds security and CORS headers to the response. It
/// applies to the key-value API and the web UI's event stream. For metrics, it only validates a browser's `Host`.
///
/// It runs before authorization, because a CORS preflight request carries no credentials.
pub(super) async fn enforce_origin_policy(
    State(rules): State<Arc<OriginPolicy>>,
    request: Request,
    next: Next,
) -> Response {
    if request.uri().path() == "/metrics"
        && is_from_browser(request.headers())
        && let Err(error) = check_host(&rules.sites, &request)
    {
        rules.metrics.denied(Port::Http.name());
        return (StatusCode::FORBIDDEN, format!("{error}\n")).into_response();
    }

    let is_for_page = request.uri().path() == PAGE_EVENTS;
    if !is_for_page && !request.uri().path().starts_with(HTTP_DATA) {
        return next.run(request).await;
    }
    let origin_check = if is_for_page && !rules.sites.has_page {
        Err(Error::denied("this node does not serve the web UI; start it with --ui"))
    } else if !is_for_page && !rules.sites.has_keys {
        // Don't return 404, which a script would take to mean that every key is absent.
        Err(Error::denied("this node does not serve data over HTTP; start it with --http-data"))
    } else {
        check_origin(&rules.sites, &request).inspect_err(|_| rules.metrics.denied(Port::Http.name()))
    };
    let is_preflight =
        request.method() == Method::OPTIONS && request.headers().contains_key(header::ACCESS_CONTROL_REQUEST_METHOD);
    let (mut response, origin) = match origin_check {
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

/// Returns whether a request may come from a web page.
///
/// Some browsers let a page replace `User-Agent`, but a page can't remove `Accept-Language`. The `fetch` of Node.js
/// sends that header too, but together with `Sec-Fetch-Mode`, which browsers omit for a plaintext request to a foreign
/// name.
fn is_from_browser(headers: &HeaderMap) -> bool {
    headers.get(header::USER_AGENT).is_some_and(|agent| agent.as_bytes().starts_with(b"Mozilla/"))
        || (headers.contains_key(header::ACCEPT_LANGUAGE) && !headers.contains_key("sec-fetch-mode"))
}

/// Returns the host that a request is addressed to, or an error if that is not a known name of this node.
fn check_host<'a>(sites: &Sites, request: &'a Request) -> Result<&'a str, Error> {
    // A host in the request target takes precedence over the `Host` header, as in HTTP/2 and in proxy requests.
    let host = request.uri().authority().map(|host| host.as_str()).or_else(|| header_text(request.headers(), "host"));
    let host = host.ok_or_else(|| Error::denied("the request has no Host header; send one"))?;
    if !sites.has_host(host) {
        let host = quoted(host.as_bytes());
        return Err(Error::denied(format!(
            "the host {host} is not a known name of this node; use its IP address, or add the name to --http-hosts"
        )));
    }
    Ok(host)
}

/// Rejects a request whose host or origin is not allowed. Returns the `Origin` header if it is listed in
/// `--http-origins`, in which case the response needs CORS headers.
fn check_origin(sites: &Sites, request: &Request) -> Result<Option<HeaderValue>, Error> {
    let host = check_host(sites, request)?;
    let headers = request.headers();
    let origin = header_text(headers, "origin");
    if origin.is_some_and(|origin| sites.has_origin(origin)) {
        return Ok(headers.get(header::ORIGIN).cloned());
    }

    let caller = Caller::of(request.extensions());
    let is_plain =
        matches!(caller.connection().and_then(|connection| connection.credentials.get()), Some(Credentials::Plain));
    let own = format!("{}://{host}", if is_plain { "http" } else { "https" });
    if let Some(origin) = origin.filter(|origin| !Sites::are_same_origin(origin, &own)) {
        let origin = quoted(origin.as_bytes());
        return Err(Error::denied(format!(
            "pages from {origin} may not use this node; add the origin to --http-origins"
        )));
    }

    if headers.get_all("sec-fetch-site").iter().any(|site| site == "cross-site") {
        return Err(Error::denied(
            "this request came from a page of another site; such a page must use `fetch` and be listed in \
             --http-origins",
        ));
    }
    Ok(None)
}

/// Returns a header's value as text. A non-text or repeated header yields an empty string, which no origin check
/// accepts.
fn header_text<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    let mut values = headers.get_all(name).iter();
    Some(values.next()?.to_str().ok().filter(|_| values.next().is_none()).unwrap_or_default())
}
