//! Notices that a cluster was restored from copies of its directories, which have an older map than the client.
//!
//! One node with a lower version proves nothing, because nodes lag. So the router gives up its map only if a majority
//! of the nodes has told one and the same other map for [`MISMATCH_MICROS_MIN`]. That map has a lower version, or the
//! same version and other contents: a restored cluster gives versions again.
//!
//! A wrong verdict is safe. It costs new sessions, and writes whose outcome was uncertain end as unknown.

use std::collections::BTreeMap;

use xxhash_rust::xxh3::xxh3_64;

use crate::model::{
    codec::{put_bytes, put_varint},
    shard_map::ShardMap,
    types::{NodeId, Time},
};

/// A node counts against the router's map once it has told the same other one for this many microseconds.
pub const MISMATCH_MICROS_MIN: u64 = 1_000_000;
/// It no longer counts when it has not repeated that for this many microseconds.
const MISMATCH_EXPIRY_MICROS: u64 = 20_000_000;

/// The answers of nodes since the router took its map.
#[derive(Clone, Debug, Default)]
pub(super) struct RestoreDetector {
    /// The fingerprint of the map as it was taken, without rows from refusals.
    pub(super) own: u64,
    /// At most one entry for each node that has answered within [`MISMATCH_EXPIRY_MICROS`].
    answers: BTreeMap<NodeId, ReportedMap>,
}

/// The map that a node has told in all its answers from `first` to `last`.
#[derive(Clone, Copy, Debug)]
struct ReportedMap {
    fingerprint: u64,
    first: Time,
    last: Time,
}

impl RestoreDetector {
    pub(super) fn of(map: &ShardMap) -> Self {
        Self { own: fingerprint(map), answers: BTreeMap::new() }
    }

    /// Notes that a node has told a map that is not newer than the router's `own`. Returns whether it must replace
    /// that.
    pub(super) fn detect_restore(&mut self, own: &ShardMap, node: NodeId, map: &ShardMap, now: Time) -> bool {
        let told = fingerprint(map);
        self.record(node, told, now);
        // The copy may have far fewer nodes than the cluster had at last. Those that it lacks are silent then.
        let is_backed = self.answers.values().any(|answer| answer.fingerprint == self.own);
        told != self.own && (self.majority_reports(own, told) || (!is_backed && self.majority_reports(map, told)))
    }

    /// Whether a node has lately told another map than the router's.
    pub(super) fn has_recent_mismatch(&self, now: Time) -> bool {
        self.answers
            .values()
            .any(|answer| answer.fingerprint != self.own && now.micros_since(answer.last) < MISMATCH_EXPIRY_MICROS)
    }

    fn record(&mut self, node: NodeId, fingerprint: u64, now: Time) {
        self.answers.retain(|_, answer| now.micros_since(answer.last) < MISMATCH_EXPIRY_MICROS);
        // A node that changes its answer may only be catching up, so its time begins again.
        let same = self.answers.get(&node).filter(|answer| answer.fingerprint == fingerprint);
        let first = same.map_or(now, |answer| answer.first);
        self.answers.insert(node, ReportedMap { fingerprint, first, last: now });
    }

    /// Whether most nodes of a map have kept telling the map with this fingerprint.
    fn majority_reports(&self, of: &ShardMap, fingerprint: u64) -> bool {
        let answers = of.nodes.iter().filter_map(|node| self.answers.get(&node.node));
        let lasts = |answer: &&ReportedMap| answer.last.micros_since(answer.first) >= MISMATCH_MICROS_MIN;
        answers.filter(|answer| answer.fingerprint == fingerprint).filter(lasts).count() > of.nodes.len() / 2
    }
}

/// A hash of the parts of a map that routing needs. Nodes of all releases tell these alike.
pub(super) fn fingerprint(map: &ShardMap) -> u64 {
    let mut bytes = Vec::new();
    put_varint(&mut bytes, map.version.0);
    for node in &map.nodes {
        put_varint(&mut bytes, node.node.0);
        put_bytes(&mut bytes, node.client_address.as_bytes());
    }
    map.shards.iter().for_each(|row| row.encode(&mut bytes));
    xxh3_64(&bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    use crate::{
        membership::bootstrap::tests::record,
        model::{
            error::{ErrorKind, Outcome},
            types::{MapVersion, Position},
        },
        routing::router::{Attempt, Decision, Destination, LastResult, OperationKind, Router},
    };

    fn map(version: u64, nodes: u64, shards: u32) -> ShardMap {
        ShardMap { version: MapVersion(version), ..record(nodes, shards, 1).layout() }
    }

    fn router(map: &ShardMap) -> Router {
        let mut router = Router::new();
        router.update_map(map).unwrap();
        router
    }

    /// Whether the map is taken when these nodes tell it in this second.
    fn report(router: &mut Router, nodes: &[u64], map: &ShardMap, second: u64) -> bool {
        let taken = nodes
            .iter()
            .filter(|node| router.handle_map_response(NodeId(**node), map, Time(second * 1_000_000)).unwrap());
        taken.count() > 0
    }

    #[test]
    fn a_majority_that_keeps_telling_another_map_is_believed() {
        for restored in [map(5, 3, 2), map(9, 3, 2)] {
            let mut router = router(&map(9, 3, 4));
            assert!(!report(&mut router, &[1, 2], &restored, 0));
            assert!(router.has_conflicting_map(Time(0)));
            assert!(!report(&mut router, &[1], &restored, 1));
            assert!(report(&mut router, &[2], &restored, 1));
            assert_eq!(
                (router.map(), router.restores(), router.has_conflicting_map(Time(0))),
                (Some(&restored), 1, false)
            );
        }
    }

    #[test]
    fn nodes_that_lag_are_not() {
        let own = map(9, 3, 4);
        let older = map(8, 3, 4);
        let mut router = router(&own);
        assert!(!report(&mut router, &[1, 2], &older, 0), "a majority, for a moment");
        assert!(!report(&mut router, &[2, 3], &own, 1));
        assert!((1..9).all(|second| !report(&mut router, &[1], &older, second)), "one node, for long");
        assert!((9..12).all(|second| !report(&mut router, &[1], &map(1, 1, 4), second)), "a lone founder");
        assert!(!report(&mut router, &[1], &own, 12));
        assert!(!router.has_conflicting_map(Time(12_000_000)));
        assert_eq!(router.restores(), 0);
    }

    #[test]
    fn a_copy_of_fewer_nodes_is_believed_and_a_node_that_is_left_over_is_not() {
        let lost = map(9, 5, 4);
        let restored = map(2, 1, 4);
        let mut router = router(&lost);
        assert!(!report(&mut router, &[1], &restored, 0));
        assert!(report(&mut router, &[1], &restored, 1));
        assert!(!report(&mut router, &[5], &lost, 2));
        assert!(report(&mut router, &[1], &map(3, 1, 4), 2));
    }

    #[test]
    fn a_write_leaves_a_dropped_session_only_if_it_certainly_had_no_effect() {
        let after = |failure| {
            let router = &mut router(&map(9, 3, 4));
            let mut attempt =
                Attempt::new(OperationKind::SessionWrite, Destination::Position(Position(0)), Time(5_000_000));
            assert!(matches!(attempt.next(router, LastResult::Nothing, Time(0), 0), Decision::Send { .. }));
            let _wait = attempt.next(router, failure, Time(1), 0);
            assert!(matches!(attempt.next(router, LastResult::Nothing, Time(1_000_000), 0), Decision::Send { .. }));
            attempt.session_dropped()
        };
        assert_eq!(after(LastResult::NodeDown), Decision::Renew);
        let Decision::GiveUp(error) = after(LastResult::ConnectionLost) else { panic!("it may have been applied") };
        assert_eq!((error.kind(), error.outcome()), (ErrorKind::SessionExpired, Outcome::Unknown));
    }
}
