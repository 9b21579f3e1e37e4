//! Passes over the replicas: over all of them at a tick, over those that a turn has touched, and over those that may
//! have a checkpoint to begin.
//!
//! There may be a thousand replicas, visited twenty times a second, and most of them are quiescent. So a visit of all
//! is one walk, which touches only replicas for which a pass could do anything.

use std::panic::{AssertUnwindSafe, catch_unwind};

use super::{
    Node, in_order,
    replicas::{Replicas, Slot},
};
use crate::{
    model::types::{NodeId, ShardId, Time},
    replica::{Replica, consensus::heartbeats::TickWork},
    state::ShardState,
    storage::disk::StateStore,
    turn::{
        Context,
        io::Output,
        message::{Heartbeat, RaftMessage},
    },
};

/// The seed of a replica, from that of its node.
pub(super) fn replica_seed(seed: u64, shard: ShardId) -> u64 {
    seed ^ shard.0.wrapping_mul(0x9e37_79b9_7f4a_7c15)
}

/// Parts of the node that a visit borrows apart from each other.
struct Visit<'a, S> {
    replicas: &'a mut Replicas,
    /// Bytes of all replicas' tables.
    tables_bytes: &'a mut usize,
    dirty: &'a mut Vec<ShardId>,
    cx: Context<'a, S>,
}

impl<S: StateStore> Node<S> {
    /// A tick for every replica; gives the bytes of all sessions.
    pub(super) fn tick_replicas(&mut self, now: Time, outputs: &mut Vec<Output>) -> usize {
        let may_rest = self.may_rest();
        let Visit { replicas, tables_bytes, dirty, mut cx } = self.visit(now, outputs);
        let mut sessions_bytes = 0;
        for slot in replicas.slots() {
            let shard = slot.shard;
            if may_rest && let Some(quiescence) = slot.quiescence {
                sessions_bytes += quiescence.sessions_bytes;
                match quiescence.heartbeats.tick() {
                    TickWork::None => continue,
                    TickWork::SendHeartbeats => {
                        dirty.push(shard);
                        continue;
                    }
                    TickWork::Wake => {}
                }
            } else {
                sessions_bytes += slot.replica.state().map_or(0, ShardState::sessions_bytes);
            }
            let is_touched = guarded(slot, tables_bytes, &mut cx, |replica, cx| {
                replica.tick(cx);
                replica.needs_pass(cx)
            });
            if is_touched != Some(false) {
                dirty.push(shard);
            }
        }
        sessions_bytes
    }

    /// A message of raft's, taken in place of a quiescent replica, which knows its peers; false if it is for the
    /// replica to judge.
    pub(super) fn hear_heartbeat(&mut self, from: NodeId, shard: ShardId, message: &RaftMessage) -> bool {
        let may_rest = self.may_rest();
        let Some(quiescence) = self.replicas.quiescence(shard).filter(|_| may_rest) else { return false };
        let is_heard = quiescence.heartbeats.hear(from, message);
        if is_heard && quiescence.heartbeats.has_unsent() {
            self.dirty.push(shard);
        }
        is_heard
    }

    /// A message of raft's.
    pub(super) fn step(
        &mut self,
        from: NodeId,
        shard: ShardId,
        message: &RaftMessage,
        now: Time,
        outputs: &mut Vec<Output>,
    ) {
        let Visit { replicas, tables_bytes, dirty, mut cx } = self.visit(now, outputs);
        let Some(slot) = replicas.slot(shard) else { return };
        let is_touched = guarded(slot, tables_bytes, &mut cx, |replica, cx| {
            replica.step(from, message, cx);
            Heartbeat::of(message).is_none() || replica.needs_pass(cx)
        });
        if is_touched != Some(false) {
            dirty.push(shard);
        }
    }

    /// Passes over all replicas that were touched.
    pub(super) fn flush(&mut self, now: Time, outputs: &mut Vec<Output>) {
        let mut dirty = std::mem::take(&mut self.dirty);
        in_order(&mut dirty);
        dirty.retain(|shard| {
            if let Some(quiescence) = self.replicas.quiescence(*shard) {
                quiescence.heartbeats.send(*shard, outputs);
                return false;
            }
            let flushed = self.with_replica(*shard, now, outputs, |replica, cx| {
                if replica.pass_heartbeats(cx) {
                    return None;
                }
                let snapshots = replica.advance(cx);
                Some((snapshots, replica.has_more_work(cx)))
            });
            match flushed {
                Some(None) => return false,
                Some(Some((snapshots, is_unfinished))) => {
                    if is_unfinished {
                        self.unfinished.push(*shard);
                    }
                    for message in snapshots {
                        self.begin_stream(*shard, message, now, outputs);
                    }
                }
                None => {}
            }
            true
        });
        dirty.append(&mut self.dirty);
        self.dirty = dirty;
    }

    pub(super) fn begin_checkpoints(&mut self, now: Time, tick: bool, outputs: &mut Vec<Output>) {
        if !tick {
            let mut dirty = std::mem::take(&mut self.dirty);
            in_order(&mut dirty);
            for shard in &dirty {
                self.with_replica(*shard, now, outputs, |replica, cx| replica.checkpoint_if_due(false, cx));
            }
            self.dirty.append(&mut dirty);
            return;
        }
        let may_rest = self.may_rest();
        let Visit { replicas, tables_bytes, dirty, mut cx } = self.visit(now, outputs);
        let mut log_bytes = 0;
        for Slot { shard, quiescence, replica } in replicas.slots() {
            if let Some(quiescence) = quiescence.as_mut().filter(|_| may_rest)
                && quiescence.visit()
            {
                log_bytes += quiescence.log_bytes;
                continue;
            }
            dirty.push(shard);
            let slot = Slot { shard, quiescence: &mut *quiescence, replica: &mut *replica };
            let next = guarded(slot, tables_bytes, &mut cx, |replica, cx| {
                replica.checkpoint_if_due(true, cx);
                replica.quiesce(cx)
            });
            log_bytes += replica.log_bytes();
            *quiescence = next.flatten();
        }
        self.keep_logs_within_bound(log_bytes, now, outputs);
    }

    /// Runs `work` on a replica with its surroundings.
    #[inline]
    pub(super) fn with_replica<R>(
        &mut self,
        shard: ShardId,
        now: Time,
        outputs: &mut Vec<Output>,
        work: impl FnOnce(&mut Replica, &mut Context<'_, S>) -> R,
    ) -> Option<R> {
        let Visit { replicas, tables_bytes, mut cx, .. } = self.visit(now, outputs);
        guarded(replicas.slot(shard)?, tables_bytes, &mut cx, work)
    }

    /// Whether quiescent replicas may stay so. They are woken if the node is not fit to lead, or its tables need
    /// checkpoints.
    fn may_rest(&self) -> bool {
        let is_unfit = self.stopping || self.stands_aside || self.log_stalled || self.disk_full || self.log_full;
        !is_unfit && self.tables_bytes < self.settings.tables_bytes_max / 2
    }

    fn visit<'a>(&'a mut self, now: Time, outputs: &'a mut Vec<Output>) -> Visit<'a, S> {
        let cx = Context {
            now,
            steady: self.steady,
            scan_bytes_left: &mut self.scan_bytes_left,
            node: self.id,
            settings: &self.settings,
            store: &self.store,
            map: self.keeper.checked(),
            unique: &mut self.unique,
            batcher: &mut self.batcher,
            rounds: &mut self.rounds,
            outputs,
            watched: &mut self.watched,
            disk_full: self.disk_full,
            disk_spent: self.disk_spent,
            log_full: self.log_full,
            kept_full: self.kept_full,
            leaving: self.stopping || self.log_stalled,
            stands_aside: self.stands_aside,
            sessions_bytes: self.sessions_bytes,
            tables_bytes: self.tables_bytes,
            apply_bytes_left: &mut self.apply_bytes_left,
            answer_bytes_left: &mut self.answer_bytes_left,
        };
        Visit { replicas: &mut self.replicas, tables_bytes: &mut self.tables_bytes_now, dirty: &mut self.dirty, cx }
    }
}

/// Runs `work` on a replica, woken if it is quiescent.
///
/// Invariant: a panic in it takes the replica out of service, never the node. raft panics on a state that it holds to
/// be impossible, and one group must not take the others down.
#[inline]
fn guarded<S: StateStore, R>(
    slot: Slot<'_>,
    tables_bytes: &mut usize,
    cx: &mut Context<'_, S>,
    work: impl FnOnce(&mut Replica, &mut Context<'_, S>) -> R,
) -> Option<R> {
    let Slot { quiescence, replica, .. } = slot;
    let tables_bytes_before = replica.table_bytes();
    let missed = quiescence.take();
    let worked = catch_unwind(AssertUnwindSafe(|| {
        if let Some(missed) = &missed {
            replica.wake(missed);
        }
        work(&mut *replica, &mut *cx)
    }));
    let result = match worked {
        Ok(result) => Some(result),
        Err(panic) => {
            let said = panic.downcast_ref::<String>().map(String::as_str);
            let said = said.or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or("no message");
            let reason = format!("its group reached a state that must be impossible: {said}");
            replica.quarantine(&reason, cx);
            None
        }
    };
    *tables_bytes = *tables_bytes + replica.table_bytes() - tables_bytes_before;
    result
}
