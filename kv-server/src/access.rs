//! The one place that decides which caller may do what. A node without TLS allows everything.
//!
//! | port | call | the caller needs |
//! |---|---|---|
//! | clients, HTTP | health checks | nothing |
//! | clients, HTTP | all others | a client's certificate, unless the settings waive it; never a node's |
//! | peers | a greeting as node N | a node's certificate with the host of N |
//! | peers | a request to join | a node's certificate with the new node's host, and an invitation for it |
//! | peers | calls that a node passes on | a node's certificate with the host of any member |
//!
//! Invariant: [`guard`] wraps all routes of a port, so a new method is closed to strangers from its first day.

use std::sync::Arc;

use axum::{
    Router,
    extract::{ConnectInfo, Request, connect_info::Connected},
    http::StatusCode,
    middleware::{Next, from_fn},
    response::{IntoResponse, Response},
    serve::IncomingStream,
};
use kv_client::transport::{host_of, names};
use kv_core::{
    error::{Error, ErrorKind},
    types::NodeId,
};
use kv_proto::v1;
use rustls::pki_types::CertificateDer;
use tonic::{Code, Extensions, Status};

use crate::{
    clock,
    connections::{connection_state::ConnectionState, listener::PortListener, port::Port},
    convert::{error_to_status, id_to_wire, refused_call, unknown_call},
    shared::Shared,
    tls::{ClientCertificates, Credentials, NODE_NAME, TlsMode},
};

const HEALTH: [&str; 2] = ["/grpc.health.v1.Health/Check", "/grpc.health.v1.Health/Watch"];
const HTTP_HEALTH: [&str; 2] = ["/health", "/ready"];
/// Their handlers ask again once they have decoded for which node the caller speaks.
const PEER: [&str; 2] = ["/kv.v1.Peer/Exchange", "/kv.v1.Peer/Join"];
const FORWARDED: [&str; 5] = [
    "/kv.v1.Kv/Batch",
    "/kv.v1.Cluster/AcceptPlan",
    "/kv.v1.Cluster/ChangeNode",
    "/kv.v1.Cluster/PlanReplicas",
    "/kv.v1.Cluster/SplitShard",
];

/// The thing that a caller asks for.
#[derive(Clone, Copy)]
pub(crate) enum Act<'a> {
    /// A call with this path.
    Call(Port, &'a str),
    /// To speak as this member.
    Greet(NodeId),
    /// To have a node admitted.
    Join(&'a v1::JoinRequest),
}

/// The connection of a request.
#[derive(Clone)]
pub(crate) struct Origin(Option<Arc<ConnectionState>>);

impl Origin {
    /// Finds it in the extensions of a gRPC or HTTP request.
    pub(crate) fn of(extensions: &Extensions) -> Self {
        match extensions.get::<ConnectInfo<Self>>() {
            Some(ConnectInfo(origin)) => origin.clone(),
            None => Self(extensions.get().cloned()),
        }
    }
}

impl Connected<IncomingStream<'_, PortListener>> for Origin {
    fn connect_info(stream: IncomingStream<'_, PortListener>) -> Self {
        Self(Some(Arc::clone(stream.io().state())))
    }
}

/// Has each call of a port checked before its body is read.
pub(crate) fn guard(routes: Router, port: Port, shared: &Arc<Shared>) -> Router {
    if shared.tls.is_none() {
        return routes;
    }
    let shared = Arc::clone(shared);
    routes.layer(from_fn(move |request: Request, next: Next| {
        let checked = check(&shared, &Origin::of(request.extensions()), Act::Call(port, request.uri().path()));
        async move {
            match checked {
                Ok(()) => next.run(request).await,
                Err(refusal) => response(port, refusal),
            }
        }
    }))
}

fn response(port: Port, refusal: Status) -> Response {
    match port {
        // 401 would have to name a scheme of HTTP's own authentication.
        Port::Http => (StatusCode::FORBIDDEN, format!("{}\n", refusal.message())).into_response(),
        Port::Clients | Port::Peers => refusal.into_http(),
    }
}

/// Decides, and logs and counts a denial.
pub(crate) fn check(shared: &Shared, origin: &Origin, act: Act<'_>) -> Result<(), Status> {
    let credentials = origin.0.as_deref().and_then(ConnectionState::credentials);
    let credentials = credentials.ok_or_else(|| Status::internal("the connection has no state"))?;
    allowed(shared, credentials, act).inspect_err(|refusal| {
        if !matches!(refusal.code(), Code::Unauthenticated | Code::PermissionDenied) {
            return;
        }
        let port = if let Act::Call(port, _) = act { port } else { Port::Peers }.name();
        shared.metrics.denied(port);
        // A stranger keeps no place at the port, and a client comes back with its newest certificate.
        if let Some(connection) = &origin.0 {
            connection.close();
        }
        if let Some(unsaid) = shared.denials.check() {
            let from = origin.0.as_deref().and_then(ConnectionState::address).map(tracing::field::display);
            tracing::warn!(port, from, reason = refusal.message(), unsaid, "a call is denied");
        }
    })
}

/// Waits until the caller of an open stream has lost its right to it: it is a node, and no member any more.
pub(crate) async fn until_revoked(shared: &Shared, connection: &ConnectionState) -> Status {
    if let Some(Credentials::Node(certificate)) = connection.credentials() {
        let mut maps = shared.map.subscribe();
        maps.mark_changed();
        while maps.changed().await.is_ok() {
            if let Err(denial) = as_member(shared, certificate) {
                // The denial itself says `NotApplied`, but operations of the stream may have taken effect.
                return error_to_status(&Error::unknown(ErrorKind::NoQuorum, denial.message().to_owned()));
            }
        }
    }
    std::future::pending().await
}

fn allowed(shared: &Shared, credentials: &Credentials, act: Act<'_>) -> Result<(), Status> {
    let Some(tls) = shared.tls.as_ref().map(|tls| &tls.config) else { return Ok(()) };
    let is_for_clients = matches!(act, Act::Call(Port::Clients | Port::Http, _));
    match (credentials, act) {
        (Credentials::Plain, _) if tls.mode == TlsMode::Require => {
            Err(unauthenticated("this node requires TLS, and the connection has none"))
        }
        (Credentials::Plain, Act::Call(Port::Peers, path)) if !PEER.contains(&path) => Err(unknown_call()),
        (Credentials::Plain, _) => Ok(()),
        (_, Act::Call(Port::Clients, path)) if HEALTH.contains(&path) => Ok(()),
        (_, Act::Call(Port::Http, path)) if HTTP_HEALTH.contains(&path) => Ok(()),
        (Credentials::Invalid(reason), _) => Err(unauthenticated(reason)),
        (Credentials::Anonymous, _) if is_for_clients && tls.client_certificates != ClientCertificates::Required => {
            Ok(())
        }
        (Credentials::Anonymous, _) => {
            Err(unauthenticated("this port needs a certificate, and the caller has shown none"))
        }
        (Credentials::Client, _) if is_for_clients => Ok(()),
        (Credentials::Client, _) => Err(denied(&format!(
            "this is the port for peers, and the caller's certificate lacks the name {NODE_NAME}; clients have another port"
        ))),
        (Credentials::Node(_), _) if is_for_clients => {
            Err(denied("a node's certificate has no rights at this port; use that of a user"))
        }
        (Credentials::Node(certificate), act) => allowed_to_node(shared, certificate, act),
    }
}

fn allowed_to_node(shared: &Shared, certificate: &CertificateDer<'_>, act: Act<'_>) -> Result<(), Status> {
    let map = shared.known_map().ok();
    let members = map.as_ref().map_or(&[][..], |map| &map.map().nodes);
    let is = |node| is_of(shared, certificate, node);
    match act {
        Act::Call(_, path) if PEER.contains(&path) => Ok(()),
        Act::Call(_, path) if !FORWARDED.contains(&path) => Err(unknown_call()),
        // The port for peers closes later than that for clients.
        Act::Call(..) if shared.closing.is_cancelled() => {
            Err(error_to_status(&Error::not_applied(ErrorKind::NoQuorum, "the node stops; ask another")))
        }
        Act::Call(..) => as_member(shared, certificate),
        Act::Greet(node) if is(node) => Ok(()),
        Act::Greet(node) => Err(denied(&format!(
            "the certificate of node {node} does not name the host under which the cluster knows it; a node that moves \
             needs one with both hosts"
        ))),
        Act::Join(request) if request.forwarded => as_member(shared, certificate),
        // A member asks in this way for the newest map.
        Act::Join(request)
            if members.iter().any(|known| id_to_wire(known.incarnation.0) == request.incarnation && is(known.node)) =>
        {
            Ok(())
        }
        Act::Join(request) => match host_of(&request.peer_address) {
            host if !names(certificate, host) => Err(denied("the new node's certificate does not name its host")),
            host if shared.invitations.has(host, clock::now()) => Ok(()),
            host => Err(denied(&format!("{host} is not invited; run `kv node invite {host}`"))),
        },
    }
}

/// Whether a certificate names a host under which this node knows that one.
fn is_of(shared: &Shared, certificate: &CertificateDer<'_>, node: NodeId) -> bool {
    shared.peer_addresses(node).iter().any(|address| names(certificate, host_of(address)))
}

fn as_member(shared: &Shared, certificate: &CertificateDer<'_>) -> Result<(), Status> {
    match shared.known_map() {
        Ok(map) if map.map().nodes.iter().any(|member| is_of(shared, certificate, member.node)) => Ok(()),
        _ => Err(denied("the caller's certificate names the host of no member")),
    }
}

fn unauthenticated(reason: &str) -> Status {
    refused_call(Code::Unauthenticated, reason)
}

fn denied(reason: &str) -> Status {
    refused_call(Code::PermissionDenied, reason)
}
