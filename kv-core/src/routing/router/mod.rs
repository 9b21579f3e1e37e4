//! Routing without IO: where to send an operation, and what to do when it fails.
//!
//! A [`Router`] has the client's knowledge of the cluster: the map, the last known leader of each shard, and the nodes
//! that are down. All of it are hints. A wrong one costs a round trip, but never leads to a wrong answer, because each
//! shard checks itself which keys it holds. An [`Attempt`] decides the steps of one operation: send, wait or give up,
//! until it is answered or its deadline passes. A [`Window`] numbers the writes of a session. Servers use a [`Relay`]
//! to route calls of clients without a map.
//!
//! Time and randomness are arguments of each call. The caller provides the connections, the timer of the deadline, and
//! the refresh of the map ([`Router::map_wanted`], [`Router::has_conflicting_map`]).

use std::collections::BTreeMap;

use crate::model::{
    ring,
    shard_map::{CheckedMap, MapChanges, MapError, ShardMap, ShardRow},
    types::{Epoch, Key, MapVersion, NodeId, Position, ShardId, Time},
};

mod attempt;
mod relay;
mod remedy;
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
pub use restore::MISMATCH_MICROS_MIN;
pub use window::{WINDOW_MAX, Window};

/// First time for which a failed node is skipped, in microseconds. It doubles with each further failure.
pub const NODE_BACKOFF_MICROS_MIN: u64 = 50_000;
/// Longest time for which a failed node is skipped, in microseconds.
pub const NODE_PAUSE_MICROS_MAX: u64 = 1_000_000;

/// The shard that an operation is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Destination {
    /// The shard whose arc holds this position.
    Position(Position),
    /// This shard.
    Shard(ShardId),
}

impl From<&Key> for Destination {
    fn from(key: &Key) -> Self {
        Self::Position(ring::position(key.as_bytes()))
    }
}

/// The first choice for an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Target {
    /// The shard.
    pub shard: ShardId,
    /// The epoch of the shard's row, which goes with the request.
    pub epoch: Epoch,
    /// The last known leader of the shard; if there is none, its preferred leader.
    pub node: NodeId,
}

/// The known state of the cluster.
#[derive(Clone, Debug, Default)]
pub struct Router {
    map: Option<CheckedMap>,
    map_wanted: bool,
    /// The last known leader of each shard, in the order of the map's rows.
    leaders: Vec<(ShardId, Option<NodeId>)>,
    routes: routes::Routes,
    /// At most one entry for a node of the map.
    health: BTreeMap<NodeId, Health>,
    /// At most one entry for a node of the map.
    throttles: BTreeMap<NodeId, throttle::Throttle>,
    /// The client's zone, if it has named one.
    zone: Option<String>,
    /// At most one entry for a node of the map.
    avoided_until: BTreeMap<NodeId, Time>,
    restore_detector: restore::RestoreDetector,
    restores: u64,
    /// The fingerprint of the map that the last restore has replaced.
    dropped_fingerprint: Option<u64>,
}

/// The recent behaviour of a node.
#[derive(Clone, Copy, Debug, Default)]
struct Health {
    answered_at: Time,
    /// The time at which the first operation was sent that has not been answered in time, if nothing has come from the
    /// node since.
    silent_since: Option<Time>,
    failures: u32,
    backoff_until: Time,
}

impl Router {
    /// A router that has no map yet, and wants one.
    #[must_use]
    pub fn new() -> Self {
        Self { map_wanted: true, ..Self::default() }
    }

    /// The map, once there is one.
    #[must_use]
    pub fn map(&self) -> Option<&ShardMap> {
        self.map.as_ref().map(CheckedMap::map)
    }

    /// The same with its index by position.
    #[must_use]
    pub fn checked_map(&self) -> Option<&CheckedMap> {
        self.map.as_ref()
    }

    /// The map's version; 0 before there is one.
    #[must_use]
    pub fn map_version(&self) -> MapVersion {
        self.map().map(|map| map.version).unwrap_or_default()
    }

    /// Whether the map is missing or known to be stale. Then the caller should fetch one from any node. Stays `true`
    /// until [`Router::update_map`].
    #[must_use]
    pub fn map_wanted(&self) -> bool {
        self.map_wanted
    }

    /// Takes a map from a node, if it is newer. Returns whether it was taken.
    ///
    /// # Errors
    /// If the map is invalid. Nothing is changed then.
    pub fn update_map(&mut self, map: &ShardMap) -> Result<bool, MapError> {
        let taken = match &mut self.map {
            Some(own) => own.take_map(map)?,
            None => {
                self.map = Some(CheckedMap::new(map.clone())?);
                true
            }
        };

        // A map that is not newer clears `map_wanted` too. If the router's map is still stale, the next refusal sets it
        // again.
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

    /// Takes the whole map that a node has answered with: if it is newer, or if the answers so far show a restore. Then
    /// [`Router::restores`] grows. Returns whether the map was taken.
    ///
    /// # Errors
    /// If the map is invalid. It is not taken then.
    pub fn handle_map_response(&mut self, node: NodeId, map: &ShardMap, now: Time) -> Result<bool, MapError> {
        let Some(own) = self.map.as_ref().map(CheckedMap::map) else { return self.update_map(map) };
        if map.version > own.version {
            // A node that joined after the copy was made may still run, with the map that was dropped.
            let is_left_over = own.node(node).is_none() && self.dropped_fingerprint == Some(restore::fingerprint(map));
            return if is_left_over { Ok(false) } else { self.update_map(map) };
        }

        self.map_wanted = false;
        if !self.restore_detector.detect_restore(own, node, map, now) {
            return Ok(false);
        }

        // The cluster was restored, so the known leaders and the health of the nodes are void too. The router begins
        // anew.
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

    /// Whether a node has lately told a map that is neither the router's nor newer. Then the caller should keep asking
    /// all nodes for whole maps.
    #[must_use]
    pub fn has_conflicting_map(&self, now: Time) -> bool {
        self.restore_detector.has_recent_mismatch(now)
    }

    /// How often the router has dropped its map. A session must not be used once this has grown since it was opened,
    /// because its number may be another client's: see [`Attempt::session_dropped`].
    #[must_use]
    pub fn restores(&self) -> u64 {
        self.restores
    }

    /// Takes changes of the map from a node, if they are newer. Returns whether they were taken.
    ///
    /// # Errors
    /// If they don't apply to the known map. Then the caller must fetch a whole map.
    pub fn apply_changes(&mut self, changes: &MapChanges) -> Result<bool, MapError> {
        if self.map.is_some() && changes.changed.version <= self.map_version() {
            self.map_wanted = false;
            return Ok(false);
        }
        let map = self.map.as_ref().and_then(|own| own.with_changes(changes));
        self.update_map(&map.ok_or(MapError("its changes are those of another map"))?)
    }

    /// Puts the known leaders into the order of the map's rows, and forgets those that the map does not have.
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

    /// The first choice for a key; `None` without a map.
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

    /// The node's address for clients; empty if it has not announced one, `None` if the node is unknown.
    #[must_use]
    pub fn address(&self, node: NodeId) -> Option<&str> {
        Some(&self.map.as_ref()?.node(node)?.client_address)
    }

    /// Records that the node is up: a connection to it was made, or a message has come from it, even if its caller has
    /// stopped waiting.
    pub fn node_answered(&mut self, node: NodeId, now: Time) {
        self.health.insert(node, Health { answered_at: now, ..Health::default() });
    }

    /// Records that a connection to the node failed or broke. The node is then skipped for a while.
    ///
    /// Many operations may report the same failure. Further reports change nothing while the node is skipped.
    pub fn node_failed(&mut self, node: NodeId, now: Time, random: u64) {
        let health = self.health.entry(node).or_default();
        if now < health.backoff_until {
            return;
        }
        let micros = (NODE_BACKOFF_MICROS_MIN << health.failures.min(10)).min(NODE_PAUSE_MICROS_MAX);
        health.failures = health.failures.saturating_add(1);
        health.backoff_until = now.plus_micros(jittered(micros, random));
    }

    /// Records that an operation, sent to the node at `sent_at`, was not answered in time. Returns whether the node is
    /// now considered down.
    ///
    /// That time may have been a short deadline of the caller. So the node is considered down only if no message at all
    /// has come from it for [`RESPONSE_TIMEOUT_MICROS_MIN`] since the first unanswered operation, of any caller.
    fn record_timeout(&mut self, node: NodeId, sent_at: Time, now: Time, random: u64) -> bool {
        // The node has sent something since, so it is up, and only this operation was slow.
        if self.answered_since(node, sent_at) {
            return false;
        }

        let health = self.health.entry(node).or_default();
        let asked_at = sent_at.max(health.answered_at);
        let since = health.silent_since.map_or(asked_at, |since| since.min(asked_at));
        health.silent_since = Some(since);
        if now.micros_since(since) < RESPONSE_TIMEOUT_MICROS_MIN {
            // If this was the trial of a node that had failed, it has shown nothing. The next operation may try again.
            health.backoff_until = health.backoff_until.min(now);
            return false;
        }
        self.node_failed(node, now, random);
        true
    }

    /// Records whether a node accepted an operation, or refused it as overloaded.
    fn record_admission(&mut self, node: NodeId, overloaded: bool, now: Time) {
        self.throttles.entry(node).or_default().answered(overloaded, now);
    }

    /// Whether an operation must be held back, because the node refuses too many.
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
            // The map lacks the node or the shard, so the sender of the hint knows a newer one.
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

    /// Takes the replica after this node for the shard's leader, unless a leader is known.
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

    /// Takes a row from a refusal. Returns whether it was newer than the known one.
    fn update_row(&mut self, row: &ShardRow) -> bool {
        let Some(map) = &mut self.map else { return false };
        let old_arc = map.row(row.shard).and_then(|old| old.arc);
        match map.take_row(row) {
            Ok(taken) => {
                // If an arc was split, the rest of it may belong to a shard that this router does not know.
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

    /// Time for which the node is still skipped; 0 if it may be asked now.
    fn backoff_micros(&self, node: NodeId, now: Time) -> u64 {
        self.health.get(&node).map_or(0, |health| health.backoff_until.micros_since(now))
    }

    /// Marks the trial of a failed node. One operation tries it, and the others wait for the result.
    fn begin_trial(&mut self, node: NodeId, now: Time) {
        if let Some(health) = self.health.get_mut(&node).filter(|health| health.failures > 0) {
            point!(NodeRetried);
            health.backoff_until = now.plus_micros(NODE_BACKOFF_MICROS_MIN);
        }
    }
}

/// A random time between half of `micros` and all of it.
fn jittered(micros: u64, random: u64) -> u64 {
    micros - random % (micros / 2).max(1)
}
