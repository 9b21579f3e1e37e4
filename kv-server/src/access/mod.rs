//! Authentication and authorization. All access decisions are made here. A node without TLS allows everything.
//!
//! | port | request | the caller needs |
//! |---|---|---|
//! | clients, HTTP | health checks, and the web UI's static files, which contain no data | nothing |
//! | clients, HTTP | anything else, while authentication is off | a client certificate, unless the settings waive it; never a node certificate |
//! | clients, HTTP | anything else, once authentication is on | to be a user with the permission listed in the [method table](kv_proto::methods) |
//! | any | an operation on a key | the permission that the decoded operation requires ([`Admission::admit`]) |
//! | peers | a handshake as node N | a node certificate for N's host |
//! | peers | a join request | a node certificate for the new node's host, and an invitation for that host |
//! | peers | forwarded requests | a node certificate for any member's host |
//!
//! Invariant: [`guard_grpc`] or [`guard_http`] wraps all routes of a port, so a method that is missing from the method
//! table is restricted to administrators.

mod caller;
mod operations;
mod origin;
mod peers;
mod refusals;
pub(crate) mod token;

use std::sync::Arc;

use axum::{
    Extension, Router,
    extract::Request,
    http::{
        HeaderMap, StatusCode,
        header::{RETRY_AFTER, WWW_AUTHENTICATE},
    },
    middleware::{Next, from_fn},
    response::{IntoResponse, Response},
};
use kv_core::{
    error::{Error, ErrorKind},
    users::Need,
};
use kv_proto::methods::{KV_SERVICE, Method, Peers, TOPICS_SERVICE};
use tonic::{Code, Status};

pub(crate) use self::{
    caller::Caller,
    operations::Admission,
    origin::{Attempt, Origin},
    peers::EXCHANGE,
};
use self::{
    peers::{JOIN, allowed_peers, authorize_node},
    refusals::{denied, missing_permission_reason, unauthenticated, unknown_user_reason},
};
use crate::{
    convert::{error_to_status, unknown_call},
    net::{
        accept::call_accounting::Route,
        port::Port,
        tls::{ClientCertificates, Credentials, NODE_NAME, TlsMode},
    },
    shared::Shared,
    telemetry::audit::Line,
};

const HEALTH: [&str; 2] = ["/grpc.health.v1.Health/Check", "/grpc.health.v1.Health/Watch"];
const HTTP_HEALTH: [&str; 2] = ["/health", "/ready"];
/// Path prefix of the HTTP endpoints that serve keys.
pub(crate) const HTTP_DATA: &str = "/v1/";
/// Paths of the web UI's static files.
pub(crate) const PAGE_FILES: [&str; 5] = ["/", "/ui/page.css", "/ui/page.js", "/ui/keys.js", "/ui/icon.svg"];
/// Path of the event stream that supplies all the cluster state shown in the web UI.
pub(crate) const PAGE_EVENTS: &str = "/ui/events";

/// Returns the permission that a request to `path` needs before its body is read.
fn required_permission(path: &str) -> Need<'static> {
    match path {
        "/metrics" | PAGE_EVENTS => Need::Monitor,
        _ if path.starts_with(HTTP_DATA) => Need::Any,
        _ => Method::of_path(path).unwrap_or(Method::Other).need(),
    }
}

impl Attempt<'_> {
    fn is_open_to_all(self) -> bool {
        match self {
            Self::Call(Port::Clients, path) => HEALTH.contains(&path),
            Self::Call(Port::Http, path) => HTTP_HEALTH.contains(&path) || PAGE_FILES.contains(&path),
            _ => false,
        }
    }
}

/// Wraps the route of a gRPC port so that each request is authorized before its body is read.
pub(crate) fn guard_grpc(route: Route, port: Port, shared: &Arc<Shared>) -> Route {
    // Tracing runs inside the guard, so that only admitted callers can cause spans to be exported.
    #[cfg(feature = "traces")]
    let route: Route = match shared.traces.get().cloned() {
        Some(traces) => Arc::new(move |request| {
            Box::pin(crate::telemetry::traces::within(traces.of_caller(request.headers()), route(request)))
        }),
        None => route,
    };
    if shared.security.tls.is_none() {
        return route;
    }

    let shared = Arc::clone(shared);
    Arc::new(move |mut request| match admit(&shared, port, &mut request) {
        Ok(()) => route(request),
        Err(refusal) => Box::pin(std::future::ready(refusal.into_http())),
    })
}

/// Wraps the routes of the HTTP port so that each request is authorized before its body is read.
pub(crate) fn guard_http(routes: Router, shared: &Arc<Shared>) -> Router {
    #[cfg(feature = "traces")]
    let routes = crate::telemetry::traces::Traces::wrap(shared.traces.get(), routes);
    if shared.security.tls.is_none() {
        return routes;
    }

    let shared = Arc::clone(shared);
    routes.layer(from_fn(move |mut request: Request, next: Next| {
        let passed = admit(&shared, Port::Http, &mut request);
        let takes_tokens = shared.security.users.is_auth_enabled();
        async move {
            match passed {
                Ok(()) => next.run(request).await,
                // For paths under `HTTP_DATA`, the HTTP server converts the attached status to a JSON error.
                Err(refusal) => {
                    (Extension(refusal.clone()), http_error_response(&refusal, takes_tokens)).into_response()
                }
            }
        }
    }))
}

/// Authorizes a request and, on success, stores its [`Caller`] in the request's extensions.
fn admit<B>(shared: &Shared, port: Port, request: &mut Request<B>) -> Result<(), Status> {
    let caller =
        authorize_call(shared, Origin::of(request.extensions()), port, request.uri().path(), request.headers())?;
    request.extensions_mut().insert(caller);
    Ok(())
}

fn http_error_response(refusal: &Status, takes_tokens: bool) -> Response {
    let text = format!("{}\n", refusal.message());
    match refusal.code() {
        // A 401 response must name an authentication scheme, and there is none for certificates.
        Code::Unauthenticated if takes_tokens => {
            (StatusCode::UNAUTHORIZED, [(WWW_AUTHENTICATE, "Bearer")], text).into_response()
        }
        Code::ResourceExhausted => (StatusCode::TOO_MANY_REQUESTS, [(RETRY_AFTER, "1")], text).into_response(),
        Code::Unavailable => (StatusCode::SERVICE_UNAVAILABLE, text).into_response(),
        _ => (StatusCode::FORBIDDEN, text).into_response(),
    }
}

/// Authorizes a request, first by its connection's certificate and then by its user's permissions and limits.
fn authorize_call(
    shared: &Shared,
    origin: Origin,
    port: Port,
    path: &str,
    headers: &HeaderMap,
) -> Result<Caller, Status> {
    let attempt = Attempt::Call(port, path);
    check(shared, &origin, attempt)?;
    let caller = Caller::new(origin, port, headers);
    if port == Port::Peers || attempt.is_open_to_all() {
        return Ok(caller);
    }

    let Some(users) = shared.security.users.table() else { return Ok(caller) };
    if users.is_locked() {
        return Err(error_to_status(&Error::not_applied(
            ErrorKind::NoQuorum,
            "this node lost its user table and is waiting for a copy; try another node",
        )));
    }

    let is_named = |name: &str| headers.get(kv_proto::USER).is_none_or(|claimed_user| claimed_user == name);
    let Some(user) = caller.user_in(&users).filter(|user| is_named(&user.name)) else {
        let refusal = unauthenticated(&unknown_user_reason(&caller.credential));
        reject_and_close(shared, &caller.origin, attempt, &refusal);
        return Err(refusal);
    };

    let need = required_permission(path);
    let line = || Line::new(&user.name, caller.origin.address(), path);
    if !user.rights.allow(need) {
        let reason = missing_permission_reason(&user.name, need);
        shared.security.record_denial(port, line(), &reason);
        return Err(denied(&reason));
    }

    let is_on_keys = [KV_SERVICE, TOPICS_SERVICE, HTTP_DATA].iter().any(|service| path.starts_with(service));
    // Administrators are limited only on key requests, so that they can always lift a limit.
    if let (Some(meter), Some(connection)) =
        (shared.security.users.rate_limiter(user.id).filter(|_| is_on_keys || !user.rights.admin), &caller.origin.0)
    {
        let counted = meter.connect(connection).inspect_err(|_| connection.close());
        // Key operations are charged later, when they are decoded.
        let counted = counted.and_then(|()| if is_on_keys { Ok(()) } else { meter.take(0) });
        counted.map_err(|error| {
            shared.security.audit.record_refusal(line, "limited", error.message());
            error_to_status(&error)
        })?;
    }
    Ok(caller)
}

/// Checks that the connection's certificate permits `attempt`. Closes the connection if the caller is unauthenticated
/// or denied.
pub(crate) fn check(shared: &Shared, origin: &Origin, attempt: Attempt<'_>) -> Result<(), Status> {
    let credentials = origin.credentials().ok_or_else(|| Status::internal("the connection has no state"))?;
    check_credentials(shared, credentials, attempt).inspect_err(|refusal| {
        if matches!(refusal.code(), Code::Unauthenticated | Code::PermissionDenied) {
            reject_and_close(shared, origin, attempt, refusal);
        }
    })
}

/// Records the denial and closes the connection of an unknown caller. Closing frees the connection slot, and makes the
/// client reconnect with its latest certificate.
fn reject_and_close(shared: &Shared, origin: &Origin, attempt: Attempt<'_>, refusal: &Status) {
    let (port, what) = match attempt {
        Attempt::Call(port, path) => (port, path),
        Attempt::Handshake(_) => (Port::Peers, EXCHANGE),
        Attempt::Join(_) => (Port::Peers, JOIN),
    };
    shared.security.record_denial(port, Line::new("", origin.address(), what), refusal.message());
    if let Some(connection) = &origin.0 {
        connection.close();
    }
}

fn check_credentials(shared: &Shared, credentials: &Credentials, attempt: Attempt<'_>) -> Result<(), Status> {
    let Some(tls) = shared.security.tls.as_ref().map(|tls| &tls.config) else { return Ok(()) };
    let is_for_clients = matches!(attempt, Attempt::Call(Port::Clients | Port::Http, _));

    // A token can replace a certificate only while the cluster has users to check it against.
    let needs_certificate = match tls.client_certificates {
        ClientCertificates::Required => true,
        ClientCertificates::OrToken => !shared.security.users.is_auth_enabled(),
        ClientCertificates::Optional | ClientCertificates::Off => false,
    };

    match (credentials, attempt) {
        (Credentials::Plain, _) if tls.mode == TlsMode::Require => {
            Err(unauthenticated("this node requires TLS, and the connection has none"))
        }
        (Credentials::Plain, Attempt::Call(Port::Peers, path)) if allowed_peers(path) != Peers::AnyNode => {
            Err(unknown_call())
        }
        (Credentials::Plain, _) => Ok(()),

        _ if attempt.is_open_to_all() => Ok(()),
        (Credentials::Invalid(reason), _) => Err(unauthenticated(reason)),
        (Credentials::Anonymous, _) if is_for_clients && !needs_certificate => Ok(()),
        (Credentials::Anonymous, _) if is_for_clients => {
            let accepts_tokens = matches!(tls.client_certificates, ClientCertificates::OrToken);
            Err(unauthenticated(&format!(
                "this port needs a certificate, and the caller presented none; use one from `kv-server certificates DIR \
                 --user NAME`, which a browser imports after `openssl pkcs12 -export`{}",
                if accepts_tokens { ", or run `kv auth enable` and use a token" } else { "" }
            )))
        }
        (Credentials::Anonymous, _) => {
            Err(unauthenticated("this port needs a certificate, and the caller presented none"))
        }

        (Credentials::Client(_), _) if is_for_clients => Ok(()),
        (Credentials::Client(_), _) => Err(denied(&format!(
            "this is the port for peers, and the caller's certificate lacks the name {NODE_NAME}; clients have another port"
        ))),

        (Credentials::Node(_), Attempt::Call(Port::Clients, path)) if allowed_peers(path) == Peers::AnyNode => {
            Err(denied(&format!(
                "this is the port for clients; --peers, --join and --cluster need the address for peers, which is {}",
                shared.view.addresses.own
            )))
        }
        (Credentials::Node(_), _) if is_for_clients => {
            Err(denied("a node's certificate has no rights on this port; use a user's certificate"))
        }
        (Credentials::Node(certificate), attempt) => authorize_node(shared, certificate, attempt),
    }
}
