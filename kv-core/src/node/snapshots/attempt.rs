//! One attempt of a coordinator at a cut: it sends each step, and waits for all answers.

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

/// A hold may last so many times the round trips that it should take.
const HOLD_MARGIN: u64 = 4;
/// Bounds of that time for readers, in microseconds.
const READER_HOLD_MICROS_MIN: u64 = 20_000;
pub(super) const READER_HOLD_MICROS_MAX: u64 = 1_000_000;
/// A node is distant if its round trip exceeds both these microseconds and [`DISTANT_FACTOR`] times the median.
const DISTANT_MICROS: u64 = 5_000;
const DISTANT_FACTOR: u64 = 4;
/// `Pinned` waits for disks, and gets so many times the usual patience.
pub(super) const PIN_TIMEOUT_FACTOR: u64 = 4;

/// The length of the holds that an attempt asks for.
#[derive(Clone, Copy)]
pub(super) enum HoldLimit {
    /// For readers, doubled so many times.
    Doubled(u32),
    /// For a backup, at least so many microseconds. A backup that fails after its marks has wasted its checkpoints.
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

/// The step whose answers an attempt waits for.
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
    /// The nodes that owe an answer, and the time by which they must give it.
    awaited: BTreeSet<NodeId>,
    due: Time,
    /// The ready leader of the highest term in each shard.
    leaders: BTreeMap<ShardId, (NodeId, ReadyLeader)>,
    /// The microseconds that each node has taken to answer `Ready`.
    round_trips: BTreeMap<NodeId, u64>,
    /// The shards of each node that takes part.
    shards: BTreeMap<NodeId, Vec<ShardId>>,
    /// The groups of nodes that have not got `Hold` yet. The last gets it first.
    waves: Vec<Vec<NodeId>>,
    tickets: BTreeMap<NodeId, u64>,
    reports: BTreeMap<NodeId, PinReport>,
}

impl Attempt {
    /// Sends `Ready` to all nodes. The map doesn't know who leads, and may lack the child of a split.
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

    /// Takes an answer. Returns whether that completes the stage.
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

            (Stage::Ready, CutStep::Leaders(leaders)) => return self.take_leaders(from, leaders, scope.time()),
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

    /// `Ready` is complete as soon as each position has a leader. So a node that is down or frozen delays no cut.
    fn take_leaders(&mut self, from: NodeId, leaders: Vec<ReadyLeader>, now: Time) -> Result<bool, CutRefusal> {
        self.awaited.remove(&from);
        self.round_trips.insert(from, now.micros_since(self.began));
        for leader in leaders {
            if self.leaders.get(&leader.shard).is_none_or(|(_, other)| other.term < leader.term) {
                self.leaders.insert(leader.shard, (from, leader));
            }
        }

        // The sum is far cheaper than the check, which sorts.
        let arcs = self.leaders.values().filter_map(|(_, leader)| leader.arc);
        let positions: u128 = arcs.clone().map(|arc| u128::from(arc.last.0 - arc.first.0) + 1).sum();
        let lacks_meta = self.purpose.backup().is_some() && !self.leaders.contains_key(&META_SHARD);
        let is_complete = positions == 1 << 64 && !lacks_meta && cover_the_ring(arcs);
        if is_complete || !self.awaited.is_empty() { Ok(is_complete) } else { Err(CutRefusal::NoLeader) }
    }

    /// Begins the holds: first at distant nodes, then at the others, and last here. So nobody waits for a slower node.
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

    /// Ends the holds. This is the moment of the cut.
    pub(super) fn release(&mut self, scope: &mut SnapshotScope<'_>) {
        let steps = self.tickets.iter().map(|(node, ticket)| (*node, CutStep::Release(*ticket))).collect();
        self.send(Stage::Release, steps, PIN_TIMEOUT_FACTOR * scope.timeout_micros(), scope);
    }

    /// Tells each node which of its locks are committed. Only the pins that overlap a `needed` arc stay.
    pub(super) fn settle(&mut self, needed: &[Arc], scope: &mut SnapshotScope<'_>) -> Result<(), CutRefusal> {
        // A split may have stood in a log below the cut index. The keys of its child are in no pin then.
        if !cover_the_ring(self.parts().iter().map(|part| part.arc)) {
            point!(CutMetASplit);
            return Err(CutRefusal::NoLeader);
        }

        // A pin reports only the list of its own arc, so one set of all lists has each transaction's own verdict.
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

    /// The pins, ascending by arc.
    pub(super) fn parts(&self) -> Vec<SnapshotPart> {
        let mut parts: Vec<_> = self.reports.values().flat_map(|report| &report.parts).copied().collect();
        parts.sort_unstable_by_key(|part| part.arc);
        parts
    }

    /// The failure, if the attempt has waited in vain.
    pub(super) fn overdue(&self, scope: &SnapshotScope<'_>) -> Option<CutRefusal> {
        let is_late = scope.time() >= self.due;
        if self.stage == Stage::Ready {
            return is_late.then_some(CutRefusal::NoLeader);
        }
        (is_late || self.awaited.iter().any(|node| scope.cx.health.is_lost(*node))).then_some(CutRefusal::Unresponsive)
    }

    /// Ends the holds and the pins of an attempt that has failed.
    pub(super) fn abandon(&self, scope: &mut SnapshotScope<'_>) {
        for node in self.shards.keys() {
            scope.send(*node, self.name, CutStep::End(Loss::Unknown));
        }
    }
}
