//! The handshake that this node sends when it opens a peer connection.
//!
//! The handshake is padded to be larger than one packet. A network path with a misconfigured MTU delivers small packets
//! but drops large ones, and must be treated as broken.

use std::{pin::pin, time::Duration};

use bytes::Bytes;
use kv_core::{message::Lane, types::NodeId};
use kv_proto::{PROTOCOL, v1};
use tokio::time::{sleep, timeout};

use super::link::{HandshakeResult, Link, LinkError};
use crate::{
    convert::id_to_wire,
    net::dial::PingFrequency,
    shared::{Shared, peering::directory_starts as starts},
};

/// Padding that makes a handshake larger than a jumbo frame. It still fits in TCP's initial window, so it costs no
/// extra round trip.
static PADDING: [u8; 10_000] = [0; 10_000];
/// How long to wait for a response to a handshake before also sending a small one. The regular handshake is padded to
/// span several packets, so a response to only the small one reveals an MTU problem.
const SMALL_HANDSHAKE_DELAY: Duration = Duration::from_secs(1);
/// How much longer to wait for a response to the large (padded) handshake after the small one got a response, before
/// reporting an MTU problem. A peer that was merely busy responds to both at about the same time.
const PADDED_HANDSHAKE_GRACE: Duration = Duration::from_secs(2);

/// Opens a gRPC connection to a peer and performs the handshake, which is padded to test that large packets get
/// through. Fails with `LargePacketsLost` if only an unpadded handshake gets a response. The caller must apply a
/// timeout.
pub(super) async fn handshake(shared: &Shared, address: &str, to: NodeId, lane: Lane) -> HandshakeResult {
    let pings = if lane == Lane::Main { PingFrequency::Frequent } else { PingFrequency::Rare };
    let mut long = pin!(Link::open_grpc(&shared.dialer, address, pings, || padded_hello(shared, to, lane)));
    let short = async {
        sleep(SMALL_HANDSHAKE_DELAY).await;
        Box::pin(Link::open_grpc(&shared.dialer, address, pings, || search_hello(shared, to))).await.is_ok()
    };

    tokio::select! {
        biased;
        greeted = &mut long => return greeted,
        true = short, if lane != Lane::Snapshot => {}
    }
    match timeout(PADDED_HANDSHAKE_GRACE, long).await {
        Ok(Ok(greeted)) => Ok(greeted),
        _ => Err(LinkError::LargePacketsLost),
    }
}

/// Builds the handshake for a regular peer connection. It is padded to test that large packets get through.
pub(super) fn padded_hello(shared: &Shared, to: NodeId, lane: Lane) -> v1::PeerHello {
    v1::PeerHello { padding: Bytes::from_static(&PADDING), ..hello(shared, to, lane) }
}

/// Builds a small, unpadded handshake for probing a peer. The connection is only used to get the response, and carries
/// no messages.
pub(super) fn search_hello(shared: &Shared, to: NodeId) -> v1::PeerHello {
    v1::PeerHello { searches: true, ..hello(shared, to, Lane::Main) }
}

fn hello(shared: &Shared, to: NodeId, lane: Lane) -> v1::PeerHello {
    let own = shared.peering.starts.own();
    let cluster_incarnation = shared.peering.starts.cluster_incarnation();
    v1::PeerHello {
        protocol: PROTOCOL,
        cluster: shared.identity.cluster().map_or_default(|cluster| id_to_wire(cluster.id.0)),
        node: shared.identity.node().0,
        incarnation: id_to_wire(shared.identity.incarnation().0),
        kind: match lane {
            Lane::Main => v1::ConnectionKind::Main,
            Lane::Bulk => v1::ConnectionKind::Bulk,
            Lane::Snapshot => v1::ConnectionKind::Snapshot,
        }
        .into(),
        to: to.0,
        start: own.start.number,
        run: own.start.run,
        earlier: starts::earlier_to_wire(own.earlier),
        level: shared.identity.level.0,
        life: cluster_incarnation.number,
        life_run: cluster_incarnation.run,
        address: shared.view.addresses.own.clone(),
        searches: false,
        listed: shared.identity.is_listed_without_cluster(),
        padding: Bytes::new(),
    }
}
