//! Loops over a node's replicas: all of them on a tick, those touched during an event loop turn, and those that may
//! need to start a checkpoint.
//!
//! A node may have a thousand replicas, each visited twenty times a second, and most of them are quiescent. A full
//! visit is therefore a single scan that only touches replicas with potential work to do.

use super::{Replicas, slots::Slot, sort_and_dedup};
use crate::{
    model::types::{BatchNumber, NodeId, ShardId},
    replica::{Replica, consensus::heartbeats::TickWork},
    turn::{
        Context,
        message::{Heartbeat, RaftMessage},
    },
};

impl Replicas {
    /// Ticks every replica.
    pub(crate) fn tick(&mut self, cx: &mut Context<'_>) {
        let may_quiesce = cx.pressure.allows_quiescence();
        for slot in self.slots.all() {
            let shard = slot.shard;
            if may_quiesce && let Some(quiescence) = slot.quiescence {
                match quiescence.heartbeats.tick() {
                    TickWork::None => continue,
                    TickWork::SendHeartbeats => {
                        self.touched.push(shard);
                        continue;
                    }
                    TickWork::Wake => {}
                }
            }

            let needs_pass = slot.run_catching_panics(&mut self.memtable_bytes, cx, |replica, cx| {
                replica.tick(cx);
                replica.needs_pass(cx)
            });

            // A replica that panicked also gets a processing pass, so that its new status is reported.
            if needs_pass != Some(false) {
                self.touched.push(shard);
            }
        }
    }

    /// Handles a Raft heartbeat or heartbeat response for a quiescent (idle) replica without waking it, using the list
    /// of peers saved when it became quiescent. Returns `false` if the replica itself must handle the message.
    #[inline]
    pub(crate) fn handle_quiescent_heartbeat(&mut self, from: NodeId, shard: ShardId, message: &RaftMessage) -> bool {
        let Some(quiescence) = self.slots.quiescence(shard) else { return false };
        let is_handled = quiescence.heartbeats.receive(from, message);
        if is_handled && quiescence.heartbeats.has_unsent() {
            self.touched.push(shard);
        }
        is_handled
    }

    /// Passes an incoming Raft message to the replica of `shard`.
    #[inline]
    pub(crate) fn step(&mut self, from: NodeId, shard: ShardId, message: &RaftMessage, cx: &mut Context<'_>) {
        let needs_pass = self.run(shard, cx, |replica, cx| {
            replica.step(from, message, cx);
            // Heartbeat traffic usually leaves no work to do, so heartbeats and their responses only trigger a
            // processing pass if the replica needs one.
            Heartbeat::of(message).is_none() || replica.needs_pass(cx)
        });
        if needs_pass != Some(false) {
            self.touch(shard);
        }
    }

    /// Reports node `to` as unreachable to Raft after a message to it could not be delivered. Notifies only the replica
    /// of `shard`, or all replicas if `shard` is `None`.
    pub(crate) fn undelivered(&mut self, to: NodeId, shard: Option<ShardId>, cx: &mut Context<'_>) {
        for shard in shard.map_or_else(|| self.shards().to_vec(), |shard| vec![shard]) {
            self.work_on(shard, cx, |replica, _| {
                if let Some(peer) = replica.replica_on(to) {
                    replica.report_unreachable(peer);
                }
            });
        }
    }

    /// Handles the failure of a peer. Replicas whose leader was on that peer start electing a new leader immediately.
    pub(crate) fn handle_leader_loss(&mut self, peer: NodeId, cx: &mut Context<'_>) {
        let followers = self.iter().filter(|replica| replica.leader() == Some(peer));
        for shard in followers.map(Replica::shard).collect::<Vec<_>>() {
            self.work_on(shard, cx, |replica, cx| replica.lose_leader(cx));
        }
    }

    /// Resumes the replicas that were waiting for the WAL, now that the WAL batch `block` is synced. Calls
    /// `send_snapshot` for each Raft snapshot message that they produce.
    pub(crate) fn synced(
        &mut self,
        block: BatchNumber,
        cx: &mut Context<'_>,
        mut send_snapshot: impl FnMut(ShardId, RaftMessage, &mut Self, &mut Context<'_>),
    ) {
        let waiting: Vec<ShardId> = self.iter().filter(|replica| replica.waits_for_log()).map(Replica::shard).collect();
        for shard in waiting {
            for message in self.work_on(shard, cx, |replica, cx| replica.synced(block, cx)).unwrap_or_default() {
                send_snapshot(shard, message, self, cx);
            }
        }
    }

    /// Processes every replica that received work in the current event loop turn: each one proposes, syncs and applies
    /// entries, and responds to requests. Calls `send_snapshot` for each Raft snapshot message that the replicas
    /// produce.
    pub(crate) fn advance(
        &mut self,
        cx: &mut Context<'_>,
        mut send_snapshot: impl FnMut(ShardId, RaftMessage, &mut Self, &mut Context<'_>),
    ) {
        let mut touched = std::mem::take(&mut self.touched);
        sort_and_dedup(&mut touched);

        // Replicas that only sent heartbeats are removed from the list, because their status didn't change.
        touched.retain(|shard| {
            if let Some(quiescence) = self.slots.quiescence(*shard) {
                quiescence.heartbeats.send(*shard, cx.outputs);
                return false;
            }

            let advanced = self.run(*shard, cx, |replica, cx| {
                if replica.pass_heartbeats(cx) {
                    return None;
                }
                let snapshots = replica.advance(cx);
                Some((snapshots, replica.has_more_work(cx)))
            });
            match advanced {
                Some(None) => return false,
                Some(Some((snapshots, is_unfinished))) => {
                    if is_unfinished {
                        self.unfinished.push(*shard);
                    }
                    for message in snapshots {
                        send_snapshot(*shard, message, self, cx);
                    }
                }
                None => {}
            }
            true
        });

        // The pass may have touched more replicas, which must stay on the list.
        touched.append(&mut self.touched);
        self.touched = touched;
    }

    /// Starts any checkpoints that are due on the replicas that had work in this event loop turn. Called in turns
    /// without a tick.
    pub(crate) fn checkpoint_touched(&mut self, cx: &mut Context<'_>) {
        sort_and_dedup(&mut self.touched);
        for shard in &self.touched {
            if let Some(slot) = self.slots.slot(*shard) {
                slot.run_catching_panics(&mut self.memtable_bytes, cx, |replica, cx| replica.checkpoint_if_due(cx));
            }
        }
    }

    /// Starts the checkpoints that are due on any replica, and lets idle replicas become quiescent. Called once in each
    /// event loop turn that includes a tick. Returns the total size in bytes of the Raft log entries that the replicas
    /// retain.
    pub(crate) fn checkpoint_all(&mut self, cx: &mut Context<'_>) -> usize {
        let may_quiesce = cx.pressure.allows_quiescence();
        let mut log_bytes = 0;
        for Slot { shard, quiescence, replica } in self.slots.all() {
            // A replica stays quiescent until a time-based checkpoint may be due, unless write pressure on the node
            // wakes all replicas.
            if let Some(quiescence) = quiescence.as_mut().filter(|_| may_quiesce)
                && quiescence.skip_checkpoint_check()
            {
                log_bytes += quiescence.log_bytes;
                continue;
            }
            self.touched.push(shard);

            let slot = Slot { shard, quiescence: &mut *quiescence, replica: &mut *replica };
            let next = slot.run_catching_panics(&mut self.memtable_bytes, cx, |replica, cx| {
                replica.tick_checkpoints(cx);
                replica.quiesce(cx)
            });
            log_bytes += replica.log_bytes();
            *quiescence = next.flatten();
        }
        log_bytes
    }
}
