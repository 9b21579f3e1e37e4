//! Request routing without IO: where to send an operation, and what to do when it fails.
//!
//! A [`Router`] holds the client's view of the cluster: the shard map, the last known leader of each shard, and which
//! nodes are down. All of these are only hints. A wrong hint costs a round trip, but never causes a wrong result,
//! because each shard checks whether it owns a key. An [`Attempt`] decides whether one operation should be sent, back
//! off or give up, until it gets a response or its deadline passes. A [`Window`] assigns sequence numbers to a
//! session's writes. Servers use a [`Relay`] to route calls from clients that have no shard map.
//!
//! Time and randomness are passed as arguments to each call. The caller is responsible for connections, deadline timers
//! and refreshing the shard map ([`Router::map_wanted`], [`Router::has_conflicting_map`]).

use std::collections::BTreeMap;

use crate::model::{
    ring,
    shard_map::{CheckedMap, MapChanges, MapError, ShardMap, ShardRow},
    types::{Epoch, Key, MapVersion, NodeId, Position, ShardId, Time},
};

mod attempt;
mod relay;
mod remedy;
mod renewal;
mod resends;
mod restore;
mod routes;
mod throttle;
mod window;
mod zone;

pub use attempt::{
    Attempt, BACKOFF_MICROS_MAX, BACKOFF_MICROS_MIN, Decision, LastResult, OperationKind, RESPONSE_TIMEOUT_MICROS_MIN,
    SENDS_PER_ROUND_MAX, SILENCE_TIMEOUT_MICROS,
};
pub use relay::{Relay, Retry};
pub use remedy::Remedy;
pub use renewal::{renews_deliveries, renews_key};
pub use restore::MISMATCH_MICROS_MIN;
pub use window::{WINDOW_MAX, Window};

/// Initial backoff during which a failed node is skipped, in microseconds. It doubles with each consecutive failure.
pub const NODE_BACKOFF_MICROS_MIN: u64 = 50_000;
/// Maximum backoff during which a failed node is skipped, in microseconds.
pub const NODE_PAUSE_MICROS_MAX: u64 = 1_000_000;

/// Identifies the shard that an operation is addressed to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Destination {
    /// The shard that owns this hash ring position.
    Position(Position),
    /// The shard with this id.
    Shard(ShardId),
}

impl From<&Key> for Destination {
    fn from(key: &Key) -> Self {
        Self::Position(ring::position(key.as_bytes()))
    }
}

/// The shard and node that an operation should be sent to first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Target {
    /// The shard that the operation is addressed to.
    pub shard: ShardId,
    /// The version (epoch) of the shard's entry in the shard map, to be sent with the request.
    pub epoch: Epoch,
    /// The shard's last known leader, or its preferred leader if no leader is known.
    pub node: NodeId,
}

/// A client's view of the cluster, used to route operations: the shard map, the known leaders and the health of each
/// node.
#[derive(Clone, Debug, Default)]
pub struct Router {
    map: Option<CheckedMap>,
    map_wanted: bool,
    /// The last known leader of each shard, in the same order as the shard map's rows.
    leaders: Vec<(ShardId, Option<NodeId>)>,
    routes: routes::Routes,
    /// The recent responses and failures of each node. Nodes that are not in the shard map are dropped when the map is
    /// replaced.
    health: BTreeMap<NodeId, Health>,
    /// The adaptive throttling state of each node. Nodes that are not in the shard map are dropped when the map is
    /// replaced.
    throttles: BTreeMap<NodeId, throttle::Throttle>,
    /// The client's zone, if one is configured.
    zone: Option<String>,
    /// For each node in the client's zone that recently failed a read, the time until which reads try it last. Only
    /// contains nodes that are in the shard map.
    avoided_until: BTreeMap<NodeId, Time>,
    restore_detector: restore::RestoreDetector,
    restores: u64,
    /// The fingerprint of the shard map that was discarded when the last cluster restore was detected.
    dropped_fingerprint: Option<u64>,
}

/// A node's recent responses and failures, which determine whether operations skip it.
#[derive(Clone, Copy, Debug, Default)]
struct Health {
    answered_at: Time,
    /// The send time of the earliest operation that timed out on this node. `None` if none has timed out since the
    /// node's last message.
    silent_since: Option<Time>,
    failures: u32,
    backoff_until: Time,
}

impl Router {
    /// Creates a router without a shard map. [`Router::map_wanted`] returns true until it gets one.
    #[must_use]
    pub fn new() -> Self {
        Self { map_wanted: true, ..Self::default() }
    }

    /// Returns the shard map, or `None` if the router doesn't have one yet.
    #[must_use]
    pub fn map(&self) -> Option<&ShardMap> {
        self.map.as_ref().map(CheckedMap::map)
    }

    /// Returns the validated shard map with its index by hash ring position, or `None` if the router doesn't have a map
    /// yet.
    #[must_use]
    pub fn checked_map(&self) -> Option<&CheckedMap> {
        self.map.as_ref()
    }

    /// Returns the shard map's version, or 0 if the router doesn't have a map yet.
    #[must_use]
    pub fn map_version(&self) -> MapVersion {
        self.map().map_or_default(|map| map.version)
    }

    /// Returns whether the shard map is missing or known to be stale, in which case the caller should fetch one from
    /// any node. Stays `true` until the caller passes in a node's map, for example with [`Router::update_map`].
    #[must_use]
    pub fn map_wanted(&self) -> bool {
        self.map_wanted
    }

    /// Replaces the router's shard map with `map` if that is newer. Returns whether it was replaced.
    ///
    /// # Errors
    /// Fails if the map is invalid, and leaves the router unchanged.
    pub fn update_map(&mut self, map: &ShardMap) -> Result<bool, MapError> {
        let taken = match &mut self.map {
            Some(own) => own.take_map(map)?,
            None => {
                self.map = Some(CheckedMap::new(map.clone())?);
                true
            }
        };

        // Clear `map_wanted` even if the map was not newer. If the router's map is still stale, the next rejected
        // request sets it again.
        self.map_wanted = false;
        if taken {
            self.restore_detector = restore::RestoreDetector::of(map);
        }
        if let (true, Some(map)) = (taken, &self.map) {
            self.health.retain(|node, _| map.node(*node).is_some());
            self.throttles.retain(|node, _| map.node(*node).is_some());
            self.avoided_until.retain(|node, _| map.node(*node).is_some());
            self.align_leaders();
        }
        Ok(taken)
    }

    /// Handles a full shard map received from `node`, and returns whether the router adopted it. A newer map is
    /// adopted. Any other map is only adopted if the nodes' responses show that the cluster was restored from copies of
    /// its data directories, which also increments [`Router::restores`].
    ///
    /// # Errors
    /// Fails if the map is invalid, and does not adopt it.
    pub fn handle_map_response(&mut self, node: NodeId, map: &ShardMap, now: Time) -> Result<bool, MapError> {
        let Some(own) = self.map.as_ref().map(CheckedMap::map) else { return self.update_map(map) };
        if map.version > own.version {
            // A node that joined after the copy was made may still be running, and serving the discarded map.
            let is_left_over = own.node(node).is_none() && self.dropped_fingerprint == Some(restore::fingerprint(map));
            return if is_left_over { Ok(false) } else { self.update_map(map) };
        }

        self.map_wanted = false;
        if !self.restore_detector.detect_restore(own, node, map, now) {
            return Ok(false);
        }

        // The cluster was restored, so the known leaders and node health are also obsolete. Reset the router.
        let mut restored = Self {
            restores: self.restores + 1,
            dropped_fingerprint: Some(self.restore_detector.own),
            ..Self::default()
        };
        restored.update_map(map)?;
        restored.zone = self.zone.take();
        *self = restored;
        Ok(true)
    }

    /// Returns whether a node recently reported a shard map that differs from the router's without being newer. If so,
    /// the caller should keep fetching full maps from all nodes.
    #[must_use]
    pub fn has_conflicting_map(&self, now: Time) -> bool {
        self.restore_detector.has_recent_mismatch(now)
    }

    /// Returns how many times the router has discarded its shard map after detecting a cluster restore. A session must
    /// not be used if this count has increased since it was opened, because its id may now belong to another client.
    /// See [`Attempt::session_dropped`].
    #[must_use]
    pub fn restores(&self) -> u64 {
        self.restores
    }

    /// Applies an incremental shard map update from a node, if it is newer than the router's map. Returns whether it
    /// was applied.
    ///
    /// # Errors
    /// Fails if the changes don't apply to the router's map. The caller must then fetch a full map.
    pub fn apply_changes(&mut self, changes: &MapChanges) -> Result<bool, MapError> {
        if self.map.is_some() && changes.changed.version <= self.map_version() {
            self.map_wanted = false;
            return Ok(false);
        }
        let map = self.map.as_ref().and_then(|own| own.with_changes(changes));
        self.update_map(&map.ok_or(MapError("its changes are those of another map"))?)
    }

    /// Reorders the known leaders to match the shard map's rows, drops those whose shard or node is no longer in the
    /// map, and rebuilds the routing table.
    fn align_leaders(&mut self) {
        let Some(map) = &self.map else { return };
        let unknown = map.map().shards.iter().map(|row| (row.shard, None)).collect();
        for (shard, leader) in std::mem::replace(&mut self.leaders, unknown) {
            if let Some(index) = map.row_index(shard) {
                self.leaders[index].1 = leader.filter(|leader| map.node(*leader).is_some());
            }
        }
        self.routes = routes::Routes::new(map, |shard| self.leader(shard));
    }

    /// Returns the shard and node to try first for `key`, or `None` if the router has no shard map.
    #[must_use]
    pub fn route(&self, key: &Key) -> Option<Target> {
        self.first_choice(ring::position(key.as_bytes()))
    }

    #[inline]
    fn first_choice(&self, position: Position) -> Option<Target> {
        let target = self.routes.at(position).map(|it| Target { shard: it.shard, epoch: it.epoch, node: it.node });
        debug_assert_eq!(
            target.map(|target| (target.shard, target.epoch, Some(target.node))),
            self.row(Destination::Position(position)).map(|row| (
                row.shard,
                row.epoch,
                self.leader(row.shard).or(row.preferred_leader())
            )),
            "the routes follow the map and the leaders"
        );
        target
    }

    /// Returns the node's client address, or `None` if the node is unknown. The address is empty if the node has not
    /// announced one.
    #[must_use]
    pub fn address(&self, node: NodeId) -> Option<&str> {
        Some(&self.map.as_ref()?.node(node)?.client_address)
    }

    /// Records that a node is up, because a connection to it succeeded or a message arrived from it. This includes late
    /// responses that no caller is waiting for any more.
    pub fn node_answered(&mut self, node: NodeId, now: Time) {
        self.health.insert(node, Health { answered_at: now, ..Health::default() });
    }

    /// Records that a connection to a node failed or broke. The node is then skipped for a backoff period.
    ///
    /// Many operations may report the same failure, so additional reports during the backoff have no effect.
    pub fn node_failed(&mut self, node: NodeId, now: Time, random: u64) {
        let health = self.health.entry(node).or_default();
        if now < health.backoff_until {
            return;
        }
        let micros = (NODE_BACKOFF_MICROS_MIN << health.failures.min(10)).min(NODE_PAUSE_MICROS_MAX);
        health.failures = health.failures.saturating_add(1);
        health.backoff_until = now.plus_micros(jittered(micros, random));
    }

    /// Records that an operation sent to `node` at `sent_at` timed out. Returns whether the node is now considered
    /// down.
    ///
    /// A timeout alone may only mean that the caller's deadline was short. The node is therefore only considered down
    /// once it has sent no message at all for [`RESPONSE_TIMEOUT_MICROS_MIN`]. That period starts with the oldest
    /// unanswered operation, whichever caller sent it.
    fn record_timeout(&mut self, node: NodeId, sent_at: Time, now: Time, random: u64) -> bool {
        // The node has sent something since then, so it is up and only this operation was slow.
        if self.answered_since(node, sent_at) {
            return false;
        }

        let health = self.health.entry(node).or_default();
        let asked_at = sent_at.max(health.answered_at);
        let since = health.silent_since.map_or(asked_at, |since| since.min(asked_at));
        health.silent_since = Some(since);
        if now.micros_since(since) < RESPONSE_TIMEOUT_MICROS_MIN {
            // If this operation was the trial request to a failed node, it was inconclusive. Let the next operation try
            // again.
            health.backoff_until = health.backoff_until.min(now);
            return false;
        }
        self.node_failed(node, now, random);
        true
    }

    /// Records whether a node accepted an operation or rejected it as overloaded, for adaptive throttling.
    fn record_admission(&mut self, node: NodeId, overloaded: bool, now: Time) {
        self.throttles.entry(node).or_default().answered(overloaded, now);
    }

    /// Returns whether an operation should be throttled on the client, because `node` has been rejecting too many as
    /// overloaded.
    fn should_throttle(&mut self, node: NodeId, now: Time, random: u64) -> bool {
        let is_throttled = self.throttles.get_mut(&node).is_some_and(|throttle| throttle.should_throttle(now, random));
        point!(OperationHeldBack if is_throttled);
        is_throttled
    }

    fn row(&self, destination: Destination) -> Option<&ShardRow> {
        match destination {
            Destination::Position(position) => self.map.as_ref()?.row_at(position),
            Destination::Shard(shard) => self.map.as_ref()?.row(shard),
        }
    }

    fn leader(&self, shard: ShardId) -> Option<NodeId> {
        let (of, leader) = self.leaders[self.map.as_ref()?.row_index(shard)?];
        debug_assert_eq!(of, shard, "the leaders are in the order of the map's rows");
        leader
    }

    fn record_leader(&mut self, shard: ShardId, node: NodeId) {
        if let Some(index) = self.map.as_ref().and_then(|map| map.node(node).and(map.row_index(shard))) {
            self.set_leader(index, Some(node));
        } else {
            // The node or the shard is not in the map, so the sender of the hint has a newer map.
            self.map_wanted = true;
        }
    }

    fn clear_leader(&mut self, shard: ShardId, node: NodeId) {
        if let Some(index) = self.map.as_ref().and_then(|map| map.row_index(shard))
            && self.leaders[index].1 == Some(node)
        {
            self.set_leader(index, None);
        }
    }

    /// Guesses that the shard's leader is the replica listed after `node`, unless a leader is already known.
    fn guess_leader_after(&mut self, shard: ShardId, node: NodeId) {
        let Some(row) = self.row(Destination::Shard(shard)) else { return };
        let next = row.replicas.iter().map(|place| place.node).skip_while(|other| *other != node).nth(1);
        if let (None, Some(next)) = (self.leader(shard), next) {
            self.record_leader(shard, next);
        }
    }

    fn set_leader(&mut self, index: usize, leader: Option<NodeId>) {
        if std::mem::replace(&mut self.leaders[index].1, leader) != leader
            && let Some(map) = &self.map
        {
            self.routes.set_leader(&map.map().shards[index], leader);
        }
    }

    /// Updates one shard's row in the shard map from the routing hint in an error response. Returns whether `row` was
    /// newer than the router's copy.
    fn update_row(&mut self, row: &ShardRow) -> bool {
        let Some(map) = &mut self.map else { return false };
        let old_arc = map.row(row.shard).and_then(|old| old.arc);
        match map.take_row(row) {
            Ok(taken) => {
                // If the shard was split, the rest of its old arc may belong to a shard that this router doesn't know
                // about.
                self.map_wanted |= taken && old_arc != row.arc;
                if taken {
                    self.align_leaders();
                }
                taken
            }
            Err(_) => {
                self.map_wanted = true;
                false
            }
        }
    }

    fn answered_since(&self, node: NodeId, since: Time) -> bool {
        self.health.get(&node).is_some_and(|health| health.answered_at >= since && health.failures == 0)
    }

    /// Returns the node's remaining backoff in microseconds, or 0 if requests can be sent to it now.
    fn backoff_micros(&self, node: NodeId, now: Time) -> u64 {
        self.health.get(&node).map_or(0, |health| health.backoff_until.micros_since(now))
    }

    /// Records that an operation is being sent to `node`. If the node failed earlier, this operation tests whether it
    /// is back. Other operations keep skipping the node until it responds, for at most `NODE_BACKOFF_MICROS_MIN`.
    fn begin_trial(&mut self, node: NodeId, now: Time) {
        if let Some(health) = self.health.get_mut(&node).filter(|health| health.failures > 0) {
            point!(NodeRetried);
            health.backoff_until = now.plus_micros(NODE_BACKOFF_MICROS_MIN);
        }
    }
}

/// Applies jitter to a delay, returning a random duration between half of `micros` and `micros`.
fn jittered(micros: u64, random: u64) -> u64 {
    micros - random % (micros / 2).max(1)
}
