//! A coordinator's single attempt at a cut, a consistent point across all shards. The attempt sends each protocol step
//! and waits for all responses.

use std::collections::{BTreeMap, BTreeSet};

use super::scope::SnapshotScope;
use crate::{
    model::{
        backup::{HOLD_MICROS_MAX, cover_the_ring},
        range::RangeSet,
        shard_map::Arc,
        snapshot::{CutName, Loss, SnapshotPart},
        types::{META_SHARD, NodeId, ShardId, Time},
    },
    turn::message::{CutPurpose, CutRefusal, CutStep, PinReport, ReadyLeader},
};

/// A snapshot or backup may pause writes for this many times the expected length of the pause. The expected length is
/// based on the measured round trip times to the nodes.
const HOLD_MARGIN: u64 = 4;
/// Minimum timeout for the write pause with which a cross-shard snapshot starts, in microseconds.
/// `READER_HOLD_MICROS_MAX` is the maximum.
const READER_HOLD_MICROS_MIN: u64 = 20_000;
pub(super) const READER_HOLD_MICROS_MAX: u64 = 1_000_000;
/// A node counts as distant if its round trip time exceeds both this many microseconds and [`DISTANT_FACTOR`] times the
/// median.
const DISTANT_MICROS: u64 = 5_000;
const DISTANT_FACTOR: u64 = 4;
/// Multiplier on the usual timeout while waiting for nodes to pin their state for a snapshot, because that depends on
/// disk IO.
pub(super) const PIN_TIMEOUT_FACTOR: u64 = 4;

/// Determines how long one attempt at a cross-shard snapshot or backup may pause writes.
#[derive(Clone, Copy)]
pub(super) enum HoldLimit {
    /// The limit on pausing writes for a snapshot: the base duration, doubled the given number of times.
    Doubled(u32),
    /// The limit on pausing writes for a backup: at least the given number of microseconds. Backups get a minimum
    /// because a failed attempt wastes the checkpoints that it already triggered.
    AtLeast(u64),
}

impl HoldLimit {
    fn micros(self, round_trips_micros: u64) -> u64 {
        let micros = HOLD_MARGIN * round_trips_micros;
        match self {
            Self::Doubled(times) => (micros.max(READER_HOLD_MICROS_MIN) << times).min(READER_HOLD_MICROS_MAX),
            Self::AtLeast(least) => micros.max(least).min(HOLD_MICROS_MAX),
        }
    }
}

/// The current phase of the protocol that takes a cross-shard snapshot or backup. In each phase, the coordinator sends
/// a message to the nodes and waits for their responses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stage {
    Ready,
    Hold,
    Release,
    Settle,
}

pub(super) struct Attempt {
    pub(super) name: CutName,
    pub(super) began: Time,
    pub(super) stage: Stage,
    purpose: CutPurpose,
    keys: RangeSet,
    limit: HoldLimit,
    /// The nodes that haven't responded to the snapshot coordinator's latest message yet. They must respond by the
    /// deadline `due`.
    awaited: BTreeSet<NodeId>,
    due: Time,
    /// The leader of each shard that reported being ready for the snapshot or backup, along with its node. If several
    /// replicas claim to lead a shard, the highest term wins.
    leaders: BTreeMap<ShardId, (NodeId, ReadyLeader)>,
    /// Each node's round trip time in microseconds, measured with the `Ready` message that starts a snapshot or backup.
    round_trips: BTreeMap<NodeId, u64>,
    /// The shards that each node leads in this attempt at a snapshot or backup.
    shards: BTreeMap<NodeId, Vec<ShardId>>,
    /// The groups of nodes that haven't been asked to pause their writes yet. The last group is asked next.
    waves: Vec<Vec<NodeId>>,
    tickets: BTreeMap<NodeId, u64>,
    reports: BTreeMap<NodeId, PinReport>,
}

impl Attempt {
    /// Starts an attempt at a cut (a consistent point across all shards) by sending `Ready` to every node. All nodes
    /// are contacted because the shard map doesn't record current leaders, and may not list a newly split shard yet.
    pub(super) fn begin(purpose: CutPurpose, keys: RangeSet, limit: HoldLimit, scope: &mut SnapshotScope<'_>) -> Self {
        let mut attempt = Self {
            name: scope.new_cut(),
            began: scope.time(),
            stage: Stage::Ready,
            purpose,
            keys,
            limit,
            awaited: BTreeSet::new(),
            due: scope.time(),
            leaders: BTreeMap::new(),
            round_trips: BTreeMap::new(),
            shards: BTreeMap::new(),
            waves: Vec::new(),
            tickets: BTreeMap::new(),
            reports: BTreeMap::new(),
        };
        let steps = scope.cx.map.map().nodes.iter().map(|node| (node.node, CutStep::Ready(attempt.purpose.clone())));
        attempt.send(Stage::Ready, steps.collect(), scope.timeout_micros(), scope);
        attempt
    }

    fn send(
        &mut self,
        stage: Stage,
        steps: Vec<(NodeId, CutStep)>,
        timeout_micros: u64,
        scope: &mut SnapshotScope<'_>,
    ) {
        self.stage = stage;
        self.awaited = steps.iter().map(|(node, _)| *node).collect();
        self.due = scope.time().plus_micros(timeout_micros);
        for (node, step) in steps {
            match stage {
                Stage::Ready | Stage::Hold => scope.send_with_keys(node, self.name, step, self.keys.clone()),
                Stage::Release | Stage::Settle => scope.send(node, self.name, step),
            }
        }
    }

    /// Handles a node's response to the coordinator of a snapshot or backup. Returns whether the current phase of the
    /// protocol is now complete.
    pub(super) fn handle_response(
        &mut self,
        from: NodeId,
        answer: CutStep,
        scope: &mut SnapshotScope<'_>,
    ) -> Result<bool, CutRefusal> {
        let takes_part = self.stage == Stage::Ready || self.shards.contains_key(&from);
        match (self.stage, answer) {
            (_, CutStep::Refused(refusal)) if takes_part => return Err(refusal),
            (_, CutStep::Lost(Loss::Memory | Loss::Disk | Loss::Files | Loss::Fairness)) => {
                return Err(CutRefusal::NoCapacity);
            }
            (_, CutStep::Lost(_)) => return Err(CutRefusal::NoLeader),
            _ if !self.awaited.contains(&from) => return Ok(false),

            (Stage::Ready, CutStep::Leaders(leaders)) => return self.record_leaders(from, leaders, scope.time()),
            (Stage::Hold, CutStep::Held(ticket)) => _ = self.tickets.insert(from, ticket),
            (Stage::Release, CutStep::Pinned(report)) => _ = self.reports.insert(from, report),
            (Stage::Settle, CutStep::Settled) => {}
            _ => return Ok(false),
        }

        self.awaited.remove(&from);
        if self.awaited.is_empty() {
            self.send_next_wave(scope);
        }
        Ok(self.awaited.is_empty())
    }

    /// Records the shard leaders that a node reported in response to `Ready`, and returns whether enough leaders are
    /// known to proceed. That is the case as soon as their shards cover the whole hash ring, so a node that is down or
    /// frozen doesn't delay the snapshot or backup.
    fn record_leaders(&mut self, from: NodeId, leaders: Vec<ReadyLeader>, now: Time) -> Result<bool, CutRefusal> {
        self.awaited.remove(&from);
        self.round_trips.insert(from, now.micros_since(self.began));
        for leader in leaders {
            if self.leaders.get(&leader.shard).is_none_or(|(_, other)| other.term < leader.term) {
                self.leaders.insert(leader.shard, (from, leader));
            }
        }

        // Summing the arc lengths is much cheaper than `cover_the_ring`, which sorts.
        let arcs = self.leaders.values().filter_map(|(_, leader)| leader.arc);
        let positions: u128 = arcs.clone().map(|arc| u128::from(arc.last.0 - arc.first.0) + 1).sum();
        let is_meta_missing = self.purpose.backup().is_some() && !self.leaders.contains_key(&META_SHARD);
        let is_complete = positions == 1 << 64 && !is_meta_missing && cover_the_ring(arcs);
        if is_complete || !self.awaited.is_empty() { Ok(is_complete) } else { Err(CutRefusal::NoLeader) }
    }

    /// Starts holding back writes: first on distant nodes, then on nearby nodes, and last on this node. This order
    /// keeps writes from being held while waiting for a slower node.
    pub(super) fn hold(&mut self, purpose: CutPurpose, keys: RangeSet, scope: &mut SnapshotScope<'_>) {
        self.purpose = purpose;
        self.keys = keys;
        for (node, leader) in self.leaders.values() {
            self.shards.entry(*node).or_default().push(leader.shard);
        }

        let mut round_trips: Vec<_> = self.round_trips.values().copied().collect();
        round_trips.sort_unstable();
        let near_micros_max = DISTANT_MICROS.max(DISTANT_FACTOR * round_trips[(round_trips.len() - 1) / 2]);

        let (own, others): (Vec<_>, Vec<_>) = self.shards.keys().copied().partition(|node| *node == scope.cx.node);
        let (near, distant): (Vec<_>, Vec<_>) =
            others.into_iter().partition(|node| self.round_trips[node] <= near_micros_max);
        point!(DistantNodeHeldFirst if !distant.is_empty() && !near.is_empty());
        self.waves = [own, near, distant].into_iter().filter(|wave| !wave.is_empty()).collect();
        self.send_next_wave(scope);
    }

    fn send_next_wave(&mut self, scope: &mut SnapshotScope<'_>) {
        let longest = self.waves.iter().filter_map(|wave| wave.iter().map(|node| self.round_trips[node]).max());
        let micros = self.limit.micros(longest.sum());
        let Some(wave) = self.waves.pop() else { return };

        let hold = |node| CutStep::Hold { purpose: self.purpose.clone(), shards: self.shards[&node].clone(), micros };
        let steps = wave.into_iter().map(|node| (node, hold(node))).collect();
        self.send(Stage::Hold, steps, scope.timeout_micros().max(micros), scope);
    }

    /// Lets all nodes resume their paused writes. The snapshot or backup reflects the state of the cluster at this
    /// moment.
    pub(super) fn release(&mut self, scope: &mut SnapshotScope<'_>) {
        let steps = self.tickets.iter().map(|(node, ticket)| (*node, CutStep::Release(*ticket))).collect();
        self.send(Stage::Release, steps, PIN_TIMEOUT_FACTOR * scope.timeout_micros(), scope);
    }

    /// Resolves the transactions that were in progress when the snapshot was taken, by sending each node the list of
    /// its locks whose transactions had committed. Also makes the nodes release the pinned shards that overlap none of
    /// the hash ranges in `needed`.
    pub(super) fn settle(&mut self, needed: &[Arc], scope: &mut SnapshotScope<'_>) -> Result<(), CutRefusal> {
        // A shard's log may have contained a split before the cut index. In that case no pin covers the child shard's
        // keys.
        if !cover_the_ring(self.parts().iter().map(|part| part.arc)) {
            point!(CutMetASplit);
            return Err(CutRefusal::NoLeader);
        }

        // A pin only reports the commit list of its own arc, so the union of all lists gives the correct outcome for
        // each transaction.
        let listed: BTreeSet<_> = self.reports.values().flat_map(|report| &report.listed).copied().collect();
        let mut steps = Vec::new();
        for (node, report) in &mut self.reports {
            report.parts.retain(|part| needed.iter().any(|arc| arc.overlaps(part.arc)));
            let committed = report.locks.iter().filter(|lock| listed.contains(lock)).map(|(_, lock)| *lock).collect();
            let shards = report.parts.iter().map(|part| part.shard).collect();
            steps.push((*node, CutStep::Settle { committed, shards }));
        }
        self.send(Stage::Settle, steps, scope.timeout_micros(), scope);
        Ok(())
    }

    /// Returns the shards that were pinned for the snapshot, sorted by hash range.
    pub(super) fn parts(&self) -> Vec<SnapshotPart> {
        let mut parts: Vec<_> = self.reports.values().flat_map(|report| &report.parts).copied().collect();
        parts.sort_unstable_by_key(|part| part.arc);
        parts
    }

    /// Checks whether this attempt at a snapshot or backup timed out, or is waiting for a node that is down. Returns
    /// the reason to fail the attempt, or `None` if it can keep waiting.
    pub(super) fn overdue(&self, scope: &SnapshotScope<'_>) -> Option<CutRefusal> {
        let is_late = scope.time() >= self.due;
        if self.stage == Stage::Ready {
            return is_late.then_some(CutRefusal::NoLeader);
        }
        (is_late || self.awaited.iter().any(|node| scope.cx.health.is_lost(*node))).then_some(CutRefusal::Unresponsive)
    }

    /// Cleans up after a failed attempt at a snapshot or backup. All participating nodes resume their writes and
    /// release any state that they pinned.
    pub(super) fn abandon(&self, scope: &mut SnapshotScope<'_>) {
        for node in self.shards.keys() {
            scope.send(*node, self.name, CutStep::End(Loss::Unknown));
        }
    }
}
