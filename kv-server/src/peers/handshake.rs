//! The greeting with which this node opens a connection.
//!
//! It is padded beyond the size of a packet. A path with a wrong MTU passes small packets and loses large ones, and must
//! count as broken.

use std::{pin::pin, time::Duration};

use bytes::Bytes;
use kv_core::{message::Lane, types::NodeId};
use kv_proto::{PROTOCOL, v1};
use tokio::time::{sleep, timeout};

use super::link::{HandshakeResult, Link};
use crate::{
    convert::{id_to_wire, level_to_wire},
    net::dial::PingFrequency,
    shared::{Shared, peering::directory_starts as starts},
};

/// Longer than a jumbo frame. It fits into TCP's first window, so it costs no further round trip.
static PADDING: [u8; 10_000] = [0; 10_000];
/// After this time without an answer, a short greeting is tried beside the long one.
const SMALL_HANDSHAKE_DELAY: Duration = Duration::from_secs(1);
/// The time that the long greeting still gets once the short one is answered. A busy peer answers both together.
const PADDED_HANDSHAKE_GRACE: Duration = Duration::from_secs(2);

/// The reason for which a greeting fails if only short ones are answered.
pub(super) const LARGE_PACKETS_LOST: &str = "small packets arrive, but large ones are lost; check the MTU of the path";

/// Greets a peer by gRPC. The error says so if only short greetings are answered. The caller limits the time.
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
        _ => Err(LARGE_PACKETS_LOST.to_owned()),
    }
}

/// The greeting for a connection that is to carry messages.
pub(super) fn padded_hello(shared: &Shared, to: NodeId, lane: Lane) -> v1::PeerHello {
    v1::PeerHello { padding: Bytes::from_static(&PADDING), ..hello(shared, to, lane) }
}

/// A short greeting that asks only for the answer.
pub(super) fn search_hello(shared: &Shared, to: NodeId) -> v1::PeerHello {
    v1::PeerHello { searches: true, ..hello(shared, to, Lane::Main) }
}

fn hello(shared: &Shared, to: NodeId, lane: Lane) -> v1::PeerHello {
    let own = shared.peering.starts.own();
    let cluster_incarnation = shared.peering.starts.cluster_incarnation();
    v1::PeerHello {
        protocol: PROTOCOL,
        cluster: shared.identity.cluster().map(|cluster| id_to_wire(cluster.id.0)).unwrap_or_default(),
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
        level: level_to_wire(shared.peering.advertised_level()),
        life: cluster_incarnation.number,
        life_run: cluster_incarnation.run,
        address: shared.view.addresses.own.clone(),
        searches: false,
        listed: shared.identity.is_listed_without_cluster(),
        padding: Bytes::new(),
    }
}
