//! The rights of a node's certificate at the port for peers.

use kv_client::transport::{host_of, names};
use kv_core::{
    error::{Error, ErrorKind},
    types::NodeId,
};
use rustls::pki_types::CertificateDer;
use tonic::Status;

use super::{Act, denied};
use crate::{
    convert::{error_to_status, id_to_wire, unknown_call},
    shared::Shared,
    support::clock,
};

/// The call on which a peer sends its messages. A connection for frames needs the same right.
pub(crate) const EXCHANGE: &str = "/kv.v1.Peer/Exchange";
/// Their handlers ask again once they have decoded for which node the caller speaks.
pub(super) const PEER: [&str; 2] = [EXCHANGE, "/kv.v1.Peer/Join"];
const FORWARDED: [&str; 7] = [
    "/kv.v1.PeerAccess/Apply",
    "/kv.v1.PeerAccess/Confirm",
    "/kv.v1.Kv/Batch",
    "/kv.v1.Cluster/AcceptPlan",
    "/kv.v1.Cluster/ChangeNode",
    "/kv.v1.Cluster/PlanReplicas",
    "/kv.v1.Cluster/SplitShard",
];

pub(super) fn allowed_to_node(shared: &Shared, certificate: &CertificateDer<'_>, act: Act<'_>) -> Result<(), Status> {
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

pub(super) fn as_member(shared: &Shared, certificate: &CertificateDer<'_>) -> Result<(), Status> {
    match shared.known_map() {
        Ok(map) if map.map().nodes.iter().any(|member| is_of(shared, certificate, member.node)) => Ok(()),
        _ => Err(denied("the caller's certificate names the host of no member")),
    }
}
