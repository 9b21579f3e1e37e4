//! Write throttling, which slows writers down smoothly when checkpoints can't keep up with them.
//!
//! A node rejects writes when its memtables or in-memory Raft logs reach their limits. Rejection alone is unfair: a
//! rejected client backs off for longer and longer, while new writes consume the memory that each checkpoint frees. So
//! once less than a quarter of a limit is left, each tick only admits a fraction of the remaining budget, and other
//! writes wait in FIFO order. The remaining budget converges to the point where that fraction matches the checkpoint
//! throughput, so the node doesn't have to measure it.
//!
//! A few large writes would exhaust that budget immediately. *Bulk* writes therefore wait in a separate queue (*lane*),
//! and leave the last eighth of each limit to ordinary writes. A large write counts as bulk unless small writes
//! recently added up to at least as many bytes. This way, a flood of small writes that keeps the node within the last
//! eighth can't starve large writes either.
//!
//! Invariant: the pacer either delays a request, as the network might, or rejects it before it reaches a replica. After
//! [`WAIT_MICROS_MAX`], or when too many bytes are queued, an ordinary write is passed to its replica, which accepts or
//! rejects it. A bulk write is only passed on if it fits.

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

/// Maximum time for which a write is throttled, in microseconds. It is well below the one-second timeout after which a
/// client resends a write.
const WAIT_MICROS_MAX: u64 = 400_000;
/// Period over which the remaining memory budget is spread while writes are throttled, in microseconds. Each tick
/// admits its proportional share of that budget.
const HORIZON_MICROS: u64 = 400_000;
/// Maximum size of a write that counts as small, in bytes. Larger writes may be throttled in the lower-priority queue
/// for bulk writes.
const SMALL_WRITE_BYTES_MAX: usize = 8 * 1024;
/// Number of ticks for which the node expects more bulk (large) writes after receiving one. This is longer than the
/// backoff of a client whose write was rejected.
const BULK_TICKS: u64 = 100;

/// Throttles writes while memory is scarce, by queueing them until checkpoints have freed enough.
#[derive(Debug)]
pub(super) struct Pacer {
    ordinary: Lane,
    bulk: Lane,
    /// Credit for large writes, in bytes. Each small write adds its size, up to the size of the largest possible write.
    /// A large write that the credit covers spends it, and avoids the lower-priority queue for bulk writes.
    small_write_bytes: usize,
    bulk_ticks_left: u64,
    /// Whether a tick or a checkpoint may have freed memory budget since the queues of throttled writes were last
    /// checked.
    may_have_budget: bool,
    delayed_writes: u64,
}

/// The throttling state for one class of writes (ordinary or bulk): the queued writes, and the bytes admitted in the
/// current tick while memory was scarce.
#[derive(Debug)]
struct Lane {
    class: WriteClass,
    waiting: VecDeque<DelayedWrite>,
    waiting_bytes: usize,
    admitted_bytes: usize,
    shards: BTreeMap<ShardId, ShardPace>,
    /// Total size in bytes of the bulk (large) writes that were passed to their replicas in the current tick.
    passed_bytes: usize,
    /// For each shard, the total size of the bulk (large) writes that its replica received in this event loop turn but
    /// has not proposed to Raft yet, in bytes.
    unproposed: BTreeMap<ShardId, usize>,
}

#[derive(Debug, Default)]
struct ShardPace {
    admitted_bytes: usize,
    /// Whether a throttled write for the shard is queued. Later writes to the shard must not overtake it.
    has_waiting: bool,
}

#[derive(Debug)]
struct DelayedWrite {
    request: Request,
    /// The steady clock time at which the write stops waiting.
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
    /// Decides whether to throttle a new request. Returns the queue in which the request must wait (ordinary or bulk),
    /// or `None` if it can be submitted to its replica immediately.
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

    /// Queues a write that was not admitted.
    pub(super) fn delay(&mut self, request: Request, class: WriteClass, node: &NodeEnvironment) {
        point!(WriteDelayed);
        self.delayed_writes += 1;

        // A bulk write that has no time to wait is rejected in this turn.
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

    /// Records that the checkpoint thread finished a job, which may have freed a memtable or Raft log entries.
    pub(super) fn record_checkpoint(&mut self) {
        self.may_have_budget = true;
    }

    /// Checks whether the node received a bulk (large) write recently, and so must keep memory available for more of
    /// them.
    pub(super) fn expects_bulk(&self) -> bool {
        self.bulk_ticks_left > 0
    }

    /// Dequeues and returns the throttled writes that can proceed, and rejects the bulk (large) writes that can't wait
    /// any longer. Called after the inputs of an event loop turn were dispatched.
    pub(super) fn release(
        &mut self,
        replicas: &Replicas,
        node: &NodeEnvironment,
        outputs: &mut Vec<Output>,
    ) -> Vec<Request> {
        let mut released = Vec::new();
        let may_have_budget = std::mem::take(&mut self.may_have_budget) || node.pressure.is_degraded();

        // Limit the queued bytes, because all writes may be for one shard and Raft must be able to accept them
        // together. Ordinary writes get their share of the limit first.
        let mut bytes_max = node.settings.uncommitted_bytes_max / 2;
        for lane in [&mut self.ordinary, &mut self.bulk] {
            let has_shed = lane.waiting_bytes > bytes_max;
            lane.shed(bytes_max, replicas, node, &mut released, outputs);

            // Only scan the queue when something may have changed, so that a long queue doesn't slow down every turn.
            if may_have_budget || (has_shed && lane.waiting.is_empty()) {
                lane.release(replicas, node, &mut released, outputs);
            }

            debug_assert_eq!(lane.waiting.is_empty(), lane.waiting_bytes == 0, "each write gives its bytes back");
            bytes_max -= lane.waiting_bytes;
            lane.unproposed.clear();
        }
        released
    }

    /// Adjusts the deadlines of queued writes after the clock jumped back by `micros`, so that they keep their
    /// remaining time.
    pub(super) fn clock_went_back(&mut self, micros: u64) {
        for DelayedWrite { request, .. } in self.ordinary.waiting.iter_mut().chain(&mut self.bulk.waiting) {
            request.deadline = request.deadline.minus_micros(micros);
        }
    }

    /// Checks whether there are throttled or just admitted writes for [`Self::release`] to process in the current event
    /// loop turn.
    pub(super) fn has_work(&self) -> bool {
        !self.ordinary.waiting.is_empty() || !self.bulk.waiting.is_empty() || !self.bulk.unproposed.is_empty()
    }

    /// Returns the number of writes that were throttled since the node started.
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

    /// Removes throttled writes from the queue until it holds at most `bytes_max` bytes. Each step releases the oldest
    /// write if it fits in memory, as an ordinary write always does. Otherwise the oldest write keeps its place, and
    /// the newest is removed.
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

    /// Dequeues the writes for which there is budget or whose maximum wait has elapsed, oldest first.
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

    /// Finishes throttling a dequeued write, and returns it for submission to its replica. A bulk (large) write that
    /// doesn't fit in memory is rejected as overloaded instead.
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

        let message = format!(
            "the node is waiting for checkpoints, and has capacity only for small writes to shard {}; send fewer large \
             ones at once",
            request.shard
        );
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

    /// Checks whether a write fits in the memory available to this queue's writes. Only bulk (large) writes are
    /// limited, so this is always true for ordinary writes.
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

    /// Charges a write against the current tick's share of the memory budget. Returns false if that share is already
    /// used up. The last write admitted in a tick may overshoot the share, so that no write is ever too large to be
    /// admitted.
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
            && node_budget.is_none_or(|budget| self.admitted_bytes < share_of_a_tick(budget, &node.settings))
            && shard_budget.is_none_or(|budget| shard.admitted_bytes < share_of_a_tick(budget, &node.settings));
        if has_budget {
            self.admitted_bytes += node_budget.map_or(0, |_| bytes_of(request));
            shard.admitted_bytes += shard_budget.map_or(0, |_| bytes_of(request));
        }
        has_budget
    }
}

/// Returns the local leader replica whose memory budget determines whether `request` is throttled. Returns `None` if
/// this node doesn't lead the shard or is unable to accept writes. Waiting for a checkpoint wouldn't help in those
/// cases, so the request should be answered immediately.
#[inline]
fn paced_leader<'a>(request: &Request, replicas: &'a Replicas, node: &NodeEnvironment) -> Option<&'a Replica> {
    replicas.leading(request.shard).filter(|_| !node.pressure.is_degraded())
}

/// Checks whether `operation` is subject to write throttling. TTL renewals are exempt because the client could lose a
/// lock, and so are two-phase commit steps because their transaction holds locks in other shards.
#[inline]
fn is_paced(operation: &Operation) -> bool {
    match operation {
        Operation::Write { write, .. } => !matches!(write.action, Action::Renew(_)),
        Operation::Transact(_) => true,
        Operation::Backup(request) => matches!(**request, BackupRequest::Put(..)),
        _ => false,
    }
}

/// Returns how long a write may be throttled, in microseconds. This is half of the time until the request's deadline,
/// which leaves the other half for the commit, but at most `WAIT_MICROS_MAX`. One tick is subtracted, because the end
/// of the wait is only detected on the next tick.
fn wait_micros(request: &Request, node: &NodeEnvironment) -> u64 {
    let left_micros = request.deadline.micros_since(node.clock.now());
    (left_micros / 2).min(WAIT_MICROS_MAX).saturating_sub(node.settings.tick_micros)
}

fn share_of_a_tick(budget_bytes: usize, settings: &Settings) -> usize {
    let ticks = HORIZON_MICROS.div_ceil(settings.tick_micros.max(1));
    budget_bytes.div_ceil(ticks as usize)
}

/// Estimates the memory that a write uses while queued, in bytes. It takes about the same amount in the Raft log and
/// the memtable.
fn bytes_of(request: &Request) -> usize {
    const OVERHEAD_BYTES: usize = 128;
    OVERHEAD_BYTES + request.operation.bytes()
}
