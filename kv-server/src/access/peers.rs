//! Authorization of node certificates on the peer port.

use kv_client::transport::{host_of, names};
use kv_core::{
    error::{Error, ErrorKind},
    types::NodeId,
};
use kv_proto::methods::{Method, Peers};
use rustls::pki_types::CertificateDer;
use tonic::Status;

use super::{origin::Attempt, refusals::denied};
use crate::{
    convert::{error_to_status, id_to_wire, unknown_call},
    shared::{Shared, view::ClusterView},
    support::clock,
};

/// Path of the gRPC method that carries peer messages. A raw frame connection needs the same permission as this method.
pub(crate) const EXCHANGE: &str = Method::Exchange.path().expect("it is a call");
pub(super) const JOIN: &str = Method::Join.path().expect("it is a call");

/// Returns which nodes are allowed to call the method at `path`.
pub(super) fn allowed_peers(path: &str) -> Peers {
    Method::of_path(path).unwrap_or(Method::Other).peers()
}

pub(super) fn authorize_node(
    shared: &Shared,
    certificate: &CertificateDer<'_>,
    attempt: Attempt<'_>,
) -> Result<(), Status> {
    let map = shared.view.known_map().ok();
    let members = map.as_ref().map_or(&[][..], |map| &map.map().nodes);
    let is = |node| certificate_matches_node(&shared.view, certificate, node);

    match attempt {
        Attempt::Call(_, path) if allowed_peers(path) == Peers::AnyNode => Ok(()),
        Attempt::Call(_, path) if allowed_peers(path) == Peers::Never => Err(unknown_call()),
        // During shutdown, the peer port stays open longer than the client port.
        Attempt::Call(..) if shared.lifecycle.closing.is_cancelled() => Err(error_to_status(&Error::not_applied(
            ErrorKind::NoQuorum,
            "the node is shutting down; try another node",
        ))),
        Attempt::Call(..) => check_member_certificate(&shared.view, certificate),

        Attempt::Handshake(node) if is(node) => Ok(()),
        Attempt::Handshake(node) => Err(denied(&format!(
            "the certificate of node {node} does not name the host under which the cluster knows it; a node that moves \
             needs one with both hosts"
        ))),

        Attempt::Join(request) if request.forwarded => check_member_certificate(&shared.view, certificate),
        // An existing member sends a join request to fetch the latest shard map.
        Attempt::Join(request)
            if members.iter().any(|known| id_to_wire(known.incarnation.0) == request.incarnation && is(known.node)) =>
        {
            Ok(())
        }
        Attempt::Join(request) => match host_of(&request.peer_address) {
            host if !names(certificate, host) => Err(denied("the new node's certificate does not name its host")),
            host if shared.security.invitations.has(host, clock::now()) => Ok(()),
            host if shared.security.invitations.has_standing(host) => Ok(()),
            host => Err(denied(&format!("{host} is not invited; run `kv node invite {host}`"))),
        },
    }
}

/// Checks whether the certificate is valid for the host of any known peer address of `node`.
fn certificate_matches_node(view: &ClusterView, certificate: &CertificateDer<'_>, node: NodeId) -> bool {
    view.peer_addresses(node).iter().any(|address| names(certificate, host_of(address)))
}

pub(super) fn check_member_certificate(view: &ClusterView, certificate: &CertificateDer<'_>) -> Result<(), Status> {
    match view.known_map() {
        Ok(map) if map.map().nodes.iter().any(|member| certificate_matches_node(view, certificate, member.node)) => {
            Ok(())
        }
        _ => Err(denied("the caller's certificate does not name the host of any member")),
    }
}
