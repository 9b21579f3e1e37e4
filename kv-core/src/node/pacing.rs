//! Slows writers down evenly while checkpoints fall behind them.
//!
//! A node refuses writes when its memtables or its log in memory are full. Refusals alone are unfair: a refused caller
//! pauses, ever longer, while new writes take the room that a checkpoint frees. So in the last quarter below a bound,
//! each tick admits only a share of the room that is left, and other writes wait in their order. The room settles where
//! that share equals the rate of the checkpoints, which the node therefore need not measure.
//!
//! Invariant: the pacer only delays a request, as a network may. After [`WAIT_MICROS_MAX`], or when too many bytes wait,
//! the request goes on to its replica, which takes or refuses it.

use std::collections::{BTreeMap, VecDeque};

use super::{replicas::Replicas, surroundings::Surroundings};
use crate::{
    model::{
        backup::BackupRequest,
        command::Action,
        types::{ShardId, Time},
    },
    turn::{
        io::{Operation, Request},
        settings::Settings,
    },
};

/// The longest wait. It is well below the second after which a client sends a write again.
const WAIT_MICROS_MAX: u64 = 400_000;
/// Writes are admitted at the rate that would use up the room in this time.
const HORIZON_MICROS: u64 = 400_000;

/// The writes that wait for room, and the bytes that this tick has admitted while room was scarce.
#[derive(Debug, Default)]
pub(super) struct Pacer {
    waiting: VecDeque<Delayed>,
    waiting_bytes: usize,
    admitted_bytes: usize,
    shards: BTreeMap<ShardId, ShardPace>,
    /// Whether a tick or a checkpoint may have made room since the last look.
    may_have_room: bool,
    delayed_writes: u64,
}

#[derive(Debug, Default)]
struct ShardPace {
    admitted_bytes: usize,
    /// Whether a write waits, which later ones must not overtake.
    has_waiting: bool,
}

#[derive(Debug)]
struct Delayed {
    request: Request,
    /// The end of its wait, on the steady clock.
    until: Time,
}

impl Pacer {
    /// Whether a new request may go to its replica now.
    #[inline]
    pub(super) fn admits(&mut self, request: &Request, replicas: &Replicas, node: &Surroundings) -> bool {
        !is_paced(&request.operation) || self.take_room(request, replicas, node) || wait_micros(request, node) == 0
    }

    /// Keeps a write that was not admitted.
    pub(super) fn delay(&mut self, request: Request, node: &Surroundings) {
        point!(WriteDelayed);
        self.delayed_writes += 1;
        self.waiting_bytes += bytes_of(&request);
        self.shards.entry(request.shard).or_default().has_waiting = true;

        let until = node.clock.steady().plus_micros(wait_micros(&request, node));
        self.waiting.push_back(Delayed { request, until });
    }

    pub(super) fn tick(&mut self) {
        self.admitted_bytes = 0;
        self.shards.retain(|_, shard| shard.has_waiting);
        self.shards.values_mut().for_each(|shard| shard.admitted_bytes = 0);
        self.may_have_room = true;
    }

    /// The checkpoint thread has ended a job, which may have freed a memtable or some log.
    pub(super) fn note_checkpoint(&mut self) {
        self.may_have_room = true;
    }

    /// Takes out the writes that go on now, the oldest first.
    pub(super) fn release(&mut self, replicas: &Replicas, node: &Surroundings) -> Vec<Request> {
        let mut released = Vec::new();

        // All may be for one shard, and raft must be able to take them at once.
        while self.waiting_bytes > node.settings.uncommitted_bytes_max / 2
            && let Some(oldest) = self.waiting.pop_front()
        {
            self.waiting_bytes -= bytes_of(&oldest.request);
            released.push(oldest.request);
        }

        // Other turns skip the queue, so that its length does not add to their cost.
        if std::mem::take(&mut self.may_have_room) || node.pressure.is_troubled() || self.waiting.is_empty() {
            self.shards.values_mut().for_each(|shard| shard.has_waiting = false);
            for delayed in std::mem::take(&mut self.waiting) {
                if self.take_room(&delayed.request, replicas, node) || delayed.until <= node.clock.steady() {
                    self.waiting_bytes -= bytes_of(&delayed.request);
                    released.push(delayed.request);
                } else {
                    self.shards.entry(delayed.request.shard).or_default().has_waiting = true;
                    self.waiting.push_back(delayed);
                }
            }
        }

        debug_assert_eq!(self.waiting.is_empty(), self.waiting_bytes == 0, "each write gives its bytes back");
        released
    }

    /// Charges a write to this tick's share of the room. False if that is spent. The last write may exceed the share,
    /// so that none is too large.
    fn take_room(&mut self, request: &Request, replicas: &Replicas, node: &Surroundings) -> bool {
        // No checkpoint would help these callers, so they get their answer at once.
        let Some(leader) = replicas.leading(request.shard).filter(|_| !node.pressure.is_troubled()) else {
            return true;
        };

        let node_room = node.pressure.scarce_room(&node.settings);
        let shard_room = leader.scarce_room(&node.settings);
        if node_room.is_none() && shard_room.is_none() && self.shards.is_empty() {
            return true;
        }

        let shard = self.shards.entry(request.shard).or_default();
        let has_room = !shard.has_waiting
            && node_room.is_none_or(|room| self.admitted_bytes < share_of_a_tick(room, &node.settings))
            && shard_room.is_none_or(|room| shard.admitted_bytes < share_of_a_tick(room, &node.settings));
        if has_room {
            self.admitted_bytes += node_room.map_or(0, |_| bytes_of(request));
            shard.admitted_bytes += shard_room.map_or(0, |_| bytes_of(request));
        }
        has_room
    }

    /// The clock went back: deadlines stay as far away as they were.
    pub(super) fn clock_went_back(&mut self, micros: u64) {
        for Delayed { request, .. } in &mut self.waiting {
            request.deadline = request.deadline.minus_micros(micros);
        }
    }

    pub(super) fn has_waiting(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// The number of writes that have waited since the start.
    pub(super) fn delayed_writes(&self) -> u64 {
        self.delayed_writes
    }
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
fn wait_micros(request: &Request, node: &Surroundings) -> u64 {
    let left_micros = request.deadline.micros_since(node.clock.now());
    (left_micros / 2).min(WAIT_MICROS_MAX).saturating_sub(node.settings.tick_micros)
}

fn share_of_a_tick(room_bytes: usize, settings: &Settings) -> usize {
    let ticks = HORIZON_MICROS.div_ceil(settings.tick_micros.max(1));
    room_bytes.div_ceil(ticks as usize)
}

/// The memory of a write while it waits, and about as much in log and memtable.
fn bytes_of(request: &Request) -> usize {
    const OVERHEAD_BYTES: usize = 128;
    OVERHEAD_BYTES + request.operation.bytes()
}
