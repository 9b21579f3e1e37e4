//! Slows writers down evenly while checkpoints fall behind them.
//!
//! A node refuses writes when its memtables or its log in memory are full. Refusals alone are unfair: a refused caller
//! pauses, ever longer, while new writes take the room that a checkpoint frees. So in the last quarter below a bound,
//! each tick admits only a share of the room that is left, and other writes wait in their order. The room settles where
//! that share equals the rate of the checkpoints, which the node therefore need not measure.
//!
//! A few long writes would use up that room at once. So *bulk* writes wait in a lane of their own, and leave the last
//! eighth below each bound to the others. A long write is bulk unless short writes have lately brought as many bytes.
//! So a flood of short writes, which keeps a node within that eighth, can't starve long ones either.
//!
//! Invariant: the pacer only delays a request, as a network may, or refuses it before any replica has seen it. After
//! [`WAIT_MICROS_MAX`], or when too many bytes wait, an ordinary write goes on to its replica, which takes or refuses
//! it. A bulk write does so only if it fits.

use std::collections::{BTreeMap, VecDeque};

use super::{environment::NodeEnvironment, replicas::Replicas};
use crate::{
    model::{
        backup::BackupRequest,
        command::Action,
        error::{Error, RETRY_LATER_MS},
        transaction::TRANSACTION_BYTES_MAX,
        types::{ShardId, Time},
    },
    replica::Replica,
    turn::{
        WriteClass,
        io::{Operation, Output, Request},
        settings::Settings,
    },
};

/// The longest wait. It is well below the second after which a client sends a write again.
const WAIT_MICROS_MAX: u64 = 400_000;
/// Writes are admitted at the rate that would use up the room in this time.
const HORIZON_MICROS: u64 = 400_000;
/// A write of more bytes is long.
const SMALL_WRITE_BYTES_MAX: usize = 8 * 1024;
/// For so many ticks after a bulk write, the node expects more of them. That outlasts the pause of a refused client.
const BULK_TICKS: u64 = 100;

/// The writes that wait for room.
#[derive(Debug)]
pub(super) struct Pacer {
    ordinary: Lane,
    bulk: Lane,
    /// Bytes of short writes that no long write has matched yet, up to the size of the longest.
    small_write_bytes: usize,
    bulk_ticks_left: u64,
    /// Whether a tick or a checkpoint may have made room since the last look.
    may_have_budget: bool,
    delayed_writes: u64,
}

/// The writes of one class that wait, and the bytes that this tick has admitted while room was scarce.
#[derive(Debug)]
struct Lane {
    class: WriteClass,
    waiting: VecDeque<DelayedWrite>,
    waiting_bytes: usize,
    admitted_bytes: usize,
    shards: BTreeMap<ShardId, ShardPace>,
    /// Bytes of the bulk writes that this tick has let pass.
    passed_bytes: usize,
    /// Those of this turn, which are in no log before its end.
    unproposed: BTreeMap<ShardId, usize>,
}

#[derive(Debug, Default)]
struct ShardPace {
    admitted_bytes: usize,
    /// Whether a write waits, which later ones must not overtake.
    has_waiting: bool,
}

#[derive(Debug)]
struct DelayedWrite {
    request: Request,
    /// The end of its wait, on the steady clock.
    until: Time,
}

impl Default for Pacer {
    fn default() -> Self {
        Self {
            ordinary: Lane::new(WriteClass::Ordinary),
            bulk: Lane::new(WriteClass::Bulk),
            small_write_bytes: 0,
            bulk_ticks_left: 0,
            may_have_budget: false,
            delayed_writes: 0,
        }
    }
}

impl Pacer {
    /// The class in which a new request must wait; `None` if it may go to its replica now.
    #[inline]
    pub(super) fn delay_class(
        &mut self,
        request: &Request,
        replicas: &Replicas,
        node: &NodeEnvironment,
    ) -> Option<WriteClass> {
        if !is_paced(&request.operation) {
            return None;
        }

        let class = self.classify(bytes_of(request));
        let lane = self.lane(class);
        if lane.charge_budget(request, replicas, node)
            || (wait_micros(request, node) == 0 && lane.fits(request, replicas, node))
        {
            lane.record_passed(request);
            return None;
        }
        Some(class)
    }

    #[inline]
    fn classify(&mut self, bytes: usize) -> WriteClass {
        if bytes <= SMALL_WRITE_BYTES_MAX {
            self.small_write_bytes = (self.small_write_bytes + bytes).min(TRANSACTION_BYTES_MAX);
            WriteClass::Ordinary
        } else if let Some(left) = self.small_write_bytes.checked_sub(bytes.min(TRANSACTION_BYTES_MAX)) {
            self.small_write_bytes = left;
            WriteClass::Ordinary
        } else {
            self.bulk_ticks_left = BULK_TICKS;
            WriteClass::Bulk
        }
    }

    #[inline]
    fn lane(&mut self, class: WriteClass) -> &mut Lane {
        match class {
            WriteClass::Ordinary => &mut self.ordinary,
            WriteClass::Bulk => &mut self.bulk,
        }
    }

    /// Keeps a write that was not admitted.
    pub(super) fn delay(&mut self, request: Request, class: WriteClass, node: &NodeEnvironment) {
        point!(WriteDelayed);
        self.delayed_writes += 1;

        // A bulk write that has no time to wait gets its refusal in this turn.
        let micros = wait_micros(&request, node);
        self.may_have_budget |= micros == 0;
        self.lane(class).push(DelayedWrite { request, until: node.clock.steady().plus_micros(micros) });
    }

    pub(super) fn tick(&mut self) {
        self.ordinary.tick();
        self.bulk.tick();
        self.bulk_ticks_left = self.bulk_ticks_left.saturating_sub(1);
        self.may_have_budget = true;
    }

    /// The checkpoint thread has ended a job, which may have freed a memtable or some log.
    pub(super) fn record_checkpoint(&mut self) {
        self.may_have_budget = true;
    }

    /// Whether the node has to keep room for bulk writes.
    pub(super) fn expects_bulk(&self) -> bool {
        self.bulk_ticks_left > 0
    }

    /// After the inputs of a turn: takes out the writes that go on now, and refuses bulk writes that can't wait.
    pub(super) fn release(
        &mut self,
        replicas: &Replicas,
        node: &NodeEnvironment,
        outputs: &mut Vec<Output>,
    ) -> Vec<Request> {
        let mut released = Vec::new();
        let may_have_budget = std::mem::take(&mut self.may_have_budget) || node.pressure.is_degraded();

        // All may be for one shard, and raft must be able to take them at once. Ordinary writes get those bytes first.
        let mut bytes_max = node.settings.uncommitted_bytes_max / 2;
        for lane in [&mut self.ordinary, &mut self.bulk] {
            let has_shed = lane.waiting_bytes > bytes_max;
            lane.shed(bytes_max, replicas, node, &mut released, outputs);

            // Other turns skip the queue, so that its length does not add to their cost.
            if may_have_budget || (has_shed && lane.waiting.is_empty()) {
                lane.release(replicas, node, &mut released, outputs);
            }

            debug_assert_eq!(lane.waiting.is_empty(), lane.waiting_bytes == 0, "each write gives its bytes back");
            bytes_max -= lane.waiting_bytes;
            lane.unproposed.clear();
        }
        released
    }

    /// The clock went back: deadlines stay as far away as they were.
    pub(super) fn clock_went_back(&mut self, micros: u64) {
        for DelayedWrite { request, .. } in self.ordinary.waiting.iter_mut().chain(&mut self.bulk.waiting) {
            request.deadline = request.deadline.minus_micros(micros);
        }
    }

    /// Whether this turn must call [`Self::release`].
    pub(super) fn has_work(&self) -> bool {
        !self.ordinary.waiting.is_empty() || !self.bulk.waiting.is_empty() || !self.bulk.unproposed.is_empty()
    }

    /// The number of writes that have waited since the start.
    pub(super) fn delayed_writes(&self) -> u64 {
        self.delayed_writes
    }
}

impl Lane {
    fn new(class: WriteClass) -> Self {
        Self {
            class,
            waiting: VecDeque::new(),
            waiting_bytes: 0,
            admitted_bytes: 0,
            shards: BTreeMap::new(),
            passed_bytes: 0,
            unproposed: BTreeMap::new(),
        }
    }

    fn push(&mut self, delayed: DelayedWrite) {
        self.waiting_bytes += bytes_of(&delayed.request);
        self.shards.entry(delayed.request.shard).or_default().has_waiting = true;
        self.waiting.push_back(delayed);
    }

    fn tick(&mut self) {
        self.admitted_bytes = 0;
        self.passed_bytes = 0;
        self.shards.retain(|_, shard| shard.has_waiting);
        self.shards.values_mut().for_each(|shard| shard.admitted_bytes = 0);
    }

    /// Shortens the queue to so many bytes. The oldest write goes on if it fits. Otherwise it keeps its place, and the
    /// newest leaves.
    fn shed(
        &mut self,
        bytes_max: usize,
        replicas: &Replicas,
        node: &NodeEnvironment,
        released: &mut Vec<Request>,
        outputs: &mut Vec<Output>,
    ) {
        while self.waiting_bytes > bytes_max {
            let oldest_fits = self.waiting.front().is_some_and(|oldest| self.fits(&oldest.request, replicas, node));
            let leaving = if oldest_fits { self.waiting.pop_front() } else { self.waiting.pop_back() };
            let Some(DelayedWrite { request, .. }) = leaving else { return };

            self.waiting_bytes -= bytes_of(&request);
            released.extend(self.end_wait(request, replicas, node, outputs));
        }
    }

    /// Takes out the writes that have room or whose wait is over, the oldest first.
    fn release(
        &mut self,
        replicas: &Replicas,
        node: &NodeEnvironment,
        released: &mut Vec<Request>,
        outputs: &mut Vec<Output>,
    ) {
        self.shards.values_mut().for_each(|shard| shard.has_waiting = false);
        self.waiting_bytes = 0;

        for delayed in std::mem::take(&mut self.waiting) {
            if self.charge_budget(&delayed.request, replicas, node) || delayed.until <= node.clock.steady() {
                released.extend(self.end_wait(delayed.request, replicas, node, outputs));
            } else {
                self.push(delayed);
            }
        }
    }

    /// Returns a write that waits no longer, or refuses it if it does not fit.
    fn end_wait(
        &mut self,
        request: Request,
        replicas: &Replicas,
        node: &NodeEnvironment,
        outputs: &mut Vec<Output>,
    ) -> Option<Request> {
        if self.fits(&request, replicas, node) {
            self.record_passed(&request);
            return Some(request);
        }

        let message = "the node is waiting for checkpoints, and has capacity only for small writes; \
                       send fewer large ones at once";
        outputs.push(Output::Reply { request: request.id, result: Err(Error::overloaded(message, RETRY_LATER_MS)) });
        None
    }

    #[inline]
    fn record_passed(&mut self, request: &Request) {
        if self.class == WriteClass::Bulk {
            self.passed_bytes += bytes_of(request);
            *self.unproposed.entry(request.shard).or_default() += bytes_of(request);
        }
    }

    /// Whether a write leaves the room alone that its class must not take.
    #[inline]
    fn fits(&self, request: &Request, replicas: &Replicas, node: &NodeEnvironment) -> bool {
        if self.class == WriteClass::Ordinary {
            return true;
        }
        let Some(leader) = paced_leader(request, replicas, node) else { return true };

        let unproposed = self.unproposed.get(&request.shard).copied().unwrap_or(0);
        self.passed_bytes < node.pressure.bulk_bytes_per_tick(&node.settings)
            && leader.has_budget_for_bulk(unproposed, bytes_of(request), &node.settings)
    }

    /// Charges a write to this tick's share of the room. False if that is spent. The last write may exceed the share,
    /// so that none is too large.
    fn charge_budget(&mut self, request: &Request, replicas: &Replicas, node: &NodeEnvironment) -> bool {
        let Some(leader) = paced_leader(request, replicas, node) else { return true };
        if !self.fits(request, replicas, node) {
            return false;
        }

        let node_budget = node.pressure.scarce_budget(self.class, &node.settings);
        let shard_budget = leader.scarce_budget(self.class, &node.settings);
        if node_budget.is_none() && shard_budget.is_none() && self.shards.is_empty() {
            return true;
        }

        let shard = self.shards.entry(request.shard).or_default();
        let has_budget = !shard.has_waiting
            && node_budget.is_none_or(|room| self.admitted_bytes < share_of_a_tick(room, &node.settings))
            && shard_budget.is_none_or(|room| shard.admitted_bytes < share_of_a_tick(room, &node.settings));
        if has_budget {
            self.admitted_bytes += node_budget.map_or(0, |_| bytes_of(request));
            shard.admitted_bytes += shard_budget.map_or(0, |_| bytes_of(request));
        }
        has_budget
    }
}

/// The leader for whose room a write may wait. No checkpoint would help other callers, so they get their answer at once.
#[inline]
fn paced_leader<'a>(request: &Request, replicas: &'a Replicas, node: &NodeEnvironment) -> Option<&'a Replica> {
    replicas.leading(request.shard).filter(|_| !node.pressure.is_degraded())
}

/// A renewal never waits, since its caller could lose a lock. Nor does a step of a transaction that has begun, which
/// holds locks in other shards.
#[inline]
fn is_paced(operation: &Operation) -> bool {
    match operation {
        Operation::Write { write, .. } => !matches!(write.action, Action::Renew(_)),
        Operation::Transact(_) => true,
        Operation::Backup(request) => matches!(**request, BackupRequest::Put(..)),
        _ => false,
    }
}

/// The time for which a write may wait. It keeps half of its own time for its commit, and only the next tick notices
/// that the wait is over.
fn wait_micros(request: &Request, node: &NodeEnvironment) -> u64 {
    let left_micros = request.deadline.micros_since(node.clock.now());
    (left_micros / 2).min(WAIT_MICROS_MAX).saturating_sub(node.settings.tick_micros)
}

fn share_of_a_tick(budget_bytes: usize, settings: &Settings) -> usize {
    let ticks = HORIZON_MICROS.div_ceil(settings.tick_micros.max(1));
    budget_bytes.div_ceil(ticks as usize)
}

/// The memory of a write while it waits, and about as much in log and memtable.
fn bytes_of(request: &Request) -> usize {
    const OVERHEAD_BYTES: usize = 128;
    OVERHEAD_BYTES + request.operation.bytes()
}
