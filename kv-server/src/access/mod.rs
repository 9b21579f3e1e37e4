//! The one place that decides which caller may do what. A node without TLS allows everything.
//!
//! | port | call | the caller needs |
//! |---|---|---|
//! | clients, HTTP | health checks, and the files of the page, which hold no data | nothing |
//! | clients, HTTP | all others, while authentication is off | a client's certificate, unless the settings waive it; never a node's |
//! | clients, HTTP | all others, once it is on | to be a user with the right that the [table of methods](kv_proto::methods) names |
//! | any | an operation on a key | the right that the decoded operation names ([`Admission::admit`]) |
//! | peers | a greeting as node N | a node's certificate with the host of N |
//! | peers | a request to join | a node's certificate with the new node's host, and an invitation for it |
//! | peers | calls that a node passes on | a node's certificate with the host of any member |
//!
//! Invariant: [`guard_grpc`] or [`guard_http`] wraps all routes of a port, so a call that the table lacks is for
//! administrators only.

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
    peers::{JOIN, allowed_peers, allowed_to_node},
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
/// The beginning of all paths of the HTTP port that serve keys.
pub(crate) const HTTP_DATA: &str = "/v1/";
/// The files of the page.
pub(crate) const PAGE_FILES: [&str; 5] = ["/", "/ui/page.css", "/ui/page.js", "/ui/keys.js", "/ui/icon.svg"];
/// The stream with all that the page shows of the cluster.
pub(crate) const PAGE_EVENTS: &str = "/ui/events";

/// The right that a call needs before its body is read.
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

/// Has each call of a gRPC port checked before its body is read.
pub(crate) fn guard_grpc(route: Route, port: Port, shared: &Arc<Shared>) -> Route {
    // Inside the guard, so that only a caller who is let in can have spans sent.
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

/// The same for the HTTP port.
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
                // Under `HTTP_DATA` the port makes JSON of the refusal.
                Err(refusal) => {
                    (Extension(refusal.clone()), http_error_response(&refusal, takes_tokens)).into_response()
                }
            }
        }
    }))
}

/// Adds the caller to a request that may pass.
fn admit<B>(shared: &Shared, port: Port, request: &mut Request<B>) -> Result<(), Status> {
    let caller =
        authorize_call(shared, Origin::of(request.extensions()), port, request.uri().path(), request.headers())?;
    request.extensions_mut().insert(caller);
    Ok(())
}

fn http_error_response(refusal: &Status, takes_tokens: bool) -> Response {
    let text = format!("{}\n", refusal.message());
    match refusal.code() {
        // 401 has to name a scheme, and certificates have none.
        Code::Unauthenticated if takes_tokens => {
            (StatusCode::UNAUTHORIZED, [(WWW_AUTHENTICATE, "Bearer")], text).into_response()
        }
        Code::ResourceExhausted => (StatusCode::TOO_MANY_REQUESTS, [(RETRY_AFTER, "1")], text).into_response(),
        Code::Unavailable => (StatusCode::SERVICE_UNAVAILABLE, text).into_response(),
        _ => (StatusCode::FORBIDDEN, text).into_response(),
    }
}

/// Decides on a call: by its connection, then by its user.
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
            "this node has lost its users, and waits for them; ask another",
        )));
    }

    let is_named = |name: &str| headers.get(kv_proto::USER).is_none_or(|said| said == name);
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
    // Only calls on keys count for an administrator, who must stay able to lift a limit.
    if let (Some(meter), Some(connection)) =
        (shared.security.users.meter(user.id).filter(|_| is_on_keys || !user.rights.admin), &caller.origin.0)
    {
        let counted = meter.connect(connection).inspect_err(|_| connection.close());
        // Operations on keys count when they are decoded.
        let counted = counted.and_then(|()| if is_on_keys { Ok(()) } else { meter.take(0) });
        counted.map_err(|error| {
            shared.security.audit.record_refusal(line, "limited", error.message());
            error_to_status(&error)
        })?;
    }
    Ok(caller)
}

/// Decides by the certificate of a connection.
pub(crate) fn check(shared: &Shared, origin: &Origin, attempt: Attempt<'_>) -> Result<(), Status> {
    let credentials = origin.credentials().ok_or_else(|| Status::internal("the connection has no state"))?;
    check_credentials(shared, credentials, attempt).inspect_err(|refusal| {
        if matches!(refusal.code(), Code::Unauthenticated | Code::PermissionDenied) {
            reject_and_close(shared, origin, attempt, refusal);
        }
    })
}

/// Closes the connection of an unknown caller. That frees its slot, and a client reconnects with its newest certificate.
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

    // A token can stand in for a certificate only while the cluster has users to check it against.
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
        (Credentials::Anonymous, _) => {
            Err(unauthenticated("this port needs a certificate, and the caller has shown none"))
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
            Err(denied("a node's certificate has no rights at this port; use that of a user"))
        }
        (Credentials::Node(certificate), attempt) => allowed_to_node(shared, certificate, attempt),
    }
}
