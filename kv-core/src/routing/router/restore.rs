//! Detects that the cluster was restored from copies of its data directories, and now has an older shard map than the
//! client.
//!
//! A single node with a lower map version is not evidence of a restore, because nodes can lag. The router therefore
//! only discards its map if a majority of the nodes has consistently reported the same different map for
//! [`MISMATCH_MICROS_MIN`]. That map either has a lower version, or has the same version with different contents, since
//! a restored cluster reuses version numbers.
//!
//! A false positive is safe. The client has to open new sessions, and writes that may already have taken effect fail
//! with an unknown outcome.

use std::collections::BTreeMap;

use xxhash_rust::xxh3::xxh3_64;

use crate::model::{
    codec::{put_bytes, put_varint},
    shard_map::ShardMap,
    types::{NodeId, Time},
};

/// How long a node must keep reporting the same conflicting shard map before the client takes that as evidence of a
/// cluster restore, in microseconds. A map conflicts if it differs from the client's but is not newer.
pub const MISMATCH_MICROS_MIN: u64 = 1_000_000;
/// How long the client remembers which shard map a node last reported, in microseconds. Older reports are ignored when
/// detecting a cluster restore.
const MISMATCH_EXPIRY_MICROS: u64 = 20_000_000;

/// Detects a cluster restore by tracking the shard maps that nodes have reported since the router adopted its current
/// map.
#[derive(Clone, Debug, Default)]
pub(super) struct RestoreDetector {
    /// The hash of the router's shard map at the time it was adopted. It doesn't reflect later updates to individual
    /// shards from the routing hints in error responses.
    pub(super) own: u64,
    /// The latest shard map report of each node that has responded within [`MISMATCH_EXPIRY_MICROS`].
    answers: BTreeMap<NodeId, ReportedMap>,
}

/// A shard map that a node has reported in all of its responses from time `first` to time `last`.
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

    /// Records that `node` reported the shard map `map`, which is not newer than the router's map `own`. Returns
    /// whether the reports so far show that the cluster was restored, in which case `map` must replace `own`.
    pub(super) fn detect_restore(&mut self, own: &ShardMap, node: NodeId, map: &ShardMap, now: Time) -> bool {
        let reported = fingerprint(map);
        self.record(node, reported, now);
        // The restored copy may have far fewer nodes than the cluster had most recently, and the missing nodes won't
        // respond.
        let is_backed = self.answers.values().any(|answer| answer.fingerprint == self.own);
        reported != self.own
            && (self.majority_reports(own, reported) || (!is_backed && self.majority_reports(map, reported)))
    }

    /// Returns whether any node recently reported a shard map that differs from the router's.
    pub(super) fn has_recent_mismatch(&self, now: Time) -> bool {
        self.answers
            .values()
            .any(|answer| answer.fingerprint != self.own && now.micros_since(answer.last) < MISMATCH_EXPIRY_MICROS)
    }

    fn record(&mut self, node: NodeId, fingerprint: u64, now: Time) {
        self.answers.retain(|_, answer| now.micros_since(answer.last) < MISMATCH_EXPIRY_MICROS);
        // A node that reports a different map than before may just be catching up, so restart its timer.
        let same = self.answers.get(&node).filter(|answer| answer.fingerprint == fingerprint);
        let first = same.map_or(now, |answer| answer.first);
        self.answers.insert(node, ReportedMap { fingerprint, first, last: now });
    }

    /// Returns whether a majority of the nodes in the shard map `of` have consistently reported a map with the hash
    /// `fingerprint`, each for at least `MISMATCH_MICROS_MIN`.
    fn majority_reports(&self, of: &ShardMap, fingerprint: u64) -> bool {
        let answers = of.nodes.iter().filter_map(|node| self.answers.get(&node.node));
        let is_persistent = |answer: &&ReportedMap| answer.last.micros_since(answer.first) >= MISMATCH_MICROS_MIN;
        answers.filter(|answer| answer.fingerprint == fingerprint).filter(is_persistent).count() > of.nodes.len() / 2
    }
}

/// Returns a hash of the parts of a shard map that routing uses. Nodes of all releases report these parts identically.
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
    use std::assert_matches;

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

    /// Passes `map` to the router as a response from each of `nodes`, at a time of `second` seconds. Returns whether
    /// the router adopted the map.
    fn report(router: &mut Router, nodes: &[u64], map: &ShardMap, second: u64) -> bool {
        let taken = nodes
            .iter()
            .filter(|node| router.handle_map_response(NodeId(**node), map, Time(second * 1_000_000)).unwrap());
        taken.count() > 0
    }

    #[test]
    fn a_map_that_a_majority_keeps_reporting_is_adopted() {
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
    fn the_map_of_lagging_nodes_is_not_adopted() {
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
    fn a_restore_to_fewer_nodes_is_detected_and_a_leftover_node_is_ignored() {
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
            assert_matches!(attempt.next(router, LastResult::Nothing, Time(0), 0), Decision::Send { .. });
            let _wait = attempt.next(router, failure, Time(1), 0);
            assert_matches!(attempt.next(router, LastResult::Nothing, Time(1_000_000), 0), Decision::Send { .. });
            attempt.session_dropped()
        };
        assert_eq!(after(LastResult::NodeDown), Decision::Renew);
        let Decision::GiveUp(error) = after(LastResult::ConnectionLost) else { panic!("it may have been applied") };
        assert_eq!((error.kind(), error.outcome()), (ErrorKind::SessionExpired, Outcome::Unknown));
    }
}
