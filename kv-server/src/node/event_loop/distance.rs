//! Distinguishes a node that was deliberately placed far away from one that has become slow. Neither leads any shards,
//! but only the latter needs an operator's attention.

use std::{collections::BTreeMap, time::Duration};

use kv_core::{
    cluster_settings::{Setting, zone_hash},
    message::SlowReason,
    node::{Node, NodeStatus},
    types::NodeId,
};

use crate::shared::peering::contacts::PeerContacts;

/// Checks whether the node is considered slow only because the operator placed it in a distant zone.
pub(super) fn is_distant(node: &Node, status: &NodeStatus, contacts: &PeerContacts) -> bool {
    let zone = node.map().zone_of(node.id());
    if status.slow != Some(SlowReason::Delay) || zone.is_empty() {
        return false;
    }

    // The operator has configured the leaders to be in another zone anyway.
    let settings = node.cluster_settings();
    if settings.of_cluster().get(Setting::LeaderZone).is_some_and(|leading| leading != zone_hash(zone)) {
        return true;
    }

    let mut distances = contacts.handshake_times();
    distances.retain(|peer, _| node.map().zone_of(*peer) != zone);
    explains_round_trips(&distances, &status.round_trips, Duration::from_millis(settings.value(Setting::SlowMs)))
}

/// Checks whether network distance alone explains all current round-trip times to peers. `distances` has the fastest
/// response ever seen from each peer in another zone. That minimum approximates the distance, because delays from load
/// or a failing link come and go.
fn explains_round_trips(
    distances: &BTreeMap<NodeId, Duration>,
    round_trips: &[(NodeId, u64)],
    margin: Duration,
) -> bool {
    let is_explained = |(peer, micros): &(NodeId, u64)| {
        let distance = distances.get(peer).copied().unwrap_or_default();
        Duration::from_micros(*micros) <= 2 * distance + margin
    };
    distances.values().any(|distance| *distance > margin) && round_trips.iter().all(is_explained)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_constant_delay_to_another_zone_counts_as_distance() {
        for (case, distance_ms, other_zone_ms, own_zone_ms, expected) in [
            ("far away", 60, 65, 1, true),
            ("the link has become slow", 1, 65, 1, false),
            ("far away, and the link has become slow", 60, 300, 1, false),
            ("far away, and short of CPU", 60, 110, 50, false),
            ("recovering", 1, 1, 1, false),
        ] {
            let distances = BTreeMap::from([(NodeId(1), Duration::from_millis(distance_ms))]);
            let round_trips = [(NodeId(1), other_zone_ms * 1_000), (NodeId(2), own_zone_ms * 1_000)];
            assert_eq!(explains_round_trips(&distances, &round_trips, Duration::from_millis(10)), expected, "{case}");
        }
    }
}
